//! Metrics from which alerts take their causes and deadlines.

use super::{Objects, Samples, labels};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::Verify;
use crate::api::schedule::Schedule;
use crate::api::status::{Condition, ConditionReason, ConditionType};
use crate::api::summary::{BackupView, Entry};
use crate::planner::Timestamp;
use kube::ResourceExt;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) fn encode(objects: &Objects, encoder: &mut DescriptorEncoder) -> Result<(), std::fmt::Error> {
    let mut problems = Samples {
        name: "cluster_problem",
        help: "Rank of a current problem of a cluster; 1 is the most urgent",
        samples: Vec::new(),
    };
    let mut starting = Samples {
        name: "cluster_starting",
        help: "1 while a cluster has not served since it was created or woken",
        samples: Vec::new(),
    };

    for cluster in objects.clusters.all() {
        let status = cluster.status.as_ref();
        for (rank, problem) in (1..).zip(status.into_iter().flat_map(|status| status.problems())) {
            problems
                .samples
                .push((with_condition(cluster.as_ref(), problem), f64::from(rank)));
        }

        let is_starting = match status.and_then(|status| status.condition(ConditionType::Started)) {
            Some(started) => started.reason == ConditionReason::Starting,
            // The status is new or from an earlier release. A cluster ID then shows that the cluster has served.
            None => status.is_none_or(|status| status.cluster_id.is_none()),
        };
        starting
            .samples
            .push((labels(cluster.as_ref()), f64::from(is_starting)));
    }

    problems.encode(encoder)?;
    starting.encode(encoder)?;
    let backups = objects.backups.all();
    policy_problems(&backups).encode(encoder)?;
    due_times(&backups).encode(encoder)
}

fn with_condition(object: &impl ResourceExt, condition: &Condition) -> super::Labels<4> {
    let [namespace, name] = labels(object);
    [
        namespace,
        name,
        ("type", condition.kind.clone()),
        ("reason", condition.reason.clone()),
    ]
}

fn active_policies(backups: &[Arc<Entry>]) -> impl Iterator<Item = &EtcdBackup> {
    backups
        .iter()
        .filter_map(|entry| entry.as_policy().map(Arc::as_ref))
        .filter(|backup| backup.spec.suspend != Some(true))
}

fn policy_problems(backups: &[Arc<Entry>]) -> Samples<4> {
    let mut samples = Vec::new();
    for policy in active_policies(backups) {
        let conditions = policy.status.iter().flat_map(|status| &status.conditions);
        let problems = conditions.filter(|found| found.is_false() || found.reason == ConditionReason::StoreUnreachable);
        samples.extend(problems.map(|problem| (with_condition(policy, problem), 1.0)));
    }
    Samples {
        name: "backup_problem",
        help: "1 for a condition of a policy that reports a problem",
        samples,
    }
}

/// Returns when each cluster's next verified backup is due: the earliest time that one of its policies schedules after
/// the last verification of a usable backup. Policies that do not verify could never meet that deadline, and are
/// ignored.
fn due_times(backups: &[Arc<Entry>]) -> Samples<2> {
    let mut newest: BTreeMap<(&str, &str), Timestamp> = BTreeMap::new();
    for backup in backups {
        if let Some((name, at)) = backup.cluster_name().zip(backup.verified()) {
            let cluster = (backup.namespace(), name);
            newest
                .entry(cluster)
                .and_modify(|known| *known = at.max(*known))
                .or_insert(at);
        }
    }

    let next_tick = |policy: &EtcdBackup| {
        let schedule = Schedule::parse(policy.spec.schedule.as_deref()?, policy.spec.time_zone.as_deref()).ok()?;
        let (namespace, name) = (policy.namespace().unwrap_or_default(), policy.cluster_name()?);
        let tick = schedule.next(*newest.get(&(namespace.as_str(), name))?)?;
        let cluster = [("namespace", namespace), ("name", name.to_owned())];
        Some((cluster, tick.0 as f64 / 1000.0))
    };
    let mut due: BTreeMap<_, f64> = BTreeMap::new();
    for (cluster, at) in active_policies(backups)
        .filter(|policy| policy.spec.verify != Verify::None)
        .filter_map(next_tick)
    {
        due.entry(cluster)
            .and_modify(|known| *known = at.min(*known))
            .or_insert(at);
    }

    Samples {
        name: "cluster_backup_due_timestamp_seconds",
        help: "The first scheduled time after the newest verified backup of a cluster",
        samples: due.into_iter().collect(),
    }
}

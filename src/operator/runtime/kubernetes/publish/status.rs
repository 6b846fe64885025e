//! Publishes `EtcdCluster.status`.
//!
//! Invariants:
//! 1. It is computed from one plan, which is based on one observation, never from an older status. If errors prevent
//!    that for half a minute, the plan is blocked, and the conditions that report health become `Unknown`.
//! 2. An idle cluster costs no writes. Values that always change (revision, sizes, terms) are published with the next
//!    relevant change, and at a low rate.
//! 3. The request never contains the spec.
//! 4. It is written to the observed object, never to a later one with the same name.

use crate::api::EtcdCluster;
use crate::api::decode::Decoded;
use crate::api::schedule::rfc3339;
use crate::api::status::{
    ClientStatus, ClusterPhase, Condition, ConditionReason, ConditionStatus, ConditionType, EtcdClusterStatus,
    PlanStatus,
};
use crate::operator::runtime::kubernetes::api_client::digest::Digest;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::render::Render;
use crate::operator::runtime::kubernetes::names::FIELD_MANAGER;
use crate::operator::runtime::kubernetes::observation::external_addresses::ExternalAddresses;
use crate::planner::{Plan, Timestamp, cause};
use crate::system::clock::{self, Instant};
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use mutant::Bug;
use serde_json::json;
use std::time::Duration;

/// Values that always change are published at most this often.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// How long a status stays valid while reconciliations fail before they publish one.
const VALID_FOR: Duration = Duration::from_secs(30);
/// The conditions that are withdrawn then.
const HEALTH_CONDITIONS: [ConditionType; 5] = [
    ConditionType::Ready,
    ConditionType::Available,
    ConditionType::QuorumHealthy,
    ConditionType::AlarmsClear,
    ConditionType::StorageReady,
];

/// Attempts after write conflicts.
const ATTEMPTS_MAX: u32 = 5;

/// Writes the status of this object, if it still exists. Every status update uses this function, so that server-side
/// apply removes outdated fields.
async fn apply(client: &Client, object: &EtcdCluster, status: &EtcdClusterStatus) -> Result<(), kube::Error> {
    let name = &object.name_any();
    let api: Api<Decoded<EtcdCluster>> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let mut left = ATTEMPTS_MAX;
    loop {
        left -= 1;
        let live = api.get_metadata_opt(name).await?;
        let Some(live) = live.filter(|live| live.uid() == object.uid()) else {
            return Ok(());
        };
        // The API server checks the resource version of a status update, but not the uid.
        let body = json!({
            "apiVersion": EtcdCluster::api_version(&()),
            "kind": EtcdCluster::kind(&()),
            "metadata": { "name": name, "resourceVersion": live.metadata.resource_version },
            "status": status,
        });
        match api.patch_status(name, &params, &Patch::Apply(&body)).await {
            Err(kube::Error::Api(error)) if error.code == 409 && left > 0 => {}
            response => return response.map(drop),
        }
    }
}

/// The last published status.
#[derive(Debug, Default)]
pub struct Published {
    last: Option<Summary>,
    /// The first failed reconciliation since the last plan.
    failing_since: Option<Instant>,
}

/// What is compared of a status, and when it was computed.
#[derive(Debug)]
struct Summary {
    without_times: Digest,
    without_progress: Digest,
    at: Instant,
}

impl Summary {
    fn of(status: &EtcdClusterStatus) -> Summary {
        Summary {
            without_times: Digest::of(&without_times(status)),
            without_progress: Digest::of(&without_progress(status)),
            at: clock::now(),
        }
    }
}

impl Published {
    /// Initializes the last status from the object.
    pub fn seen(&mut self, status: &EtcdClusterStatus) {
        if self.last.is_none() {
            self.last = Some(Summary::of(status));
        }
    }

    /// Notes a failed reconciliation. Once the status is too old, it no longer claims that the cluster is healthy.
    pub async fn expire(
        &mut self,
        client: &Client,
        object: &EtcdCluster,
        error: &str,
        now: Timestamp,
    ) -> Result<(), kube::Error> {
        let since = *self.failing_since.get_or_insert_with(clock::now);
        // If this process has never published a status, the cluster may belong to another release of the operator.
        let is_expired = self.last.is_some() && clock::since(since) >= VALID_FOR;
        if !is_expired {
            return Ok(());
        }
        let Some(mut status) = object.status.clone() else {
            return Ok(());
        };

        // Fields that already report a problem are left alone, so the status keeps the first error. Later ones are
        // reported as events.
        let message = format!("the operator cannot manage the cluster, and this status is stale: {error}");
        if let Some(plan) = status.plan.as_mut().filter(|plan| plan.blocked_by.is_none()) {
            "observe the cluster again".clone_into(&mut plan.next_action);
            plan.blocked_by = Some(message.clone());
            status.problem = Some(format!("ReconcileFailed: {}", cause::truncate(error)));
        }
        if [ClusterPhase::Running, ClusterPhase::Progressing]
            .iter()
            .any(|phase| status.phase == Some(phase.to_string()))
        {
            status.phase = Some(ClusterPhase::Degraded.to_string());
        }

        for condition in &mut status.conditions {
            if condition.is_true() && HEALTH_CONDITIONS.iter().any(|kind| condition.kind == *kind) {
                withdraw(condition, ConditionReason::ReconcileFailed, now);
                condition.message.clone_from(&message);
            }
        }

        let deadline = Duration::from_secs(object.spec.progress_deadline_seconds.unsigned_abs().into());
        let stalled = status
            .conditions
            .iter_mut()
            .find(|condition| condition.kind == ConditionType::Stalled);
        if let Some(stalled) = stalled.filter(|stalled| !stalled.is_true() && clock::since(since) >= deadline) {
            stalled.status = ConditionStatus::True.to_string();
            stalled.reason = ConditionReason::ReconcileFailed.to_string();
            stalled.message = message;
            stalled.last_transition_time = rfc3339(now);
        }

        self.write_without_plan(client, object, &status).await
    }

    /// Publishes that a cluster has no valid spec.
    pub async fn refuse(
        &mut self,
        client: &Client,
        object: &EtcdCluster,
        why: &str,
        now: Timestamp,
    ) -> Result<(), kube::Error> {
        const REASON: ConditionReason = ConditionReason::SpecRefused;
        let mut status = object.status.clone().unwrap_or_default();
        let is_reported = (status.plan.as_ref()).is_some_and(|plan| plan.blocked_by.as_deref() == Some(why));
        // GitOps tools ignore a status of an earlier generation, and would wait instead of showing the refusal.
        if is_reported && status.observed_generation == object.metadata.generation {
            return Ok(());
        }

        status.observed_generation = object.metadata.generation;
        status.phase = Some(ClusterPhase::Refused.to_string());
        status.problem = Some(format!("{REASON}: {}", cause::truncate(why)));
        status.plan = Some(PlanStatus {
            next_action: "wait for a spec change".to_owned(),
            blocked_by: Some(why.to_owned()),
            ..PlanStatus::default()
        });

        let known = [
            (ConditionType::Ready, ConditionStatus::False),
            (ConditionType::Stalled, ConditionStatus::True),
        ];
        let conditions = &mut status.conditions;
        conditions.retain(|condition| known.iter().all(|(kind, _)| condition.kind != *kind));
        // The members are not observed meanwhile, so their last state must not be shown as the current one.
        for condition in &mut *conditions {
            withdraw(condition, REASON, now);
        }
        conditions.extend(known.map(|(kind, value)| Condition {
            kind: kind.to_string(),
            status: value.to_string(),
            reason: REASON.to_string(),
            message: why.to_owned(),
            last_transition_time: rfc3339(now),
            observed_generation: object.metadata.generation,
        }));

        self.write_without_plan(client, object, &status).await
    }

    async fn write_without_plan(
        &mut self,
        client: &Client,
        object: &EtcdCluster,
        status: &EtcdClusterStatus,
    ) -> Result<(), kube::Error> {
        if object.status.as_ref() == Some(status) {
            return Ok(());
        }
        // Even a write that fails may have arrived, so the next plan is published in any case.
        self.last = Some(Summary::of(status));
        apply(client, object, status).await
    }

    /// Publishes the status of a plan if it has a relevant change.
    pub async fn publish(
        &mut self,
        client: &Client,
        render: &Render,
        external_addresses: &ExternalAddresses,
        clients: Vec<ClientStatus>,
        plan: &Plan,
    ) -> Result<(), Failure> {
        self.failing_since = None;
        let mut status = EtcdClusterStatus::from(plan);
        status.selector = Some(render.names.selector_text());
        status.endpoints = vec![render.client_url(&render.names.client_host())];
        status.external_endpoints.clone_from(&external_addresses.endpoints);
        status.clients = clients;

        let summary = Summary::of(&status);
        // An idle cluster must cost no writes. So new timestamps alone are never published, and changing progress
        // values only once in `PROGRESS_INTERVAL`.
        if let Some(last) = &self.last
            && !mutant::planted(Bug::WriteUnchangedStatus)
        {
            let progressed = summary.without_times != last.without_times;
            let is_progress_due = progressed && clock::since(last.at) >= PROGRESS_INTERVAL;
            if summary.without_progress == last.without_progress && !is_progress_due {
                return Ok(());
            }
        }

        match apply(client, &render.object, &status).await {
            Ok(()) => {}
            // It was deleted a moment ago.
            Err(kube::Error::Api(error)) if error.code == 404 => {}
            Err(error) => return Err(error.into()),
        }
        self.last = Some(summary);
        Ok(())
    }
}

/// Makes a condition `Unknown`.
fn withdraw(condition: &mut Condition, reason: ConditionReason, now: Timestamp) {
    condition.status = ConditionStatus::Unknown.to_string();
    condition.reason = reason.to_string();
    condition.last_transition_time = rfc3339(now);
}

/// The status without observation times.
fn without_times(status: &EtcdClusterStatus) -> EtcdClusterStatus {
    let mut plain = status.clone();
    for member in &mut plain.members {
        member.observed_at = String::new();
    }
    plain
}

/// The status without values that change while nothing happens.
fn without_progress(status: &EtcdClusterStatus) -> EtcdClusterStatus {
    let mut plain = without_times(status);
    plain.revision = None;
    plain.problem = plain.problem.as_deref().map(without_numbers);
    plain.revision_high_water = None;
    plain.db_size = None;
    plain.db_size_in_use = None;
    plain
        .limits
        .iter_mut()
        .for_each(|limit| (limit.used, limit.percent) = (0, 0));

    for member in &mut plain.members {
        member.db_size = None;
        member.raft_index_lag = None;
        member.message = member.message.as_deref().map(without_numbers);
        if member.volume.is_none() {
            // For a member without a volume, the planner sets this field to the time of each observation.
            member.health_since = String::new();
        }
    }

    if let Some(recovery) = &mut plain.recovery {
        recovery.loss_bound = without_numbers(&recovery.loss_bound);
    }
    if let Some(plan) = &mut plain.plan {
        plan.next_action = without_numbers(&plan.next_action);
        plan.blocked_by = plan.blocked_by.as_deref().map(without_numbers);
    }
    for condition in &mut plain.conditions {
        condition.message = without_numbers(&condition.message);
    }
    plain
}

/// Ignores numbers, such as a countdown, in a message.
fn without_numbers(text: &str) -> String {
    text.chars().filter(|c| !c.is_ascii_digit()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::status::MemberStatus;

    #[test]
    fn ignores_volatile_status_fields() {
        let at = |time: &str, revision: i64| EtcdClusterStatus {
            revision: Some(revision),
            members: vec![MemberStatus {
                observed_at: time.into(),
                health: "Healthy".into(),
                ..MemberStatus::default()
            }],
            ..EtcdClusterStatus::default()
        };
        assert_eq!(without_times(&at("1", 5)), without_times(&at("2", 5)));
        assert_ne!(without_times(&at("1", 5)), without_times(&at("1", 6)));
        assert_eq!(without_progress(&at("1", 5)), without_progress(&at("2", 6)));
        let mut unhealthy = at("1", 5);
        unhealthy.members[0].health = "Unknown".into();
        assert_ne!(without_progress(&unhealthy), without_progress(&at("1", 5)));
    }
}

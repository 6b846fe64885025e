//! Metrics of the operator itself, and of the clusters and backups that it manages.
//!
//! Invariants:
//! - Metrics of clusters and backups are computed from their status at scrape time, so none outlives its object.
//! - The number of label values is bounded: kinds, verbs, reasons, and names of existing objects. A completed backup has no series.

use crate::api::EtcdCluster;
use crate::api::etcd_backup::BackupPhase;
use crate::api::etcd_backup::Verify;
use crate::api::schedule::parse_rfc3339;
use crate::api::status::ConditionType;
use crate::api::status::{Condition, ConditionStatus};
use crate::api::summary::{BackupView, Entry};
use crate::operator::runtime::kubernetes::api_client::cache::Cache;
use crate::planner::Timestamp;
use crate::planner::backup::Phase;
use kube::ResourceExt;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

mod archives;
mod outcomes;

type Labels<const N: usize> = [(&'static str, String); N];

#[derive(Debug)]
pub struct Metrics {
    rounds: Family<Labels<1>, Counter>,
    round_seconds: Histogram,
    steps: Family<Labels<2>, Counter>,
    requests: Family<Labels<3>, Counter>,
    relists: Family<Labels<1>, Counter>,
    watch_errors: Family<Labels<1>, Counter>,
    watches_failing: Family<Labels<1>, Gauge>,
    backups: Family<Labels<1>, Counter>,
    leader: Gauge,
}

impl Default for Metrics {
    fn default() -> Self {
        // From observing a settled cluster (milliseconds) to waiting for a member.
        let buckets = [
            0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
        ];
        Metrics {
            rounds: Family::default(),
            round_seconds: Histogram::new(buckets),
            steps: Family::default(),
            requests: Family::default(),
            relists: Family::default(),
            watch_errors: Family::default(),
            watches_failing: Family::default(),
            backups: Family::default(),
            leader: Gauge::default(),
        }
    }
}

impl Metrics {
    /// Records a reconciliation of a cluster.
    pub fn reconcile(&self, result: &str, took: Duration) {
        self.rounds.get_or_create(&[("result", result.to_owned())]).inc();
        self.round_seconds.observe(took.as_secs_f64());
    }

    pub fn step(&self, kind: &str, ok: bool) {
        let result = if ok { "ok" } else { "failed" };
        self.steps
            .get_or_create(&[("step", kind.to_owned()), ("result", result.to_owned())])
            .inc();
    }

    pub fn api_request(&self, verb: String, resource: String, code: String) {
        self.requests
            .get_or_create(&[("verb", verb), ("resource", resource), ("code", code)])
            .inc();
    }

    pub fn relisted(&self, kind: &str) {
        self.relists.get_or_create(&[("kind", kind.to_owned())]).inc();
    }

    pub fn watch_failed(&self, kind: &str) {
        self.watch_errors.get_or_create(&[("kind", kind.to_owned())]).inc();
    }

    /// The number of watches of a kind that keep failing. There is one watch for each managed namespace.
    pub fn watches_failing(&self, kind: &str) -> Gauge {
        self.watches_failing.get_or_create_owned(&[("kind", kind.to_owned())])
    }

    /// Records an attempt: `completed`, `retried` or `failed`.
    pub fn backup(&self, result: &str) {
        self.backups.get_or_create(&[("result", result.to_owned())]).inc();
    }

    pub fn set_leader(&self, is_leader: bool) {
        self.leader.set(i64::from(is_leader));
    }

    /// All metrics, with those of `objects`.
    pub fn registry(&self, objects: Objects) -> Registry {
        let mut registry = Registry::with_prefix("quorate");
        let r = &mut registry;
        r.register("reconcile_rounds", "Reconciliations by result", self.rounds.clone());
        r.register(
            "reconcile_seconds",
            "Reconciliation duration",
            self.round_seconds.clone(),
        );
        r.register("steps", "Executed steps by kind and result", self.steps.clone());
        r.register("api_requests", "Requests to the API server", self.requests.clone());
        r.register("relists", "Full lists of a watched kind", self.relists.clone());
        r.register("watch_errors", "Watch errors", self.watch_errors.clone());
        r.register(
            "watches_failing",
            "Watches that keep failing",
            self.watches_failing.clone(),
        );
        r.register("backup_attempts", "Backup attempts by result", self.backups.clone());
        r.register("leader", "1 while this process is the leader", self.leader.clone());
        r.register_collector(Box::new(objects));
        registry
    }
}

#[derive(Clone)]
pub struct Objects {
    pub clusters: Cache<EtcdCluster>,
    pub backups: Cache<Entry>,
}

impl std::fmt::Debug for Objects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Objects").finish_non_exhaustive()
    }
}

/// A gauge and its samples.
struct Samples<const N: usize> {
    name: &'static str,
    help: &'static str,
    samples: Vec<(Labels<N>, f64)>,
}

impl<const N: usize> Samples<N> {
    fn encode(&self, encoder: &mut DescriptorEncoder) -> Result<(), std::fmt::Error> {
        if self.samples.is_empty() {
            return Ok(());
        }
        let mut metric = encoder.encode_descriptor(self.name, self.help, None, MetricType::Gauge)?;
        for (labels, value) in &self.samples {
            ConstGauge::new(*value).encode(metric.encode_family(labels)?)?;
        }
        Ok(())
    }
}

fn labels(object: &impl ResourceExt) -> [(&'static str, String); 2] {
    [
        ("namespace", object.namespace().unwrap_or_default()),
        ("name", object.name_any()),
    ]
}

/// A timestamp of a status as seconds since the Unix epoch.
fn seconds(text: Option<&str>) -> Option<f64> {
    text.and_then(parse_rfc3339).map(|moment| moment.0 as f64 / 1000.0)
}

/// Identifies backups that replace each other: those of one policy, or of one cluster.
fn purpose(backup: &Entry) -> impl Ord {
    let source = (backup.cluster_name(), &backup.backup_spec().endpoints);
    (backup.namespace(), backup.policy_name().ok_or(source))
}

fn truth(condition: &Condition) -> f64 {
    match condition.status() {
        ConditionStatus::True => 1.0,
        ConditionStatus::False => 0.0,
        ConditionStatus::Unknown => -1.0,
    }
}

impl Objects {
    fn encode_clusters(
        &self,
        encoder: &mut DescriptorEncoder,
        all: &[Arc<EtcdCluster>],
    ) -> Result<(), std::fmt::Error> {
        let mut conditions = Samples::<3> {
            name: "cluster_condition",
            help: "Condition of a cluster: 1 true, 0 false, -1 unknown",
            samples: Vec::new(),
        };
        let mut blocked = Samples::<3> {
            name: "cluster_blocked",
            help: "1 while the next action of a cluster is blocked, by reason",
            samples: Vec::new(),
        };
        let simple = |name, help| Samples::<2> {
            name,
            help,
            samples: Vec::new(),
        };
        let mut desired = simple("cluster_members_wanted", "Desired voting members");
        let mut ready = simple("cluster_members_ready", "Healthy voting members");
        let mut quota = simple(
            "cluster_quota_used_ratio",
            "Share of the quota that the largest database uses",
        );
        let mut failed = simple(
            "cluster_update_failed",
            "1 while a failure in this cluster halts an update from the operator",
        );
        let mut revision = simple("cluster_revision", "Revision of the key space");
        let mut expiry = simple(
            "cluster_certificate_expiry_timestamp_seconds",
            "Earliest expiry of a certificate or CA that members or clients depend on",
        );
        let mut clients = Samples::<3> {
            name: "client_certificate_expiry_timestamp_seconds",
            help: "Expiry of the certificate in a client's Secret",
            samples: Vec::new(),
        };
        let mut limits = Samples::<4> {
            name: "client_limit_used_ratio",
            help: "Share of a limit that its client uses",
            samples: Vec::new(),
        };
        let mut copies = Samples::<3> {
            name: "client_copy_expiry_timestamp_seconds",
            help: "Expiry of the oldest client Secret copy that may still be in use",
            samples: Vec::new(),
        };
        let mut verified = Samples::<3> {
            name: "member_verified_timestamp_seconds",
            help: "When the data of a member was last verified; 0 if it never was",
            samples: Vec::new(),
        };

        for cluster in all {
            // The owner of an external cluster decides how many members it has.
            let voters = cluster.status.as_ref().map_or(0, |status| status.replicas);
            let replicas = match cluster.spec.external {
                // 0 means hibernation, and would silence alerts while no voter is known.
                Some(_) => voters.max(1),
                None => cluster.spec.replicas,
            };
            desired.samples.push((labels(cluster.as_ref()), f64::from(replicas)));
            let Some(status) = &cluster.status else { continue };

            let named = |kind: &'static str, value: &str| {
                let [namespace, name] = labels(cluster.as_ref());
                [namespace, name, (kind, value.to_owned())]
            };
            ready
                .samples
                .push((labels(cluster.as_ref()), f64::from(status.ready_replicas)));
            failed
                .samples
                .push((labels(cluster.as_ref()), f64::from(status.halts_updates())));
            for condition in &status.conditions {
                conditions
                    .samples
                    .push((named("type", &condition.kind), truth(condition)));
            }

            for member in &status.members {
                let at = seconds(member.verified_at.as_deref()).unwrap_or(0.0);
                verified.samples.push((named("member", &member.name), at));
            }
            for client in &status.clients {
                let sample = |time| seconds(time).map(|at| (named("client", &client.name), at));
                clients.samples.extend(sample(Some(&client.cert_not_after)));
                copies.samples.extend(sample(client.copies_not_after.as_deref()));
            }
            for usage in &status.limits {
                let [namespace, name, client] = named("client", &usage.client);
                let labels = [namespace, name, client, ("limit", usage.limit.clone())];
                limits.samples.push((labels, f64::from(usage.percent) / 100.0));
            }

            let plan = status.plan.as_ref();
            if plan.is_some_and(|plan| plan.blocked_by.is_some()) {
                let why = status
                    .conditions
                    .iter()
                    .find(|condition| condition.kind == ConditionType::Progressing);
                let reason = why.map_or("Unknown", |condition| condition.reason.as_str());
                blocked.samples.push((named("reason", reason), 1.0));
            }
            if let Some(percent) = status.quota_percent {
                quota
                    .samples
                    .push((labels(cluster.as_ref()), f64::from(percent) / 100.0));
            }
            if let Some(at) = status.revision {
                revision.samples.push((labels(cluster.as_ref()), at as f64));
            }
            let certificates = status.members.iter().map(|member| member.cert_not_after.as_deref());
            if let Some(first) = certificates.filter_map(seconds).reduce(f64::min) {
                expiry.samples.push((labels(cluster.as_ref()), first));
            }
        }

        limits.encode(encoder)?;
        for gauge in [&conditions, &blocked, &clients, &copies, &verified] {
            gauge.encode(encoder)?;
        }
        for gauge in [&desired, &ready, &quota, &revision, &expiry, &failed] {
            gauge.encode(encoder)?;
        }
        Ok(())
    }

    /// Encodes the phases, schedules and verification times of backups and of policies, which are `EtcdBackup`s with a
    /// schedule.
    fn encode_backups(&self, encoder: &mut DescriptorEncoder, all: &[Arc<Entry>]) -> Result<(), std::fmt::Error> {
        // First find the newest verification for each cluster and policy, and the newest completed backups, which hide
        // earlier failures. A backup that has become unusable no longer counts as verified.
        let mut verified_by_cluster: BTreeMap<(&str, &str), f64> = BTreeMap::new();
        let mut verified_by_policy = verified_by_cluster.clone();
        let mut completed: BTreeMap<_, Timestamp> = BTreeMap::new();
        for backup in all {
            if let Some(at) = backup.verified().map(|at| at.0 as f64 / 1000.0) {
                for (into, name) in [
                    (&mut verified_by_cluster, backup.cluster_name()),
                    (&mut verified_by_policy, backup.policy_name()),
                ] {
                    if let Some(name) = name {
                        let newest = into.entry((backup.namespace(), name)).or_insert(at);
                        *newest = newest.max(at);
                    }
                }
            }
            if let Some((Phase::Completed, scheduled)) = backup.progress() {
                // Backups have the same `purpose` if they replace each other: those of one policy, or of one cluster.
                let newest = completed.entry(purpose(backup)).or_insert(scheduled);
                *newest = (*newest).max(scheduled);
            }
        }

        let simple = |name, help| Samples::<2> {
            name,
            help,
            samples: Vec::new(),
        };
        let mut phases = Samples::<3> {
            name: "backup_phase",
            help: "1 for the current phase of a backup. Completed backups are omitted, and failed ones once a newer \
                   one has completed",
            samples: Vec::new(),
        };
        let mut next = simple(
            "backup_next_timestamp_seconds",
            "Time of the next scheduled backup of a policy",
        );
        let mut last = simple(
            "backup_scheduled_timestamp_seconds",
            "Time of the last scheduled backup of a policy that verifies its backups",
        );
        let mut newest_verified = simple(
            "backup_verified_timestamp_seconds",
            "When the newest backup of such a policy was verified; 0 if there is none",
        );

        for entry in all.iter().filter(|entry| entry.phase() != BackupPhase::Completed) {
            let namespace = ("namespace", entry.namespace().to_owned());
            let name = ("name", entry.backup_name().to_owned());
            let status = entry.whole().and_then(|object| object.status.clone());
            let superseded = entry.progress().is_some_and(|(phase, scheduled)| {
                let newest = completed.get(&purpose(entry));
                phase == Phase::Failed && newest.is_some_and(|newest| *newest > scheduled)
            });
            if !superseded {
                let phase = ("phase", entry.phase().to_string());
                phases.samples.push(([namespace.clone(), name.clone(), phase], 1.0));
            }

            let (Some(backup), Some(status)) = (entry.as_policy(), status) else {
                continue;
            };
            if let Some(at) = seconds(status.next_schedule_time.as_deref()) {
                next.samples.push((labels(backup.as_ref()), at));
            }

            // An alert fires if the scheduled time stays ahead of the verified time. A policy that is suspended or does
            // not verify would never catch up, so it has neither metric.
            let verifies = backup.spec.verify != Verify::None && backup.spec.suspend != Some(true);
            if let Some(at) = seconds(status.last_schedule_time.as_deref())
                && verifies
            {
                last.samples.push((labels(backup.as_ref()), at));
                let found = verified_by_policy.get(&(entry.namespace(), entry.backup_name()));
                newest_verified
                    .samples
                    .push(([namespace, name], found.copied().unwrap_or(0.0)));
            }
        }

        let mut verified = simple(
            "cluster_backup_verified_timestamp_seconds",
            "When the newest backup of a cluster was verified",
        );
        let samples = verified_by_cluster.into_iter();
        verified.samples = samples
            .map(|((namespace, cluster), at)| ([("namespace", namespace.into()), ("name", cluster.into())], at))
            .collect();

        phases.encode(encoder)?;
        for gauge in [&next, &last, &newest_verified, &verified] {
            gauge.encode(encoder)?;
        }
        Ok(())
    }
}

impl Collector for Objects {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        self.encode_clusters(&mut encoder, &self.clusters.all())?;
        self.encode_backups(&mut encoder, &self.backups.all())?;
        outcomes::encode(self, &mut encoder)?;
        archives::encode(self, &mut encoder)?;
        let mut memory = Samples::<1> {
            name: "resident_memory_bytes",
            help: "Resident memory of the operator",
            samples: Vec::new(),
        };
        if let Some(bytes) = resident_bytes() {
            memory.samples.push(([("process", "operator".to_owned())], bytes));
        }
        memory.encode(&mut encoder)
    }
}

/// Resident memory in bytes, on Linux.
fn resident_bytes() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse().ok()?;
    Some(kib * 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::EtcdBackup;
    use crate::operator::runtime::kubernetes::api_client::cache::Key;

    #[test]
    fn cluster_metrics_disappear_with_the_cluster() {
        let yaml = "metadata: {name: db, namespace: prod}\nspec: {}\nstatus: {readyReplicas: 2, replicas: 3, \
            quotaPercent: 81,plan: {nextAction: wait, blockedBy: why}, conditions: [{type: Progressing, status: \
            'False', reason: QuorumLost, lastTransitionTime: '2026-01-01T00:00:00Z'}], members: [{name: a, role: \
            Voter, health: Healthy, healthSince: x, observedAt: x, certNotAfter: '2026-01-01T00:00:00Z'}]}";
        let cluster: EtcdCluster =
            serde_yaml::from_str(&format!("apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\n{yaml}")).unwrap();
        let objects = Objects {
            clusters: Cache::default(),
            backups: Cache::default(),
        };
        let clusters = objects.clusters.clone();
        let registry = Metrics::default().registry(objects);
        let scrape = || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
            text
        };
        let key = Key::of(&cluster);
        clusters.put(cluster);
        let text = scrape();
        for line in [
            "quorate_cluster_blocked{namespace=\"prod\",name=\"db\",reason=\"QuorumLost\"} 1.0",
            "quorate_cluster_condition{namespace=\"prod\",name=\"db\",type=\"Progressing\"} 0.0",
            "quorate_cluster_members_ready{namespace=\"prod\",name=\"db\"} 2.0",
            "quorate_cluster_quota_used_ratio{namespace=\"prod\",name=\"db\"} 0.81",
            "quorate_cluster_certificate_expiry_timestamp_seconds{namespace=\"prod\",name=\"db\"} 1767225600.0",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        clusters.remove(&key);
        assert!(!scrape().contains("name=\"db\""));
    }

    #[test]
    fn a_failed_backup_is_reported_until_a_newer_one_completes() {
        let objects = Objects {
            clusters: Cache::default(),
            backups: Cache::default(),
        };
        let backups = objects.backups.clone();
        let registry = Metrics::default().registry(objects);
        let put = |name: &str, more: &str, status: &str| {
            let yaml = format!(
                "{{apiVersion: quorate.dev/v1alpha1, kind: EtcdBackup, metadata: {{name: {name}, namespace: n, labels: \
                 {{quorate.dev/scheduled-by: p}}, annotations: {{quorate.dev/scheduled-at: '{}'}}}}, spec: \
                 {{endpoints: ['https://a:2379'], destination: {{s3: {{bucket: abc}}}}{more}}}, status: {{{status}}}}}",
                name.len()
            );
            let backup: EtcdBackup = serde_yaml::from_str(&yaml).unwrap();
            backups.insert(Key::of(&backup), String::new(), Arc::new(backup.into()));
        };
        let reports = |line: &str| {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
            text.contains(line)
        };
        let failed = "quorate_backup_phase{namespace=\"n\",name=\"p-1\",phase=\"Failed\"} 1.0";
        put(
            "p",
            ", schedule: '0 3 * * *'",
            "lastScheduleTime: '2026-01-01T03:00:00Z'",
        );
        put("p-1", "", "phase: Failed");
        assert!(reports(failed));
        assert!(reports(
            "quorate_backup_scheduled_timestamp_seconds{namespace=\"n\",name=\"p\"} 1767236400.0"
        ));
        assert!(reports(
            "quorate_backup_verified_timestamp_seconds{namespace=\"n\",name=\"p\"} 0.0"
        ));
        let verified = "verified: {time: '2026-01-01T03:01:00Z', hash: x, revision: 1, keys: 1}";
        let stored = "artifact: {uri: u, sizeBytes: 1, checksum: c, revision: 1, store: {key: k}}";
        put("p-22", "", &format!("phase: Completed, {verified}, {stored}"));
        put("p-333", "", &format!("phase: Unusable, {stored}"));
        assert!(!reports(failed) && !reports("name=\"p-22\""));
        assert!(reports("name=\"p-333\",phase=\"Unusable\"} 1.0"));
        assert!(reports(
            "quorate_backup_verified_timestamp_seconds{namespace=\"n\",name=\"p\"} 1767236460.0"
        ));
    }
}

//! The needs for which the operator takes a precaution: it fences a deleted cluster, and keeps the pod of a survivor.
//!
//! Invariant: with the precaution, a need is met at most [`DELAY_MAX`] later than without it, and no more writes are lost.

use super::{Generator, Obstacle};
use crate::checks::{Invariant, Violation};
use crate::run::Outcome;
use crate::script::Script;
use mutant::Bug;
use serde_json::{Value, json};
use std::time::Duration;

const DELAY_MAX: Duration = Duration::from_secs(300);
/// Without a fence, the writes between the last snapshot and the stop of the members are lost. The client writes once a
/// second, so their number depends on when the two fall.
const WRITES_JITTER: usize = 1;

const DELETE: &str = "delete db";
const LOSE_QUORUM: &str = "wipe ready-but-one";

/// The planted bug that switches off the precaution that a script relies on.
pub(super) fn of(script: &Script) -> Option<Bug> {
    script.lines.iter().find_map(|line| match line.as_str() {
        DELETE => Some(Bug::DeleteWhileClientsWrite),
        LOSE_QUORUM => Some(Bug::DeleteSurvivorPod),
        _ => None,
    })
}

/// Adds a violation to `outcome` if the script does better without the precaution. That needs the feature `mutants`.
pub(super) fn compare_without(precaution: Bug, script: &Script, mut outcome: Outcome) -> Outcome {
    let can_be_worse = outcome.timed > DELAY_MAX || outcome.unsaved_writes > 0;
    if !cfg!(feature = "mutants") || !can_be_worse || !outcome.violations.is_empty() {
        return outcome;
    }

    let mut control = script.clone();
    control.lines.insert(0, "tolerate-loss".to_owned());
    let control = mutant::with(precaution, || super::once(&control));
    // The need is not met without the precaution.
    if control
        .violations
        .iter()
        .any(|one| one.invariant == Invariant::Converges)
    {
        return outcome;
    }

    outcome.violations.extend(control.violations);
    if outcome.timed > control.timed + DELAY_MAX || outcome.unsaved_writes > control.unsaved_writes + WRITES_JITTER {
        let message = format!(
            "it took {:?} and lost {} writes, but {:?} and {} writes without the precaution",
            outcome.timed, outcome.unsaved_writes, control.timed, control.unsaved_writes
        );
        outcome
            .violations
            .push(Violation::new(Invariant::PrecautionIsHarmless, message));
    }
    outcome
}

impl Generator {
    /// Creates a cluster whose deletion has to save the last writes.
    pub(super) fn create_with_backups(&mut self, mut spec: Value, deletion_policy: &str) {
        spec["deletionPolicy"] = json!(deletion_policy);
        let may_be_single = matches!(
            self.obstacle,
            Obstacle::CordonedPool | Obstacle::ClosedPorts | Obstacle::HeldEdit
        );
        if may_be_single {
            spec["replicas"] = json!(self.pick(&[1, 3, 3]));
        }
        self.push(format!("create db {spec}"));

        let destination = json!({"s3": {"bucket": "bucket"}});
        let mut policy = json!({"clusterRef": {"name": "db"}, "schedule": "0 3 29 2 *", "destination": destination});
        let is_continuous = deletion_policy != "SnapshotThenDelete" || self.random.below(3) == 0;
        if is_continuous {
            policy["continuous"] = json!({});
        }
        let policy = json!({"metadata": {"name": "log"}, "spec": policy});
        self.push(format!("create-object etcdbackups {policy}"));
        self.push("settle");
        if is_continuous {
            self.push("until-object etcdbackups log every write is archived");
        }
    }

    pub(super) fn delete(&mut self, deletion_policy: &str) {
        if self.obstacle == Obstacle::ReturningNode {
            self.delete_beside_returning_node(deletion_policy);
        } else {
            self.push(DELETE);
        }
        self.push("timed until-count etcdclusters 0");

        // A quota may have no room for the next pod of a member.
        let may_warn = !self.can_fence || self.obstacle == Obstacle::FullQuota;
        self.push(if may_warn { "saved or-warns" } else { "saved" });
        self.push("delete-backups");
    }

    /// The node returns while the deletion waits for the store.
    fn delete_beside_returning_node(&mut self, deletion_policy: &str) {
        self.push("partition follower");
        self.push("wait 45");
        let is_archived = deletion_policy != "SnapshotThenDelete";
        self.push(if is_archived { "store down" } else { "store slow" });
        self.push(DELETE);

        let seconds = self.pick(&[10, 30, 100]);
        self.push(format!("timed wait {seconds}"));
        self.push("heal");
        let seconds = self.pick(&[2, 5, 30]);
        self.push(format!("timed wait {seconds}"));
        self.push("store up");
    }

    /// The jobs of the recovery may take longer than the kubelet's back-off.
    pub(super) fn lose_quorum(&mut self) {
        self.push("jobs hang");
        self.push(LOSE_QUORUM);
        self.push("timed until db read the last log entry");
        if self.obstacle == Obstacle::ReturningNode {
            self.push("stop-kubelet all");
            self.push("timed wait 60");
            self.push("heal");
        }
        let seconds = self.pick(&[0, 30, 185]);
        self.push(format!("timed wait {seconds}"));
        self.push("jobs resume");

        let is_delayed = matches!(self.obstacle, Obstacle::FixedImages | Obstacle::HeldEdit);
        self.push(if is_delayed {
            "timed until-open"
        } else {
            "within 45 timed until-open"
        });
    }
}

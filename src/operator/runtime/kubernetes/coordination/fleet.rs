//! Collects what all clusters report about their updates, and gives each its turn ([`crate::planner::fleet`]).
//!
//! Invariants:
//! 1. Nothing is stored here that a restarted operator does not observe again. It starts no change until every cluster
//!    has reported.
//! 2. Turns are decided and reserved under one lock, so two clusters cannot both be the first.

use crate::api::EtcdCluster;
use crate::operator::runtime::kubernetes::api_client::cache::{Cache, Key};
use crate::planner::fleet::{MOVING_MAX, MoveStatus, RolloutStatus, Turn, turn};
use crate::system::clock::{self, Instant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A cluster whose reconciliation fails for this long is broken, and no longer delays the others.
const FAILING_MAX: Duration = Duration::from_secs(600);

/// Clones share their content.
#[derive(Debug, Clone)]
pub struct Fleet {
    clusters: Cache<EtcdCluster>,
    /// By the uid of the cluster.
    reports: Arc<Mutex<BTreeMap<String, Report>>>,
}

#[derive(Debug)]
struct Report {
    name: String,
    rollout_status: Option<RolloutStatus>,
    at: Instant,
}

impl Report {
    fn new(cluster: &EtcdCluster, rollout_status: Option<RolloutStatus>) -> Report {
        Report {
            name: Key::of(cluster).to_string(),
            rollout_status,
            at: clock::now(),
        }
    }
}

fn uid(cluster: &EtcdCluster) -> &str {
    cluster.metadata.uid.as_deref().unwrap_or_default()
}

impl Fleet {
    pub fn new(clusters: Cache<EtcdCluster>) -> Fleet {
        Fleet {
            clusters,
            reports: Arc::default(),
        }
    }

    /// Returns the cluster's turn if it is waiting for one.
    pub fn report(&self, cluster: &EtcdCluster, mut rollout_status: RolloutStatus) -> Option<Turn> {
        let mut reports = self.reports.lock();
        let turn = rollout_status.is_waiting().then(|| {
            let all = self.clusters.all();
            let others = all.iter().filter(|other| uid(other) != uid(cluster));
            let others = others.map(|other| match reports.get(uid(other)) {
                Some(report) => (report.name.as_str(), report.rollout_status.as_ref()),
                None => ("", None),
            });
            turn(&rollout_status, &others.collect::<Vec<_>>())
        });
        rollout_status.reserve(turn.as_ref().unwrap_or(&Turn::Wait));
        reports.insert(uid(cluster).to_owned(), Report::new(cluster, Some(rollout_status)));
        turn
    }

    /// Gives the cluster a turn if its last report waits for one to move a member, and few others are moving.
    pub fn grant_move(&self, cluster: &EtcdCluster) -> bool {
        let mut reports = self.reports.lock();
        let known = reports.values().filter_map(|report| report.rollout_status.as_ref());
        let moving = known.filter(|other| other.moves == MoveStatus::Moving).count();
        match reports
            .get_mut(uid(cluster))
            .and_then(|report| report.rollout_status.as_mut())
        {
            Some(own) if moving < MOVING_MAX && own.moves == MoveStatus::Waiting => {
                own.moves = MoveStatus::Moving;
                true
            }
            _ => false,
        }
    }

    /// Call it after a reconciliation that has failed. A failed update is not forgotten because of that.
    pub fn report_error(&self, cluster: &EtcdCluster) {
        let mut reports = self.reports.lock();
        let report = reports
            .entry(uid(cluster).to_owned())
            .or_insert_with(|| Report::new(cluster, None));
        let has_failed = cluster.status.as_ref().is_some_and(|status| status.halts_updates());
        if clock::since(report.at) >= FAILING_MAX && !has_failed {
            report.rollout_status = Some(RolloutStatus::default());
        }
    }

    pub fn forget(&self, cluster: &EtcdCluster) {
        self.reports.lock().remove(uid(cluster));
    }
}

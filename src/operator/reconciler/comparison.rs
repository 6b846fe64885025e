//! Runs the comparison of a cluster's members in the background, because it can take minutes.
//!
//! Invariant: its result is part of every observation until a journal that contains it was persisted.

use super::runtime::Observer;
use crate::etcd_client::comparison::compare;
use crate::planner::verification::Comparison;
use crate::planner::{ClusterState, MemberId};
use tokio_util::task::AbortOnDropHandle;

#[derive(Debug, Default)]
pub struct Comparer {
    running: Option<AbortOnDropHandle<Comparison>>,
    finished: Option<Comparison>,
}

impl Comparer {
    pub fn start(&mut self, observer: &impl Observer, members: &[(String, MemberId)]) {
        let endpoint = |name| observer.endpoints().get(name).cloned().unwrap_or_default();
        let endpoints: Vec<_> = members.iter().map(|(name, id)| (*id, endpoint(name))).collect();
        let (connections, generation) = (observer.connections(), observer.desired().generation);
        self.running = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let mut members = Vec::new();
            for (id, endpoint) in endpoints {
                members.push((id, connections.member(&endpoint).await));
            }
            Comparison {
                generation,
                ..compare(members).await
            }
        })));
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub async fn observe(&mut self, state: &mut ClusterState) {
        if let Some(task) = self.running.take_if(|task| task.is_finished()) {
            self.finished = task.await.ok();
        }
        state.comparison.clone_from(&self.finished);
        state.is_comparing = self.is_running();
    }

    pub fn note_persisted(&mut self) {
        self.finished = None;
    }
}

//! Why a running member must not be stopped for a restart: its next pod could not start, or that cannot be checked.

use super::{Failure, describe};

const BOUND_VOLUME: &str = "its volume is bound there: correct that, or run kubectl quorate replace";

#[derive(Debug, thiserror::Error)]
pub enum Veto {
    #[error("its new pod cannot be created: {}", describe(.0))]
    PodRejected(kube::Error),
    #[error("its new pod could not start: {0}")]
    MissingVariable(String),

    #[error("{0}: raise the quota, or lower spec.resources")]
    QuotaExceeded(String),
    #[error("a ResourceQuota is full, and it cannot be read: {}", describe(.0))]
    QuotaUnreadable(kube::Error),
    #[error("a ResourceQuota is full, and the LimitRanges cannot be read: {}", describe(.0))]
    LimitRangesUnreadable(kube::Error),
    #[error(
        "a ResourceQuota is full, so the nodes of RuntimeClass {0} cannot be checked: make room for one more member"
    )]
    RuntimeClassUnchecked(String),

    #[error("no node has room for spec.resources: correct that, or delete pod {pod} to restart it anyway")]
    NoNodeWithRoom { pod: String },
    #[error(
        "no node matches spec.podTemplate and takes new pods: correct that, or delete pod {pod} to restart it anyway"
    )]
    NoMatchingNode { pod: String },

    #[error("its volume may be bound to one node, but its PersistentVolume or the nodes cannot be read")]
    TopologyUnknown,
    #[error("no room for spec.resources on node {node}, and {}", BOUND_VOLUME)]
    BoundNodeFull { node: String },
    #[error("a cordon, a taint or spec.podTemplate excludes node {node}, and {}", BOUND_VOLUME)]
    BoundNodeExcluded { node: String },
    #[error("node {node} is not ready, and {}", BOUND_VOLUME)]
    BoundNodeNotReady { node: String },
    #[error("no room for spec.resources on node {node} ({why}), and {}", BOUND_VOLUME)]
    ResizeRejected { node: String, why: String },
}

impl From<Veto> for Failure {
    fn from(veto: Veto) -> Failure {
        Failure::Veto(Box::new(veto))
    }
}

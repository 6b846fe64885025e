//! Why a member is replaced, and how much the cluster needs that.

use core::time::Duration;

use derive_more::Display;

use crate::cause::damage;
use crate::prelude::*;

/// The journal stores the names of the variants.
#[derive(Clone, Debug, Display, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum ReplacementCause {
    #[display("its data directory is lost")]
    DataLost,
    #[display("{}", damage(_0))]
    Corrupt(String),
    /// A comparison has decided against its data.
    #[display("its data differs from that of the intact members")]
    Outvoted,
    #[display("its volume was deleted")]
    VolumeGone,
    /// The node that the volume is bound to is gone.
    #[display("the node that its volume is bound to is gone")]
    NodeGone,
    #[display("unreachable for {} s", _0.as_secs())]
    Unreachable(Duration),
    /// It responds, but gets no clients, because this node has not been ready for `repair.after`.
    #[display("its node {_0} is not ready")]
    NodeNotReady(String),
    /// The member is in the member list but has no volume.
    #[display("it is in the member list but has no volume")]
    NoVolume,
    #[display("replacement requested")]
    Requested,
    /// It shares this node with another voter, and there is room elsewhere.
    #[display("it shares node {_0} with another member, and another node has room")]
    SharesNode(String),
    /// It shares this zone with another voter, and a zone with fewer voters has a node.
    #[display("it shares zone {_0} with another member, and another zone has fewer")]
    SharesZone(String),
    /// Its volume is bound to this cordoned node.
    #[display("its volume is bound to node {_0}, which is cordoned")]
    NodeCordoned(String),
    /// Its volume is bound to this node, on which a pod with the current spec cannot run.
    #[display("its volume is bound to node {_0}, which is tainted or not matched by spec.podTemplate")]
    NodeExcluded(String),
    /// Its volume is bound to this zone, in which a pod with the current spec cannot run.
    #[display("its volume is bound to zone {_0}, where no node matches spec.podTemplate")]
    ZoneExcluded(String),
    /// Its volume is smaller than the spec says, and is not expanded in place.
    #[display("its volume is smaller than spec.storage.size")]
    VolumeTooSmall,
    #[display("its volume does not have the class in spec.storage.storageClassName")]
    OtherStorageClass,
}

/// How much a cluster needs a replacement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The member is down, or its data cannot be trusted.
    Repair,
    /// The member may be healthy, but it cannot keep its node or its volume.
    Relocation,
    /// The member could also be evicted.
    Drain,
    /// The member could stay.
    Spread,
}

impl ReplacementCause {
    fn need(&self) -> Need {
        match self {
            ReplacementCause::DataLost
            | ReplacementCause::Corrupt(_)
            | ReplacementCause::Outvoted
            | ReplacementCause::NodeGone
            | ReplacementCause::Unreachable(_)
            | ReplacementCause::NoVolume => Need::Repair,
            ReplacementCause::VolumeGone
            | ReplacementCause::NodeNotReady(_)
            | ReplacementCause::Requested
            | ReplacementCause::NodeExcluded(_)
            | ReplacementCause::ZoneExcluded(_)
            | ReplacementCause::VolumeTooSmall
            | ReplacementCause::OtherStorageClass => Need::Relocation,
            ReplacementCause::NodeCordoned(_) => Need::Drain,
            ReplacementCause::SharesNode(_) | ReplacementCause::SharesZone(_) => Need::Spread,
        }
    }

    pub(crate) fn is_repair(&self) -> bool {
        self.need() == Need::Repair
    }

    /// Whether the replacement is given up if its new member finds no better node.
    pub(crate) fn is_move(&self) -> bool {
        matches!(self.need(), Need::Drain | Need::Spread)
    }

    /// Whether the replacement only improves the spread.
    pub(crate) fn is_optional(&self) -> bool {
        self.need() == Need::Spread
    }
}

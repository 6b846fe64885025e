//! Judges where the voters run, by zone and by node. [`super::replacement`] moves them.
//!
//! Invariants:
//! - Only observed positions count. The cause of an imbalance does not matter.
//! - Zones come first: a voter gains if it has fewer neighbours in its zone, or as many there and fewer on its node.
//! - A node without a zone label is neither a better nor a worse zone than any other.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Ordering;

use super::migration;
use crate::ClusterView;
use crate::prelude::*;
use crate::vocabulary::state::{Member, Node, Topology};

/// The number of voters in a zone, and on one of its nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Neighbours {
    pub zone: usize,
    pub node: usize,
}

/// What a voter would share with fewer others after a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Gain {
    Node,
    Zone,
}

/// The voters whose nodes are known.
pub(crate) struct Layout<'a> {
    pub voters: Vec<&'a Member>,
}

impl<'a> Layout<'a> {
    pub fn of(view: &ClusterView<'a>) -> Layout<'a> {
        let voters = view.voter_members();
        Layout {
            voters: voters.filter(|member| !member.node.name.is_empty()).collect(),
        }
    }

    /// The other voters that `member` would have beside it on `node`.
    pub fn neighbours(&self, member: &Member, node: &Node) -> Neighbours {
        let others = || self.voters.iter().filter(|other| other.name != member.name);
        Neighbours {
            zone: others()
                .filter(|other| node.zone.is_some() && other.node.zone == node.zone)
                .count(),
            node: others().filter(|other| other.node.name == node.name).count(),
        }
    }

    /// What `member` would gain on `node`.
    pub fn gain(&self, member: &Member, node: &Node) -> Option<Gain> {
        let (before, after) = (self.neighbours(member, &member.node), self.neighbours(member, node));
        let has_zones = member.node.zone.is_some() && node.zone.is_some();
        match after.zone.cmp(&before.zone) {
            Ordering::Less if has_zones => Some(Gain::Zone),
            Ordering::Greater if has_zones => None,
            _ => (after.node < before.node).then_some(Gain::Node),
        }
    }

    /// The most that `member` could gain on a node that takes pods now.
    pub fn best_gain(&self, view: &ClusterView<'_>, member: &Member) -> Option<Gain> {
        usable_nodes(view).filter_map(|node| self.gain(member, node)).max()
    }

    /// The node or zone with the most voters, and their names.
    fn fullest(&self, domain: impl Fn(&'a Node) -> Option<&'a String>) -> Option<Domain> {
        let mut domains: BTreeMap<&String, Vec<String>> = BTreeMap::new();
        for member in &self.voters {
            if let Some(name) = domain(&member.node) {
                domains.entry(name).or_default().push(member.name.clone());
            }
        }
        let (name, voters) = domains.into_iter().max_by_key(|(_, voters)| voters.len())?;
        Some(Domain {
            name: name.clone(),
            voters,
        })
    }
}

pub(crate) fn usable_nodes<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = &'a Node> + use<'a> {
    view.state
        .eligible_nodes
        .iter()
        .flatten()
        .filter(|node| node.is_usable())
}

/// Whether a pending learner might find a node if it had a new volume.
pub(crate) fn is_held_back_by_volume(view: &ClusterView<'_>, learner: &Member) -> bool {
    match learner.volume.topology {
        Topology::Node => {
            let layout = Layout::of(view);
            let here = layout.neighbours(learner, &learner.node).node;
            usable_nodes(view).any(|node| layout.neighbours(learner, node).node < here)
        }
        Topology::Zone => learner.awaits_node_since().is_some(),
        Topology::Anywhere | Topology::Unknown => false,
    }
}

/// A node or a zone, with its voters.
pub(crate) struct Domain {
    name: String,
    voters: Vec<String>,
}

impl core::fmt::Display for Domain {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{} runs {}", self.name, self.voters.join(", "))
    }
}

pub(crate) enum Spread {
    /// No eligible node would improve it.
    Best,
    NodeHoldsQuorum(Domain),
    ZoneHoldsQuorum(Domain),
    /// A move would improve it.
    Uneven,
    /// This zone holds the quorum, and it is unknown whether there are others.
    Unknown(Domain),
}

/// Returns the worst flaw of the placement: a node that holds the quorum, a zone that does, or a voter that would gain
/// from a move. A node or a zone holds the quorum if its loss would break it.
pub(crate) fn judge(view: &ClusterView<'_>) -> Spread {
    let mut layout = Layout::of(view);
    let mut voters = view.voters().count();
    // Between a promotion and a removal, only the voters that stay count.
    if let Some(replacement) = &view.replacements.current
        && voters > migration::desired_voters(view)
    {
        layout.voters.retain(|member| member.name != replacement.old);
        voters -= 1;
    }

    // Losing half of the voters breaks the quorum. With fewer than three voters, no placement avoids that.
    let holds_quorum = |domain: &Domain| voters > 2 && domain.voters.len() * 2 >= voters;
    if let Some(node) = layout.fullest(|node| Some(&node.name)).filter(holds_quorum) {
        return Spread::NodeHoldsQuorum(node);
    }

    let best = layout
        .voters
        .iter()
        .filter_map(|member| layout.best_gain(view, member))
        .max();
    if let Some(zone) = layout.fullest(|node| node.zone.as_ref()).filter(holds_quorum) {
        // These are the nodes that the spec allows. If they cannot be listed, other zones may or may not exist.
        let Some(eligible) = &view.state.eligible_nodes else {
            return Spread::Unknown(zone);
        };
        // A zone that is down still counts. With fewer than three zones, one always holds the quorum, so that is
        // reported only if a move would improve the spread.
        let nodes = eligible.iter().chain(layout.voters.iter().map(|member| &member.node));
        let zones: BTreeSet<&String> = nodes.filter_map(|node| node.zone.as_ref()).collect();
        if zones.len() > 2 || best == Some(Gain::Zone) {
            return Spread::ZoneHoldsQuorum(zone);
        }
    }

    best.map_or(Spread::Best, |_| Spread::Uneven)
}

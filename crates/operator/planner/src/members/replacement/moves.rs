//! Moves of a voter off a node that is being drained, or to a node where it has fewer neighbours.
//!
//! A voter's neighbours are the other voters in its zone and on its node.
//!
//! Invariants:
//! - A move is judged by the node on which its new member has landed, before the old member leaves.
//! - A move that only improves the spread needs healthy members, a node that has stayed ready, and a turn among all
//!   clusters. Each failure doubles the pause before the next attempt.
//! - The only voter of a cluster waits for a new node without a deadline. Its pending successor makes an autoscaler add
//!   one.

use alloc::collections::BTreeSet;
use core::fmt;
use core::time::Duration;
use mutant::Bug;

use super::{DRAIN_ATTEMPTS, joining};
use crate::facts::outdated::outdated_members;
use crate::members::placement::{Gain, Layout, usable_nodes};
use crate::prelude::*;
use crate::vocabulary::reason::ReplacementCause;
use crate::vocabulary::replacement::{MemberReplacement, Stage};
use crate::vocabulary::state::{Member, Node, Scheduling};
use crate::vocabulary::step::Placement;
use crate::{ClusterView, Timestamp, backoff, safety};

const PAUSE_MIN: Duration = Duration::from_secs(300);
const PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);
/// How long all members must have been healthy before one is moved.
const SETTLED_FOR: Duration = Duration::from_secs(60);
/// A node must have been ready for this long, or for `repair.after` if that is shorter.
const READY_FOR: Duration = Duration::from_secs(300);
/// Each move to a zone doubles that time for its nodes, until the move is this old.
const ARRIVAL_MEMORY: Duration = Duration::from_secs(6 * 3600);

/// Why a move does not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delay {
    NoNode,
    NodeJustReady { until: Timestamp },
    Unsettled,
    OtherClusters,
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Delay::NoNode => f.write_str("once another node takes pods"),
            Delay::NodeJustReady { until } => write!(f, "at {until}, if the better node stays ready"),
            Delay::Unsettled => f.write_str("once all members are up to date and have been healthy for a minute"),
            Delay::OtherClusters => f.write_str("after the members of other clusters"),
        }
    }
}

/// Whether the volume of a member keeps it on a node that is being drained.
pub(crate) fn must_leave_node(view: &ClusterView<'_>, member: &Member) -> bool {
    view.spec.repair.leaves_cordoned_nodes
        && member.volume.is_bound_to_node()
        && member.node.scheduling == Scheduling::Cordoned
}

pub(crate) fn may_move_voters(view: &ClusterView<'_>) -> bool {
    view.spec.repair.automatic && view.voters().count() >= view.spec.replicas as usize && view.migration().is_none()
}

/// Returns the voter to move and the cause: one on a cordoned node, else the one whose move improves the spread most.
/// Among equals, the leader comes last. `known` is the record of the current replacement.
pub(super) fn next(view: &ClusterView<'_>, known: Option<&MemberReplacement>) -> Option<(String, ReplacementCause)> {
    if !may_move_voters(view) {
        return None;
    }

    let layout = Layout::of(view);
    let is_known = |member: &Member| known.is_some_and(|known| known.old == member.name);
    // The voter of the current record ranks highest, because choosing another one would discard that record and its
    // backoff. The volume's age only breaks ties.
    let rank = |member: &Member| {
        let neighbours = layout.neighbours(member, &member.node);
        (
            is_known(member),
            neighbours,
            member.id() != view.leader,
            member.volume.created,
        )
    };

    let cordoned = layout.voters.iter().filter(|member| must_leave_node(view, member));
    if let Some(member) = cordoned.max_by_key(|member| rank(member)) {
        return Some((
            member.name.clone(),
            ReplacementCause::NodeCordoned(member.node.name.clone()),
        ));
    }

    // A move for a better spread is not reconsidered while its new member joins and its old member still votes.
    if let Some(known) = known.filter(|known| known.cause.is_optional() && known.stage == Stage::Joining)
        && view.voters().any(|listed| view.name_of(listed.id) == known.old)
    {
        return Some((known.old.clone(), known.cause.clone()));
    }

    let gains = layout
        .voters
        .iter()
        .filter_map(|member| Some((layout.best_gain(view, member)?, member)));
    let (gain, member) = gains.max_by_key(|(gain, member)| (*gain, rank(member)))?;
    let cause = match gain {
        Gain::Zone => ReplacementCause::SharesZone(member.node.zone.clone()?),
        Gain::Node => ReplacementCause::SharesNode(member.node.name.clone()),
    };
    Some((member.name.clone(), cause))
}

pub(super) struct Move<'a> {
    view: &'a ClusterView<'a>,
    record: &'a MemberReplacement,
    old: &'a Member,
    /// Without the new member, even if it votes already.
    layout: Layout<'a>,
}

impl<'a> Move<'a> {
    /// `None` if the replacement is not a move.
    pub fn of(view: &'a ClusterView<'a>, record: &'a MemberReplacement) -> Option<Move<'a>> {
        let old = view.member(&record.old).filter(|_| record.cause.is_move())?;
        let mut layout = Layout::of(view);
        if record.stage == Stage::Joining {
            layout.voters.retain(|member| Some(&member.name) != record.new.as_ref());
        }
        Some(Move {
            view,
            record,
            old,
            layout,
        })
    }

    fn is_drain(&self) -> bool {
        !self.record.cause.is_optional()
    }

    fn has_only_copy(&self) -> bool {
        self.view.voters().count() == 1
    }

    fn has_surplus_voter(&self) -> bool {
        self.view.voters().count() > self.view.spec.replicas as usize
    }

    /// Whether the move would reach its goal on this node. A drain accepts a worse zone, which a later move corrects.
    fn suits(&self, node: &Node) -> bool {
        if self.is_drain() {
            let neighbours = |node| self.layout.neighbours(self.old, node).node;
            node.scheduling != Scheduling::Cordoned && neighbours(node) <= neighbours(&self.old.node)
        } else {
            node.is_usable() && self.layout.gain(self.old, node).is_some()
        }
    }

    fn targets(&self) -> impl Iterator<Item = &'a Node> {
        usable_nodes(self.view).filter(|node| self.suits(node))
    }

    /// When a node will have been ready for long enough.
    fn stable_at(&self, node: &Node) -> Timestamp {
        if mutant::planted(Bug::MoveToFlappingZone) {
            return node.ready_since;
        }
        let arrivals = self.view.state.journal.replacements.arrivals.iter();
        let recent = arrivals.filter(|arrival| {
            Some(&arrival.zone) == node.zone.as_ref() && self.view.now.since(arrival.at) < ARRIVAL_MEMORY
        });
        let once = self.view.spec.repair.after.min(READY_FOR);
        node.ready_since
            .plus(recent.fold(once, |time, _| time.saturating_mul(2)))
    }

    pub fn delay(&self) -> Option<Delay> {
        let view = self.view;
        // A learner that was added for another cause may be in the right place already.
        if joining(view).is_some_and(|new| !new.node.name.is_empty() && self.suits(&new.node)) {
            return None;
        }
        if self.is_drain() {
            let may_start = self.has_only_copy() || self.has_surplus_voter() || self.targets().next().is_some();
            return (!may_start).then_some(Delay::NoNode);
        }
        let Some(until) = self.targets().map(|node| self.stable_at(node)).min() else {
            return Some(Delay::NoNode);
        };
        if view.now < until {
            return Some(Delay::NodeJustReady { until });
        }
        let is_updating = !view.update.is_suspended && outdated_members(view).next().is_some();
        let is_busy =
            is_updating || self.has_surplus_voter() || joining(view).is_some() || view.alarms().next().is_some();
        if is_busy || !self.old.healthy() || safety::reason_unsafe_to_disrupt(view, self.old, SETTLED_FOR).is_some() {
            return Some(Delay::Unsettled);
        }
        let has_turn = view.state.operator.as_ref().is_none_or(|operator| operator.may_move);
        (!has_turn).then_some(Delay::OtherClusters)
    }

    /// Why the current attempt is given up, and the pause before the next one.
    pub fn failure(&self) -> Option<(String, Duration)> {
        let attempts = self.record.attempts;
        if !self.is_drain() {
            let pause = backoff::doubled(PAUSE_MIN, attempts.saturating_sub(1));
            let why = self
                .bad_result()
                .or_else(|| self.obstacle())
                .or_else(|| self.timeout())?;
            return Some((why, pause.min(PAUSE_MAX)));
        }
        if self.has_surplus_voter() {
            return None;
        }
        match self.bad_result() {
            Some(why) if attempts < DRAIN_ATTEMPTS => Some((why, Duration::ZERO)),
            Some(why) => Some((why, PAUSE_MIN)),
            None if self.has_only_copy() => None,
            None => Some((self.timeout()?, PAUSE_MIN)),
        }
    }

    fn bad_result(&self) -> Option<String> {
        let name = self.record.new.as_ref()?;
        let Some(new) = self.record.new_member(self.view) else {
            return Some(format!("{name} was removed before it could take over"));
        };
        let node = &new.node;
        let is_misplaced = !node.name.is_empty() && !self.suits(node) && !mutant::planted(Bug::TrustScheduler);
        is_misplaced.then(|| format!("{name} has landed on node {}, which gains nothing", node.name))
    }

    /// What an optional move does not wait for, because other work waits for the move.
    fn obstacle(&self) -> Option<String> {
        let view = self.view;
        if self.has_surplus_voter() {
            // The scale-in then removes the voter that the cluster needs least.
            return (view.healthy_voters() < view.voters().count()).then(|| "a voter is unhealthy".into());
        }
        if view.alarms().next().is_some() {
            return Some("the cluster has an alarm".into());
        }
        let has_landed = self
            .record
            .new_member(view)
            .is_some_and(|new| !new.node.name.is_empty());
        if !has_landed && self.targets().next().is_none() {
            return Some("no better node takes pods any more".into());
        }
        let started = self.record.deadline.minus(super::START_TIMEOUT);
        let refusal = view.state.journal.failures.last()?;
        (refusal.shortage.is_some() && refusal.at >= started).then(|| refusal.error.clone())
    }

    fn timeout(&self) -> Option<String> {
        let view = self.view;
        self.record.is_overdue(view).then(
            || match (view.state.journal.failures.last(), self.record.new_member(view)) {
                (Some(failure), _) => failure.error.clone(),
                (None, Some(new)) => format!("{} has not started: {}", new.name, new.health_detail()),
                (None, None) => "no new member was created in time".into(),
            },
        )
    }

    /// Keeps the new member off the nodes and zones that would gain nothing.
    pub fn requirements(&self) -> Placement {
        let unsuitable = self.layout.voters.iter().filter(|member| !self.suits(&member.node));
        Placement {
            replaces: None,
            apart_from: unsuitable.map(|member| member.name.clone()).collect(),
            zones: if self.is_drain() {
                Vec::new()
            } else {
                self.target_zones()
            },
        }
    }

    /// Empty if a target has no zone.
    fn target_zones(&self) -> Vec<String> {
        let stable = || self.targets().filter(|node| self.stable_at(node) <= self.view.now);
        let gain = |node: &Node| self.layout.gain(self.old, node);
        // The best zone may have no room, so later attempts also accept a smaller gain.
        let gain_min = stable().filter_map(gain).max().filter(|_| self.record.attempts == 1);
        let zones: Option<BTreeSet<String>> = stable()
            .filter(|node| gain(node) >= gain_min)
            .map(|node| node.zone.clone())
            .collect();
        zones.into_iter().flatten().collect()
    }
}

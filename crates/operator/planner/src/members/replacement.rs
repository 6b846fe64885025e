//! The record of the voter that is being replaced. [`super::membership`] carries out the steps.
//!
//! ```text
//!         may start             the old member has left, or its cause has ended
//! Queued -----------> Joining ---------------------------------------------------> no record
//!    ^                   | the new member is given up
//!    +----- Failed <-----+
//! ```
//! A repair, a new volume and a requested replacement always start at once, and are retried at once. A [move](moves)
//! takes a healthy voter to a better node, so it may wait and be given up.
//!
//! Invariants:
//! - The record advances only while a quorum confirms the member list.
//! - It is no evidence: the cause is observed again for every plan. Losing it loses only the backoff.

mod moves;

use core::mem::discriminant;
use core::time::Duration;

use super::causes;
use crate::fleet::MoveStatus;
use crate::prelude::*;
use crate::vocabulary::reason::{Reason, ReplacementCause};
use crate::vocabulary::replacement::{Arrival, MemberReplacement, Replacements, Stage};
use crate::vocabulary::state::{Member, Process};
use crate::vocabulary::step::Placement;
use crate::{ClusterView, Next, Timestamp};
use moves::Move;
pub(crate) use moves::{Delay, may_move_voters, must_leave_node};

/// The time in which a new member should get a node and start.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// A rolling upgrade drains the next node as soon as the previous one is back. Its taints are removed a little later.
const ROOM_WAIT: Duration = Duration::from_secs(30);
/// A drain waits for this many attempts. An edit, or a cordon of the new node, ends one without a lasting cause.
const DRAIN_ATTEMPTS: u32 = 5;
const ARRIVALS_MAX: usize = 8;

/// Chooses the voter to replace, and returns the updated records. A required replacement comes before a move. The
/// current record is kept only while its voter and its kind of cause are chosen again.
pub(crate) fn advance(view: &ClusterView<'_>) -> Replacements {
    let mut records = view.state.journal.replacements.clone();
    // No voter is replaced without a quorum, while it is unknown whose data is correct, or in a paused, hibernating or
    // external cluster.
    if !is_active(view) {
        return records;
    }

    let known = records.current.take();
    // Recent moves to another zone are remembered, because a zone that needs them repeatedly is flapping.
    if let Some(arrival) = known.as_ref().and_then(|known| known.arrival(view)) {
        records
            .arrivals
            .drain(..records.arrivals.len().saturating_sub(ARRIVALS_MAX - 1));
        records.arrivals.push(arrival);
    }

    let required = causes::required_replacements(view).into_iter().next();
    let required = required.map(|(listed, cause)| (view.name_of(listed.id), cause));
    let next = required.or_else(|| moves::next(view, known.as_ref()));
    let is_next = |known: &MemberReplacement| {
        next.as_ref()
            .is_some_and(|(old, cause)| known.old == *old && discriminant(&known.cause) == discriminant(cause))
    };

    // The learner of a cancelled move may be pending only because the move restricts its choice of nodes. Marking the
    // move as failed gives up that learner, so that the next replacement does not inherit it.
    if let Some(mut ended) = known.clone().filter(|known| known.cause.is_move() && !is_next(known))
        && ended.new_member(view).and_then(Member::awaits_node_since).is_some()
    {
        ended.enter(Stage::Failed("its move is cancelled".into()), view.now);
        records.current = Some(ended);
        return records;
    }

    let known = known.filter(is_next);
    let Some((old, cause)) = next else {
        return records;
    };
    let mut record = known.unwrap_or(MemberReplacement {
        old,
        new: None,
        cause,
        attempts: 0,
        stage: Stage::Queued,
        // A drain waits this long for a node to become available for the new member.
        deadline: view.now.plus(ROOM_WAIT),
    });
    record.advance(view);
    records.current = Some(record);
    records
}

fn is_active(view: &ClusterView<'_>) -> bool {
    let spec = view.spec;
    view.quorate && !view.verification.is_undecided() && !spec.paused && !spec.is_external() && spec.replicas > 0
}

/// The member that has been created and does not vote yet.
fn joining<'a>(view: &ClusterView<'a>) -> Option<&'a Member> {
    view.own_members().find(|member| is_joining(view, member))
}

fn is_joining(view: &ClusterView<'_>, member: &Member) -> bool {
    view.listed_for(member)
        .map_or(member.id().is_none(), |listed| listed.learner)
}

impl MemberReplacement {
    /// Takes every transition that is due. A failure without a pause leads to the next attempt in the same call.
    fn advance(&mut self, view: &ClusterView<'_>) {
        if self.stage == Stage::Joining {
            self.check_attempt(view);
        }
        if self.may_retry(view) {
            self.enter(Stage::Queued, view.now.plus(ROOM_WAIT));
        }
        if self.stage == Stage::Queued && self.delay(view).is_none() {
            self.start_attempt(view);
        }
    }

    /// Records the new member, and ends an attempt that cannot succeed.
    fn check_attempt(&mut self, view: &ClusterView<'_>) {
        if self.new.is_none() {
            self.new = joining(view).map(|member| member.name.clone());
        }
        let Some(planned) = Move::of(view, self) else {
            // Only a move is given up. Any other replacement starts again.
            if self.has_lost_new_member(view) {
                self.stage = Stage::Queued;
            }
            return;
        };
        if let Some((why, pause)) = planned.failure() {
            self.enter(Stage::Failed(why), view.now.plus(pause));
        }
    }

    /// Whether the pause after a failed attempt is over, and its learner is gone.
    fn may_retry(&self, view: &ClusterView<'_>) -> bool {
        let has_learner = self.new_member(view).is_some_and(|new| is_joining(view, new));
        matches!(self.stage, Stage::Failed(_)) && view.now >= self.deadline && !has_learner
    }

    fn start_attempt(&mut self, view: &ClusterView<'_>) {
        self.attempts = self.attempts.saturating_add(1);
        self.new = joining(view).map(|member| member.name.clone());
        self.enter(Stage::Joining, view.now.plus(START_TIMEOUT));
    }

    fn enter(&mut self, stage: Stage, deadline: Timestamp) {
        (self.stage, self.deadline) = (stage, deadline);
    }

    /// The new member, unless it has been removed.
    pub(super) fn new_member<'a>(&self, view: &ClusterView<'a>) -> Option<&'a Member> {
        let new = view.member(self.new.as_ref()?)?;
        (new.id().is_none() || view.listed_for(new).is_some()).then_some(new)
    }

    fn has_lost_new_member(&self, view: &ClusterView<'_>) -> bool {
        self.new.is_some() && self.new_member(view).is_none()
    }

    /// Why the next attempt cannot start.
    pub(super) fn delay(&self, view: &ClusterView<'_>) -> Option<Delay> {
        Move::of(view, self)?.delay()
    }

    /// Whether the new member has missed its deadline. One that runs is judged by its progress instead.
    fn is_overdue(&self, view: &ClusterView<'_>) -> bool {
        let runs = self
            .new_member(view)
            .is_some_and(|new| matches!(new.process, Process::Running { .. }));
        view.now >= self.deadline && !runs
    }

    /// Whether a drain should wait for this replacement.
    pub(super) fn may_finish_soon(&self, view: &ClusterView<'_>) -> bool {
        let is_on_time = match self.stage {
            Stage::Queued => view.now < self.deadline,
            Stage::Joining => !self.is_overdue(view) && (self.cause.is_move() || self.attempts <= DRAIN_ATTEMPTS),
            Stage::Failed(_) => view.now >= self.deadline,
        };
        is_on_time && is_active(view)
    }

    /// Where a move to another zone has ended.
    fn arrival(&self, view: &ClusterView<'_>) -> Option<Arrival> {
        let has_left = view.member(&self.old).is_none_or(|old| view.listed_for(old).is_none());
        let zone = self.new_member(view)?.node.zone.clone()?;
        (has_left && matches!(self.cause, ReplacementCause::SharesZone(_))).then_some(Arrival { zone, at: view.now })
    }
}

/// Where the next new member should run.
pub(crate) fn placement(view: &ClusterView<'_>) -> Placement {
    let Some(record) = view
        .replacements
        .current
        .as_ref()
        .filter(|record| record.stage == Stage::Joining)
    else {
        return Placement::default();
    };
    Placement {
        replaces: Some(record.old.clone()),
        ..Move::of(view, record)
            .map(|planned| planned.requirements())
            .unwrap_or_default()
    }
}

/// What other clusters need to know. A move that is stuck gives its turn away.
pub(crate) fn move_status(view: &ClusterView<'_>) -> MoveStatus {
    let record = view.replacements.current.as_ref();
    let Some(record) = record.filter(|record| record.cause.is_optional() && is_active(view)) else {
        return MoveStatus::Idle;
    };
    match record.stage {
        Stage::Queued if record.delay(view) == Some(Delay::OtherClusters) => MoveStatus::Waiting,
        Stage::Joining if view.now.since(record.deadline) < view.spec.progress_deadline => MoveStatus::Moving,
        Stage::Queued | Stage::Joining | Stage::Failed(_) => MoveStatus::Idle,
    }
}

/// What happens about a spread that is not the best one.
pub(crate) fn outlook(view: &ClusterView<'_>) -> String {
    if !view.spec.repair.automatic {
        return "repair.mode is Manual, so move a member with kubectl quorate replace".into();
    }
    if view.spec.paused {
        return "no member moves while spec.paused is true".into();
    }
    let Some(record) = &view.replacements.current else {
        return "a member moves once a better node takes pods".into();
    };
    let old = &record.old;
    match (&record.stage, record.delay(view)) {
        (Stage::Failed(why), _) => format!("the move of {old} is retried at {}, because {why}", record.deadline),
        (Stage::Queued, Some(delay)) => format!("{old} moves {delay}"),
        (Stage::Queued | Stage::Joining, _) => format!("{old} is being replaced"),
    }
}

/// Reports a member that could not leave its cordoned node, when the cluster has nothing else to do.
pub(crate) fn report_failed_drain(view: &ClusterView<'_>) -> Option<Next> {
    let record = view.replacements.current.as_ref()?;
    let has_failed = matches!(
        (&record.cause, &record.stage),
        (ReplacementCause::NodeCordoned(_), Stage::Failed(_))
    );
    has_failed.then(|| Next::blocked(Reason::MoveFailed(outlook(view))))
}

//! Decides which cluster may start an update, from what all clusters of one operator report about theirs.
//!
//! A cluster's spec assigns it to a numbered stage. A cluster that has not started a change is `Ready`, `Later` (it
//! waits for its maintenance window or other work) or a `Follower` (it cannot test the change). After the start it is
//! `Exposed`, until the change has `Failed` or is `Proven` by staying healthy for long enough.
//!
//! Invariants for a change that comes from the operator, such as a new default image:
//! - In each stage, one more cluster is exposed to it than have stayed healthy with it.
//! - No cluster starts while another one reports a failure.
//! - Earlier stages come first. Within a stage, clusters that tolerate a failure come before those that do not.

use crate::prelude::*;

/// How many clusters restart members at the same time. More would overload nodes and registries.
const RESTARTING_MAX: usize = 10;

/// How many clusters move a member at the same time. Each copies its database, usually into a zone that has just
/// returned.
pub const MOVING_MAX: usize = 3;

/// The state of a move that only improves the spread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MoveStatus {
    #[default]
    Idle,
    /// It lacks only its turn.
    Waiting,
    Moving,
}

/// What a cluster reports about its update and its move.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RolloutStatus {
    pub stage: u32,
    /// It stays available without one of its members.
    pub is_tolerant: bool,
    /// An edit of its own spec is ready to start.
    pub has_edit: bool,
    pub is_restarting: bool,
    /// Its phase in a change of the operator, which the text identifies.
    pub change: Option<(String, RolloutPhase)>,
    pub moves: MoveStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutPhase {
    /// It would start now.
    Ready,
    /// It waits for its maintenance window, or finishes other work first.
    Later,
    /// It cannot show whether the change works, because it is broken or restarts no members. It follows the others.
    Follower,
    /// It has started, and has not been healthy for long enough yet.
    Exposed,
    Proven,
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub enum Turn {
    #[default]
    Wait,
    WaitForStage(u32),
    /// The update of this cluster has failed.
    Halted(String),
    /// Start the edit of the cluster's own spec.
    Edit,
    /// Start this change of the operator.
    Change(String),
}

impl RolloutStatus {
    fn phase(&self) -> Option<RolloutPhase> {
        self.change.as_ref().map(|(_, phase)| *phase)
    }

    pub fn is_waiting(&self) -> bool {
        self.has_edit
            || matches!(
                self.phase(),
                Some(RolloutPhase::Ready | RolloutPhase::Later | RolloutPhase::Follower)
            )
    }

    /// Takes a granted turn at once, so that it is not granted to another cluster before this one has recorded it.
    pub fn reserve(&mut self, turn: &Turn) {
        self.is_restarting |= matches!(turn, Turn::Edit | Turn::Change(_));
        if let (Turn::Change(_), Some((_, part))) = (turn, &mut self.change) {
            *part = RolloutPhase::Exposed;
        }
    }
}

/// The turn of a waiting cluster. `others` are all other clusters by name, with `None` for those that have not been
/// observed yet.
pub fn turn(own: &RolloutStatus, others: &[(&str, Option<&RolloutStatus>)]) -> Turn {
    let known = || others.iter().filter_map(|(_, rollout_status)| *rollout_status);
    let has_room = known().filter(|other| other.is_restarting).count() < RESTARTING_MAX;

    // An edit of the cluster's own spec needs only room among the clusters that restart.
    let (change, own_phase) = match &own.change {
        Some(change) if !own.has_edit => change,
        _ if has_room => return Turn::Edit,
        _ => return Turn::Wait,
    };

    if let Some((name, _)) = others
        .iter()
        .find(|(_, other)| other.and_then(RolloutStatus::phase) == Some(RolloutPhase::Failed))
    {
        return Turn::Halted((*name).to_owned());
    }

    let unfinished = || {
        known().filter(|other| {
            matches!(
                other.phase(),
                Some(RolloutPhase::Ready | RolloutPhase::Later | RolloutPhase::Exposed)
            )
        })
    };
    if let Some(stage) = unfinished()
        .map(|other| other.stage)
        .min()
        .filter(|stage| *stage < own.stage)
    {
        return Turn::WaitForStage(stage);
    }

    let has_proven =
        |other: &&RolloutStatus| matches!(&other.change, Some((same, RolloutPhase::Proven)) if same == change);
    let proven = known()
        .filter(has_proven)
        .filter(|other| other.stage == own.stage)
        .count();
    let exposed = known()
        .filter(|other| other.phase() == Some(RolloutPhase::Exposed))
        .count();

    let comes_first = |other: &RolloutStatus| {
        // A witness is a cluster that can show whether the change works. A `Follower` (not the Raft role) cannot,
        // because it is broken or restarts no members, so it lets the others go first.
        let is_better_witness = *own_phase == RolloutPhase::Follower || (other.is_tolerant && !own.is_tolerant);
        // A `Later` cluster waits for its window or for other work. Once the change is proven, it delays no other one.
        other.stage == own.stage && is_better_witness && (proven == 0 || other.phase() != Some(RolloutPhase::Later))
    };
    // `comes_first` covers only this stage. Until the change is proven somewhere, a follower waits for later stages
    // too.
    let lacks_witness = *own_phase == RolloutPhase::Follower
        && unfinished().next().is_some()
        && !known().any(|other| has_proven(&other));
    // One more cluster may be exposed to the change than have proven it. A cluster that has not been observed yet may
    // be exposed or have failed, so all must be known.
    let is_next = known().count() == others.len() && exposed <= proven && !unfinished().any(comes_first);

    let can_start = has_room && *own_phase != RolloutPhase::Later;
    if is_next && can_start && !lacks_witness {
        Turn::Change(change.clone())
    } else {
        Turn::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::RolloutPhase::*;
    use super::*;

    fn cluster(stage: u32, members: u32, part: RolloutPhase) -> RolloutStatus {
        RolloutStatus {
            stage,
            is_tolerant: members > 1,
            change: Some(("new".into(), part)),
            ..RolloutStatus::default()
        }
    }

    fn among(own: &RolloutStatus, others: &[RolloutStatus]) -> Turn {
        turn(
            own,
            &others.iter().map(|other| ("other", Some(other))).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn exposure_doubles_and_starts_again_in_each_stage() {
        let groups = [(2, 3, 3), (1, 1, 2), (1, 3, 7)]
            .map(|(stage, members, count)| vec![cluster(stage, members, Ready); count]);
        let (mut waiting, mut started, mut waves) = (groups.concat(), Vec::new(), Vec::new());
        while !waiting.is_empty() {
            let before = started.len();
            for _ in 0..waiting.len() {
                let own = waiting.remove(0);
                match among(&own, &[&waiting[..], &started[..]].concat()) {
                    Turn::Change(_) => started.push(RolloutStatus {
                        change: Some(("new".into(), Exposed)),
                        ..own
                    }),
                    _ => waiting.push(own),
                }
            }
            waves.push((
                started[before].stage,
                started[before].is_tolerant,
                started.len() - before,
            ));
            started
                .iter_mut()
                .for_each(|own| own.change = Some(("new".into(), Proven)));
        }
        assert_eq!(
            waves,
            [
                (1, true, 1),
                (1, true, 2),
                (1, true, 4),
                (1, false, 2),
                (2, true, 1),
                (2, true, 2)
            ]
        );
    }

    #[test]
    fn failure_halts_changes_of_the_operator_but_not_edits() {
        let (ready, failed) = (cluster(1, 3, Ready), [cluster(2, 1, Failed)]);
        assert_eq!(among(&ready, &failed), Turn::Halted("other".into()));
        assert_eq!(turn(&ready, &[("unobserved", None)]), Turn::Wait);
        let edited = RolloutStatus {
            has_edit: true,
            is_restarting: true,
            ..ready
        };
        assert_eq!(among(&edited, &failed), Turn::Edit);
        assert_eq!(among(&edited, &vec![edited.clone(); RESTARTING_MAX]), Turn::Wait);
    }

    #[test]
    fn closed_windows_hold_later_stages_and_unprotected_single_members() {
        let start = Turn::Change("new".into());
        let others = [cluster(1, 3, Later), cluster(1, 3, Proven)];
        assert_eq!(among(&cluster(2, 3, Ready), &others), Turn::WaitForStage(1));
        assert_eq!(among(&cluster(1, 1, Ready), &others[..1]), Turn::Wait);
        assert_eq!(among(&cluster(1, 1, Ready), &others), start);
        assert_eq!(among(&cluster(2, 1, Ready), &[cluster(1, 3, Follower)]), start);
        assert_eq!(among(&cluster(1, 3, Follower), &[cluster(2, 1, Ready)]), Turn::Wait);
    }
}

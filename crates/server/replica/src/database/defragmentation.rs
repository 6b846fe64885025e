//! Decides on the steps of an online defragmentation, for a client or by the member's own decision.
//!
//! Invariants:
//! - It starts behind a commit, so that it reclaims what was deleted before the request.
//! - It takes one step at a time, so commits that are waiting come before the next one.
//! - Unless writes depend on the member's own one, it leaves the disk to the log, and lets other work go first.

use crate::io::{Output, SpaceEvent};

#[derive(Debug, Default)]
pub(crate) struct Defragmentation {
    stage: Stage,
    /// Otherwise the current one is the member's own.
    is_for_client: bool,
    /// A client has asked during the member's own one, which may have passed the pages that are free by now.
    has_waiting_client: bool,
    /// Writes depend on the member's own one.
    is_urgent: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    AwaitingCommit,
    Due,
    Running,
}

/// What else concerns the database.
#[derive(Debug, Clone, Copy)]
pub(super) struct Beside {
    pub is_short_of_room: bool,
    pub has_other_work: bool,
    /// The disk is full, or a snapshot pins the pages, which a step would only copy.
    pub must_pause: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Full,
    Small,
}

impl Defragmentation {
    pub fn request_for_client(&mut self) {
        if !self.is_under_way() {
            (self.stage, self.is_for_client) = (Stage::AwaitingCommit, true);
        }
        self.has_waiting_client = !self.is_for_client;
    }

    /// Starts the member's own one, or continues one. Returns whether it is new.
    pub(super) fn request_own(&mut self, is_urgent: bool) -> bool {
        let is_new = !self.is_under_way();
        if is_new {
            self.stage = Stage::AwaitingCommit;
        }
        self.is_urgent |= is_urgent;
        is_new
    }

    /// Whether it has been waiting for a commit, which must start now.
    pub(super) fn follows_commit(&mut self) -> bool {
        let was_waiting = self.stage == Stage::AwaitingCommit;
        if was_waiting {
            self.stage = Stage::Due;
        }
        was_waiting
    }

    pub(super) fn start_step(&mut self, beside: Beside) -> Option<Step> {
        let can_wait = self.can_wait(beside);
        if !self.is_awaited() && (beside.must_pause || (can_wait && beside.has_other_work)) {
            return None;
        }
        self.stage = Stage::Running;
        Some(if can_wait { Step::Small } else { Step::Full })
    }

    /// Takes whether the step was the last. Returns the report if the defragmentation has ended.
    pub(super) fn finish_step<D: disk::Disk>(&mut self, result: Result<bool, String>) -> Option<Output<D>> {
        if result == Ok(false) {
            self.stage = Stage::Due;
            return None;
        }
        let ended = std::mem::take(self);
        if ended.has_waiting_client {
            self.request_for_client();
        }
        Some(if ended.is_for_client {
            Output::Defragmented(result.map(drop))
        } else {
            Output::Space(SpaceEvent::DefragmentationEnded(result.map(drop)))
        })
    }

    /// Whether the jobs of the database pause after each wait for the disk. That includes commits: they fill the gaps of
    /// the file, and need as many operations as a step.
    pub(super) fn leaves_disk_to_log(&self, beside: Beside) -> bool {
        self.is_under_way() && self.can_wait(beside) && !beside.has_other_work
    }

    fn can_wait(&self, beside: Beside) -> bool {
        !self.is_urgent && !self.is_awaited() && !beside.is_short_of_room
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.is_for_client || self.has_waiting_client
    }

    pub(super) fn is_due(&self) -> bool {
        self.stage == Stage::Due
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.stage != Stage::Idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_who_waits() {
        for (who, situation, step, leaves_disk) in [
            ("own", "", Some(Step::Small), true),
            ("own", "busy", None, false),
            ("own", "short busy", Some(Step::Full), false),
            ("own", "short pinned", None, false),
            ("urgent", "busy", Some(Step::Full), false),
            ("urgent own", "busy", Some(Step::Full), false),
            ("urgent", "pinned", None, false),
            ("client", "busy pinned", Some(Step::Full), false),
            ("own client", "busy pinned", Some(Step::Full), false),
        ] {
            let mut defragmentation = Defragmentation::default();
            for who in who.split(' ') {
                match who {
                    "client" => defragmentation.request_for_client(),
                    _ => _ = defragmentation.request_own(who == "urgent"),
                }
            }
            let beside = Beside {
                is_short_of_room: situation.contains("short"),
                has_other_work: situation.contains("busy"),
                must_pause: situation.contains("pinned"),
            };
            assert!(!defragmentation.is_due() && defragmentation.follows_commit());
            let found = (
                defragmentation.start_step(beside),
                defragmentation.leaves_disk_to_log(beside),
            );
            assert_eq!(found, (step, leaves_disk), "{who}: {situation}");
        }
    }

    #[test]
    fn client_that_asks_during_a_background_run_gets_another() {
        let mut defragmentation = Defragmentation::default();
        let finish = |defragmentation: &mut Defragmentation| {
            assert!(defragmentation.follows_commit());
            format!(
                "{:?}",
                defragmentation.finish_step::<disk::MemoryDisk>(Ok(true)).unwrap()
            )
        };
        defragmentation.request_own(false);
        defragmentation.request_for_client();
        assert_eq!(finish(&mut defragmentation), "Space(DefragmentationEnded(Ok(())))");
        assert_eq!(finish(&mut defragmentation), "Defragmented(Ok(()))");
        assert!(!defragmentation.is_under_way());
    }
}

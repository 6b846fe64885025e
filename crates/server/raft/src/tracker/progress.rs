//! Replication progress of one follower, as known to the leader.
//!
//! Invariants:
//! - `matched < next`, whatever arrives in whatever order.
//! - In `Snapshot`, `next == pending_snapshot + 1`.

use std::fmt;

use mutant::Bug;

use super::Inflights;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProgressState {
    /// The end of the follower's log is unknown: one append message per heartbeat interval.
    #[default]
    Probe,
    /// Append messages are sent continuously, without waiting for acknowledgements.
    Replicate,
    /// The follower needs compacted entries: no append messages until it has received a snapshot.
    Snapshot,
}

impl fmt::Display for ProgressState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProgressState::Probe => "StateProbe",
            ProgressState::Replicate => "StateReplicate",
            ProgressState::Snapshot => "StateSnapshot",
        })
    }
}

#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The highest index up to which the follower's log is known to match the leader's.
    pub matched: u64,
    /// The next index to send. The entries between `matched` and `next` are in flight.
    pub next: u64,
    /// The highest commit index in flight. Decreases when messages were probably lost.
    pub(crate) sent_commit: u64,
    pub state: ProgressState,
    /// Index of the snapshot that was sent, in state `Snapshot`.
    pub pending_snapshot: u64,
    /// In state `Snapshot`, if the log still has the follower's entries: the next index if the snapshot fails.
    pub(crate) fallback_next: Option<u64>,
    /// Whether the follower was active since the last quorum check.
    pub recent_active: bool,
    /// Whether append messages are paused until the next heartbeat response.
    pub msg_app_flow_paused: bool,
    pub inflights: Inflights,
    pub is_learner: bool,
}

impl Progress {
    fn reset_state(&mut self, state: ProgressState) {
        self.msg_app_flow_paused = false;
        self.pending_snapshot = 0;
        self.fallback_next = None;
        self.state = state;
        self.inflights.reset();
    }

    /// Returns to probing, after the matching index or after the delivered snapshot.
    pub(crate) fn become_probe(&mut self) {
        let pending_snapshot = self.pending_snapshot;
        let from_snapshot = self.state == ProgressState::Snapshot;
        self.reset_state(ProgressState::Probe);
        self.next = self.matched + 1;
        if from_snapshot {
            self.next = self.next.max(pending_snapshot + 1);
        }
        self.sent_commit = self.sent_commit.min(self.next - 1);
    }

    pub(crate) fn become_replicate(&mut self) {
        self.reset_state(ProgressState::Replicate);
        self.next = self.matched + 1;
    }

    pub(crate) fn become_snapshot(&mut self, index: u64) {
        self.reset_state(ProgressState::Snapshot);
        self.pending_snapshot = index;
        self.next = index + 1;
        self.sent_commit = index;
    }

    /// Returns to probing as if the snapshot had not been sent.
    pub(crate) fn snapshot_failed(&mut self) {
        self.pending_snapshot = self.fallback_next.map_or(0, |next| next - 1);
        self.become_probe();
    }

    /// Whether an acknowledgement ends the wait for a snapshot, in a log that starts at `first`.
    pub(crate) fn can_resume(&self, first: u64) -> bool {
        // A snapshot that replaces available entries is still on its way when earlier messages are acknowledged.
        self.matched + 1 >= first && (self.fallback_next.is_none() || self.matched >= self.pending_snapshot)
    }

    /// Records that `entries` entries with `bytes` payload bytes were sent, starting at `next`.
    pub(crate) fn sent_entries(&mut self, entries: usize, bytes: u64) {
        match self.state {
            ProgressState::Replicate => {
                if entries > 0 {
                    self.next += entries as u64;
                    self.inflights.add(self.next - 1, bytes);
                }
                // A message that fills the window, or is sent while it is full, is a probe: the flow pauses until a
                // heartbeat response.
                self.msg_app_flow_paused = self.inflights.is_full();
            }
            ProgressState::Probe => {
                if entries > 0 {
                    self.msg_app_flow_paused = true;
                }
            }
            // Nothing is sent in this state.
            ProgressState::Snapshot => {}
        }
    }

    /// Whether sending `commit` can advance the follower's commit index.
    pub(crate) fn can_bump_commit(&self, commit: u64) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next - 1
    }

    /// Handles an acknowledgement of `index`. Returns false if it is outdated.
    pub(crate) fn maybe_update(&mut self, index: u64) -> bool {
        if index <= self.matched {
            return false;
        }
        self.matched = index;
        self.next = self.next.max(index + 1);
        self.msg_app_flow_paused = false;
        true
    }

    /// Handles a rejected append after index `rejected`; the logs may match at `hint`. Returns false if it is outdated.
    pub(crate) fn maybe_decrease_to(&mut self, rejected: u64, hint: u64) -> bool {
        if self.state == ProgressState::Replicate {
            if rejected <= self.matched {
                return false;
            }
            self.next = self.matched + 1;
            self.sent_commit = self.sent_commit.min(self.next - 1);
            return true;
        }
        // In the other states entries are probed one at a time, so this answers an older probe.
        if self.next - 1 != rejected {
            return false;
        }
        // Never below `matched + 1`: a reordered rejection must not undo an acknowledgement.
        self.next = rejected.min(hint.saturating_add(1)).max(self.matched + 1);
        if mutant::planted(Bug::RewindNextBelowMatch) {
            self.next = rejected.min(hint.saturating_add(1)).max(1);
        }
        debug_assert!(self.next > self.matched, "acknowledged entries must not be sent again");
        self.sent_commit = self.sent_commit.min(self.next - 1);
        self.msg_app_flow_paused = false;
        true
    }

    pub fn is_paused(&self) -> bool {
        match self.state {
            ProgressState::Probe | ProgressState::Replicate => self.msg_app_flow_paused,
            ProgressState::Snapshot => true,
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} match={} next={}", self.state, self.matched, self.next)?;
        if self.is_learner {
            f.write_str(" learner")?;
        }
        if self.is_paused() {
            f.write_str(" paused")?;
        }
        if self.pending_snapshot > 0 {
            write!(f, " pendingSnap={}", self.pending_snapshot)?;
        }
        if !self.recent_active {
            f.write_str(" inactive")?;
        }
        if self.inflights.count() > 0 {
            write!(f, " inflight={}", self.inflights.count())?;
            if self.inflights.is_full() {
                f.write_str("[full]")?;
            }
        }
        Ok(())
    }
}

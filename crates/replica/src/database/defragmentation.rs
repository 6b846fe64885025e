//! Online defragmentation of the database, for a client or by the member's own decision.
//!
//! Invariants:
//! - It starts behind a commit, so that it reclaims what was deleted before the request.
//! - It takes one step at a time, so commits that are waiting come before the next one.
//! - Unless writes depend on the member's own one, it keeps to the [`budget`], and lets other work of the database go first.

#[derive(Debug, Default)]
pub(super) struct Defragmentation {
    pub stage: Stage,
    /// Otherwise the current one is the member's own.
    pub is_for_client: bool,
    /// A client has asked during the member's own one, which may have passed the pages that are free by now.
    pub has_waiting_client: bool,
    /// Writes depend on the member's own one.
    pub is_urgent: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Idle,
    AwaitingCommit,
    Due,
    Running,
    Paused,
}

impl Defragmentation {
    pub fn is_awaited(&self) -> bool {
        self.is_under_way() && (self.is_for_client || self.has_waiting_client)
    }

    pub fn is_under_way(&self) -> bool {
        self.stage != Stage::Idle
    }
}

//! The places at which etcd's robustness suite crashes or delays a member.
//!
//! etcd's points around its write-back buffer and around the commits of a compaction are absent. This server has no such
//! buffer, and a compaction shares the commits of other writes.
//!
//! Invariant: without the feature `failpoints`, which no default and no release build enables, nothing can be set, and
//! [`reach`] does nothing.
//!
//! A build with that feature serves the failpoints at `GOFAIL_HTTP`. It also keeps fewer raft messages in flight, so
//! that a partitioned member does not catch up from the buffers of the suite's proxy.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

pub const IS_ENABLED: bool = cfg!(feature = "failpoints");

macro_rules! points {
    ($($point:ident $name:literal)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Point {
            $($point,)*
        }

        impl Point {
            pub const ALL: &[Point] = &[$(Point::$point),*];

            /// The name of the corresponding place in etcd.
            pub fn name(self) -> &'static str {
                match self {
                    $(Point::$point => $name,)*
                }
            }
        }
    };
}

points! {
    BeforeLeaderSend "raftBeforeLeaderSend"
    BeforeFollowerSend "raftBeforeFollowerSend"
    BeforeLogWrite "raftBeforeSave"
    AfterLogSync "raftAfterSave"
    BeforeSaveSnapshot "raftBeforeSaveSnap"
    AfterSaveSnapshot "raftAfterSaveSnap"
    AfterLogRelease "raftAfterWALRelease"
    BeforeApplySnapshot "raftBeforeApplySnap"
    AfterApplySnapshot "raftAfterApplySnap"
    BeforeOpenSnapshot "applyBeforeOpenSnapshot"
    BeforeConfChange "beforeApplyOneConfChange"
    BeforeWritePosition "commitBeforePreCommitHook"
    AfterWritePosition "commitAfterPreCommitHook"
    BeforeTransaction "beforeStartDBTxn"
    AfterTransactionStart "afterStartDBTxn"
    BeforeCommit "beforeCommit"
    AfterCommit "afterCommit"
    BeforeFinishCompaction "compactBeforeSetFinishedCompact"
    AfterFinishCompaction "compactAfterSetFinishedCompact"
    BeforeDefragmentStep "defragBeforeCopy"
    AfterDefragmentStep "defragBeforeRename"
    BeforeWatchResponse "beforeSendWatchResponse"
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Crash,
    Sleep(Duration),
}

static ACTIONS: [Mutex<Option<Action>>; Point::ALL.len()] = [const { Mutex::new(None) }; Point::ALL.len()];

impl Point {
    pub fn named(name: &str) -> Option<Point> {
        Point::ALL.iter().copied().find(|point| point.name() == name)
    }

    pub fn set(self, action: Option<Action>) {
        *ACTIONS[self as usize].lock().unwrap_or_else(PoisonError::into_inner) = action;
    }
}

/// Crashes or sleeps if the failpoint is set.
#[inline(always)]
pub fn reach(point: Point) {
    if let Some(delay) = reach_without_sleep(point) {
        std::thread::sleep(delay);
    }
}

/// As [`reach`], for a task: returns the time for which it must sleep.
#[inline(always)]
pub fn reach_without_sleep(point: Point) -> Option<Duration> {
    if !IS_ENABLED {
        return None;
    }
    let action = (*ACTIONS[point as usize].lock().unwrap_or_else(PoisonError::into_inner))?;

    // `e2e robustness` counts this line. The logger would lose it in a crash.
    eprintln!("failpoint fired: {}", point.name());
    match action {
        // The exit code of a panic in Go. No destructor runs.
        Action::Crash => std::process::exit(2),
        Action::Sleep(delay) => Some(delay),
    }
}

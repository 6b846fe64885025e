//! Faults, and other things that happen to a cluster while it runs.

use serde::{Deserialize, Serialize};

use crate::world::Time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    PowerCut,
    PowerCutEverywhere,
    PowerCutAtDiskCall,
    PowerCutAtMessage,
    PowerCutAtSnapshot,
    Kill,
    CleanRestart,
    Pause,
    /// Short pauses, again and again.
    PeriodicPause,
    ClockJump,
    IsolatedMember,
    Partition,
    OneWayPartition,
    SlowLink,
    SlowDisk,
    /// Writes and syncs return only after some seconds.
    HangingDisk,
    /// The same for the database alone: the log has another disk.
    HangingDatabase,
    FullDisk,
    /// Syncs report success and do nothing.
    LyingDisk,
    FailedDiskCall,
    LogBitFlip,
    SnapshotBitFlip,
    PageBitFlip,
    ZeroedPage,
    /// A page of the database gets its earlier contents back, as after a lost write.
    StalePage,
    /// A page of the database gets the contents of another one.
    MisplacedPage,
    MetaBitFlip,
    EmptyDisk,
    OldDiskImage,
    LeaderTransfer,
    Defragmentation,
    Backup,
    Scrub,
    MembershipChange,
    /// Some members wrongly conclude that the process has exited.
    FalseExitReport,
    /// The member misses the replacement of another voter, and loses power while it catches up.
    TornCatchUp,
    /// The member misses the replacement of another voter while its database hangs.
    SlowCatchUp,
    /// The leader is isolated, and appends many entries that never commit.
    StrandedWrites,
    /// The leadership moves while leases are renewed for the last time, or granted again under their IDs.
    LeaseHandover,
}

impl Fault {
    pub const ALL: &[Fault] = &[
        Fault::PowerCut,
        Fault::PowerCutEverywhere,
        Fault::Kill,
        Fault::PowerCutAtDiskCall,
        Fault::PowerCutAtMessage,
        Fault::FailedDiskCall,
        Fault::Pause,
        Fault::IsolatedMember,
        Fault::Partition,
        Fault::OneWayPartition,
        Fault::SlowLink,
        Fault::SlowDisk,
        Fault::FullDisk,
        Fault::LyingDisk,
        Fault::LogBitFlip,
        Fault::SnapshotBitFlip,
        Fault::PageBitFlip,
        Fault::EmptyDisk,
        Fault::OldDiskImage,
        Fault::ClockJump,
        Fault::LeaderTransfer,
        Fault::Defragmentation,
        Fault::Backup,
        Fault::MembershipChange,
        Fault::CleanRestart,
        Fault::PowerCutAtSnapshot,
        Fault::MetaBitFlip,
        Fault::PeriodicPause,
        Fault::HangingDisk,
        Fault::HangingDatabase,
        Fault::ZeroedPage,
        Fault::StalePage,
        Fault::MisplacedPage,
        Fault::Scrub,
        Fault::FalseExitReport,
        Fault::TornCatchUp,
        Fault::SlowCatchUp,
        Fault::StrandedWrites,
        Fault::LeaseHandover,
    ];
}

/// In a script: `MICROSECONDS FAULT MEMBER SEED`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ScheduledFault {
    pub at: Time,
    pub fault: Fault,
    /// Name of the member.
    pub member: String,
    /// Seed for the details, such as the duration or the file.
    pub seed: u64,
}

impl From<ScheduledFault> for String {
    fn from(scheduled: ScheduledFault) -> String {
        let ScheduledFault {
            at,
            fault,
            member,
            seed,
        } = scheduled;
        format!("{at} {fault:?} {member} {seed}")
    }
}

impl TryFrom<String> for ScheduledFault {
    type Error = String;

    fn try_from(text: String) -> Result<ScheduledFault, String> {
        let parse = || {
            let [at, fault, member, seed] = text.split(' ').collect::<Vec<_>>().try_into().ok()?;
            Some(ScheduledFault {
                at: at.parse().ok()?,
                fault: *Fault::ALL.iter().find(|known| format!("{known:?}") == fault)?,
                member: member.to_owned(),
                seed: seed.parse().ok()?,
            })
        };
        parse().ok_or_else(|| format!("invalid fault {text:?}: expected MICROSECONDS FAULT MEMBER SEED"))
    }
}

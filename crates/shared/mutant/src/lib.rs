//! Planted bugs: the code asks [`planted`] whether to misbehave, and the simulators check that each bug is found.
//!
//! Invariants:
//! - Without the feature `mutants`, which no default and no release build enables, [`planted`] is the constant `false`: the wrong branches
//!   are not compiled.
//! - A bug is planted for one thread, so that parallel simulations do not affect each other. The environment variable `QUORATE_MUTANT`
//!   plants one for the whole process, for tests that must fail with it.

pub mod failpoint;

macro_rules! bugs {
    ($($(#[$doc:meta])* $list:ident: $($bug:ident)*;)*) => {
        /// What the program does wrong while the bug is planted.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Bug {
            $($($bug,)*)*
        }

        impl Bug {
            $($(#[$doc])* pub const $list: &[Bug] = &[$(Bug::$bug),*];)*
        }
    };
}

bugs! {
    /// Bugs of the etcd server.
    SERVER:
        CommitWithOneAck
        CommitPreviousTermByCount
        CommitWithHalf
        ConfirmReadsWithoutQuorum
        ConfirmReadsByCallerContext
        ReadBeforeFirstCommitOfTerm
        RewindNextBelowMatch
        AcknowledgeAppendBeforeSync
        GrantVoteBeforeSync
        KeepLeadingAfterRemoval
        SendCommitBeyondMatch
        AppendWithoutMatchingPrevious
        ElectLongestLog
        VoteTwiceInTerm
        ElectWithHalf
        CommitUnconfirmedEntries
        CountRejectedVotes
        SkipFirstEntryOfTerm
        AcceptOldTermMessages
        SkipWalSync
        SkipWalDirectorySync
        ForgetVote
        RestartWalChecksumPerSegment
        RejectTornWalTail
        IgnoreWalChecksum
        ReleaseOneSegmentTooMany
        RetryFailedWalSync
        KeepBytesAfterTornWalTail
        SkipSnapshotDirectorySync
        OmitHardStateFromNewSegment
        WriteMetaBeforePageSync
        IgnoreMetaChecksum
        IgnorePageChecksum
        RequireFirstMetaPage
        ReusePagesWithReaders
        LeadWithHangingDisk
        LeadUnlessOthersCommit
        LeadWhileSnapshotHangs
        KeepLogForStalledTransfer
        CompactWithoutEvidence
        QueueResponsesForHungLog
        WriteBothMetasToOneSlot
        SkipMetaSync
        ReapplyLastEntryAfterRestart
        CompactLiveRevisions
        RestoreSnapshotWithoutLeases
        SyncWatcherOneRevisionEarly
        ReorderLeaseDeletions
        ApplyByLocalClock
        StoreAppliedIndexBeforeEntry
        ForgetAuthOnRestart
        RestoreSnapshotWithoutAuth
        RepeatCatchUpEvents
        ForgetNegativeLeaseIdsOnRestart
        KeepRevokedLease
        LowerRevisionAfterCompactedTombstone
        LowerRevisionAfterUnfinishedCompaction
        CompactTombstoneAtCompactRevision
        ReportProgressBeforePendingEvents
        ReplayWatchersAfterSnapshot
        SkipCompactedWatchEvents
        SendPastEventsToFutureWatcher
        LeakClosedWatchStreams
        SkipStoringPromotion
        ClearLearnerFlagOnUpdate
        CountThirdPutInTxnTwice
        DeleteDetachedKeysWithLease
        ShortenLeasesOfNewLeader
        LoseWatchEventsOfSnapshot
        ReturnCurrentKvAsPrevious
        ChangeCreateRevisionOnPut
        LeaveLastKeyOfRangeDelete
        ExceedRangeLimit
        LeaveLastKeyOfRevokedLease
        SkipStoringLease
        CompactOneRevisionTooFar
        SkipRevisionBetweenWatchBatches
        DropDeleteEvents
        MatchEqualAsGreater
        IgnoreFailedCompares
        OmitConfStateFromSnapshot
        ReportPersistedBeforeSync
        DeleteIncomingSnapshot
        StoreHardStateBeforeSnapshot
        RevokeLeasesAfterPause
        BatchReadWithEarlierReadIndex
        ServeReadBeforeApplied
        AcceptCommitOfReplacedDatabase
        MislabelSnapshotIndex
        RecordSnapshotBeforeDatabaseCommit
        RevokeLeasesAfterStepDown
        ReuseRequestIds
        RejectDatabaseBeforeJoin
        RetryProposalsBlindly
        RetryProposalsAfterSnapshot
        RetryUnboundProposals
        ForwardBoundProposals
        RequestVotesBeforeSync
        RenewOnlyAfterAllEntries
        ExpireLeasesWhileRenewalsWait
        RenewDespiteUnappliedRevocation
        RetryCancelledProposals
        SendProposalsAfterDeadline
        ConfirmChangeBeforeSync
        CampaignTwoChangesBehind
        KeepTermBehindLog
        ApplyChangeOverSnapshot
        KeepEntriesReplacedBySnapshot
        IgnoreUncommittedSnapshot
        TakeHoleForTornTail
        CountZombieVoters
        ServeOverwrittenEntries
        ServeEntriesReplacedBySnapshot
        ServeEntriesOfRestore
        AcceptEntriesOfOtherOrigin
        ElectOtherOrigin
        ServeV2Requests
        ServeBeyondCatchUpSetting
        PurgeWithinCatchUpSetting
        HoldLogWithoutRoom
        RaiseAlarmWhileCatchingUp
        CommitDatabaseBeforeLog
        CommitDatabaseByIndex
        HandOverWithoutPause
        ReadDeadlinesBeforeStepDown
        SendDeadlinesDespiteLostLink
        UseDeadlinesInLaterTerm
        UseDeadlinesWithoutGap
        UseDeadlinesOfReusedIds
        UseDeadlinesDespiteRenewal
        KeepCheckpointWithoutGate
        RenewDespitePendingCheckpoint;
    /// Bugs of the operator.
    OPERATOR:
        DeletePodByCachedName
        ForgetInterruptedStep
        TreatTimeoutAsNotFound
        DeleteWithoutPreconditions
        ReadPodFromCacheBeforeDelete
        ActOnUnconfirmedCache
        AddMembersAsVoters
        AddMemberBeforeLastJoined
        RollBeforeLastRecovered
        AllowOneDisruptionTooMany
        WriteWithoutLease
        WriteUnchangedStatus
        ReportAvailableWithoutQuorum
        ListAllSecrets
        TreatLostVolumeAsPresent
        TreatSilentMembersAsGone
        ReuseApproval
        GiveUpFencedNodes
        KeepDeadPodInTheWay
        TrustScheduler
        MoveToFlappingZone
        EvictLastCopy
        DeleteSurvivorPod
        AbandonChangedSurvivor
        DeleteWhileClientsWrite
        StartLostPodsWithCandidate
        KeepFailedCandidate
        UndoFinishedEdit
        PublishSecretsOfSpec
        NeverGoBack
        CountRoutineWorkAsProgress
        ReportReadyWithDeletedVolumes
        TakeDryRunErrorAsPermission
        WaitHoldsEverything
        KeepPendingEditInOutage
        JudgeNodesByTemplate
        FenceWithoutDestination
        FenceWithHeldEdit
        FenceBesideLostMember
        KeepUnreachableFence
        TrustCompleteFence
        TakeBackOffForProcess
        RetryImageChangeForEver
        StartBesideUnsearchedStore
        DiscardAnyData;
}

impl Bug {
    /// The bug of this name, whatever its case.
    pub fn named(name: &str) -> Option<Bug> {
        let mut all = Bug::SERVER.iter().chain(Bug::OPERATOR).copied();
        all.find(|bug| format!("{bug:?}").eq_ignore_ascii_case(name))
    }
}

// `--all-features` must not build a release that obeys QUORATE_MUTANT.
#[cfg(all(feature = "mutants", not(debug_assertions)))]
compile_error!("the feature `mutants` is only for tests: use the profile `dev` or `simulate`");

#[cfg(feature = "mutants")]
mod switch {
    use std::cell::Cell;
    use std::sync::OnceLock;

    use super::Bug;

    static PROCESS_WIDE: OnceLock<Option<Bug>> = OnceLock::new();

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = Cell::new(*PROCESS_WIDE.get_or_init(from_environment));
    }

    fn from_environment() -> Option<Bug> {
        let name = std::env::var("QUORATE_MUTANT").ok().filter(|name| !name.is_empty())?;
        Some(Bug::named(&name).unwrap_or_else(|| panic!("QUORATE_MUTANT: there is no planted bug {name}")))
    }

    /// Whether this bug is planted in the current thread.
    #[inline]
    pub fn planted(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Plants a bug in the current thread in place of the previous one.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }

    /// Runs `work` with this bug in place of the planted one.
    pub fn with<T>(bug: Bug, work: impl FnOnce() -> T) -> T {
        let before = PLANTED.replace(Some(bug));
        let result = work();
        PLANTED.set(before);
        result
    }
}

#[cfg(feature = "mutants")]
pub use switch::{plant, planted, with};

/// Runs `work`: in this build, without the bug.
#[cfg(not(feature = "mutants"))]
pub fn with<T>(_: Bug, work: impl FnOnce() -> T) -> T {
    work()
}

/// Whether this bug is planted in the current thread: never, in this build.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn planted(_: Bug) -> bool {
    false
}

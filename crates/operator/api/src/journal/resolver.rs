//! What the journal keeps for the resolver.
//!
//! Invariant: a part that cannot be decoded is dropped. The stores are then read again, and the restore is planned
//! again.

use super::RecoveryRecord;
use planner::journal::{
    BootstrapRestore, DoubtfulTail, Journal, OfferedRestore, RecoveryDecision, RecoverySource, StoreCheck,
    WatchedArchive,
};
use planner::resolver::Link;
use planner::step::RestoreData;
use planner::stored::or_default;
use planner::survey::Survey;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResolverRecord {
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    links: Vec<Link>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    recorded_in: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    surveys: Vec<Survey>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    bootstrap: Option<BootstrapRestore>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    offered_restore: Option<OfferedRestore>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    watched_archive: Option<WatchedArchive>,
    /// The data of a recovery that replaces all members.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    replacement: Option<RestoreData>,
    /// The comparison of a survivor with the stores.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    store_check: Option<StoreCheck>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    doubtful_tail: Option<DoubtfulTail>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    survivor_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    set_aside: Option<SetAsideRecord>,
}

/// A recovery from a survivor that waits while another source is tried.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SetAsideRecord {
    recovery: RecoveryRecord,
    store_check: StoreCheck,
    doubtful_tail: Option<DoubtfulTail>,
    survivor_index: Option<u64>,
}

impl SetAsideRecord {
    fn of(decision: &RecoveryDecision) -> Option<SetAsideRecord> {
        let RecoverySource::Survivor { stores, .. } = &decision.from else {
            return None;
        };
        Some(SetAsideRecord {
            recovery: decision.into(),
            store_check: stores.clone(),
            doubtful_tail: decision.doubtful_tail,
            survivor_index: decision.survivor_index,
        })
    }

    fn decision(&self) -> RecoveryDecision {
        let mut decision = RecoveryDecision {
            doubtful_tail: self.doubtful_tail,
            survivor_index: self.survivor_index,
            ..RecoveryDecision::from(&self.recovery)
        };
        if let RecoverySource::Survivor { stores, .. } = &mut decision.from {
            stores.clone_from(&self.store_check);
        }
        decision
    }
}

impl ResolverRecord {
    pub(super) fn of(journal: &Journal) -> ResolverRecord {
        let (replacement, store_check) = match journal.recovery.as_ref().map(|decision| &decision.from) {
            Some(RecoverySource::Replacement(new)) => (new.data.clone(), None),
            Some(RecoverySource::Survivor { stores, .. }) => (None, Some(stores.clone())),
            None => (None, None),
        };
        ResolverRecord {
            links: journal.links.clone(),
            recorded_in: journal.recorded_in.clone(),
            surveys: journal.surveys.clone(),
            offered_restore: journal.offered_restore,
            watched_archive: journal.watched_archive.clone(),
            bootstrap: journal.bootstrap.as_ref().and_then(|decision| decision.restore.clone()),
            replacement,
            set_aside: journal.set_aside.as_ref().and_then(SetAsideRecord::of),
            store_check,
            doubtful_tail: journal.recovery.as_ref().and_then(|decision| decision.doubtful_tail),
            survivor_index: journal.recovery.as_ref().and_then(|decision| decision.survivor_index),
        }
    }

    /// Completes a journal that was made from the other parts of its record.
    pub(super) fn apply(&self, mut journal: Journal) -> Journal {
        journal.links.clone_from(&self.links);
        journal.recorded_in.clone_from(&self.recorded_in);
        journal.surveys.clone_from(&self.surveys);
        journal.offered_restore = self.offered_restore;
        journal.watched_archive.clone_from(&self.watched_archive);
        journal.set_aside = self.set_aside.as_ref().map(SetAsideRecord::decision);
        if let Some(decision) = &mut journal.bootstrap {
            decision.restore.clone_from(&self.bootstrap);
        }
        if let Some(decision) = &mut journal.recovery {
            decision.doubtful_tail = self.doubtful_tail;
            decision.survivor_index = self.survivor_index;
        }
        match journal.recovery.as_mut().map(|decision| &mut decision.from) {
            Some(RecoverySource::Replacement(new)) => new.data = self.replacement.clone().or(new.data.take()),
            Some(RecoverySource::Survivor { stores, .. }) => *stores = self.store_check.clone().unwrap_or_default(),
            None => {}
        }
        journal
    }
}

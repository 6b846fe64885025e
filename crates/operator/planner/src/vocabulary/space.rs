//! What members report about their quota, and the messages for users.

use alloc::collections::BTreeSet;
use core::fmt;
use core::time::Duration;

use super::values::ConditionReason;
use crate::prelude::*;

/// Empty for a member that reports none, such as upstream etcd. Keys and prefixes are printable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpaceReport {
    /// The pages that would stay in use after a compaction of all history.
    pub live_bytes: Option<u64>,
    /// The last early compaction that this member has made, if that was within an hour.
    pub cut: Option<HistoryCut>,
    /// The prefixes that get no new keys.
    pub refused: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryCut {
    pub age: Duration,
    pub kept_revisions: u64,
    /// `None` if the history that was kept is older than the member's process.
    pub kept: Option<Duration>,
    /// The key or prefix that had most of the history.
    pub source: Option<String>,
}

/// What members do to their clients in order to stay writable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy<'a> {
    Refusal { prefix: &'a str },
    Cut(&'a HistoryCut),
}

/// The refusals of all members, followed by the latest cut, if possible one that names its source.
pub fn remedies<'a>(reports: impl IntoIterator<Item = &'a SpaceReport>) -> Vec<Remedy<'a>> {
    let (mut refused, mut cuts) = (BTreeSet::new(), Vec::new());
    for report in reports {
        refused.extend(&report.refused);
        cuts.extend(&report.cut);
    }
    let refusals = refused.into_iter().map(|prefix| Remedy::Refusal { prefix });
    let latest = cuts.into_iter().min_by_key(|cut| (cut.source.is_none(), cut.age));
    refusals.chain(latest.map(Remedy::Cut)).collect()
}

impl Remedy<'_> {
    pub fn code(&self) -> ConditionReason {
        match self {
            Remedy::Refusal { .. } => ConditionReason::ResourceRefused,
            Remedy::Cut(_) => ConditionReason::HistoryCutShort,
        }
    }
}

impl fmt::Display for Remedy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cut = match self {
            Remedy::Cut(cut) => cut,
            Remedy::Refusal { prefix } => {
                return write!(
                    f,
                    "new keys under {prefix} are refused, because they fill the quota: stop what creates these \
                     objects and delete some with kubectl, or raise the quota"
                );
            }
        };

        // A client in a loop causes several cuts a second. The time is rounded, so that they seldom change the status.
        f.write_str("the history was cut to ")?;
        match cut.kept.map(|kept| kept.as_secs() / 60) {
            Some(0) => f.write_str("less than a minute")?,
            Some(minutes @ 1..120) => write!(f, "about {minutes} min")?,
            Some(minutes) => write!(f, "about {} h", minutes / 60)?,
            None => write!(f, "{} revisions", cut.kept_revisions)?,
        }
        match &cut.source {
            Some(source) => write!(f, ", because writes to {source} fill the quota")?,
            None => f.write_str(", because writes fill the quota")?,
        }
        f.write_str(": stop or limit their client, or raise the quota")
    }
}

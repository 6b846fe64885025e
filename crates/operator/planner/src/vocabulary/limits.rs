//! Limits of single clients, and how much of them is used.

use crate::prelude::*;
use core::fmt;

/// From this share of a limit, in percent, the condition `ClientsWithinLimits` is false.
pub const NEARLY_USED_PERCENT: u32 = 80;
/// The limit on replaced and deleted values, which members derive from their free space.
pub const HISTORY: &str = "history";

/// `None` means no limit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Limits {
    pub storage_bytes: Option<u64>,
    pub writes_per_second: Option<u64>,
    pub read_bytes_per_second: Option<u64>,
    /// The keys that count as its storage.
    pub prefixes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LimitUsage {
    pub client: String,
    /// The name of the field.
    pub limit: &'static str,
    pub used: u64,
    pub allowed: u64,
}

impl LimitUsage {
    pub fn percent(&self) -> u32 {
        percent(self.used, self.allowed)
    }
}

impl fmt::Display for LimitUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (client, percent) = (&self.client, self.percent());
        if self.limit != HISTORY {
            return write!(f, "client {client} uses {percent}% of limits.{}", self.limit);
        }
        // The spec has no such limit, so users cannot guess the remedy.
        write!(
            f,
            "client {client} uses {percent}% of the space for its history (kubectl quorate defrag --compact frees it)"
        )
    }
}

/// `part` of `whole` in percent, rounded down; 0 when there is no whole.
pub(crate) fn percent(part: u64, whole: u64) -> u32 {
    (u128::from(part) * 100)
        .checked_div(u128::from(whole))
        .map_or(0, |p| u32::try_from(p).unwrap_or(u32::MAX))
}

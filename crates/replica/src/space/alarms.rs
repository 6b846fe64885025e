//! Decides when a NOSPACE alarm is disarmed.
//!
//! Invariant: the alarm is disarmed only if this process has seen its cause come and go. A user may have raised it by hand.

use std::time::Duration;

use state_machine::Uptime;

use super::Step;
use super::facts::{File, SHORT_PERCENT, share};

/// A user who frees the space by hand still finds the alarm that they want to disarm.
const DISARM_DELAY: Duration = Duration::from_secs(15);

/// What this process has seen of the file under its current alarm.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) enum Cause {
    #[default]
    Unknown,
    /// The file has had room whenever this process has looked.
    NotSeen,
    Present,
    GoneSince(Uptime),
}

impl Cause {
    pub fn observe(&mut self, has_alarm: bool, file: &File, now: Uptime) -> Option<Step> {
        let is_full = |quota_bytes| file.size >= share(quota_bytes, SHORT_PERCENT);
        let before = *self;
        *self = match before {
            _ if !has_alarm => Cause::Unknown,
            _ if file.quota_bytes.is_some_and(is_full) => Cause::Present,
            Cause::Present => Cause::GoneSince(now),
            Cause::Unknown => Cause::NotSeen,
            cause => cause,
        };
        match (before, *self) {
            (Cause::Unknown, Cause::NotSeen) => Some(Step::ReportAlarmWithoutCause),
            (_, Cause::GoneSince(since)) if now >= since + DISARM_DELAY => Some(Step::Disarm),
            _ => None,
        }
    }
}

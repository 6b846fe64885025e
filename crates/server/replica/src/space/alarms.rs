//! Decides when a NOSPACE alarm is disarmed.
//!
//! Invariants:
//! - A member disarms its own alarm, and those of members that the cluster no longer has. It leaves the one with the
//!   ID 0, which stands for no member.
//! - It needs evidence that no user has raised the alarm by hand: a full file, a member that has left, or a restore.

use std::collections::BTreeMap;
use std::time::Duration;

use state_machine::Uptime;

use super::Step;
use super::facts::{File, SHORT_PERCENT, share};

/// A user who frees the space by hand still finds the alarm that they want to disarm.
const DISARM_DELAY: Duration = Duration::from_secs(15);

/// The member that an alarm names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    This,
    Peer,
    Absent,
}

/// Where an alarm that this process sees for the first time comes from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Log,
    /// The database had it when the member started, and listed these members as removed.
    Database {
        removed: Vec<u64>,
    },
    /// The database had it, and no leader has been elected on that database yet.
    Restore,
}

#[derive(Debug, Clone, Copy)]
enum Cause {
    NotSeen,
    Present,
    GoneSince(Uptime),
}

/// The cause of each raised alarm, by its member's ID.
#[derive(Debug, Default)]
pub(crate) struct Alarms(BTreeMap<u64, Cause>);

impl Alarms {
    pub fn observe(&mut self, raised: &[(u64, Owner)], source: Source, file: &File, now: Uptime) -> Vec<Step> {
        let limit = file.quota_bytes.map_or(u64::MAX, |bytes| share(bytes, SHORT_PERCENT));
        let (known, mut steps) = (std::mem::take(&mut self.0), Vec::new());

        for &(member_id, owner) in raised.iter().filter(|(member_id, _)| *member_id != 0) {
            let before = known.get(&member_id).copied();
            let has_cause = match owner {
                Owner::This => file.size >= limit || source == Source::Restore,
                Owner::Peer => true,
                Owner::Absent => match &source {
                    Source::Log => false,
                    // A restore forgets the previous members. Their alarms outlast a restart while the file is full.
                    Source::Database { removed } => removed.contains(&member_id) || file.size >= limit,
                    Source::Restore => true,
                },
            };
            let cause = match before {
                None | Some(Cause::NotSeen) if !has_cause => Cause::NotSeen,
                _ if owner == Owner::Peer || file.size_in_use >= limit => Cause::Present,
                Some(Cause::GoneSince(since)) => Cause::GoneSince(since),
                _ => Cause::GoneSince(now),
            };

            match cause {
                Cause::NotSeen if before.is_none() => steps.push(Step::ReportAlarmWithoutCause),
                Cause::GoneSince(since) if now >= since + DISARM_DELAY => steps.push(Step::Disarm { member_id }),
                _ => {}
            }
            self.0.insert(member_id, cause);
        }
        steps
    }
}

//! Counts what happens in simulated worlds.

use std::collections::{BTreeMap, BTreeSet};

use crate::world::Time;

#[derive(Debug, Clone, Default)]
pub struct Stats {
    pub seeds: u64,
    /// Simulated time.
    pub simulated: Time,
    pub events: u64,
    /// Raft messages sent, and those of them that the network lost or duplicated.
    pub messages: u64,
    pub lost: u64,
    pub duplicated: u64,
    /// Replies that were checked.
    pub checked: u64,
    /// Requests that timed out, and those of them that the client retried on another member.
    pub timeouts: u64,
    pub retries: u64,
    /// Requests that were rejected without an effect.
    pub rejected: u64,
    /// Lease keep-alives with a reply.
    pub keep_alives: u64,
    /// Watch responses that were checked.
    pub watch_responses: u64,
    /// Entries whose effect was compared between members.
    pub entries: u64,
    /// Comparisons of a member's content with the model.
    pub comparisons: u64,
    /// Starts of members.
    pub starts: u64,
    /// Database files that were checked page by page.
    pub files_checked: u64,
    /// Snapshots that were applied.
    pub snapshots: u64,
    pub faults: BTreeMap<String, u64>,
    /// Where power failed during a disk call or before a message: thread, call and kind of file.
    pub crash_points: BTreeSet<String>,
}

impl Stats {
    pub fn add(&mut self, other: Stats) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.events += other.events;
        self.messages += other.messages;
        self.lost += other.lost;
        self.duplicated += other.duplicated;
        self.checked += other.checked;
        self.timeouts += other.timeouts;
        self.retries += other.retries;
        self.rejected += other.rejected;
        self.keep_alives += other.keep_alives;
        self.watch_responses += other.watch_responses;
        self.entries += other.entries;
        self.comparisons += other.comparisons;
        self.starts += other.starts;
        self.files_checked += other.files_checked;
        self.snapshots += other.snapshots;
        for (fault, count) in other.faults {
            *self.faults.entry(fault).or_default() += count;
        }
        self.crash_points.extend(other.crash_points);
    }

    pub fn count_fault(&mut self, fault: &str) {
        *self.faults.entry(fault.to_owned()).or_default() += 1;
    }

    /// All faults except lost and duplicated messages.
    pub fn fault_count(&self) -> u64 {
        self.faults.values().sum()
    }
}

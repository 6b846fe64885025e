//! Tracks the entries in the log that concern leases until they are applied, so that renewals wait only for those.
//!
//! Invariant: an entry is tracked before it is sent to a peer, and on every member, because any of them may lead next.

use std::collections::VecDeque;

use proto::raftpb::Entry;
use state_machine::apply::request::lease_effects;
use state_machine::lease::{LeaseEntry, Leases};

#[derive(Debug)]
pub(crate) struct LeaseEntries {
    leases: Leases,
    /// In the order of the log.
    unapplied: VecDeque<LeaseEntry>,
}

impl LeaseEntries {
    pub fn new(leases: Leases) -> LeaseEntries {
        LeaseEntries {
            leases,
            unapplied: VecDeque::new(),
        }
    }

    /// Takes new entries, which replace all that have their indexes or later ones.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while let Some(replaced) = self.unapplied.pop_back_if(|entry| entry.index >= first.index) {
            self.leases.remove_unapplied(&replaced);
        }
        for entry in entries.iter().filter(|entry| entry.r#type == 0) {
            for (lease, effect) in lease_effects(&entry.data) {
                let index = entry.index;
                let entry = LeaseEntry { lease, effect, index };
                self.leases.add_unapplied(entry);
                self.unapplied.push_back(entry);
            }
        }
    }

    pub fn applied(&mut self, index: u64) {
        while let Some(applied) = self.unapplied.pop_front_if(|entry| entry.index <= index) {
            self.leases.remove_unapplied(&applied);
        }
    }
}

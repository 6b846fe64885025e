//! What a workload has done to its member so far: which events are due, and how much memory it needs.

use super::workload::{ListForm, Operation, Watch};
use std::ops::Range;
use std::sync::Arc;

const KEY_BYTES: usize = 12;

#[derive(Debug, Clone, Default)]
pub struct Model {
    /// By the number of the key.
    keys: Vec<Option<Stored>>,
    leases: usize,
    /// Since the last compaction.
    history: Vec<Arc<Changes>>,
    /// The watchers of each operation, and the number of all their events.
    watches: Vec<(Watch, usize)>,
    peak: Peak,
}

#[derive(Debug, Clone, Copy)]
struct Stored {
    value_bytes: usize,
    has_lease: bool,
}

/// The changes of one operation.
#[derive(Debug)]
struct Changes {
    /// Sorted, with a key for each change.
    keys: Vec<usize>,
    is_deletion: bool,
    /// The averages for a change.
    value_bytes: usize,
    previous_bytes: usize,
}

/// The inputs of the sizing rule.
#[derive(Debug, Clone, Copy, Default)]
struct Peak {
    leased_keys: usize,
    leases: usize,
    revisions: usize,
    deleted_keys: usize,
}

/// What an operation passes between the member and its clients.
#[derive(Debug, Clone, Copy, Default)]
pub struct Volume {
    pub items: usize,
    pub bytes: usize,
    pub written_bytes: usize,
}

impl Volume {
    fn add(&mut self, items: usize, bytes_each: usize) {
        self.items += items;
        self.bytes += items * bytes_each;
    }
}

impl Model {
    pub fn has_keys(&self) -> bool {
        self.keys.iter().any(Option::is_some)
    }

    pub fn has_history(&self) -> bool {
        !self.history.is_empty()
    }

    pub fn has_watchers(&self) -> bool {
        !self.watches.is_empty()
    }

    pub fn leases(&self) -> usize {
        self.leases
    }

    /// The events that are due so far, for the watchers of each operation.
    pub fn events(&self) -> impl Iterator<Item = usize> {
        self.watches.iter().map(|(_, events)| *events)
    }

    /// The limit that docs/production.md asks for.
    pub fn memory_mib(&self) -> u64 {
        let Peak {
            leased_keys,
            leases,
            revisions,
            deleted_keys,
        } = self.peak;
        let index = self.keys.len() * (170 + KEY_BYTES + 70) + 8 * revisions;
        let data = index + leased_keys * (80 + KEY_BYTES) + 300 * leases;
        128 + (2 * data + 300 * deleted_keys).div_ceil(1 << 20) as u64
    }

    pub fn apply(&mut self, operation: &Operation) -> Volume {
        let mut volume = Volume::default();
        match operation {
            Operation::Fill { keys, value_bytes } => {
                self.write(keys.clone().collect(), *value_bytes, self.leases > 0, &mut volume);
            }
            Operation::Put {
                writes,
                keys,
                value_bytes,
                prev_kv,
                ..
            } => {
                self.write(
                    keys.clone().cycle().take(*writes).collect(),
                    *value_bytes,
                    false,
                    &mut volume,
                );
                volume.add(usize::from(*prev_kv) * writes, *value_bytes);
            }
            Operation::List {
                clients, keys, form, ..
            } => {
                for key in self.existing(keys.clone()) {
                    let has_values = !matches!(form, ListForm::KeysOnly | ListForm::Count);
                    volume.add(*clients, usize::from(has_values) * self.value_bytes(key));
                }
                // The keys of an earlier revision may be gone.
                for changes in self.history.iter().take(usize::from(*form == ListForm::Past)) {
                    volume.add(
                        clients * changes.keys.len(),
                        changes.value_bytes.max(changes.previous_bytes),
                    );
                }
            }
            Operation::Delete { keys, .. } => self.delete(self.existing(keys.clone()), &mut volume),
            Operation::Compact { .. } => self.history.clear(),
            Operation::Watch(watch) => {
                let replayed = self.history.iter().filter(|_| watch.replays);
                let events = replayed.map(|changes| changes.deliver(watch, &mut volume)).sum();
                self.watches.push((watch.clone(), events));
            }
            Operation::CancelWatchers => self.watches.clear(),
            Operation::Grant { leases } => {
                self.leases += leases;
                self.peak.leases = self.peak.leases.max(self.leases);
            }
            Operation::Revoke => {
                let is_leased = |key: &usize| self.keys[*key].is_some_and(|stored| stored.has_lease);
                self.delete((0..self.keys.len()).filter(is_leased).collect(), &mut volume);
                self.leases = 0;
            }
            Operation::Expire { keys, value_bytes } => {
                self.write(keys.clone().collect(), *value_bytes, true, &mut volume);
                self.delete(keys.clone().collect(), &mut volume);
            }
            Operation::InspectLeases { .. } | Operation::Rest { .. } => {}
        }
        volume
    }

    fn existing(&self, keys: Range<usize>) -> Vec<usize> {
        keys.filter(|key| self.keys.get(*key).is_some_and(Option::is_some))
            .collect()
    }

    fn value_bytes(&self, key: usize) -> usize {
        self.keys[key].map_or(0, |stored| stored.value_bytes)
    }

    fn write(&mut self, mut keys: Vec<usize>, value_bytes: usize, has_lease: bool, volume: &mut Volume) {
        keys.sort_unstable();
        let end = keys.last().map_or(0, |last| last + 1);
        self.keys.resize(self.keys.len().max(end), None);
        volume.add(keys.len(), value_bytes);
        volume.written_bytes += keys.len() * value_bytes;

        self.record(keys, Some(Stored { value_bytes, has_lease }), volume);
        let leased = self.keys.iter().flatten().filter(|stored| stored.has_lease).count();
        self.peak.leased_keys = self.peak.leased_keys.max(leased);
    }

    fn delete(&mut self, keys: Vec<usize>, volume: &mut Volume) {
        self.peak.deleted_keys = self.peak.deleted_keys.max(keys.len());
        self.record(keys, None, volume);
    }

    fn record(&mut self, keys: Vec<usize>, stored: Option<Stored>, volume: &mut Volume) {
        if keys.is_empty() {
            return;
        }
        let mut previous_bytes = 0;
        for key in &keys {
            previous_bytes += self.value_bytes(*key);
            self.keys[*key] = stored;
        }
        self.peak.revisions += keys.len();

        let changes = Changes {
            is_deletion: stored.is_none(),
            value_bytes: stored.map_or(0, |stored| stored.value_bytes),
            previous_bytes: previous_bytes / keys.len(),
            keys,
        };
        for (watch, events) in &mut self.watches {
            *events += changes.deliver(watch, volume);
        }
        self.history.push(Arc::new(changes));
    }
}

impl Changes {
    /// Returns the number of events for all watchers.
    fn deliver(&self, watch: &Watch, volume: &mut Volume) -> usize {
        if watch.only_deletions && !self.is_deletion {
            return 0;
        }
        let before = |end: usize| self.keys.partition_point(|key| *key < end);
        let ranges = (0..watch.watchers).map(|watcher| watch.keys_of(watcher));
        let events = ranges.map(|keys| before(keys.end) - before(keys.start)).sum();
        volume.add(
            events,
            self.value_bytes + usize::from(watch.prev_kv) * self.previous_bytes,
        );
        events
    }
}

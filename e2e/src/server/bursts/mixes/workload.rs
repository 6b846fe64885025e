//! Seeded sequences of operations on one member.
//!
//! Invariants:
//! - Sizes lie on both sides of the server's thresholds, which the tables below name.
//! - A memory limit follows the sizing rule in docs/production.md.
//! - An operation that would take a server more than a few seconds is not generated.

use super::model::Model;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::ops::{Range, RangeInclusive};

/// The work of the writer (256), a step of an entry and a large revision (1,024), the work of the watch thread
/// (16,384), and the changes that a transaction keeps (32,768).
const KEYS: &[usize] = &[20, 200, 300, 900, 1200, 5000, 15_000, 18_000, 30_000, 40_000, 150_000];
/// Records that share pages (1 KiB), tiny responses (16 KiB), frames (32 KiB), small requests (64 KiB) and small reads
/// (128 KiB).
const VALUE_BYTES: &[usize] = &[
    8, 8, 100, 100, 900, 1200, 6000, 20_000, 30_000, 40_000, 70_000, 140_000, 900_000,
];
/// The watchers that catch up together (512).
const WATCHERS: &[usize] = &[1, 3, 30, 150, 500, 600, 3000];
/// The requests in progress (1,024).
const WRITES: &[usize] = &[5, 100, 900, 1200, 4000];
/// Lists of leases and of their keys that are small reads (1,365).
const LEASES: &[usize] = &[1, 30, 1000, 2000];
/// The threads for selections (4), streams (8) and small reads (16).
const CLIENTS: &[usize] = &[1, 3, 6, 12, 30];

/// A JSON watcher needs a connection of its own.
const JSON_WATCHERS_MAX: usize = 150;
const OPERATIONS: RangeInclusive<usize> = 4..=8;
/// The keys and bytes that one operation may pass between the member and its clients.
const ITEMS_MAX: usize = 1_500_000;
const BYTES_MAX: usize = 200 << 20;
/// What one operation may write.
const WRITTEN_BYTES_MAX: usize = 125 << 20;

#[derive(Debug, Clone)]
pub struct Workload {
    pub memory_mib: Option<u64>,
    pub operations: Vec<(Protocol, Operation)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Json,
}

/// Keys are numbers.
#[derive(Debug, Clone)]
pub enum Operation {
    /// Writes the keys in transactions, and attaches them to the leases in turn, if there are any.
    Fill {
        keys: Range<usize>,
        value_bytes: usize,
    },
    /// Sends all writes at once. They repeat the keys.
    Put {
        writes: usize,
        keys: Range<usize>,
        value_bytes: usize,
        prev_kv: bool,
        wrapping: Wrapping,
    },
    List {
        clients: usize,
        keys: Range<usize>,
        form: ListForm,
        wrapping: Wrapping,
    },
    Delete {
        keys: Range<usize>,
        prev_kv: bool,
        wrapping: Wrapping,
    },
    Compact {
        is_physical: bool,
    },
    Watch(Watch),
    /// Requests progress, and cancels all watchers.
    CancelWatchers,
    Grant {
        leases: usize,
    },
    /// Lists the leases, and renews and looks up each.
    InspectLeases {
        with_keys: bool,
    },
    /// Revokes all leases.
    Revoke,
    /// Writes the keys with a lease, and lets that expire.
    Expire {
        keys: Range<usize>,
        value_bytes: usize,
    },
    Rest {
        seconds: u64,
    },
}

/// The transaction around a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wrapping {
    None,
    Txn,
    Nested,
    /// The transaction compares all keys of the request, and writes another one.
    Guarded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListForm {
    Whole,
    /// Each page has a quarter of the remaining keys.
    Pages,
    KeysOnly,
    Count,
    Newest,
    /// At the revision after the first operation that has not been compacted.
    Past,
    /// RangeStream, which always uses gRPC and no transaction.
    Stream,
}

#[derive(Debug, Clone)]
pub struct Watch {
    pub watchers: usize,
    /// Those of gRPC share this many streams.
    pub streams: usize,
    pub keys: Range<usize>,
    pub spread: Spread,
    pub prev_kv: bool,
    pub only_deletions: bool,
    pub fragment: bool,
    /// The watchers start at the last compaction.
    pub replays: bool,
}

/// How watchers divide their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spread {
    Same,
    Disjoint,
    /// Each starts one key later.
    Overlapping,
    SingleKeys,
    /// Each has a range of its own, which never changes.
    Elsewhere,
}

impl Watch {
    pub fn keys_of(&self, watcher: usize) -> Range<usize> {
        const NEVER_WRITTEN: usize = 50_000_000;
        let Range { start, end } = self.keys;
        let share = |watcher| start + watcher * self.keys.len() / self.watchers;
        match self.spread {
            Spread::Same => start..end,
            Spread::Disjoint => share(watcher)..share(watcher + 1).max(share(watcher) + 1),
            Spread::Overlapping => start + watcher..end + watcher,
            Spread::SingleKeys => share(watcher)..share(watcher) + 1,
            Spread::Elsewhere => NEVER_WRITTEN + 2 * watcher..NEVER_WRITTEN + 2 * watcher + 2,
        }
    }
}

impl Workload {
    pub fn generate(seed: u64) -> Workload {
        let random = &mut StdRng::seed_from_u64(seed);
        let (count, all_keys) = (random.random_range(OPERATIONS), pick(random, KEYS));
        let (mut model, mut operations) = (Model::default(), Vec::new());
        while operations.len() < count {
            let protocol = pick(random, &[Protocol::Grpc, Protocol::Grpc, Protocol::Json]);
            let operation = generate_operation(random, &model, all_keys, protocol);
            let mut next = model.clone();
            let volume = next.apply(&operation);
            if volume.items <= ITEMS_MAX && volume.bytes <= BYTES_MAX && volume.written_bytes <= WRITTEN_BYTES_MAX {
                model = next;
                operations.push((protocol, operation));
            }
        }

        let least = model.memory_mib();
        Workload {
            memory_mib: pick(random, &[None, Some(least), Some(least.max(256)), Some(1024)]),
            operations,
        }
    }

    /// Workloads on which a release has lost, with their names.
    pub fn regressions() -> Vec<(&'static str, Workload)> {
        use Operation::{Compact, Delete, Fill, Put, Rest};
        use Protocol::{Grpc, Json};

        let fill = |keys, value_bytes| {
            (
                Grpc,
                Fill {
                    keys: 0..keys,
                    value_bytes,
                },
            )
        };
        let delete = |keys| {
            (
                Grpc,
                Delete {
                    keys: 0..keys,
                    prev_kv: false,
                    wrapping: Wrapping::None,
                },
            )
        };
        let put = |writes, keys, value_bytes| {
            (
                Grpc,
                Put {
                    writes,
                    keys: 0..keys,
                    value_bytes,
                    prev_kv: false,
                    wrapping: Wrapping::None,
                },
            )
        };
        let watch = |protocol, watchers: usize, keys, spread, prev_kv| {
            let watch = Watch {
                watchers,
                streams: watchers.min(30),
                keys: 0..keys,
                spread,
                prev_kv,
                only_deletions: false,
                fragment: false,
                replays: false,
            };
            (protocol, Operation::Watch(watch))
        };
        let under_256_mib = |operations| Workload {
            memory_mib: Some(256),
            operations,
        };

        vec![
            (
                "deletion-beside-idle-watchers",
                under_256_mib(vec![
                    fill(40_000, 1000),
                    watch(Grpc, 100, 0, Spread::Elsewhere, false),
                    watch(Grpc, 1, 40_000, Spread::Same, true),
                    delete(40_000),
                ]),
            ),
            (
                "deletion-with-30-watchers",
                under_256_mib(vec![
                    fill(150_000, 8),
                    watch(Grpc, 30, 150_000, Spread::Same, false),
                    delete(150_000),
                ]),
            ),
            (
                "freed-heap",
                under_256_mib(vec![
                    put(3600, 100, 28_000),
                    // These take the place of the large entries in the log, and keep the heap from shrinking.
                    put(3000, 100, 900),
                    (Grpc, Compact { is_physical: true }),
                    (Grpc, Rest { seconds: 2 }),
                    watch(Json, 150, 1, Spread::Same, false),
                    put(5, 1, 900_000),
                ]),
            ),
            ("burst-of-writes", under_256_mib(vec![put(4000, 100, 30_000)])),
            (
                "burst-of-writes-with-least-memory",
                Workload {
                    memory_mib: Some(129),
                    operations: vec![put(4000, 1, 20_000)],
                },
            ),
        ]
    }
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).expect("there are choices")
}

/// An operation that has an effect in the state of `model`.
fn generate_operation(random: &mut StdRng, model: &Model, all_keys: usize, protocol: Protocol) -> Operation {
    let keys = pick(
        random,
        &[
            (0, all_keys),
            (0, all_keys),
            (0, all_keys / 2),
            (all_keys / 3, all_keys),
        ],
    );
    let keys = keys.0..keys.1;
    let (value_bytes, prev_kv) = (pick(random, VALUE_BYTES), random.random());
    let wrappings = [
        Wrapping::None,
        Wrapping::None,
        Wrapping::Txn,
        Wrapping::Nested,
        Wrapping::Guarded,
    ];
    let wrapping = pick(random, &wrappings);

    loop {
        return match random.random_range(0..24) {
            0..5 => Operation::Fill { keys, value_bytes },
            5..7 => Operation::Put {
                writes: pick(random, WRITES),
                keys: keys.start..keys.start + pick(random, &[1, 100]),
                value_bytes,
                prev_kv,
                wrapping,
            },
            7..10 if model.has_keys() => {
                use ListForm::*;
                Operation::List {
                    clients: pick(random, CLIENTS),
                    form: pick(random, &[Whole, Pages, KeysOnly, Count, Newest, Past, Stream]),
                    keys,
                    wrapping,
                }
            }
            10..14 if model.has_keys() => Operation::Delete {
                keys,
                prev_kv,
                wrapping,
            },
            14 if model.has_history() => Operation::Compact {
                is_physical: random.random(),
            },
            15..18 => Operation::Watch(generate_watch(random, keys, protocol)),
            18 if model.has_watchers() => Operation::CancelWatchers,
            19 => Operation::Grant {
                leases: pick(random, LEASES),
            },
            20 | 21 if model.leases() > 0 && random.random() => Operation::InspectLeases {
                with_keys: random.random(),
            },
            20 | 21 if model.leases() > 0 => Operation::Revoke,
            22 if random.random() => Operation::Expire { keys, value_bytes },
            23 if model.has_history() && random.random() => Operation::Rest { seconds: 2 },
            _ => continue,
        };
    }
}

fn generate_watch(random: &mut StdRng, keys: Range<usize>, protocol: Protocol) -> Watch {
    use Spread::*;

    let mut watchers = pick(random, WATCHERS);
    if protocol == Protocol::Json {
        watchers = watchers.min(JSON_WATCHERS_MAX);
    }
    Watch {
        watchers,
        streams: watchers.min(pick(random, &[1, 30])),
        keys,
        spread: pick(random, &[Same, Same, Disjoint, Overlapping, SingleKeys, Elsewhere]),
        prev_kv: random.random(),
        only_deletions: random.random_ratio(1, 5),
        fragment: random.random_ratio(1, 5),
        replays: random.random_ratio(1, 3),
    }
}

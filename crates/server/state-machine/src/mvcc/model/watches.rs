//! Compares watchers with the model: each event is delivered once and in order, revisions are complete and `prev_kv` is
//! correct.

use super::*;
use crate::mvcc::LoadedStore;

struct Ignore;

impl Notify for Ignore {
    fn notify(&self) {}
}

/// The expected state of a watcher.
struct ExpectedWatcher {
    id: i64,
    keys: (Bytes, Bytes),
    /// The first revision that has not been received.
    next: i64,
    start: i64,
    prev_kv: bool,
    cancelled: bool,
}

struct Client {
    stream: WatchStream<RealDisk>,
    watchers: BTreeMap<i64, ExpectedWatcher>,
    /// Create requests without a response, in order.
    requested: Vec<ExpectedWatcher>,
    /// Watchers that the client cancelled before it received the message about their compaction; the cancellation is
    /// confirmed, too.
    ended: Vec<i64>,
}

impl Client {
    /// Receives up to `limit` deliveries and compares them with the model.
    fn read(&mut self, model: &Model, limit: usize) {
        for _ in 0..limit {
            let Some(delivery) = self.stream.pop() else { return };
            let Some(delivery) = delivery.into_read().unwrap() else {
                continue;
            };
            match delivery {
                Delivery::Created { watch_id, revision } => {
                    let mut watched = self.requested.remove(0);
                    watched.id = watch_id;
                    watched.next = if watched.start == 0 {
                        revision + 1
                    } else {
                        watched.start
                    };
                    assert!(self.watchers.insert(watch_id, watched).is_none());
                }
                Delivery::Refused { reason, .. } => panic!("refused: {reason}"),
                Delivery::Canceled { watch_id, .. } => {
                    let cancelled = match self.watchers.remove(&watch_id) {
                        Some(watched) => watched.cancelled,
                        None => self.ended.contains(&watch_id),
                    };
                    assert!(cancelled, "{watch_id} was not cancelled by the client");
                }
                Delivery::Compacted {
                    watch_id,
                    compact_revision,
                } => {
                    let lost = self.watchers.remove(&watch_id).unwrap();
                    assert!(lost.next < compact_revision, "the watcher had not missed anything");
                    if lost.cancelled {
                        self.ended.push(watch_id);
                    }
                }
                Delivery::Progress { watch_id, revision } => {
                    for watched in self
                        .watchers
                        .values_mut()
                        .filter(|w| watch_id == -1 || w.id == watch_id)
                    {
                        let range = KeyRange::new(&watched.keys.0, &watched.keys.1);
                        let missing = model.events(range, watched.next, revision);
                        assert_eq!(missing, [], "progress notification {revision} before an event");
                        assert!(
                            watched.start <= revision,
                            "progress notification for a future start revision"
                        );
                    }
                }
                Delivery::Unread { .. } => unreachable!("it has been read"),
                Delivery::Events {
                    watch_id,
                    revision,
                    events,
                    prev_kv,
                    ..
                } => {
                    let watched = self.watchers.get_mut(&watch_id).expect("events before created");
                    assert_eq!(prev_kv, watched.prev_kv);
                    let last = events.last().unwrap().kv.mod_revision;
                    assert!(revision >= last);
                    let range = KeyRange::new(&watched.keys.0, &watched.keys.1);
                    let expected: Vec<_> = model
                        .events(range, watched.next, last)
                        .into_iter()
                        .map(|entry| {
                            (
                                entry.kv.clone(),
                                entry.kv.version == 0,
                                entry.before.filter(|_| prev_kv),
                            )
                        })
                        .collect();
                    let got: Vec<_> = events
                        .iter()
                        .map(|event| {
                            (
                                event.kv.clone(),
                                event.deleted,
                                event.previous.clone().filter(|_| prev_kv),
                            )
                        })
                        .collect();
                    for (got, expected) in got.iter().zip(&expected) {
                        assert_eq!((&got.0, got.1), (&expected.0, expected.1));
                        // The previous version may be missing if the event is at the compacted revision.
                        if got.2 != expected.2 {
                            assert!(
                                got.2.is_none() && got.0.mod_revision <= model.compacted,
                                "wrong prev_kv"
                            );
                        }
                    }
                    assert_eq!(
                        got.len(),
                        expected.len(),
                        "events are missing or repeated, or a revision is split"
                    );
                    watched.next = last + 1;
                }
            }
        }
    }
}

#[test]
fn watchers_receive_every_event_once_or_a_compaction() {
    for seed in [1, 2, 3] {
        let dir = tempfile::tempdir().unwrap();
        let mut path = dir.path().join("db");
        let mut rng = Rng(0xABCD + seed * 7919);
        let mut harness = Harness::new(&path);
        let hub = harness.store.watch_hub();
        let options = StreamOptions {
            deliveries_max: 4,
            bytes_max: 20_000,
            progress_interval: Uptime::from_millis(50),
        };
        let mut clients: Vec<Client> = Vec::new();
        let mut now = Uptime::ZERO;
        for round in 0..1500u64 {
            now += Uptime::from_millis(1);
            if clients.len() < 6 && rng.chance(20) {
                let stream = hub.open(options.clone(), Arc::new(Ignore), now);
                clients.push(Client {
                    stream,
                    watchers: BTreeMap::new(),
                    requested: Vec::new(),
                    ended: Vec::new(),
                });
            }
            if !clients.is_empty() {
                let pick = rng.below(clients.len() as u64) as usize;
                let client = &mut clients[pick];
                if rng.chance(10) {
                    let keys = loop {
                        let keys = rng.range();
                        if keys.1.len() < 2 || keys.0 < keys.1 {
                            break keys;
                        }
                    };
                    let start = match rng.below(4) {
                        0 => 0,
                        1 => harness.model.current + 1 + rng.below(30) as i64,
                        _ => (harness.model.current - rng.below(60) as i64).max(1),
                    };
                    let prev_kv = rng.chance(2);
                    client.stream.create(&WatchCreateRequest {
                        key: keys.0.clone(),
                        range_end: keys.1.clone(),
                        start_revision: start,
                        prev_kv,
                        progress_notify: rng.chance(2),
                        ..WatchCreateRequest::default()
                    });
                    client.requested.push(ExpectedWatcher {
                        id: 0,
                        keys,
                        next: 0,
                        start,
                        prev_kv,
                        cancelled: false,
                    });
                }
                if rng.chance(60)
                    && let Some(watched) = client.watchers.values_mut().find(|watched| !watched.cancelled)
                {
                    watched.cancelled = true;
                    client.stream.cancel(watched.id);
                }
                if rng.chance(8) {
                    client.stream.request_progress(now);
                }
                // The first client is slow at times.
                if !(pick == 0 && round % 400 < 200) {
                    client.read(&harness.model, rng.below(6) as usize);
                }
            }
            // While the lock is held, the writer leaves its transaction in the backlog.
            let shared = harness.store.shared.clone();
            let contended = (round % 7 == 0).then(|| shared.watchers());
            harness.write(&mut rng);
            drop(contended);
            if rng.chance(4) {
                let budget = StepBudget {
                    watchers_max: 3,
                    revisions_max: 1 + rng.below(20) as usize,
                    bytes_max: 2000,
                    records_max: 1 + rng.below(4) as usize,
                    piece_bytes: rng.below(300) as usize,
                };
                hub.step(now, budget).unwrap();
            }
            if rng.chance(300) {
                let at = harness.model.current - rng.below(60) as i64;
                if at > harness.model.compacted {
                    harness.store.compact(&mut harness.backend, at).unwrap();
                    harness.model.compacted = at;
                }
            }
            harness.store.compact_step(&mut harness.backend, 40).unwrap();
            if rng.chance(40) {
                harness.backend.commit().unwrap();
            }
            if rng.chance(600) {
                // Switch to a copy of the database, as after a snapshot from the leader.
                harness.backend.commit().unwrap();
                let copy = dir.path().join(format!("copy{round}"));
                std::fs::copy(&path, &copy).unwrap();
                path.clone_from(&copy);
                let mut backend = Backend::open(RealDisk, &copy, Options::default()).unwrap();
                for _ in 0..5 {
                    // The snapshot is ahead of the store.
                    let (mut ahead, _) = Store::open(&backend).unwrap();
                    std::mem::swap(&mut ahead, &mut harness.store);
                    std::mem::swap(&mut backend, &mut harness.backend);
                    harness.write(&mut rng);
                    std::mem::swap(&mut ahead, &mut harness.store);
                    std::mem::swap(&mut backend, &mut harness.backend);
                }
                harness.store.restore(LoadedStore::read(&backend).unwrap());
                harness.backend = backend;
            }
        }
        // Without new writes, all watchers catch up and receive every event.
        for _ in 0..10_000 {
            let caught = hub.step(now, StepBudget::default()).unwrap();
            for client in &mut clients {
                client.read(&harness.model, 100);
            }
            if caught == CatchUpStatus::Done && clients.iter().all(|client| client.stream.queued() == 0) {
                break;
            }
        }
        assert_eq!(hub.stats().slow_watchers, 0);
        let mut watching = 0;
        for client in &mut clients {
            for watched in client.watchers.values() {
                watching += 1;
                let range = KeyRange::new(&watched.keys.0, &watched.keys.1);
                assert_eq!(
                    harness.model.events(range, watched.next, i64::MAX),
                    [],
                    "seed {seed}: an event is missing"
                );
            }
        }
        assert!(watching > 10, "only {watching} watchers were left");
        drop(clients);
        assert_eq!(hub.stats(), watch::WatchStats::default());
    }
}

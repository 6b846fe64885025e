//! Tests of watch streams from the client's perspective.

mod follow_ups;
mod large;
mod memory;

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::watch_create_request::FilterType;

use super::super::index::KeyRange;
use super::super::store::{LoadedStore, Store};
use super::*;
use crate::backend::{Backend, Options};

#[derive(Default)]
struct Count(AtomicUsize);

impl Notify for Count {
    fn notify(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Fixture {
    _dir: tempfile::TempDir,
    backend: Backend<RealDisk>,
    store: Store<RealDisk>,
    hub: WatchHub<RealDisk>,
    driver: Arc<Count>,
}

const START: Uptime = Uptime::ZERO;

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let backend = Backend::open(RealDisk, &dir.path().join("db"), Options::default()).unwrap();
        let (store, _) = Store::open(&backend).unwrap();
        let hub = store.watch_hub();
        let driver = Arc::new(Count::default());
        hub.set_driver(driver.clone());
        Fixture {
            _dir: dir,
            backend,
            store,
            hub,
            driver,
        }
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        let mut write = self.store.write(&mut self.backend);
        write.put(key.to_owned().into(), value.to_owned().into(), 0);
        write.end()
    }

    fn delete(&mut self, key: &str) -> i64 {
        let mut write = self.store.write(&mut self.backend);
        write.delete_range(KeyRange::Key(key.as_bytes()));
        write.end()
    }

    fn open(&self) -> WatchStream<RealDisk> {
        self.hub
            .open(StreamOptions::default(), Arc::new(Count::default()), START)
    }

    fn catch_up(&self) {
        while self.hub.step(START, StepBudget::default()).unwrap() == CatchUpStatus::More {}
    }

    fn compact(&mut self, revision: i64) {
        self.store.compact(&mut self.backend, revision).unwrap();
        while self.store.is_compacting() {
            self.store.compact_step(&mut self.backend, 100).unwrap();
        }
    }
}

fn watch(key: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// Returns the queued deliveries as text.
fn read(stream: &WatchStream<RealDisk>) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let event = |event: &Arc<Event>, prev_kv: bool| {
        let what = if event.deleted {
            "del".to_owned()
        } else {
            format!("put {}", text(&event.kv.value))
        };
        let before = event
            .previous
            .as_ref()
            .filter(|_| prev_kv)
            .map(|kv| format!(" was {}", text(&kv.value)));
        format!(
            "{}@{} {what}{}",
            text(&event.kv.key),
            event.kv.mod_revision,
            before.unwrap_or_default()
        )
    };
    let say = |delivery| match delivery {
        Delivery::Created { watch_id, .. } => format!("{watch_id} created"),
        Delivery::Refused { reason, .. } => format!("refused: {reason}"),
        Delivery::Canceled { watch_id, .. } => format!("{watch_id} canceled"),
        Delivery::Compacted {
            watch_id,
            compact_revision,
        } => format!("{watch_id} compacted at {compact_revision}"),
        Delivery::Progress { watch_id, revision } => format!("{watch_id} progress {revision}"),
        Delivery::Events {
            watch_id,
            events,
            prev_kv,
            ..
        } => {
            let events: Vec<_> = events.iter().map(|e| event(e, prev_kv)).collect();
            format!("{watch_id}: {}", events.join(", "))
        }
        Delivery::Unread { .. } => unreachable!("it has been read"),
    };
    let deliveries = std::iter::from_fn(|| stream.pop()).filter_map(|delivery| delivery.into_read().unwrap());
    deliveries.map(say).collect()
}

#[test]
fn assigns_ids_and_rejects_invalid_watchers() {
    let f = Fixture::new();
    let stream = f.open();
    let with_end = |key, end| WatchCreateRequest {
        range_end: Bytes::from_static(end),
        ..watch(key, 0)
    };
    let with_id = |watch_id| WatchCreateRequest {
        watch_id,
        ..watch("a", 0)
    };
    for request in [
        watch("a", 0),
        with_id(1),
        with_id(1),
        watch("a", 0),
        with_id(-7),
        with_end("b", b"a"),
    ] {
        stream.create(&request);
    }
    for request in [
        with_end("b", b"b"),
        with_end("b", b"\0"),
        with_end("", b"\0"),
        watch("a", -1),
    ] {
        stream.create(&request);
    }
    stream.cancel(99);
    stream.cancel(1);
    stream.refuse("rpc error: code = PermissionDenied desc = etcdserver: permission denied".into());
    let expected = [
        "0 created",
        "1 created",
        "refused: mvcc: duplicate watch ID provided on the WatchStream",
        "2 created",
        "-7 created",
        "refused: mvcc: watcher range is empty",
        "refused: mvcc: watcher range is empty",
        "3 created",
        "4 created",
        "refused: etcdserver: mvcc: required revision has been compacted",
        "1 canceled",
        "refused: rpc error: code = PermissionDenied desc = etcdserver: permission denied",
    ];
    assert_eq!(read(&stream), expected);
}

#[test]
fn events_follow_filters_and_prev_kv() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let stream = f.open();
    let filtered = |filter: FilterType| WatchCreateRequest {
        filters: vec![filter as i32],
        ..watch("a", 0)
    };
    stream.create(&watch("a", 0));
    stream.create(&filtered(FilterType::Noput));
    stream.create(&filtered(FilterType::Nodelete));
    stream.create(&WatchCreateRequest {
        prev_kv: true,
        ..watch("a", 2)
    });
    f.catch_up();
    f.put("a", "2");
    f.delete("a");
    f.delete("a");
    f.put("a", "3");
    let mut deliveries = read(&stream);
    assert_eq!(deliveries.drain(..5).collect::<Vec<_>>()[4], "3: a@2 put 1");
    let expected = [
        "0: a@3 put 2",
        "2: a@3 put 2",
        "3: a@3 put 2 was 1",
        "0: a@4 del",
        "1: a@4 del",
        "3: a@4 del was 2",
        "0: a@5 put 3",
        "2: a@5 put 3",
        "3: a@5 put 3",
    ];
    assert_eq!(deliveries, expected);
    // Events read from the store are the same.
    let stream = f.open();
    stream.create(&WatchCreateRequest {
        prev_kv: true,
        ..watch("a", 3)
    });
    f.catch_up();
    assert_eq!(
        read(&stream),
        ["0 created", "0: a@3 put 2 was 1, a@4 del was 2, a@5 put 3"]
    );
}

/// etcd #18089, #19179.
#[test]
fn deletion_at_the_compacted_revision_is_delivered() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let deleted = f.delete("a");
    f.put("b", "1");
    f.compact(deleted);
    let stream = f.open();
    stream.create(&watch("a", deleted));
    stream.create(&watch("a", deleted - 1));
    f.catch_up();
    assert_eq!(
        read(&stream),
        ["0 created", "1 created", "1 compacted at 3", "0: a@3 del"]
    );
    assert_eq!(
        f.hub.stats(),
        WatchStats {
            streams: 1,
            watchers: 1,
            slow_watchers: 0
        }
    );
    // The id cannot be reused until the client cancels it.
    stream.create(&WatchCreateRequest {
        watch_id: 1,
        ..watch("a", 0)
    });
    stream.cancel(1);
    stream.cancel(1);
    stream.create(&WatchCreateRequest {
        watch_id: 1,
        ..watch("a", 0)
    });
    assert_eq!(
        read(&stream),
        [
            "refused: mvcc: duplicate watch ID provided on the WatchStream",
            "1 canceled",
            "1 created"
        ]
    );
}

/// etcd #15220, #20221.
#[test]
fn progress_requires_all_watchers_to_be_synced() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let stream = f.open();
    stream.request_progress(START);
    assert_eq!(read(&stream), [] as [&str; 0], "no watchers");
    stream.create(&watch("a", 0));
    stream.request_progress(START);
    stream.create(&watch("a", 2));
    stream.request_progress(START);
    assert_eq!(read(&stream), ["0 created", "-1 progress 2", "1 created"]);
    f.catch_up();
    stream.request_progress(START);
    f.put("z", "1");
    stream.request_progress(START);
    assert_eq!(
        read(&stream),
        ["1: a@2 put 1", "-1 progress 3"],
        "a new notification replaces a queued one"
    );
    // A watcher of a future revision receives neither earlier events nor progress notifications.
    stream.create(&watch("a", 6));
    stream.request_progress(START);
    f.put("a", "2");
    f.put("a", "3");
    stream.request_progress(START);
    assert_eq!(
        read(&stream),
        [
            "2 created",
            "0: a@4 put 2",
            "1: a@4 put 2",
            "0: a@5 put 3",
            "1: a@5 put 3"
        ]
    );
    f.put("a", "4");
    stream.request_progress(START);
    assert_eq!(
        read(&stream),
        ["0: a@6 put 4", "1: a@6 put 4", "2: a@6 put 4", "-1 progress 6"]
    );
}

#[test]
fn periodic_progress_skips_watchers_with_events() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let options = StreamOptions {
        progress_interval: Uptime::from_secs(1),
        ..StreamOptions::default()
    };
    let stream = f.hub.open(options, Arc::new(Count::default()), START);
    for key in ["a", "b"] {
        stream.create(&WatchCreateRequest {
            progress_notify: true,
            ..watch(key, 0)
        });
    }
    stream.create(&watch("c", 0));
    f.put("a", "2");
    read(&stream);
    let step = |at: u64| {
        assert_eq!(
            f.hub.step(Uptime::from_millis(at), StepBudget::default()),
            Ok(CatchUpStatus::Done)
        )
    };
    step(999);
    assert_eq!(read(&stream), [] as [&str; 0]);
    step(1000);
    assert_eq!(read(&stream), ["1 progress 3"]);
    step(2000);
    assert_eq!(read(&stream), ["0 progress 3", "1 progress 3"]);
}

#[test]
fn periodic_progress_is_not_rounded_up_to_the_next_step() {
    let f = Fixture::new();
    let options = StreamOptions {
        progress_interval: Uptime::from_millis(130),
        ..StreamOptions::default()
    };
    let stream = f.hub.open(options, Arc::new(Count::default()), START);
    stream.create(&WatchCreateRequest {
        progress_notify: true,
        ..watch("a", 0)
    });
    read(&stream);
    let (mut now, mut sent) = (START, Vec::new());
    while sent.len() < 3 {
        now += f.hub.time_to_step(now);
        f.hub.step(now, StepBudget::default()).unwrap();
        sent.extend(read(&stream).iter().map(|_| now.as_millis()));
    }
    assert_eq!(sent, [130, 260, 390]);
}

#[test]
fn slow_client_misses_no_events() {
    let mut f = Fixture::new();
    let options = StreamOptions {
        deliveries_max: 3,
        ..StreamOptions::default()
    };
    let consumer = Arc::new(Count::default());
    let stream = f.hub.open(options, consumer.clone(), START);
    stream.create(&watch("a", 0));
    for i in 0..50 {
        f.put("a", &i.to_string());
    }
    assert_eq!(stream.queued(), 3);
    assert_eq!(f.hub.stats().slow_watchers, 1);
    assert_eq!(
        f.hub.step(START, StepBudget::default()).unwrap(),
        CatchUpStatus::Blocked
    );
    let notified = f.driver.0.load(Ordering::Relaxed);
    let mut seen = read(&stream);
    assert!(
        f.driver.0.load(Ordering::Relaxed) > notified,
        "the driver must be notified when there is room"
    );
    f.catch_up();
    seen.extend(read(&stream));
    let seen: Vec<_> = seen
        .iter()
        .skip(1)
        .flat_map(|line| line[3..].split(", "))
        .map(str::to_owned)
        .collect();
    assert_eq!(
        seen,
        (0..50).map(|i| format!("a@{} put {i}", i + 2)).collect::<Vec<_>>()
    );
    assert_eq!(f.hub.stats().slow_watchers, 0);
    assert!(consumer.0.load(Ordering::Relaxed) >= 3);
}

/// The queue can be full without any event having been rejected: the driver must be notified of room nevertheless.
#[test]
fn driver_is_notified_when_control_responses_filled_the_queue() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let options = StreamOptions {
        deliveries_max: 4,
        ..StreamOptions::default()
    };
    let stream = f.hub.open(options, Arc::new(Count::default()), START);
    for _ in 0..8 {
        stream.create(&watch("a", 2));
    }
    // The control responses alone fill the queue.
    assert_eq!(f.hub.step(START, StepBudget::default()), Ok(CatchUpStatus::Blocked));
    let mut seen = 0;
    while f.hub.stats().slow_watchers > 0 {
        let notified = f.driver.0.load(Ordering::Relaxed);
        seen += read(&stream).len();
        assert!(
            f.driver.0.load(Ordering::Relaxed) > notified,
            "the queue is empty but the driver was not notified"
        );
        f.catch_up();
    }
    assert_eq!(seen + read(&stream).len(), 16);
}

/// Many watchers on one stream with a slow reader and frequent compactions (etcd #17529).
#[test]
fn thousand_watchers_receive_all_events_or_a_compaction() {
    let mut f = Fixture::new();
    // Otherwise the compactions would wait for this client, which keeps reading.
    f.hub.set_needs_pages(true);
    let options = StreamOptions {
        deliveries_max: 64,
        ..StreamOptions::default()
    };
    let stream = f.hub.open(options, Arc::new(Count::default()), START);
    // The next revision expected by each watcher; MAX after a compaction.
    let mut next = vec![2i64; 1000];
    for id in 0..1000 {
        stream.create(&WatchCreateRequest {
            watch_id: id + 1,
            ..watch("a", 2)
        });
    }
    let mut read_some = |limit: usize| {
        for delivery in std::iter::from_fn(|| stream.pop()).take(limit) {
            match delivery {
                Delivery::Events { watch_id, events, .. } => {
                    for event in events {
                        let expected = &mut next[watch_id as usize - 1];
                        assert_eq!(event.kv.mod_revision, *expected, "watcher {watch_id}");
                        *expected += 1;
                    }
                }
                Delivery::Compacted {
                    watch_id,
                    compact_revision,
                } => {
                    assert!(next[watch_id as usize - 1] < compact_revision);
                    next[watch_id as usize - 1] = i64::MAX;
                }
                _ => {}
            }
        }
    };
    for round in 0..120i64 {
        f.put("a", &round.to_string());
        if round % 30 == 29 {
            f.compact(round - 10);
        }
        f.hub.step(START, StepBudget::default()).unwrap();
        read_some(90);
    }
    for _ in 0..2000 {
        f.hub.step(START, StepBudget::default()).unwrap();
        read_some(usize::MAX);
        if f.hub.stats().slow_watchers == 0 && stream.queued() == 0 {
            break;
        }
    }
    let cancelled = next.iter().filter(|next| **next == i64::MAX).count();
    assert!(
        next.iter().all(|next| *next == i64::MAX || *next == 122),
        "a watcher missed events"
    );
    assert_eq!(
        f.hub.stats(),
        WatchStats {
            streams: 1,
            watchers: 1000 - cancelled,
            slow_watchers: 0
        }
    );
    assert!(
        cancelled > 0 && cancelled < 1000,
        "{cancelled} watchers were cancelled: expected some, but not all"
    );
}

/// etcd #20709.
#[test]
fn accepts_any_start_revision() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let starts = [i64::MIN, -1, 0, 1, 2, 3, i64::MAX - 1, i64::MAX];
    for start in starts {
        let stream = f.open();
        stream.create(&watch("a", start));
        f.catch_up();
        f.put("b", "1");
        stream.request_progress(START);
        f.catch_up();
        assert!(!read(&stream).is_empty(), "start {start}");
    }
    assert_eq!(f.hub.stats(), WatchStats::default());
}

/// etcd #11850, #18784.
#[test]
fn cancelled_watchers_are_removed() {
    let mut f = Fixture::new();
    f.put("a", "1");
    let stream = f.open();
    for round in 0..20_000i64 {
        let range_end = if round % 3 == 0 {
            Bytes::new()
        } else {
            Bytes::from_static(b"z")
        };
        stream.create(&WatchCreateRequest {
            range_end,
            ..watch("a", round % 4)
        });
        let Some(Delivery::Created { watch_id, .. }) = stream.pop() else {
            panic!("round {round}: not created")
        };
        stream.cancel(watch_id);
        assert!(matches!(stream.pop(), Some(Delivery::Canceled { .. })));
    }
    assert_eq!(
        f.hub.stats(),
        WatchStats {
            streams: 1,
            watchers: 0,
            slow_watchers: 0
        }
    );
    drop(stream);
    assert_eq!(f.hub.stats(), WatchStats::default());
}

#[test]
fn restore_neither_repeats_nor_skips_events() {
    let mut f = Fixture::new();
    f.put("a", "1");
    f.put("a", "2");
    let stream = f.open();
    stream.create(&watch("a", 0));
    stream.create(&watch("a", i64::MAX - 2));
    stream.create(&watch("b", 2));
    f.catch_up();
    read(&stream);
    let mut other = Fixture::new();
    for value in ["1", "2", "3", "4"] {
        other.put("a", value);
    }
    f.store.restore(LoadedStore::read(&other.backend).unwrap());
    stream.request_progress(START);
    f.catch_up();
    assert_eq!(read(&stream), ["0: a@4 put 3, a@5 put 4"]);
    let mut write = f.store.write(&mut other.backend);
    write.put("b".into(), "5".into(), 0);
    assert_eq!(write.end(), 6);
    assert_eq!(read(&stream), ["2: b@6 put 5"]);
    assert_eq!(f.hub.stats().slow_watchers, 0);
}

/// Streams can be used, stepped and dropped on other threads while the store writes.
#[test]
fn streams_on_other_threads_receive_all_events() {
    let mut f = Fixture::new();
    let hub = f.hub.clone();
    let rounds = 500i64;
    std::thread::scope(|scope| {
        for start in [0, 2] {
            let hub = hub.clone();
            let options = StreamOptions {
                deliveries_max: 4,
                ..StreamOptions::default()
            };
            let stream = hub.open(options, Arc::new(Count::default()), START);
            stream.create(&WatchCreateRequest {
                prev_kv: true,
                ..watch("a", start)
            });
            scope.spawn(move || {
                let mut next = 2;
                while next < rounds + 2 {
                    hub.step(
                        START,
                        StepBudget {
                            revisions_max: 16,
                            ..StepBudget::default()
                        },
                    )
                    .unwrap();
                    while let Some(delivery) = stream.pop() {
                        let Delivery::Events { events, .. } = delivery else {
                            continue;
                        };
                        for event in events {
                            assert_eq!(event.kv.mod_revision, next);
                            let before = event.previous.as_ref().map(|kv| kv.mod_revision);
                            assert_eq!(before, (next > 2).then_some(next - 1));
                            next += 1;
                        }
                    }
                }
            });
        }
        for round in 0..rounds {
            f.put("a", &round.to_string());
            if round % 100 == 50 {
                f.backend.commit().unwrap();
            }
        }
    });
}

fn watch_prefix() -> WatchCreateRequest {
    WatchCreateRequest {
        range_end: "l".into(),
        prev_kv: true,
        ..watch("k", 0)
    }
}

#[test]
fn large_fan_out_is_left_to_the_driver_and_survives_a_compaction() {
    // The driver delivers the first deletion directly, and the others through unsynced watchers.
    for (keys, watchers, compacts) in [(100, 10, true), (300, 100, true), (17_000, 2, false)] {
        let mut f = Fixture::new();
        for n in 0..keys {
            f.put(&format!("k{n:05}"), "v");
        }
        let (busy, other, late) = (f.open(), f.open(), f.open());
        (0..watchers).for_each(|_| busy.create(&watch_prefix()));
        other.create(&watch("x", 0));
        read(&busy);
        let mut write = f.store.write(&mut f.backend);
        write.delete_range(KeyRange::From(b"k"));
        let deleted = write.end();
        let last = f.put("x", "1");
        late.create(&watch_prefix());
        other.request_progress(START);
        assert_eq!((busy.queued(), read(&other)), (0, vec!["0 created".to_owned()]));
        if compacts {
            f.compact(last);
        }
        f.catch_up();
        let events: Vec<_> = (0..keys).map(|n| format!("k{n:05}@{deleted} del was v")).collect();
        let expected: Vec<_> = (0..watchers).map(|id| format!("{id}: {}", events.join(", "))).collect();
        assert!(read(&busy) == expected, "{keys} keys");
        assert_eq!(
            read(&other),
            [format!("0: x@{last} put 1"), format!("-1 progress {last}")]
        );
        assert_eq!(read(&late), ["0 created"]);
        assert_eq!(f.hub.stats().slow_watchers, 0);
    }
}

#[test]
fn replay_does_not_read_the_history_of_other_keys() {
    let mut f = Fixture::new();
    f.put("a", "1");
    for _ in 0..100 {
        f.put("b", "other");
    }
    f.delete("a");
    let stream = f.open();
    stream.create(&watch("a", 1));
    let budget = StepBudget {
        revisions_max: 2,
        ..StepBudget::default()
    };
    assert_eq!(f.hub.step(START, budget), Ok(CatchUpStatus::Done));
    assert_eq!(read(&stream), ["0 created", "0: a@2 put 1, a@103 del"]);
}

#[test]
fn revocation_drops_queued_events_and_later_progress() {
    let mut f = Fixture::new();
    let stream = f.open();
    for key in ["a", "b"] {
        stream.create(&watch(key, 0));
        f.put(key, "1");
    }
    stream.request_progress(START);
    stream.revoke(|key, _| (key == b"a").then(|| "denied".to_owned()));
    f.put("a", "2");
    assert_eq!(read(&stream), ["0 created", "1 created", "1: b@3 put 1", "0 canceled"]);
}

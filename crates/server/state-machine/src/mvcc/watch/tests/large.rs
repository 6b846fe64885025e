//! Large revisions: what they cost, and what protects them.

use proto::etcdserverpb::watch_create_request::FilterType;

use super::super::super::store::RECORDS_READ;
use super::super::activity::STALL_TIME;
use super::super::queue::LARGE_REVISIONS_MAX;
use super::memory::with_account;
use super::*;
use crate::account::Account;
use crate::txn::STEP_WORK;

/// A revision with this many values of 1 MB is large.
const LARGE_VALUES: usize = 12;
/// More than a transaction keeps of its changes.
const MANY_KEYS: usize = 36_000;
const AMPLE_BYTES: u64 = 1 << 30;

fn key(n: usize) -> Bytes {
    format!("k{n:06}").into()
}

fn watch_range(fixture: &Fixture, key: Bytes, range_end: Bytes, prev_kv: bool) -> WatchStream<RealDisk> {
    let stream = fixture.open();
    stream.create(&WatchCreateRequest {
        key,
        range_end,
        prev_kv,
        ..WatchCreateRequest::default()
    });
    assert_eq!(read(&stream), ["0 created"]);
    stream
}

fn watch_all(fixture: &Fixture, prev_kv: bool) -> WatchStream<RealDisk> {
    watch_range(fixture, "k".into(), "l".into(), prev_kv)
}

fn fill(fixture: &mut Fixture, keys: usize, value_bytes: usize) {
    let mut write = fixture.store.write(&mut fixture.backend);
    for n in 0..keys {
        write.put(key(n), vec![b'v'; value_bytes].into(), 0);
    }
    write.end();
    fixture.catch_up();
}

/// Deletes the prefix in steps, as an entry does.
fn delete_prefix(fixture: &mut Fixture) -> i64 {
    let mut suspended = Default::default();
    loop {
        let mut write = fixture.store.write(&mut fixture.backend).resume(suspended);
        if write.delete_first(KeyRange::new(b"k", b"l"), STEP_WORK).is_none() {
            return write.end();
        }
        suspended = write.suspend();
    }
}

fn run_until(fixture: &Fixture, seconds: u64) {
    let now = Uptime::from_secs(seconds);
    while fixture.hub.step(now, StepBudget::default()).unwrap() == CatchUpStatus::More {}
}

fn pop_unread(stream: &WatchStream<RealDisk>) -> UnreadEvents {
    match stream.pop() {
        Some(Delivery::Unread { events, .. }) => *events,
        _ => panic!("the events were not delivered unread"),
    }
}

/// Measures the events and reads them, as the server does. Returns their number.
fn send(mut events: UnreadEvents) -> usize {
    let (mut count, mut announced) = (0, 0);
    let mut add = |bytes| (count, announced) = (count + 1, announced + bytes);
    while !events.measure(&mut add).unwrap() {}

    let mut sent = 0;
    while let Some(runs) = events.read().unwrap() {
        sent += runs.iter().map(Bytes::len).sum::<usize>();
    }
    assert_eq!(sent, announced);
    count
}

/// The number of events with a previous value.
fn count_previous(mut events: UnreadEvents, account: &Account) -> Result<usize, Error> {
    let mut count = 0;
    while let Some(batch) = events.read_decoded()? {
        assert!(account.used() < account.size() + 5_000_000);
        count += batch.iter().filter(|event| event.previous.is_some()).count();
    }
    Ok(count)
}

/// The records that are read for a deletion of `keys`, if each watcher has the range that `range_of` returns.
fn records_read(keys: usize, watchers: usize, range_of: impl Fn(usize) -> std::ops::Range<usize>) -> usize {
    let (mut fixture, _) = with_account(AMPLE_BYTES);
    fill(&mut fixture, keys, 1);
    let ranges: Vec<_> = (0..watchers).map(range_of).collect();
    let watch = |range: &std::ops::Range<usize>| watch_range(&fixture, key(range.start), key(range.end), true);
    let streams: Vec<_> = ranges.iter().map(watch).collect();

    RECORDS_READ.set(0);
    delete_prefix(&mut fixture);
    fixture.catch_up();
    for (stream, range) in streams.iter().zip(ranges) {
        let received = match stream.pop() {
            Some(Delivery::Unread { events, .. }) => send(*events),
            Some(Delivery::Events { events, .. }) => events.len(),
            _ => 0,
        };
        assert_eq!(received, range.end.min(keys).saturating_sub(range.start));
    }
    RECORDS_READ.get()
}

#[test]
fn ten_times_the_watchers_read_no_more_records() {
    let keys = 17_000;
    let same = |watchers| records_read(keys, watchers, |_| 0..keys);
    let overlapping = |watchers| records_read(keys, watchers, |n| n..keys - n);
    let disjoint = |watchers| records_read(keys, watchers, |n| n * keys / watchers..(n + 1) * keys / watchers);

    // A tombstone is read for the outline and for the encoding. A window reads a part before it gives up.
    let once = 3 * keys + 2 * (StepBudget::default().records_max + 1);
    assert_eq!([same(2), same(20)], [once; 2]);
    assert_eq!([overlapping(2), overlapping(20)], [once; 2]);
    // So many watchers catch up in several groups.
    assert_eq!([disjoint(60), disjoint(600)], [once; 2]);
}

#[test]
fn watchers_of_other_keys_read_no_records() {
    let other = |n| MANY_KEYS + n..MANY_KEYS + n + 1;
    assert_eq!(records_read(MANY_KEYS, 100, other), 0);
}

#[test]
fn other_watchers_get_their_events_before_a_large_revision_is_read() {
    let (mut fixture, _) = with_account(AMPLE_BYTES);
    fill(&mut fixture, MANY_KEYS, 1);
    let affected = watch_all(&fixture, true);
    // This key lies between deleted ones.
    let [current, replaying] = [fixture.open(), fixture.open()];
    current.create(&watch("k000001x", 0));

    RECORDS_READ.set(0);
    let deleted = delete_prefix(&mut fixture);
    fixture.put("k000001x", "1");
    replaying.create(&watch("k000001x", deleted));
    dispatch::drain(&fixture.hub.shared);
    let expected = ["0 created", "0: k000001x@4 put 1"];
    assert_eq!(
        (read(&current), RECORDS_READ.get()),
        (expected.map(String::from).into(), 0)
    );

    fixture.catch_up();
    assert_eq!(read(&replaying), expected);
    assert!(RECORDS_READ.get() < 3 * StepBudget::default().records_max);
    assert_eq!(send(pop_unread(&affected)), MANY_KEYS);
    assert_eq!(read(&affected), expected[1..]);
}

#[test]
fn slow_watcher_holds_only_a_few_large_revisions() {
    const KEYS: usize = 1500;
    let (mut fixture, _) = with_account(AMPLE_BYTES);
    for _ in 0..LARGE_REVISIONS_MAX {
        fill(&mut fixture, KEYS, 1);
        delete_prefix(&mut fixture);
    }
    let [slow, patient] = [fixture.open(), fixture.open()];
    for stream in [&slow, &patient] {
        stream.create(&WatchCreateRequest {
            range_end: "l".into(),
            ..watch("k", 2)
        });
        assert_eq!(read(stream), ["0 created"]);
    }
    fixture.catch_up();

    // Without a compaction, being behind loses nothing.
    for _ in 0..2 * LARGE_REVISIONS_MAX {
        assert_eq!(send(pop_unread(&patient)), KEYS);
        fixture.catch_up();
    }

    let later = fixture.put("other", "1");
    fixture.compact(later);
    for _ in 0..LARGE_REVISIONS_MAX {
        assert_eq!(send(pop_unread(&slow)), KEYS);
    }
    fixture.catch_up();
    assert!(matches!(slow.pop(), Some(Delivery::Compacted { .. })));
}

/// With their previous values, these keys are too many to be dispatched at once.
const ROUND_KEYS: usize = 3500;
const ROUNDS: usize = LARGE_REVISIONS_MAX + 3;

/// A watcher that was current, and whose queue is full when compactions overtake it.
fn overtaken(compacts_each_round: bool) -> (Fixture, Arc<Account>, WatchStream<RealDisk>) {
    let (mut fixture, account) = with_account(AMPLE_BYTES);
    let stream = fixture.open();
    stream.create(&WatchCreateRequest {
        range_end: "l".into(),
        prev_kv: true,
        filters: vec![FilterType::Noput as i32],
        ..watch("k", 0)
    });
    assert_eq!(read(&stream), ["0 created"]);
    for round in 1..=ROUNDS {
        fill(&mut fixture, ROUND_KEYS, 1);
        let deleted = delete_prefix(&mut fixture);
        if compacts_each_round || round == ROUNDS {
            fixture.compact(deleted);
        }
        fixture.catch_up();
    }
    (fixture, account, stream)
}

/// Takes one delivery every `pause` seconds after `start`. Returns the deletions that have arrived with their previous
/// values, and whether a compaction has cancelled the watcher.
fn read_slowly(fixture: &Fixture, stream: &WatchStream<RealDisk>, start: u64, pause: u64) -> (usize, bool) {
    let (mut now, mut count) = (start, 0);
    loop {
        now += pause;
        run_until(fixture, now);
        match stream.pop().map(|delivery| delivery.into_read().unwrap()) {
            None => return (count, false),
            Some(Some(Delivery::Compacted { .. })) => return (count, true),
            Some(Some(Delivery::Events { events, .. })) => {
                count += events.iter().filter(|event| event.previous.is_some()).count();
            }
            Some(_) => {}
        }
    }
}

#[test]
fn compactions_wait_for_a_client_that_keeps_reading() {
    for compacts_each_round in [false, true] {
        let (mut fixture, account, stream) = overtaken(compacts_each_round);

        // Other watchers catch up meanwhile, and are cancelled if they were never current.
        let (other, revision) = (fixture.open(), fixture.put("other", "1"));
        other.create(&watch("other", revision));
        other.create(&watch("other", 2));
        fixture.catch_up();
        let (cancelled, event) = (
            format!("1 compacted at {}", revision - 1),
            format!("0: other@{revision} put 1"),
        );
        assert_eq!(read(&other), ["0 created", "1 created", &cancelled, &event]);

        assert_eq!(read_slowly(&fixture, &stream, 0, 3), (ROUNDS * ROUND_KEYS, false));
        fixture.catch_up();
        assert!(
            fixture
                .hub
                .shared
                .backlog
                .views(&fixture.hub.shared, START, 1)
                .1
                .is_empty()
        );
        assert_eq!((fixture.hub.stats().slow_watchers, account.used()), (0, 0));
    }
}

#[test]
fn compaction_cancels_a_client_that_has_stopped_reading() {
    let (fixture, _, stream) = overtaken(false);
    run_until(&fixture, STALL_TIME.as_secs());
    assert!(read_slowly(&fixture, &stream, STALL_TIME.as_secs(), 0).1);
}

#[test]
fn compaction_waits_for_a_minute_at_most() {
    for (seconds, is_cancelled) in [(59, false), (60, true)] {
        let (fixture, _, stream) = overtaken(false);
        let events = pop_unread(&stream);
        for now in 0..=seconds {
            run_until(&fixture, now);
            events.clone().read().unwrap();
        }
        assert_eq!(read_slowly(&fixture, &stream, seconds, 0).1, is_cancelled);
    }
}

#[test]
fn compaction_does_not_wait_while_memory_or_pages_are_short() {
    for lacks_memory in [false, true] {
        let (fixture, account, stream) = overtaken(false);
        let waiting = lacks_memory.then(|| account.wait());
        fixture.hub.set_needs_pages(!lacks_memory);
        fixture.catch_up();
        drop(waiting);
        assert!(read_slowly(&fixture, &stream, 0, 0).1);
    }
}

#[test]
fn compaction_does_not_wait_while_the_file_grows_much() {
    for (megabytes, is_cancelled) in [(8, false), (72, true)] {
        let (mut fixture, _, stream) = overtaken(false);
        let value = "v".repeat(1 << 20);
        for _ in 0..megabytes {
            fixture.put("other", &value);
        }
        fixture.backend.commit().unwrap();
        fixture.catch_up();
        assert_eq!(read_slowly(&fixture, &stream, 0, 0).1, is_cancelled);
    }
}

#[test]
fn compaction_between_dispatch_and_catch_up_keeps_previous_values() {
    let (mut fixture, account) = with_account(AMPLE_BYTES);
    fill(&mut fixture, MANY_KEYS, 1);
    let stream = watch_all(&fixture, true);

    delete_prefix(&mut fixture);
    dispatch::drain(&fixture.hub.shared);
    let later = fixture.put("other", "1");
    fixture.compact(later);
    fixture.catch_up();

    assert_eq!(count_previous(pop_unread(&stream), &account), Ok(MANY_KEYS));
    assert_eq!(fixture.hub.stats().slow_watchers, 0);
}

#[test]
fn watchers_that_read_together_share_a_revision_that_exceeds_the_memory() {
    let (mut fixture, account) = with_account(1_000_000);
    fill(&mut fixture, LARGE_VALUES, 1_000_000);
    let streams = [true; 10].map(|prev_kv| watch_all(&fixture, prev_kv));
    let without_values = watch_all(&fixture, false);
    delete_prefix(&mut fixture);
    fixture.put("k", "later");
    fixture.catch_up();
    assert!(read(&without_values)[0].starts_with("0: k000000@3 del, k000001@3 del"));

    RECORDS_READ.set(0);
    let mut readers = streams.each_ref().map(pop_unread);
    for reader in &mut readers {
        while !reader.measure(drop).unwrap() {}
    }
    for _ in 0..LARGE_VALUES {
        for reader in &mut readers {
            assert!(reader.read().unwrap().is_some_and(|runs| runs[0].len() > 1_000_000));
            assert!(account.used() < 5_000_000);
        }
    }
    // The outline, and a tombstone and a value for each of the two passes.
    assert_eq!(RECORDS_READ.get(), 5 * LARGE_VALUES);
    assert_eq!(read(&streams[0]), ["0: k@4 put later"]);

    drop((readers, streams, without_values));
    fixture.catch_up();
    assert_eq!(account.used(), 0);
}

#[test]
fn compaction_takes_a_revision_after_a_minute_unless_it_fits_in_memory() {
    for (size, after_a_minute) in [(1_000_000, Err(Error::Compacted)), (AMPLE_BYTES, Ok(LARGE_VALUES))] {
        let (mut fixture, account) = with_account(size);
        fill(&mut fixture, LARGE_VALUES, 1_000_000);
        let stream = watch_all(&fixture, true);
        let deleted = delete_prefix(&mut fixture);
        fixture.compact(deleted);
        fixture.catch_up();

        let events = pop_unread(&stream);
        run_until(&fixture, 59);
        if after_a_minute.is_err() {
            assert_eq!(count_previous(events.clone(), &account), Ok(LARGE_VALUES));
        }
        run_until(&fixture, 60);
        assert_eq!(count_previous(events, &account), after_a_minute);
    }
}

//! Watchers while memory is short, and large revisions.

use super::*;
use crate::account::Account;
use crate::txn::STEP_WORK;

/// A revision with this many values of 1 MB exceeds what is always read at once.
const LARGE: usize = 6;

fn with_account(size: u64) -> (Fixture, Arc<Account>) {
    let (fixture, account) = (Fixture::new(), Arc::new(Account::new(size)));
    fixture.hub.set_account(account.clone());
    (fixture, account)
}

fn watch_prefix(fixture: &Fixture, prev_kv: bool) -> WatchStream<RealDisk> {
    let stream = fixture.open();
    stream.create(&WatchCreateRequest {
        range_end: "l".into(),
        prev_kv,
        ..watch("k", 0)
    });
    assert_eq!(read(&stream), ["0 created"]);
    stream
}

fn fill(fixture: &mut Fixture, keys: usize, value_bytes: usize) {
    let mut write = fixture.store.write(&mut fixture.backend);
    for n in 0..keys {
        write.put(format!("k{n:06}").into(), vec![b'v'; value_bytes].into(), 0);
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

fn pop_unread(stream: &WatchStream<RealDisk>) -> UnreadEvents {
    match stream.pop() {
        Some(Delivery::Unread { events, .. }) => *events,
        _ => panic!("the events were not delivered unread"),
    }
}

/// The number of events with a previous value.
fn count_previous(mut events: UnreadEvents, account: &Account) -> Result<usize, Error> {
    let mut count = 0;
    while let Some(batch) = events.read()? {
        assert!(account.used() < 2_000_000);
        count += batch.iter().filter(|event| event.previous.is_some()).count();
    }
    Ok(count)
}

#[test]
fn history_waits_for_memory_while_current_watchers_continue() {
    let (mut fixture, account) = with_account(700_000);
    let value = "v".repeat(400_000);
    let revisions = [(); 3].map(|()| fixture.put("large", &value));

    let [stalled, _also_stalled, waiting] = revisions.map(|revision| {
        let stream = fixture.open();
        stream.create(&watch("large", revision));
        fixture.catch_up();
        stream
    });
    assert_eq!(read(&waiting), ["0 created"]);
    assert!(account.waiting() == 1 && account.used() < 1_000_000);

    let current = fixture.open();
    current.create(&watch("small", 0));
    fixture.put("small", "1");
    assert_eq!(read(&current), ["0 created", "0: small@5 put 1"]);

    drop(stalled);
    fixture.catch_up();
    assert!(read(&waiting) == [format!("0: large@4 put {value}")]);
}

#[test]
fn only_the_watchers_that_need_a_large_revision_get_it_unread() {
    let (mut fixture, account) = with_account(1_000_000);
    fill(&mut fixture, LARGE, 1_000_000);
    let [without_values, with_values] = [false, true].map(|prev_kv| watch_prefix(&fixture, prev_kv));
    delete_prefix(&mut fixture);
    fixture.put("k", "later");
    fixture.catch_up();

    assert!(read(&without_values)[0].starts_with("0: k000000@3 del, k000001@3 del"));
    let events = pop_unread(&with_values);
    assert_eq!(read(&with_values), ["0: k@4 put later"]);
    for pass in [events.clone(), events] {
        assert_eq!(count_previous(pass, &account), Ok(LARGE));
    }
    assert_eq!(account.used(), 0);
}

#[test]
fn unread_events_survive_a_compaction_for_a_minute() {
    let (mut fixture, account) = with_account(1_000_000);
    fill(&mut fixture, LARGE, 1_000_000);
    let stream = watch_prefix(&fixture, true);
    let deleted = delete_prefix(&mut fixture);
    fixture.compact(deleted);
    fixture.catch_up();

    let events = pop_unread(&stream);
    for (seconds, expected) in [(59, Ok(LARGE)), (60, Err(Error::Compacted))] {
        fixture
            .hub
            .step(Uptime::from_secs(seconds), StepBudget::default())
            .unwrap();
        assert_eq!(count_previous(events.clone(), &account), expected);
    }
}

#[test]
fn a_compaction_does_not_take_previous_values_between_dispatch_and_catch_up() {
    let (mut fixture, _) = with_account(1 << 30);
    // More than a transaction keeps of its changes.
    let keys = 40_000;
    fill(&mut fixture, keys, 1);
    let [stream, other] = [watch_prefix(&fixture, true), fixture.open()];
    other.create(&watch("other", 0));

    delete_prefix(&mut fixture);
    dispatch::drain(&fixture.hub.shared);
    let later = fixture.put("other", "1");
    fixture.compact(later);
    fixture.catch_up();

    let Some(Delivery::Events { events, .. }) = stream.pop() else {
        panic!("the watcher has lost its events");
    };
    assert_eq!(events.iter().filter(|event| event.previous.is_some()).count(), keys);
    assert_eq!(read(&other), ["0 created", "0: other@4 put 1"]);
    assert_eq!(fixture.hub.stats().slow_watchers, 0);
}

//! The rules of the account, with a size of 320 MiB.

use std::pin::pin;

use futures_util::FutureExt as _;

use super::*;

const MIB: u64 = 1 << 20;

fn memory() -> Memory {
    let memory = Memory::default();
    memory.resize(Some(524 * MIB), 12 * MIB);
    memory
}

fn start(memory: &Memory, mib: u64) -> Option<Flow> {
    let grant = memory.reserve_response(mib * MIB, &Turn::default()).now_or_never()?;
    Some(grant.settle(mib * MIB))
}

fn fill(memory: &Memory) -> Vec<Flow> {
    std::iter::from_fn(|| start(memory, 20)).collect()
}

#[tokio::test]
async fn work_waits_only_while_the_account_is_full() {
    let (memory, turn) = (memory(), Turn::default());
    let lists = fill(&memory);
    assert_eq!(lists.len(), 16);
    assert!(!lists[0].try_extend(1) && !memory.account.is_short());
    assert_eq!(memory.immediate_bytes(), SMALL_READ_BYTES);

    let mut next = pin!(memory.reserve_response(MIB, &turn));
    assert!(next.as_mut().now_or_never().is_none() && memory.account.is_short());
    memory.resize(Some(1024 * MIB), 12 * MIB);
    drop((next.await, lists));
    assert_eq!((memory.account.used(), memory.account.waiting()), (0, 0));
}

#[test]
fn the_size_has_a_floor_and_is_fixed_without_a_limit() {
    let memory = Memory::default();
    for (limit, data, size) in [(None, 5000, 1024), (Some(8192), 192, 5000), (Some(256), 300, 16)] {
        memory.resize(limit.map(|mib| mib * MIB), data * MIB);
        assert_eq!(memory.account.size(), size * MIB);
    }
    assert!(!memory.admit_connection());
}

#[tokio::test]
async fn work_above_the_account_runs_alone_unless_it_cannot_fit() {
    let (memory, turn) = (memory(), Turn::default());
    let fits = [480, 481].map(|mib| memory.check_fits(mib * MIB));
    assert_eq!(fits, [Ok(()), Err(Error::ExceedsMemory)]);

    // While it waits, it does not hold up smaller work.
    let other = start(&memory, 100).unwrap();
    let mut large = pin!(memory.reserve_response(400 * MIB, &turn));
    assert!(large.as_mut().now_or_never().is_none());
    assert!(start(&memory, 20).is_some());

    drop(other);
    let large = large.await;
    assert!(start(&memory, 400).is_none());
    let _sorted = large.settle(MIB);
    assert!(start(&memory, 400).is_some());
}

#[tokio::test]
async fn requests_and_responses_do_not_shut_each_other_out() {
    let memory = memory();
    let receive = || memory.reserve_request(4 * MIB).now_or_never();
    let requests: Vec<_> = std::iter::from_fn(receive).collect();
    assert_eq!((requests.len(), fill(&memory).len()), (40, 8));

    drop(requests);
    let _responses = fill(&memory);
    assert!(receive().is_some());
}

#[test]
fn waiting_takes_at_most_a_quarter() {
    let (memory, [busy, idle]) = (memory(), <[Turn; 2]>::default());
    let held: Vec<_> = std::iter::from_fn(|| memory.hold_request()).collect();
    assert_eq!(held.len(), 1281);

    let _waits = busy.0.try_lock();
    let reads = [&busy, &idle].map(|turn| memory.check_read(MIB, turn));
    assert_eq!(reads, [Err(Error::TooManyRequests), Ok(())]);
}

#[tokio::test]
async fn connections_take_turns() {
    let (memory, turns) = (memory(), <[Turn; 2]>::default());
    let mut running = fill(&memory);
    let mut waiting = [0, 0, 0, 1].map(|n| Box::pin(memory.reserve_response(20 * MIB, &turns[n])));
    assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));

    running.truncate(14);
    let [first, second, _, other] = &mut waiting;
    let _first = first.await;
    assert!(second.now_or_never().is_none());
    let _other = other.await;
    assert!(second.now_or_never().is_none());
}

#[test]
fn unsent_frames_are_charged_unless_they_were_reserved() {
    let memory = memory();
    let frame = memory.flow().frame(vec![0; 1000]);
    assert_eq!(memory.account.used(), 1000);
    drop(frame);

    let _frame = start(&memory, 1).unwrap().frame(vec![0; 1000]);
    assert_eq!(memory.account.used(), MIB);
}

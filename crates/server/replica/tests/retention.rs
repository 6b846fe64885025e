//! Followers catch up from the write-ahead log.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disk::Disk;
use prost::Message as _;
use proto::etcdserverpb::{DeleteRangeRequest, InternalRaftRequest, WatchCreateRequest};
use proto::raftpb::{Entry, MessageType};
use replica::state_machine::account::Account;
use replica::state_machine::mvcc::{Notify, StreamOptions};
use replica::state_machine::quota::Quota;
use replica::{Config, Input, Proposal, Start};

use crate::world::{Transfers, World};

/// About 20 entries of these tests.
const SEGMENT_BYTES: u64 = 24_000;

/// Memory has about five entries, and the log keeps its default of five segments.
fn small(config: &mut Config) {
    config.catch_up_bytes_min = 6_000;
    config.segment_bytes = SEGMENT_BYTES;
    config.snapshot_count = 10;
}

fn one_segment(config: &mut Config) {
    small(config);
    config.log_segments_max = 1;
}

/// A cluster and its members: the leader, a follower that is cut off, and the other one.
fn cluster(configure: fn(&mut Config)) -> (World, [u64; 3]) {
    let mut world = World::new(3, 1, configure);
    let leader = world.elect();
    let mut ids = world.ids();
    ids.sort_by_key(|id| *id != leader);
    world.must_put(leader, "k", "seen by all");
    world.cut.insert(ids[1]);
    world.must_put(leader, "k", "missed");
    // By now, the leader no longer counts it as responding.
    world.ticks(11);
    (world, ids.try_into().unwrap())
}

/// Writes entries of 1 kB.
fn write(world: &mut World, leader: u64, numbers: Range<usize>) {
    for n in numbers {
        world.must_put(leader, &format!("k{}", n % 3), &format!("{n:01000}"));
        if n % 5 == 0 {
            world.tick();
        }
    }
}

/// An entry of 1 kB that leaves nothing in the database.
fn idle_request() -> InternalRaftRequest {
    InternalRaftRequest {
        delete_range: Some(DeleteRangeRequest {
            key: "x".repeat(1000).into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn fill_only_the_log(world: &mut World, leader: u64, entries: usize) {
    for _ in 0..entries {
        world.propose(leader, idle_request());
        world.pump();
    }
}

/// Like [`fill_only_the_log`], with a hundred entries in each round.
fn fill_log_in_batches(world: &mut World, leader: u64, entries: usize) {
    let now = world.now;
    for _ in 0..entries / 100 {
        let replica = &mut world.node(leader).replica;
        for _ in 0..100 {
            let id = replica.ids().next();
            let request = InternalRaftRequest { id, ..idle_request() };
            let proposal = Proposal::new(id, request.encode_to_vec().into());
            replica.feed(Input::Propose(proposal), now).unwrap();
        }
        world.pump();
    }
}

/// Lets all members catch up, and returns the snapshots that this one has received.
fn snapshots_after_return(world: &mut World, id: u64) -> usize {
    world.cut.clear();
    world.ticks(15);
    world.assert_same();
    world.node(id).restored
}

fn segments(world: &World, id: u64) -> Vec<std::path::PathBuf> {
    let dir = world.config(id, Start::Resume).wal_dir();
    let names = world.nodes[&id].disk.list(&dir).unwrap();
    let segments = names.iter().filter(|name| name.ends_with(".wal"));
    segments.map(|name| dir.join(name)).collect()
}

/// Makes another member the leader, while the cut ones stay away.
fn transfer(world: &mut World, from: u64, to: u64) {
    world.feed(from, Input::TransferLeader(to));
    world.ticks(3);
    assert_eq!(world.leader(), Some(to));
}

#[test]
fn follower_gets_what_the_segments_have() {
    let (mut world, [leader, behind, _]) = cluster(small);
    write(&mut world, leader, 0..80);
    assert!(world.node(leader).replica.node().log_bytes(0, u64::MAX) < 7_000);
    assert_eq!(snapshots_after_return(&mut world, behind), 0);

    // The blocks are released.
    let account = &world.node(leader).replica.config().state.account;
    assert!(account.used() < 15_000, "{}", account.used());
}

#[test]
fn new_and_restarted_leaders_have_the_entries() {
    for restarts in [false, true] {
        let (mut world, [leader, behind, other]) = cluster(small);
        write(&mut world, leader, 0..60);
        transfer(&mut world, leader, other);
        if restarts {
            for id in [leader, other] {
                world.crash(id);
                world.restart(id);
            }
            world.elect();
        }
        assert_eq!(snapshots_after_return(&mut world, behind), 0);
    }
}

#[test]
fn overwritten_entries_are_not_sent() {
    for restarts in [false, true] {
        let mut world = World::new(5, 2, |config| {
            small(config);
            config.log_segments_max = 8;
        });
        let old = world.elect();
        let behind = world.ids().into_iter().find(|id| *id != old).unwrap();

        // These entries fill more than a segment, and never commit.
        world.cut.extend([old, behind]);
        for _ in 0..30 {
            world.put(old, "stranded", &"s".repeat(1000));
        }
        let new = world.elect();
        write(&mut world, new, 0..20);
        world.cut.remove(&old);
        world.ticks(5);
        write(&mut world, new, 20..40);

        if restarts {
            world.crash(old);
            world.restart(old);
            world.ticks(5);
        }
        transfer(&mut world, new, old);
        assert_eq!(snapshots_after_return(&mut world, behind), 0);
    }
}

#[test]
fn damaged_or_missing_segment_causes_a_snapshot() {
    for is_removed in [false, true] {
        let (mut world, [leader, behind, _]) = cluster(small);
        write(&mut world, leader, 0..70);
        let (disk, path) = (&world.nodes[&leader].disk, &segments(&world, leader)[1]);
        if is_removed {
            disk.remove(path).unwrap();
        } else {
            disk.flip_bits(path, 5_000, 1).unwrap();
        }
        assert_eq!(snapshots_after_return(&mut world, behind), 1);
    }
}

#[test]
fn leader_yields_if_a_follower_waits_for_its_hung_disk() {
    let (mut world, [leader, behind, other]) = cluster(small);
    write(&mut world, leader, 0..40);
    world.hung.insert(leader);
    world.slow.insert(leader);
    world.cut.clear();
    world.propose_put(leader, "k", "stalled");
    world.ticks(60);
    assert!(world.node(other).replica.is_leader());
    world.must_put(behind, "k", "written without the previous leader");
}

#[test]
fn v2_request_causes_a_snapshot() {
    let (mut world, [leader, behind, _]) = cluster(small);
    let sync = Bytes::from_static(b"\x08\x05\x12\x04SYNC");
    world.feed(leader, Input::Propose(Proposal::new(5, sync)));
    write(&mut world, leader, 0..20);
    assert_eq!(snapshots_after_return(&mut world, behind), 1);
}

#[test]
fn new_member_never_gets_the_first_entries_from_the_disk() {
    // A log does not show whether a restore has put data before them.
    let mut world = World::new(1, 3, small);
    let leader = world.elect();
    write(&mut world, leader, 0..20);
    world.drops = |message| {
        let is_first = |entry: &Entry| entry.index == 1;
        assert!(message.r#type() != MessageType::MsgApp || !message.entries.iter().any(is_first));
        false
    };
    let learner = world.add_member(leader, "learner", true);
    assert_eq!(snapshots_after_return(&mut world, learner), 1);
}

#[test]
fn snapshot_is_sent_if_it_is_much_smaller() {
    fn configure(config: &mut Config) {
        small(config);
        (config.catch_up_bytes, config.log_segments_max) = (50_000, 0);
        config.state.backend.file.growth_bytes = 4096;
    }
    for (entries, snapshots) in [(30, 0), (200, 1)] {
        let (mut world, [leader, behind, _]) = cluster(configure);
        fill_only_the_log(&mut world, leader, entries);
        assert_eq!(snapshots_after_return(&mut world, behind), snapshots, "{entries}");
    }
}

/// A cluster whose second member has missed this many entries of 1 kB, beside a database of about `megabytes`.
fn far_behind(configure: fn(&mut Config), megabytes: usize, entries: usize) -> (World, [u64; 3]) {
    let mut world = World::new(3, 1, configure);
    let leader = world.elect();
    for n in 0..megabytes {
        world.must_put(leader, &format!("large{n}"), &"v".repeat(1_000_000));
    }
    world.ticks(60);
    let mut ids = world.ids();
    ids.sort_by_key(|id| *id != leader);
    world.cut.insert(ids[1]);
    fill_log_in_batches(&mut world, leader, entries);
    world.ticks(11);
    (world, ids.try_into().unwrap())
}

fn little_memory(config: &mut Config) {
    config.catch_up_bytes_min = 6_000;
    config.state.backend.file.growth_bytes = 4096;
}

#[test]
fn follower_gets_the_cheaper_of_entries_and_a_snapshot() {
    let near_quota: fn(&mut Config) = |config| {
        little_memory(config);
        config.state.quota = Quota::Bytes(12_000_000);
    };
    for (configure, megabytes, entries, snapshots) in [
        (little_memory as fn(&mut Config), 10, 7500, 1),
        (little_memory, 30, 7500, 0),
        (little_memory, 0, 4500, 0),
        (near_quota, 10, 7500, 0),
    ] {
        let (mut world, [_, behind, _]) = far_behind(configure, megabytes, entries);
        let received = snapshots_after_return(&mut world, behind);
        assert_eq!(received, snapshots, "{entries} entries, {megabytes} MB");
    }
}

#[test]
fn follower_with_a_watcher_gets_entries_although_a_snapshot_is_cheaper() {
    struct Idle;
    impl Notify for Idle {
        fn notify(&self) {}
    }

    for (is_watched, snapshots) in [(true, 0), (false, 1)] {
        let (mut world, [_, behind, _]) = far_behind(little_memory, 0, 7500);
        let hub = world.node(behind).replica.state().store().watch_hub();
        let stream = hub.open(StreamOptions::default(), Arc::new(Idle), Duration::ZERO);
        if is_watched {
            stream.create(&WatchCreateRequest {
                key: "key".into(),
                ..WatchCreateRequest::default()
            });
        }
        world.tick();
        assert_eq!(snapshots_after_return(&mut world, behind), snapshots);
    }
}

#[test]
fn entries_follow_a_failed_snapshot_and_the_next_absence_gets_another() {
    let (mut world, [old, behind, leader]) = far_behind(little_memory, 0, 7500);
    // A new leader has no match index to go back to.
    transfer(&mut world, old, leader);
    world.transfers = Transfers::Fail;
    assert_eq!(snapshots_after_return(&mut world, behind), 0);
    assert_eq!(world.snapshots_sent, 1);

    world.transfers = Transfers::Succeed;
    world.cut.insert(behind);
    fill_log_in_batches(&mut world, leader, 7500);
    world.ticks(11);
    assert_eq!(snapshots_after_return(&mut world, behind), 1);
}

#[test]
fn member_serves_at_once_if_its_snapshot_contains_its_attributes() {
    let (mut world, [_, behind, _]) = far_behind(little_memory, 0, 7500);
    world.crash(behind);
    world.nodes.get_mut(&behind).unwrap().published = false;
    world.restart(behind);
    world.transfers = Transfers::Hang;
    // Only the response to a heartbeat starts the snapshot, so the attributes are committed before it.
    world.drops = |message| message.r#type() == MessageType::MsgHeartbeatResp;
    world.cut.clear();
    world.ticks(2);
    world.drops = |_| false;
    world.ticks(2);
    world.finish_hung_transfers();
    world.ticks(3);
    assert_eq!(world.node(behind).restored, 1);
    assert!(world.nodes[&behind].published);
}

#[test]
fn only_slow_reads_rest_while_clients_write() {
    for (read_time, rests) in [(Duration::from_micros(100), false), (Duration::from_millis(30), true)] {
        let (mut world, [leader, behind, _]) = far_behind(little_memory, 0, 4000);
        world.slow.insert(leader);
        world.cut.clear();
        world.tick();
        // No tick passes, which would end a rest.
        while !world.node(leader).commits.is_empty() {
            world.must_put(leader, "k", "written meanwhile");
            world.now += read_time;
            world.commit(leader);
        }
        let is_behind = world.node(behind).replica.applied() < world.node(leader).replica.applied();
        assert_eq!(is_behind, rests);
    }
}

#[test]
fn slow_disk_sends_entries_although_a_snapshot_is_smaller() {
    let (mut world, [leader, behind, _]) = far_behind(little_memory, 0, 7500);
    world.slow.insert(leader);
    world.cut.clear();
    for _ in 0..100 {
        // Each read takes a tick.
        world.tick();
        if !world.node(leader).commits.is_empty() {
            world.commit(leader);
        }
    }
    let applied = world.node(leader).replica.applied();
    assert_eq!(world.node(behind).replica.applied(), applied);
    assert_eq!(world.snapshots_sent, 0);
}

#[test]
fn setting_below_the_default_is_a_limit() {
    fn configure(config: &mut Config) {
        small(config);
        (config.catch_up_entries, config.memory_interval) = (30, 5);
    }
    for (entries, snapshots) in [(25, 0), (45, 1)] {
        let (mut world, [leader, behind, _]) = cluster(configure);
        write(&mut world, leader, 0..entries);
        assert_eq!(snapshots_after_return(&mut world, behind), snapshots, "{entries}");
    }
}

#[test]
fn entries_within_the_setting_outlast_the_limit_of_segments() {
    for (entries, changes_leader) in [(200, false), (50, true)] {
        let (mut world, [leader, behind, other]) = cluster(one_segment);
        write(&mut world, leader, 0..entries);
        if changes_leader {
            transfer(&mut world, leader, other);
        }
        assert_eq!(snapshots_after_return(&mut world, behind), 0);
        assert!(segments(&world, leader).len() <= 4);
    }
}

#[test]
fn single_member_holds_nothing_back() {
    let mut world = World::new(1, 4, one_segment);
    let leader = world.elect();
    write(&mut world, leader, 0..100);
    assert!(segments(&world, leader).len() <= 2);
}

/// A cluster whose second member is receiving a snapshot.
fn slow_transfer() -> (World, [u64; 3]) {
    let (mut world, ids) = cluster(|config| {
        one_segment(config);
        (config.catch_up_entries, config.memory_interval) = (5, 5);
        config.state.account = Arc::new(Account::new(0));
    });
    // The first two segments have the default size.
    write(&mut world, ids[0], 0..60);
    world.transfers = Transfers::Hang;
    world.cut.clear();
    world.ticks(2);
    assert_eq!(world.snapshots_sent, 1);
    (world, ids)
}

#[test]
fn segments_are_held_for_the_receiver_of_a_snapshot() {
    let (mut world, [leader, behind, other]) = slow_transfer();
    write(&mut world, leader, 0..180);
    assert!(segments(&world, leader).len() > 7 && segments(&world, other).len() <= 2);

    world.finish_hung_transfers();
    assert_eq!(snapshots_after_return(&mut world, behind), 1);
    write(&mut world, leader, 0..10);
    assert!(segments(&world, leader).len() <= 2);
}

#[test]
fn held_segments_leave_room_on_the_volume() {
    let (mut world, [leader, behind, _]) = slow_transfer();
    let disk = world.nodes[&leader].disk.clone();
    let database_bytes = world.node(leader).replica.state().backend().size();
    disk.set_capacity(Some(disk.used() + database_bytes + 7 * SEGMENT_BYTES));
    for _ in 0..40 {
        fill_only_the_log(&mut world, leader, 10);
        world.tick();
        assert!(disk.free_bytes("/data".as_ref()).unwrap() >= database_bytes);
    }

    world.finish_hung_transfers();
    assert_eq!(snapshots_after_return(&mut world, behind), 2);
}

#[test]
fn memory_keeps_entries_for_a_late_follower_until_other_work_waits() {
    let mut world = World::new(3, 1, small);
    let leader = world.elect();
    let late = world.ids().into_iter().find(|id| *id != leader).unwrap();
    world.hung.insert(late);
    for _ in 0..50 {
        world.must_put(leader, "k", &"v".repeat(1000));
    }
    assert!(world.node(leader).replica.node().log_bytes(0, u64::MAX) > 50_000);

    let account = world.node(leader).replica.config().state.account.clone();
    let _waiting = account.wait();
    world.ticks(1);
    assert!(world.node(leader).replica.node().log_bytes(0, u64::MAX) < 7_000);

    world.hung.clear();
    assert_eq!(snapshots_after_return(&mut world, late), 0);
}

#[test]
fn etcd_gets_a_long_backlog_only_if_it_fits_into_the_quota() {
    let tight: fn(&mut Config) = |config| {
        little_memory(config);
        config.state.quota = Quota::Bytes(26_000_000);
    };
    for (configure, is_etcd, entries, snapshots) in [
        (tight, true, 5300, 1),
        (tight, true, 4500, 0),
        (tight, false, 5300, 0),
        (little_memory, true, 5300, 0),
    ] {
        // The entries are cheaper than a snapshot of this database.
        let (mut world, [_, behind, _]) = far_behind(configure, 20, entries);
        if is_etcd {
            world.rewrites = |message| message.vote = 0;
        }
        assert_eq!(snapshots_after_return(&mut world, behind), snapshots, "{entries}");
    }
}

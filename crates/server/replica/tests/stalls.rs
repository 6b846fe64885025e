//! Disks and snapshot transfers that never recover.

use replica::{Config, Stall};

use crate::world::{Transfers, World};

/// In ticks.
const ELECTION_TIMEOUT: usize = 10;
const REQUEST_TIMEOUT: usize = 70;

fn short_log(config: &mut Config) {
    config.catch_up_entries = 5;
    config.memory_interval = 5;
    config.backlog_bytes = 200_000;
}

/// A cluster and its members, the leader first.
fn cluster() -> (World, [u64; 3]) {
    let mut world = World::new(3, 41, short_log);
    let leader = world.elect();
    let mut ids = world.ids();
    ids.sort_by_key(|id| *id != leader);
    (world, ids.try_into().unwrap())
}

/// Makes a follower need a snapshot, which the leader notices at the next tick.
fn leave_behind(world: &mut World, leader: u64, follower: u64) {
    world.cut.insert(follower);
    for _ in 0..30 {
        world.must_put(leader, "k", "missed");
    }
    world.cut.clear();
}

fn stalls(world: &mut World, ids: [u64; 3]) -> [Option<Stall>; 3] {
    ids.map(|id| world.node(id).replica.backlogs().stall())
}

#[test]
fn hung_leader_yields_to_a_quorum_that_needs_its_snapshot() {
    for (log_hangs, timeouts) in [(true, 2), (false, 4)] {
        let (mut world, [leader, behind, other]) = cluster();
        leave_behind(&mut world, leader, behind);
        world.slow.insert(leader);
        world.hung.extend(log_hangs.then_some(leader));
        world.put(other, "k", "pending");
        world.ticks(timeouts * ELECTION_TIMEOUT);
        assert_eq!(world.leader(), Some(other));
        world.must_put(behind, "k", "after");
    }
}

#[test]
fn members_report_whose_disk_hangs_and_keep_their_leader() {
    let (disk, quorum) = (Some(Stall::Disk), Some(Stall::Quorum));
    for expected in [
        [None, disk, None],
        [quorum, disk, disk],
        [disk, disk, quorum],
        [disk; 3],
    ] {
        let (mut world, ids) = cluster();
        world.hung = (0..3).filter(|n| expected[*n] == disk).map(|n| ids[n]).collect();
        world.put(ids[0], "k", "v");
        world.ticks(3 * REQUEST_TIMEOUT);
        assert_eq!(stalls(&mut world, ids), expected);
        assert_eq!(world.leader(), Some(ids[0]));
        world.hung.clear();
        world.ticks(2);
        assert_eq!(stalls(&mut world, ids), [None; 3]);
    }
}

#[test]
fn slow_disks_are_not_reported() {
    let (mut world, ids) = cluster();
    for _ in 0..10 {
        world.hung = ids.into();
        for _ in 0..3 * ELECTION_TIMEOUT - 2 {
            world.put(ids[0], "k", "v");
            world.tick();
            assert_eq!(stalls(&mut world, ids), [None; 3]);
        }
        world.hung.clear();
        world.pump();
    }
}

#[test]
fn hung_follower_queues_a_limited_number_of_responses() {
    let (mut world, [leader, hung, _]) = cluster();
    world.hung.insert(hung);
    world.must_put(leader, "k", "v");
    world.ticks(600);
    assert!(world.node(hung).jobs.len() < 300);
    world.hung.clear();
    world.assert_same();
}

#[test]
fn failed_snapshots_are_retried_with_backoff() {
    let (mut world, [leader, behind, _]) = cluster();
    leave_behind(&mut world, leader, behind);
    world.transfers = Transfers::Fail;
    world.ticks(600);
    assert!((5..15).contains(&world.snapshots_sent), "{}", world.snapshots_sent);
    world.transfers = Transfers::Succeed;
    world.ticks(150);
    world.assert_same();
}

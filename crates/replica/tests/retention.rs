//! The log that is kept for followers, while the account has no room for it.

use std::sync::Arc;

use replica::state_machine::account::Account;
use replica::{Config, Input};

use crate::world::{Transfers, World};

fn no_room(config: &mut Config) {
    config.state.account = Arc::new(Account::new(0));
    config.catch_up_bytes_min = 10_000;
    config.backlog_bytes = 100_000;
}

/// A cluster, its leader, and a follower that is cut off.
fn cluster(configure: fn(&mut Config)) -> (World, u64, u64) {
    let mut world = World::new(3, 1, configure);
    let leader = world.elect();
    let behind = world.ids().into_iter().find(|id| *id != leader).unwrap();
    world.must_put(leader, "k", "seen by all");
    // The leader keeps entries only for followers that have responded to its heartbeats.
    world.ticks(2);
    world.cut.insert(behind);
    (world, leader, behind)
}

/// Writes entries of 1 kB, and checks the leader's memory after each.
fn write(world: &mut World, leader: u64, entries: usize) {
    for n in 0..entries {
        world.must_put(leader, "k", &format!("{n:01000}"));
        let replica = &world.node(leader).replica;
        assert!(replica.log_bytes_until(u64::MAX) < 15_000);
        assert!(replica.config().state.account.used() < 25_000);
    }
}

#[test]
fn a_slow_follower_gets_its_entries_from_the_disk_up_to_a_limit() {
    for (entries, snapshots) in [(5, 0), (70, 0), (200, 1)] {
        let (mut world, leader, behind) = cluster(no_room);
        write(&mut world, leader, entries);

        world.cut.clear();
        world.ticks(3);
        assert_eq!(world.node(behind).restored, snapshots, "{entries} entries");
        world.assert_same();
    }
}

#[test]
fn nothing_goes_to_the_disk_for_an_unreachable_follower() {
    let (mut world, leader, behind) = cluster(no_room);
    world.feed(leader, Input::Unreachable(behind));
    world.ticks(11);
    write(&mut world, leader, 20);

    world.cut.clear();
    world.ticks(3);
    assert_eq!(world.node(behind).restored, 1);
    world.assert_same();
}

#[test]
fn the_log_gives_way_when_other_work_waits() {
    let (mut world, leader, behind) = cluster(|config| config.catch_up_bytes_min = 10_000);
    for _ in 0..50 {
        world.must_put(leader, "k", &"v".repeat(1000));
    }
    let account = world.node(leader).replica.config().state.account.clone();
    assert!(account.used() > 50_000);

    let _waiting = account.wait();
    world.ticks(1);
    assert!(account.used() < 20_000, "{}", account.used());

    world.cut.clear();
    world.ticks(3);
    assert_eq!(world.node(behind).restored, 0);
    world.assert_same();
}

#[test]
fn the_entries_after_a_slow_snapshot_wait_on_the_disk() {
    let (mut world, leader, behind) = cluster(no_room);
    world.feed(leader, Input::Unreachable(behind));
    world.ticks(11);
    write(&mut world, leader, 20);
    world.cut.clear();
    world.transfers = Transfers::Hang;
    world.ticks(2);

    write(&mut world, leader, 70);
    world.finish_hung_transfers();
    world.ticks(5);
    assert_eq!((world.snapshots_sent, world.node(behind).restored), (1, 1));
    world.assert_same();
}

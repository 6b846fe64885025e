//! Starts from logs whose last write has reached the disk only in part.

use crate::world::World;
use proto::raftpb::{Entry, HardState};
use replica::{Replica, Start};
use wal::Wal;

#[test]
fn term_is_not_below_that_of_the_last_entry() {
    let mut world = World::new(3, 1, |_| {});
    let id = world.elect();
    let (term, index) = (
        world.node(id).replica.term() + 3,
        world.node(id).replica.node().last_index() + 1,
    );
    world.crash(id);
    // The first entry of a later leader, without the hard state that follows it.
    let (disk, config) = (world.nodes[&id].disk.clone(), world.config(id, Start::Resume));
    let (mut log, _) = Wal::open_or_repair(&disk, &config.wal_dir(), &Default::default()).unwrap();
    let entry = Entry {
        term,
        index,
        ..Entry::default()
    };
    log.save(&HardState::default(), &[entry]).unwrap();
    drop(log);

    world.start_with(id, Start::Resume);
    assert_eq!(world.node(id).replica.term(), term);
}

#[test]
fn forced_member_keeps_its_writes_after_an_interrupted_snapshot() {
    let mut interrupted = 0;
    for calls in 0.. {
        let mut world = World::new(3, calls, |config| {
            (config.catch_up_entries, config.memory_interval) = (2, 2);
        });
        let leader = world.elect();
        let survivor = world.ids().into_iter().find(|id| *id != leader).unwrap();
        world.cut.insert(survivor);
        for _ in 0..10 {
            world.must_put(leader, "k", "old");
        }
        world.cut.clear();
        world.hung.insert(survivor);
        world.ticks(3);
        assert!(world.node(survivor).replica.node().awaits_snapshot());

        let (disk, mut config) = (
            world.nodes[&survivor].disk.clone(),
            world.config(survivor, Start::Resume),
        );
        disk.set_tear_sectors(false);
        disk.cut_power_at(disk.operations() + calls);
        let running = world.node(survivor);
        if running.writer.persist(&mut running.jobs).is_ok() {
            break;
        }
        world.crash(survivor);
        let records = wal::snapshot_records(&disk, &config.wal_dir()).unwrap();
        interrupted += records.uncommitted.len();

        config.force_new_cluster = true;
        drop(Replica::open(disk, config, world.now).unwrap());
        world.nodes.retain(|id, _| *id == survivor);
        world.hung.clear();
        world.restart(survivor);
        world.elect();
        // The log passes the snapshot's index, and the database does not.
        world.slow.insert(survivor);
        for n in 0..20 {
            world.must_put(survivor, &format!("new{n}"), "v");
        }
        world.crash(survivor);
        world.slow.clear();
        world.restart(survivor);
        world.elect();
        for n in 0..20 {
            assert!(
                world.get(survivor, &format!("new{n}")).is_some(),
                "call {calls}, key {n}"
            );
        }
    }
    assert!(interrupted > 0);
}

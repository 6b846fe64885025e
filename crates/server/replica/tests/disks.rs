//! Members whose disks hang, are too slow or are full.

use crate::world;
use std::path::Path;

use crate::world::World;
use disk::MemoryDisk;
use proto::etcdserverpb::{CompactionRequest, InternalRaftRequest, PutRequest};
use proto::raftpb::MessageType;
use replica::{Config, Input, Replica, Start};

/// Ticks of an election timeout.
const TIMEOUT: usize = 10;

fn defaults(_: &mut Config) {}

fn small_queues(config: &mut Config) {
    config.backlog_bytes = 20_000;
    config.state.backend.batch_bytes_max = 20_000;
}

fn others(world: &World, id: u64) -> Vec<u64> {
    world.ids().into_iter().filter(|other| *other != id).collect()
}

/// Hangs the leader's log while writes arrive through another member. Returns the old and the new leader.
fn replace_hung_leader(world: &mut World, ticks_max: usize) -> (u64, u64) {
    let old = world.elect();
    world.must_put(old, "before", "1");
    world.hung.insert(old);
    let other = others(world, old)[0];
    world.must_put(other, "meanwhile", "1");
    for _ in 0..ticks_max {
        world.tick();
        let leaders = others(world, old);
        if let Some(new) = leaders
            .into_iter()
            .find(|id| world.nodes[id].running.as_ref().unwrap().replica.is_leader())
        {
            return (old, new);
        }
    }
    panic!("no other leader after {ticks_max} ticks");
}

#[test]
fn leader_with_hanging_log_hands_over() {
    let mut world = World::new(3, 31, defaults);
    let (old, new) = replace_hung_leader(&mut world, TIMEOUT + 2);
    assert_eq!(world.node(old).replica.leader(), new, "so that it forwards requests");
    for n in 0..100 {
        world.must_put(new, &format!("k{n}"), "v");
        world.tick();
    }
    assert!(
        world.node(new).replica.is_leader(),
        "the hung member does not disturb it"
    );
    assert!(world.node(old).replica.backlogs().is_stalled());
    world.hung.clear();
    world.ticks(5);
    assert!(!world.node(old).replica.backlogs().is_stalled());
    assert!(world.node(new).replica.is_leader());
    world.must_put(old, "after", "1");
    world.assert_same();
}

#[test]
fn leader_with_hanging_log_steps_down_if_nobody_takes_over() {
    let mut world = World::new(3, 32, defaults);
    world.drops = |message| message.r#type() == MessageType::MsgTimeoutNow;
    // Twice to notice and to wait, then at most twice for the election.
    replace_hung_leader(&mut world, 4 * TIMEOUT + 5);
}

#[test]
fn leader_stays_if_all_logs_hang() {
    let mut world = World::new(3, 33, defaults);
    let leader = world.elect();
    let term = world.node(leader).replica.term();
    world.hung = world.ids().into_iter().collect();
    assert_eq!(world.put(leader, "k", "v"), None);
    world.ticks(5 * TIMEOUT);
    world.hung.clear();
    world.ticks(2);
    assert_eq!(world.node(leader).replica.term(), term);
    assert_eq!(world.get(leader, "k").as_deref(), Some("v"));
    world.assert_same();
}

#[test]
fn leader_stays_if_the_other_logs_hang_a_moment_later() {
    let mut world = World::new(3, 33, defaults);
    let leader = world.elect();
    let term = world.node(leader).replica.term();
    world.hung.insert(leader);
    world.put(leader, "committed by the others", "v");
    world.tick();
    world.hung = world.ids().into_iter().collect();
    world.put(leader, "k", "v");
    world.ticks(5 * TIMEOUT);
    assert!(world.node(leader).replica.is_leader());
    assert_eq!(world.node(leader).replica.term(), term);
}

#[test]
fn member_with_hanging_log_accepts_few_entries() {
    let mut world = World::new(3, 34, small_queues);
    let leader = world.elect();
    let hung = others(&world, leader)[0];
    world.hung.insert(hung);
    let value = "v".repeat(1000);
    for n in 0..200 {
        world.must_put(leader, &format!("k{n}"), &value);
        world.tick();
    }
    let bytes = world.node(hung).replica.unapplied_bytes();
    assert!((20_000..25_000).contains(&bytes), "{bytes}");
    world.hung.clear();
    world.ticks(10);
    assert_eq!(world.get(hung, "k199"), Some(value));
    world.assert_same();
}

#[test]
fn entries_wait_for_a_hanging_database() {
    let mut world = World::new(1, 35, small_queues);
    let only = world.elect();
    world.slow.insert(only);
    let value = "v".repeat(1000);
    let mut written = 0;
    while world.put(only, &format!("k{written}"), &value).is_some() {
        written += 1;
        world.tick();
    }
    assert!((10..60).contains(&written), "{written}");
    for n in 0..200 {
        world.put(only, &format!("waiting{n}"), &value);
        world.tick();
    }
    let replica = &world.node(only).replica;
    let (entries, changes) = (replica.unapplied_bytes(), replica.state().backend().pending_bytes());
    assert!(entries < 25_000 && changes < 25_000, "{entries}, {changes}");
    assert!(replica.is_leader() && replica.backlogs().is_stalled());
    assert!(world.read(only), "linearizable reads continue");
    world.slow.clear();
    while !world.node(only).commits.is_empty() {
        world.commit(only);
    }
    world.ticks(2);
    assert!(!world.node(only).replica.backlogs().is_stalled());
    assert_eq!(world.get(only, "waiting199"), Some(value), "it waited");
    world.must_put(only, "after", "1");
}

#[test]
fn leader_with_hanging_database_hands_over() {
    let mut world = World::new(3, 36, small_queues);
    let old = world.elect();
    world.slow.insert(old);
    let (other, value) = (others(&world, old)[0], "v".repeat(1000));
    for n in 0..60 + 2 * TIMEOUT {
        world.put(other, &format!("k{n}"), &value);
        world.tick();
    }
    assert!(!world.node(old).replica.is_leader());
    let new = world.leader().expect("another leader");
    world.must_put(new, "after", "1");
}

#[test]
fn leader_stays_while_a_snapshot_waits_for_a_compaction_that_advances() {
    let mut world = World::new(3, 36, |config| {
        (config.snapshot_count, config.catch_up_entries) = (50, 20);
    });
    let leader = world.elect();
    world.cut.insert(others(&world, leader)[0]);
    for n in 0..410 {
        world.must_put(leader, "k", &n.to_string());
    }
    world.ticks(2);
    world.slow.insert(leader);
    let compaction = InternalRaftRequest {
        compaction: Some(CompactionRequest {
            revision: 400,
            physical: false,
        }),
        ..InternalRaftRequest::default()
    };
    world.propose(leader, compaction);
    world.pump();
    // The first step reads only the index.
    world.commit(leader);
    world.cut.clear();
    world.ticks(2 * TIMEOUT);

    // The second step reads its records, but does not end.
    let step = world.node(leader).commits.pop_front().expect("a step");
    let _unfinished = step.run().unwrap();
    world.ticks(2 * TIMEOUT);
    assert_eq!((world.leader(), world.snapshots_sent), (Some(leader), 0));
    world.ticks(2 * TIMEOUT);
    assert!(!world.node(leader).replica.is_leader(), "the step hangs now");
}

#[test]
fn leader_with_hanging_reads_hands_over_and_applies_the_entry_later() {
    let mut world = World::new(3, 36, |config| config.state.backend.file.cache_bytes = 0);
    let old = world.elect();
    world.must_put(old, "k", "kept");
    world.make_cold(old);
    let put = PutRequest {
        key: "k".into(),
        ignore_value: true,
        ..PutRequest::default()
    };
    let id = world.propose(
        old,
        InternalRaftRequest {
            put: Some(put),
            ..Default::default()
        },
    );
    world.ticks(TIMEOUT / 2);
    assert_eq!(world.leader(), Some(old));
    world.ticks(TIMEOUT);
    assert!(world.leader().is_some_and(|new| new != old));
    assert!(!world.node(old).results.contains_key(&id));

    world.node(old).prefetch.take().expect("the entry waits").run();
    world.feed(old, Input::Prefetched);
    assert!(world.node(old).results[&id].is_ok());
    assert_eq!(world.get(old, "k").as_deref(), Some("kept"));
    world.assert_same();
}

/// Reads, writes and restarts continue with what is left.
#[test]
fn member_starts_and_writes_on_a_nearly_full_disk() {
    let mut world = World::new(1, 37, |config| config.state.backend.file.growth_bytes = 0);
    let only = world.elect();
    world.must_put(only, "k", "1");
    let disk: MemoryDisk = world.nodes[&only].disk.clone();
    for n in 0..3 {
        world.nodes.get_mut(&only).unwrap().running = None;
        disk.kill();
        disk.set_capacity(Some(disk.used() + 100_000));
        world.restart(only);
        world.elect();
        assert!(world.read(only));
        world.must_put(only, "k", &n.to_string());
    }
    let segments = wal::valid_snapshots(&disk, Path::new("/data/member/wal"));
    assert!(segments.is_ok(), "{segments:?}");
}

#[test]
fn new_member_starts_on_a_small_disk() {
    let disk = MemoryDisk::new(38);
    disk::Disk::create_dir_all(&disk, Path::new("/data")).unwrap();
    disk.set_capacity(Some(2_000_000));
    let members = [("a".to_owned(), world::url("a"))].into();
    let config = Config {
        data_dir: "/data".into(),
        name: "a".into(),
        start: Start::New {
            members,
            token: String::new(),
        },
        ..Config::default()
    };
    Replica::open(disk, config, std::time::Duration::ZERO).unwrap();
}

#[test]
fn log_of_large_values_keeps_its_size() {
    let mut world = World::new(1, 37, |config| {
        (config.segment_bytes, config.snapshot_bytes) = (16_000, 32_000);
    });
    let leader = world.elect();
    for _ in 0..100 {
        world.must_put(leader, "k", &"v".repeat(4000));
    }

    let config = world.config(leader, replica::Start::Resume);
    let names = disk::Disk::list(&world.nodes[&leader].disk, &config.wal_dir()).unwrap();
    let segments = names.iter().filter(|name| name.ends_with(".wal")).count();
    assert!(segments <= config.log_segments_max, "{names:?}");
}

//! When the database is committed.

use proto::etcdserverpb::{CompactionRequest, InternalRaftRequest};
use replica::state_machine::quota::Quota;
use replica::{Config, Input};

use crate::world::World;

/// The default commit interval in ticks.
const INTERVAL: usize = 50;

/// A single member that has just committed everything, and then applied a write.
fn member_with_a_write(configure: fn(&mut Config)) -> (World, u64) {
    let mut world = World::new(1, 51, configure);
    let id = world.elect();
    world.ticks(2);
    world.must_put(id, "k", "old");
    world.feed(id, Input::TakeSnapshot);
    world.pump();
    world.must_put(id, "k", "v");
    assert!(!is_committed(&mut world, id));
    (world, id)
}

fn is_committed(world: &mut World, id: u64) -> bool {
    !world.node(id).replica.state().has_uncommitted()
}

#[test]
fn small_write_waits_for_the_interval() {
    let (mut world, id) = member_with_a_write(|_| {});
    world.ticks(INTERVAL - 2);
    assert!(!is_committed(&mut world, id));
    world.ticks(3);
    assert!(is_committed(&mut world, id));
}

#[test]
fn small_interval_or_near_quota_commits_at_the_next_tick() {
    let settings: [fn(&mut Config); 2] = [
        |config| config.commit_interval = config.tick,
        |config| config.state.quota = Quota::Bytes(1 << 20),
    ];
    for configure in settings {
        let (mut world, id) = member_with_a_write(configure);
        world.tick();
        assert!(is_committed(&mut world, id));
    }
}

#[test]
fn large_write_commits_at_the_next_tick() {
    let (mut world, id) = member_with_a_write(|_| {});
    world.must_put(id, "large", &"v".repeat(1 << 20));
    world.tick();
    assert!(is_committed(&mut world, id));
}

#[test]
fn new_member_commits_at_the_next_tick() {
    let (mut world, id) = member_with_a_write(|_| {});
    world.add_member(id, "learner", true);
    world.ticks(2);
    assert!(is_committed(&mut world, id));
}

#[test]
fn defragmentation_starts_a_commit() {
    let (mut world, id) = member_with_a_write(|_| {});
    world.feed(id, Input::Defragment);
    world.pump();
    assert!(is_committed(&mut world, id));
}

#[test]
fn finished_compaction_starts_a_commit() {
    let (mut world, id) = member_with_a_write(|_| {});
    let request = InternalRaftRequest {
        compaction: Some(CompactionRequest {
            revision: 3,
            physical: true,
        }),
        ..InternalRaftRequest::default()
    };
    world.propose(id, request);
    world.ticks(2);
    assert!(is_committed(&mut world, id));
}

#[test]
fn scattered_deletions_do_not_double_the_file() {
    let (mut world, id) = member_with_a_write(|config| config.compaction_batch = 10);
    // Each value shares its leaf with a revision that the compaction deletes.
    for n in 0..200 {
        world.must_put(id, &n.to_string(), &"v".repeat(50_000));
        world.must_put(id, "k", "v");
    }
    world.ticks(INTERVAL + 1);
    let size = |world: &mut World| world.node(id).replica.state().backend().size();
    let before = size(&mut world);

    let request = InternalRaftRequest {
        compaction: Some(CompactionRequest {
            revision: 403,
            physical: true,
        }),
        ..InternalRaftRequest::default()
    };
    world.propose(id, request);
    for _ in 0..INTERVAL {
        world.tick();
        let now = size(&mut world);
        assert!(now < before + before / 3, "{now} bytes after {before}");
    }
    assert!(world.node(id).replica.state().store().records_compacted() >= 200);
}

//! A stop commits every applied write, or fails.

use proto::etcdserverpb::{DeleteRangeRequest, InternalRaftRequest};
use replica::state_machine::{Config, StateMachine};
use replica::{Fatal, Input};

use crate::world::World;

/// A single member with the uncommitted revisions 2 to 21.
fn member() -> (World, u64) {
    let mut world = World::new(1, 52, |config| {
        config.state.step_work = 1;
        config.state.backend.file.growth_bytes = 0;
    });
    let id = world.elect();
    world.ticks(2);
    for n in 0..20 {
        world.must_put(id, &format!("k{n}"), &"v".repeat(10_000));
    }
    (world, id)
}

/// Returns the revision in the database file.
fn close(mut world: World, id: u64) -> Result<i64, Fatal> {
    world.node(id).replica.close()?;
    let path = world.node(id).replica.config().database();
    world.crash(id);
    let stored = StateMachine::open(world.nodes[&id].disk.clone(), &path, Config::default()).unwrap();
    Ok(stored.store().current_revision())
}

#[test]
fn fails_on_a_full_disk() {
    let (world, id) = member();
    let disk = &world.nodes[&id].disk;
    disk.set_capacity(Some(disk.used()));
    let error = close(world, id).unwrap_err();
    assert!(matches!(error, Fatal::Uncommitted { is_disk_full: true }), "{error}");
}

#[test]
fn fails_while_a_commit_hangs() {
    let (mut world, id) = member();
    world.slow.insert(id);
    world.feed(id, Input::TakeSnapshot);
    let error = close(world, id).unwrap_err();
    assert!(matches!(error, Fatal::Uncommitted { is_disk_full: false }), "{error}");
}

#[test]
fn commits_although_a_round_is_due() {
    let (mut world, id) = member();
    let now = world.now;
    world.node(id).replica.feed(Input::TakeSnapshot, now).unwrap();
    assert_eq!(close(world, id).unwrap(), 21);
}

#[test]
fn completes_a_partly_applied_entry() {
    let (mut world, id) = member();
    let request = InternalRaftRequest {
        delete_range: Some(DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..DeleteRangeRequest::default()
        }),
        ..InternalRaftRequest::default()
    };
    world.hung.insert(id);
    world.propose(id, request);

    let (now, node) = (world.now, world.node(id));
    let report = node.writer.persist(&mut node.jobs).unwrap();
    node.replica.feed(Input::Persisted(report), now).unwrap();
    while node.replica.poll(now).unwrap().is_some() {}
    assert!(node.replica.state().is_applying());
    assert_eq!(close(world, id).unwrap(), 22);
}

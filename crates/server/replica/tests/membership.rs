//! Membership changes around a power cut, and databases whose members differ from those of the log.

use crate::world::{World, url};
use proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use proto::raftpb::{ConfChange, ConfChangeType};
use replica::state_machine::backend::Backend;
use replica::state_machine::membership::{Member, member_key};
use replica::state_machine::schema::Bucket;
use replica::{Input, OpenError, Replica, Start};

/// Proposes a removal, and returns its id.
fn remove(world: &mut World, at: u64, node_id: u64) -> u64 {
    let id = world.node(at).replica.ids().next();
    let change = ConfChange {
        id,
        r#type: ConfChangeType::ConfChangeRemoveNode as i32,
        node_id,
        ..ConfChange::default()
    };
    world.feed(at, Input::ProposeConfChange(change));
    id
}

#[test]
fn confirmed_removal_survives_a_power_cut() {
    for (seed, through_leader) in (1..20).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut world = World::new(2, seed, |_| {});
        let leader = world.elect();
        let follower = world.ids().into_iter().find(|id| *id != leader).unwrap();
        let at = if through_leader { leader } else { follower };
        let id = remove(&mut world, at, follower);
        world.pump();
        assert!(world.node(at).configured[&id].is_ok());
        assert!(world.nodes[&follower].removed, "the member has learned of its removal");
        world.crash(follower);
        world.crash(leader);
        world.restart(leader);
        world.elect();
        world.must_put(leader, "k", "v");
    }
}

#[test]
fn nobody_confirms_a_change_while_the_leader_syncs_its_commit() {
    let mut world = World::new(2, 1, |_| {});
    let leader = world.elect();
    let follower = world.ids().into_iter().find(|id| *id != leader).unwrap();
    // The leader stores the entry, and its log hangs before the entry is committed.
    world.hung.insert(follower);
    let id = remove(&mut world, follower, follower);
    world.pump();
    world.hung = [leader].into();
    world.ticks(3);
    assert!(world.node(follower).configured.is_empty() && !world.nodes[&follower].removed);
    world.hung.clear();
    world.pump();
    assert!(world.node(follower).configured[&id].is_ok());
}

#[test]
fn change_waits_for_a_leader_unless_it_is_cancelled() {
    for is_cancelled in [false, true] {
        let mut world = World::new(3, 1, |_| {});
        let leader = world.elect();
        let followers: Vec<u64> = world.ids().into_iter().filter(|id| *id != leader).collect();
        let (at, victim) = (followers[0], followers[1]);
        world.cut.insert(at);
        world.ticks(25);
        assert_eq!(world.node(at).replica.leader(), 0);
        let id = remove(&mut world, at, victim);
        // Longer than the timeout of other requests.
        world.ticks(100);
        if is_cancelled {
            world.feed(at, Input::Cancel(id));
        }
        world.cut.clear();
        world.ticks(5);
        assert_eq!(
            world.node(at).configured.get(&id).map(Result::is_ok),
            (!is_cancelled).then_some(true)
        );
        assert_eq!(
            world.node(leader).replica.members().len(),
            if is_cancelled { 3 } else { 2 }
        );
    }
}

#[test]
fn change_does_not_block_a_follower_that_waits_for_its_disk() {
    let mut world = World::new(3, 1, |_| {});
    let leader = world.elect();
    let followers: Vec<u64> = world.ids().into_iter().filter(|id| *id != leader).collect();
    let (slow, victim) = (followers[0], followers[1]);
    world.must_put(leader, "k", "kept");
    world.make_cold(slow);
    let put = PutRequest {
        key: "k".into(),
        ignore_value: true,
        ..PutRequest::default()
    };
    let request = InternalRaftRequest {
        put: Some(put),
        ..Default::default()
    };
    world.propose(leader, request);
    let id = remove(&mut world, leader, victim);
    world.ticks(3);
    assert!(world.node(leader).configured[&id].is_ok());
    assert_eq!(
        world.node(slow).replica.members().len(),
        3,
        "its entries wait for the read"
    );

    // It would count votes in the previous configuration.
    let term = world.node(slow).replica.term();
    world.cut.insert(leader);
    world.ticks(40);
    assert_eq!(world.node(slow).replica.term(), term);
    world.cut.clear();

    world.node(slow).prefetch.take().expect("the entry waits").run();
    world.feed(slow, Input::Prefetched);
    assert_eq!(world.node(slow).replica.members().len(), 2);
}

#[test]
fn member_does_not_start_if_its_database_lists_both_peers_as_learners() {
    let mut world = World::new(3, 7, |config| config.snapshot_count = 5);
    let id = world.elect();
    for _ in 0..10 {
        world.must_put(id, "k", "v");
    }
    world.ticks(3);
    let mut peers = world.node(id).replica.members();
    peers.retain(|member| member.id != id);
    world.crash(id);
    let (disk, config) = (world.nodes[&id].disk.clone(), world.config(id, Start::Resume));
    let open = |learners_max| {
        let mut config = config.clone();
        config.state.learners_max = learners_max;
        Replica::open(disk.clone(), config, world.now).map(drop)
    };
    for mut peer in peers {
        open(1).unwrap();
        peer.is_learner = true;
        let mut database = Backend::open(disk.clone(), &config.database(), config.state.backend.clone()).unwrap();
        database.put(Bucket::Members, member_key(peer.id), peer.to_json().into());
        database.commit().unwrap();
    }
    assert!(matches!(open(1), Err(OpenError::TooManyLearners { .. })));
    assert!(matches!(open(2), Err(OpenError::LostPromotions { .. })));
}

#[test]
fn member_that_only_the_database_lists_does_not_vote() {
    let configurations: [fn(&mut replica::Config); 2] = [|_| {}, |config| config.snapshot_count = 5];
    // The log starts with the first entry, or with a snapshot.
    for configure in configurations {
        let mut world = World::new(1, 7, configure);
        let id = world.elect();
        let zombie = Member::new("zombie", &url("zombie"), "previous cluster", None);
        for round in 0..2 {
            for _ in 0..10 {
                world.must_put(id, "k", "v");
            }
            world.node(id).replica.close().unwrap();
            world.crash(id);
            if round == 0 {
                let (disk, config) = (world.nodes[&id].disk.clone(), world.config(id, Start::Resume));
                let mut database = Backend::open(disk, &config.database(), config.state.backend.clone()).unwrap();
                database.put(Bucket::Members, member_key(zombie.id), zombie.to_json().into());
                database.commit().unwrap();
            }
            world.restart(id);
            world.elect();
            assert_eq!(world.node(id).replica.node().conf_state().voters, [id]);
        }
        assert_eq!(world.node(id).replica.members().len(), 2);
        let members = world.change(id, ConfChangeType::ConfChangeRemoveNode, zombie.id, String::new());
        assert_eq!(members.unwrap().len(), 1);
    }
}

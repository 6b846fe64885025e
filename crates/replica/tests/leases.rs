//! Lease renewals on a leader that lags behind its log, or may have been replaced.

use crate::world::World;
use proto::etcdserverpb::{InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest};
use proto::raftpb::MessageType;
use replica::state_machine::lease::Renewal;
use replica::{Config, Input};

/// Ticks of an election timeout.
const TIMEOUT: usize = 10;
const RENEWED: Renewal = Renewal::Renewed { ttl: 2 };

/// Returns the leader and its followers. The leases 1 and 2 exist.
fn cluster(configure: fn(&mut Config)) -> (World, u64, Vec<u64>) {
    let mut world = World::new(3, 1, configure);
    let leader = world.elect();
    for id in [1, 2] {
        grant(&mut world, leader, id);
    }
    world.ticks(2);
    let followers = world.ids().into_iter().filter(|id| *id != leader).collect();
    (world, leader, followers)
}

fn grant(world: &mut World, at: u64, id: i64) {
    let request = InternalRaftRequest {
        lease_grant: Some(LeaseGrantRequest { id, ttl: 2 }),
        ..Default::default()
    };
    world.propose(at, request);
    world.pump();
}

/// Returns whether the revocation was confirmed.
fn revoke(world: &mut World, at: u64, id: i64) -> bool {
    let request = InternalRaftRequest {
        lease_revoke: Some(LeaseRevokeRequest { id }),
        ..Default::default()
    };
    let id = world.propose(at, request);
    world.pump();
    world.node(at).results.get(&id).is_some_and(Result::is_ok)
}

#[test]
fn lagging_leader_renews_all_leases_without_unapplied_entries() {
    let configurations: [fn(&mut Config); 2] = [|_| {}, |config| config.fast_renewals = false];
    for configure in configurations {
        let (mut world, leader, followers) = cluster(configure);
        world.hung.insert(leader);
        assert!(revoke(&mut world, followers[0], 1));
        grant(&mut world, followers[0], 3);
        let committed = world.node(leader).replica.node().committed();
        let expected = [
            Renewal::ApplyFirst(committed - 1),
            RENEWED,
            Renewal::ApplyFirst(committed),
            Renewal::NotFound,
        ];
        assert_eq!([1, 2, 3, 4].map(|id| world.renew(leader, id)), expected);
        world.hung.clear();
        world.pump();
        assert_eq!([1, 3].map(|id| world.renew(leader, id)), [Renewal::NotFound, RENEWED]);
    }
}

#[test]
fn new_leader_renews_leases_before_it_has_applied_its_log() {
    let (mut world, leader, followers) = cluster(|config| config.state.backend.batch_bytes_max = 2000);
    let next = followers[0];
    world.slow.insert(next);
    for _ in 0..20 {
        world.must_put(leader, "k", &"v".repeat(500));
    }
    assert!(revoke(&mut world, leader, 1));
    world.feed(leader, Input::TransferLeader(next));
    world.pump();
    let replica = &world.node(next).replica;
    assert!(replica.is_leader() && replica.state().leases().contains(1));
    assert!(matches!(world.renew(next, 1), Renewal::ApplyFirst(_)));
    assert_eq!(world.renew(next, 2), RENEWED);
}

#[test]
fn new_leader_renews_no_lease_before_its_first_commit() {
    let (mut world, leader, followers) = cluster(|_| {});
    world.drops = |message| message.r#type() == MessageType::MsgAppResp;
    world.feed(leader, Input::TransferLeader(followers[0]));
    world.ticks(3);
    assert_eq!(world.renew(followers[0], 1), Renewal::ConfirmLeadershipFirst);
}

#[test]
fn renewal_does_not_wait_for_a_revocation_that_was_replaced() {
    let (mut world, leader, _) = cluster(|config| config.state.lease.ttl_seconds_min = 60);
    world.cut.insert(leader);
    assert!(!revoke(&mut world, leader, 1));
    // Until the request has timed out.
    world.ticks(8 * TIMEOUT);
    let next = world.elect();
    world.cut.clear();
    world.ticks(3);
    world.feed(next, Input::TransferLeader(leader));
    world.ticks(3);
    assert_eq!(world.renew(leader, 1), Renewal::Renewed { ttl: 60 });
}

#[test]
fn isolated_leader_stops_renewing_leases_before_it_steps_down() {
    let (mut world, leader, followers) = cluster(|_| {});
    for (follower, expected) in followers.into_iter().zip([RENEWED, Renewal::ConfirmLeadershipFirst]) {
        world.cut.insert(follower);
        world.ticks(TIMEOUT / 2 + 1);
        assert_eq!(world.renew(leader, 1), expected);
    }
}

#[test]
fn leader_that_transfers_its_leadership_does_not_trust_heartbeats() {
    let (mut world, leader, followers) = cluster(|_| {});
    world.feed(leader, Input::TransferLeader(followers[0]));
    let timeout_now = world.queue.pop_back().unwrap();
    world.cut.insert(leader);
    world.feed(followers[0], Input::Message(timeout_now));
    world.pump();
    assert!(revoke(&mut world, followers[0], 1));
    assert_eq!(world.renew(leader, 1), Renewal::ConfirmLeadershipFirst);
}

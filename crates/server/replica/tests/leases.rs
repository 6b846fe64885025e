//! Lease renewals on a leader that lags behind its log, or may have been replaced.

use crate::world::World;
use proto::etcdserverpb::{InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest};
use proto::raftpb::MessageType;
use replica::state_machine::lease::Renewal;
use replica::{Config, Input, MSG_DEADLINES};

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
    grant_for(world, at, id, 2);
}

fn grant_for(world: &mut World, at: u64, id: i64, ttl: i64) {
    let request = InternalRaftRequest {
        lease_grant: Some(LeaseGrantRequest { id, ttl }),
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
        // Once its log hangs, the leader applies nothing. It stays, because another log hangs too.
        world.hung.insert(leader);
        world.hung.insert(followers[1]);
        world.propose_put(leader, "k", "v");
        world.ticks(TIMEOUT + 2);
        world.renew(leader, 1);
        // The confirmation of that renewal must not count for the later ones.
        world.now += std::time::Duration::from_millis(1);
        world.hung.remove(&followers[1]);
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

/// As [`cluster`]. Lease 10 has a TTL of 100 s, of which 10 s have passed.
fn cluster_with_old_lease() -> (World, u64, Vec<u64>) {
    let (mut world, leader, followers) = cluster(|_| {});
    grant_for(&mut world, leader, 10, 100);
    world.ticks(100);
    (world, leader, followers)
}

fn transfer(world: &mut World, from: u64, to: u64) {
    world.feed(from, Input::TransferLeader(to));
    world.pump();
    assert_eq!(world.leader(), Some(to));
}

fn seconds_left(world: &mut World, lease: i64) -> Option<i64> {
    let (leader, now) = (world.leader()?, world.now);
    world
        .node(leader)
        .replica
        .state()
        .leases()
        .info(lease)?
        .ttl_seconds(now)
}

#[test]
fn lease_ends_on_time_while_the_leadership_moves() {
    let (mut world, leader, _) = cluster(|_| {});
    grant_for(&mut world, leader, 10, 10);
    let granted = world.now;
    for tick in 1.. {
        world.tick();
        let leader = world.leader().unwrap();
        if seconds_left(&mut world, 10).is_none() {
            break;
        } else if tick % 30 == 0 {
            let next = world.ids().into_iter().find(|id| *id != leader).unwrap();
            transfer(&mut world, leader, next);
        }
    }
    let millis = (world.now - granted).as_millis();
    assert!((10_000..=11_000).contains(&millis), "{millis} ms");
}

#[test]
fn renewal_that_waits_for_the_successor_is_in_time() {
    let (mut world, leader, followers) = cluster(|_| {});
    world.ticks(17);
    transfer(&mut world, leader, followers[0]);
    world.ticks(5);
    assert_eq!(world.renew(followers[0], 1), RENEWED);
}

#[test]
fn leases_start_again_without_deadlines() {
    let (mut world, leader, followers) = cluster_with_old_lease();
    world.drops = |message| message.r#type == MSG_DEADLINES;
    transfer(&mut world, leader, followers[0]);
    assert_eq!(seconds_left(&mut world, 10), Some(101));

    let (mut world, leader, _) = cluster_with_old_lease();
    world.crash(leader);
    world.elect();
    assert!(seconds_left(&mut world, 10) >= Some(100));
}

#[test]
fn leader_that_has_lost_a_link_passes_on_no_deadlines() {
    let (mut world, leader, followers) = cluster_with_old_lease();
    world.cut.insert(followers[1]);
    world.ticks(TIMEOUT);
    transfer(&mut world, leader, followers[0]);
    assert_eq!(seconds_left(&mut world, 10), Some(101));
}

#[test]
fn renewal_during_a_transfer_counts() {
    let (mut world, leader, followers) = cluster_with_old_lease();
    let now = world.now;
    world.feed(leader, Input::ConfirmLeadership(now));
    world.pump();
    world.feed(leader, Input::TransferLeader(followers[0]));
    let renewal = world.node(leader).replica.state().leases().renew(10, now, now);
    world.pump();
    assert_eq!(
        (renewal, world.leader()),
        (Renewal::Renewed { ttl: 100 }, Some(followers[0]))
    );
    assert_eq!(seconds_left(&mut world, 10), Some(100));
}

#[test]
fn late_deadlines_shorten_only_what_nothing_has_changed_since() {
    type Change = fn(&mut World, u64, u64);
    let cases: [(&str, Change, i64); 4] = [
        ("nothing", |_, _, _| {}, 90),
        ("renewed", |world, _, new| _ = world.renew(new, 10), 100),
        (
            "granted again",
            |world, _, new| {
                revoke(world, new, 10);
                grant_for(world, new, 10, 100)
            },
            100,
        ),
        (
            "another leader",
            |world, old, new| {
                transfer(world, new, old);
                world.renew(old, 10);
                transfer(world, old, new)
            },
            101,
        ),
    ];
    for (name, change, expected) in cases {
        let (mut world, old, followers) = cluster_with_old_lease();
        let new = followers[0];
        world.drops = |message| message.r#type == MSG_DEADLINES;
        transfer(&mut world, old, new);
        let late = world.dropped.pop().unwrap();
        change(&mut world, old, new);
        for _ in 0..2 {
            world.feed(new, Input::Message(late.clone()));
        }
        assert_eq!(seconds_left(&mut world, 10), Some(expected), "{name}");
    }
}

#[test]
fn many_leases_end_within_a_tick() {
    let (mut world, leader, _) = cluster(|_| {});
    (100..1100).for_each(|id| grant(&mut world, leader, id));
    world.ticks(21);
    assert!(world.node(leader).replica.state().leases().is_empty());
}

//! Members that work, but slowly or only in part.

use proto::raftpb::MessageType;
use replica::{Advantage, Config, Fatal, Input, Sickness};

use crate::world::World;

/// Returns the leader and its followers, which have been exchanging figures for a while.
fn cluster(configure: fn(&mut Config)) -> (World, u64, Vec<u64>) {
    let mut world = World::new(3, 1, configure);
    let leader = world.elect();
    world.ticks(60);
    let followers = world.ids().into_iter().filter(|id| *id != leader).collect();
    (world, leader, followers)
}

fn sickness(world: &mut World, id: u64) -> Option<Sickness> {
    world.node(id).replica.condition().sickness
}

fn cut_link(world: &mut World, a: u64, b: u64) {
    world.cut_links.insert((a.min(b), a.max(b)));
}

/// Writes for so many seconds, while each sync of these members takes 300 ms. Returns whether every write was answered
/// at once.
fn write_with_slow_logs(world: &mut World, at: u64, slow: &[u64], seconds: usize) -> bool {
    let mut is_prompt = true;
    world.hung.extend(slow);
    for tick in 0..10 * seconds {
        is_prompt &= world.put(at, "k", "v").is_some();
        world.tick();
        if tick % 3 == 2 {
            slow.iter().for_each(|id| _ = world.persist(*id));
        }
    }
    world.hung.clear();
    is_prompt
}

#[test]
fn member_with_a_slow_log_answers_at_once_and_says_why_it_is_sick() {
    let (mut world, leader, followers) = cluster(|_| {});
    assert!(write_with_slow_logs(&mut world, followers[0], &followers[..1], 8));
    let sentence = sickness(&mut world, followers[0]).unwrap().to_string();
    assert_eq!(sentence, "syncs of its log take 300 ms, while most members are well");
    assert_eq!((world.leader(), sickness(&mut world, leader)), (Some(leader), None));

    write_with_slow_logs(&mut world, leader, &[], 12);
    assert_eq!(sickness(&mut world, followers[0]), None);
}

#[test]
fn database_and_stop_wait_for_the_log() {
    let (mut world, leader, followers) = cluster(|_| {});
    let slow = followers[0];
    world.hung.insert(slow);
    world.must_put(leader, "k", "v");
    world.feed(slow, Input::TakeSnapshot);
    assert_eq!(world.get(slow, "k").as_deref(), Some("v"));

    let replica = &mut world.node(slow).replica;
    assert!(replica.awaits_log() && replica.state().backend().is_committing());
    assert!(matches!(replica.close(), Err(Fatal::Uncommitted { .. })));
    world.crash(slow);
    world.hung.clear();
    world.restart(slow);
    world.ticks(5);
    world.assert_same();
}

#[test]
fn deposed_leader_commits_nothing_over_its_stale_entries() {
    let (mut world, old, _) = cluster(|_| {});
    world.cut.insert(old);
    for _ in 0..20 {
        world.put(old, "k", "stranded");
    }
    world.ticks(30);
    let new = world.elect();
    world.must_put(new, "k", "committed");

    // It stores the new term. Its log still has the stranded entries at the indexes that it applies then.
    world.cut.clear();
    world.drops = |message| message.r#type() == MessageType::MsgApp;
    world.ticks(2);
    world.hung.insert(old);
    world.drops = |_| false;
    world.ticks(2);
    world.feed(old, Input::TakeSnapshot);
    let applied = world.node(old).replica.applied();
    let node = world.node(old).replica.node();
    assert!(node.durable_index() >= applied && !node.is_stored(applied), "{applied}");
    assert!(world.node(old).replica.state().backend().is_committing());
}

#[test]
fn sick_leader_hands_over_unless_the_flag_is_off_or_all_are_slow() {
    let (mut world, leader, followers) = cluster(|_| {});
    write_with_slow_logs(&mut world, followers[0], &[leader], 8);
    let (_, to, advantage) = world.node(leader).replica.condition().handover.unwrap();
    assert!(matches!(advantage, Advantage::LeaderIsSick(Sickness::Disk(_))) && world.leader() == Some(to));

    let (mut world, leader, followers) = cluster(|config| config.avoids_sick_members = false);
    write_with_slow_logs(&mut world, followers[0], &[leader], 8);
    assert!(world.leader() == Some(leader) && sickness(&mut world, leader).is_some());

    let (mut world, leader, _) = cluster(|_| {});
    let all = world.ids();
    write_with_slow_logs(&mut world, leader, &all, 8);
    assert!(world.leader() == Some(leader) && all.iter().all(|id| sickness(&mut world, *id).is_none()));
}

#[test]
fn handover_heals_one_cut_link() {
    let (mut world, leader, followers) = cluster(|_| {});
    cut_link(&mut world, leader, followers[0]);
    world.ticks(45);
    assert_eq!(sickness(&mut world, followers[0]), Some(Sickness::NoLeader));
    world.ticks(35);
    assert_eq!(world.leader(), Some(followers[1]));

    let term = world.node(leader).replica.term();
    world.ticks(600);
    for id in world.ids() {
        world.must_put(id, "k", "v");
        assert_eq!((sickness(&mut world, id), world.node(id).replica.term()), (None, term));
    }
}

#[test]
fn pause_of_a_second_and_a_dead_member_change_nothing() {
    let (mut world, leader, followers) = cluster(|_| {});
    let paused = world.nodes.get_mut(&followers[0]).unwrap().running.take();
    world.ticks(10);
    world.nodes.get_mut(&followers[0]).unwrap().running = paused;
    for tick in 0..200 {
        if tick == 100 {
            world.crash(followers[1]);
        }
        world.tick();
        let found = [leader, followers[0]].map(|id| sickness(&mut world, id));
        assert_eq!((world.leader(), found), (Some(leader), [None, None]), "tick {tick}");
    }
}

#[test]
fn dead_follower_causes_no_handover_whenever_the_periods_start() {
    for case in 0..54 {
        let mut world = World::new(3, case as u64, |_| {});
        world.elect();
        for (id, offset) in world.ids().into_iter().zip([case % 3, case / 3 % 3, case / 9 % 3]) {
            world.crash(id);
            world.ticks(1 + 4 * offset);
            world.restart(id);
        }
        let leader = world.elect();
        world.ticks(60 + case % 10);
        let followers: Vec<u64> = world.ids().into_iter().filter(|id| *id != leader).collect();
        world.crash(followers[case % 2]);
        world.ticks(80);
        assert_eq!(world.node(leader).replica.condition().handover, None, "case {case}");
    }
}

#[test]
fn member_that_is_cut_off_keeps_the_last_evidence_of_its_peers() {
    let (mut world, leader, followers) = cluster(|_| {});
    world.feed(leader, Input::Clients(vec![7, 8]));
    world.feed(followers[1], Input::Clients(vec![9]));
    world.ticks(25);
    world.feed(leader, Input::Clients(vec![7]));
    world.ticks(25);
    assert!(
        world
            .node(followers[0])
            .replica
            .condition()
            .clients_elsewhere
            .is_empty()
    );

    world.cut.insert(followers[0]);
    world.ticks(300);
    let condition = world.node(followers[0]).replica.condition();
    assert_eq!(
        (condition.sickness, &condition.clients_elsewhere),
        (Some(Sickness::CutOff), &[7, 9].into())
    );
}

#[test]
fn nobody_sends_clients_away_after_a_partition_of_all() {
    let (mut world, ..) = cluster(|_| {});
    for id in world.ids() {
        world.feed(id, Input::Clients(vec![7]));
    }
    world.ticks(25);
    world.cut.extend(world.ids());
    world.ticks(100);
    for id in world.ids() {
        assert_eq!(sickness(&mut world, id), Some(Sickness::CutOff));
    }

    world.cut.clear();
    world.ticks(30);
    for id in world.ids() {
        let condition = world.node(id).replica.condition();
        assert_eq!((condition.sickness, condition.clients_elsewhere.len()), (None, 0));
    }
}

#[test]
fn sick_member_that_misses_reports_keeps_sending_clients_to_its_leader() {
    let (mut world, leader, followers) = cluster(|_| {});
    world.feed(leader, Input::Clients(vec![7]));
    write_with_slow_logs(&mut world, leader, &followers[..1], 8);

    // Heartbeats have a stream of their own.
    world.drops = |message| MessageType::try_from(message.r#type).is_err();
    world.ticks(60);
    let condition = world.node(followers[0]).replica.condition();
    assert!(condition.sickness.is_some() && condition.clients_elsewhere == [7].into());
    world.ticks(60);
    assert_eq!(sickness(&mut world, followers[0]), None);
}

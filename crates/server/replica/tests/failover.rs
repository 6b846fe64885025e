//! Writes during a leader change, and the replacement of a leader that is gone.

use std::time::Duration;

use crate::world::World;
use proto::raftpb::{ConfChangeType, Message, MessageType};
use replica::{Config, Input, Proposal};

/// Ticks of an election timeout.
const TIMEOUT: usize = 10;

fn defaults(_: &mut Config) {}

/// Returns the leader and its followers.
fn elect(world: &mut World) -> (u64, Vec<u64>) {
    let leader = world.elect();
    (leader, world.ids().into_iter().filter(|id| *id != leader).collect())
}

fn report_gone(world: &mut World, observers: &[u64], gone: u64) {
    for id in observers {
        world.feed(*id, Input::PeerGone(gone));
    }
    world.pump();
}

/// How often the key `k` was written.
fn version(world: &mut World, at: u64) -> i64 {
    let view = world.node(at).replica.state().reader().view();
    view.get(b"k").unwrap().map_or(0, |kv| kv.version)
}

#[test]
fn retries_lost_writes_in_order() {
    let mut world = World::new(3, 1, defaults);
    let (leader, followers) = elect(&mut world);
    let at = followers[0];
    world.crash(leader);
    let lost = world.propose_put(at, "k", "lost");
    report_gone(&mut world, &[at], leader);
    let held = world.propose_put(at, "k", "held");
    report_gone(&mut world, &followers, leader);
    assert!([lost, held].iter().all(|id| world.node(at).results[id].is_ok()));
    assert_eq!(world.get(at, "k").unwrap(), "held");
    assert_eq!(version(&mut world, at), 2);
}

#[test]
fn does_not_retry_a_write_that_the_next_leader_commits() {
    let mut world = World::new(3, 1, defaults);
    let (leader, followers) = elect(&mut world);
    world.drops = |message| message.r#type() == MessageType::MsgAppResp;
    assert!(world.put(followers[0], "k", "v").is_none());
    world.crash(leader);
    world.drops = |_| false;
    world.elect();
    assert_eq!(version(&mut world, followers[0]), 1);
}

#[test]
fn deposed_leader_retries_its_own_writes() {
    let mut world = World::new(3, 1, defaults);
    let leader = world.elect();
    world.cut.insert(leader);
    let id = world.propose_put(leader, "k", "v");
    world.elect();
    world.cut.clear();
    world.ticks(3);
    assert!(world.node(leader).results[&id].is_ok());
    assert_eq!(version(&mut world, leader), 1);
}

#[test]
fn drops_a_proposal_that_arrives_after_its_term() {
    let mut world = World::new(3, 1, defaults);
    let (leader, followers) = elect(&mut world);
    world.propose_put(followers[0], "k", "v");
    let delayed = world.queue.pop_back().unwrap();
    for next in [followers[1], leader] {
        world.feed(leader, Input::TransferLeader(next));
        assert_eq!(world.elect(), next);
        world.feed(leader, Input::Message(delayed.clone()));
        world.ticks(2);
        assert_eq!(version(&mut world, leader), 1);
    }
}

#[test]
fn does_not_retry_a_write_sent_to_an_upstream_leader() {
    let mut world = World::new(3, 1, defaults);
    world.rewrites = |message| message.vote = 0;
    let (leader, followers) = elect(&mut world);
    let id = world.propose_put(followers[0], "k", "v");
    let delayed = world.queue.pop_back().unwrap();
    assert_eq!((delayed.r#type(), delayed.term), (MessageType::MsgProp, 0));
    world.feed(leader, Input::TransferLeader(followers[1]));
    world.ticks(2 * TIMEOUT);
    assert_eq!(world.node(followers[0]).unknown, [id]);
    world.feed(leader, Input::Message(delayed));
    world.pump();
    assert_eq!(version(&mut world, leader), 1);
}

#[test]
fn does_not_retry_a_write_that_a_snapshot_may_contain() {
    let mut world = World::new(3, 1, |config| {
        (config.memory_interval, config.catch_up_entries) = (5, 2)
    });
    let (leader, followers) = elect(&mut world);
    let at = followers[0];
    let id = world.propose_put(at, "k", "v");
    let proposal = world.queue.pop_back().unwrap();
    world.cut.insert(at);
    world.feed(leader, Input::Message(proposal));
    for _ in 0..20 {
        world.must_put(leader, "other", "v");
    }
    world.cut.clear();
    world.ticks(3);
    assert_eq!(world.node(at).restored, 1);
    world.feed(leader, Input::TransferLeader(followers[1]));
    world.ticks(2 * TIMEOUT);
    assert_eq!(version(&mut world, at), 1);
    assert_eq!(world.node(at).unknown, [id]);
}

#[test]
fn replaces_a_dead_leader_in_one_term_without_a_tick() {
    for size in [3, 5] {
        // Any follower may lag, and followers notice the exit alone or in groups.
        for (lagging, group) in (0..size).flat_map(|lagging| (1..size).map(move |group| (lagging, group))) {
            let mut world = World::new(size, 1, defaults);
            let (leader, followers) = elect(&mut world);
            let term = world.node(leader).replica.term();
            world.cut.extend(followers.get(lagging));
            world.must_put(leader, "k", "v");
            world.crash(leader);
            world.cut.clear();
            for observers in followers.chunks(group) {
                report_gone(&mut world, observers, leader);
            }
            let elected_in = world.leader().map(|next| world.node(next).replica.term());
            assert_eq!(
                elected_in,
                Some(term + 1),
                "size {size}, lagging {lagging}, group {group}"
            );
        }
    }
}

/// Five members, whose leader has exited. Two of the others are candidates in one term, and their requests are returned.
fn two_candidates(unaware: usize) -> (World, Vec<u64>, Vec<Message>) {
    let mut world = World::new(5, 1, defaults);
    let (leader, followers) = elect(&mut world);
    world.crash(leader);
    world.drops = |_| true;
    report_gone(&mut world, &followers[..4 - unaware], leader);

    let (term, mut requests) = (world.node(followers[0]).replica.term() + 1, Vec::new());
    for &to in &followers[..2] {
        for &from in followers.iter().filter(|from| **from != to).take(2) {
            let granted = Message {
                r#type: MessageType::MsgPreVoteResp as i32,
                from,
                to,
                term,
                ..Message::default()
            };
            world.feed(to, Input::Message(granted));
        }
        world.persist(to);
        requests.extend(world.queue.drain(..));
    }
    assert_eq!(requests.len(), 8);
    world.drops = |_| false;
    (world, followers, requests)
}

#[test]
fn split_vote_is_repeated_without_a_tick() {
    let (mut world, followers, mut requests) = two_candidates(0);
    let term = world.node(followers[0]).replica.term();
    let is_first = |m: &Message| [(followers[0], followers[2]), (followers[1], followers[3])].contains(&(m.from, m.to));
    requests.sort_by_key(|request| !is_first(request));
    world.queue.extend(requests);
    world.pump();
    let leader = world.leader().expect("a leader");
    assert_eq!(world.node(leader).replica.term(), term + 1);
}

#[test]
fn loser_does_not_disturb_the_winner() {
    let (mut world, followers, requests) = two_candidates(0);
    let term = world.node(followers[0]).replica.term();
    world.queue.extend(requests);
    world.pump();
    assert_eq!(world.leader(), Some(followers[0]));
    assert_eq!(world.node(followers[0]).replica.term(), term);
}

#[test]
fn voter_that_notices_the_exit_late_is_asked_again() {
    let (mut world, followers, requests) = two_candidates(1);
    world.queue.extend(requests);
    world.pump();
    assert_eq!(world.leader(), None);

    let gone = world.node(followers[3]).replica.leader();
    report_gone(&mut world, &followers[3..], gone);
    world.tick();
    assert!(world.leader().is_some());
}

#[test]
fn leader_that_has_returned_counts_as_a_voter() {
    let mut world = World::new(2, 1, defaults);
    let (leader, followers) = elect(&mut world);
    let term = world.node(leader).replica.term();
    world.crash(leader);
    world.restart(leader);
    report_gone(&mut world, &followers, leader);
    let next = world.elect();
    assert_eq!(world.node(next).replica.term(), term + 1);
}

#[test]
fn minority_does_not_depose_a_healthy_leader() {
    let configurations: [fn(&mut Config); 2] = [defaults, |config| config.pre_vote = false];
    for (size, configure) in [3, 5].into_iter().flat_map(|size| configurations.map(|c| (size, c))) {
        let mut world = World::new(size, 1, configure);
        let (leader, followers) = elect(&mut world);
        let term = world.node(leader).replica.term();
        for _ in 0..3 * TIMEOUT {
            report_gone(&mut world, &followers[..size / 2], leader);
            world.tick();
        }
        assert_eq!(world.leader(), Some(leader));
        assert_eq!(world.node(leader).replica.term(), term);
    }
}

#[test]
fn replaces_a_removed_leader_before_the_election_timeout() {
    let mut world = World::new(3, 1, defaults);
    let (leader, followers) = elect(&mut world);
    let kind = ConfChangeType::ConfChangeRemoveNode;
    world.change(followers[0], kind, leader, String::new()).unwrap();
    assert!(world.leader().is_some());
}

#[test]
fn does_not_retry_a_cancelled_write() {
    for through_leader in [true, false] {
        let mut world = World::new(3, 1, defaults);
        let (leader, followers) = elect(&mut world);
        let at = if through_leader { leader } else { followers[0] };
        world.cut.insert(leader);
        let id = world.propose_put(at, "k", "old");
        world.feed(at, Input::Cancel(id));
        let next = world.elect();
        world.must_put(next, "k", "new");
        world.cut.clear();
        world.ticks(TIMEOUT);
        assert_eq!(world.get(at, "k").unwrap(), "new");
    }
}

#[test]
fn does_not_send_a_write_after_its_deadline_or_cancellation() {
    let mut world = World::new(3, 1, defaults);
    let (_, followers) = elect(&mut world);
    let at = followers[0];
    world.cut.insert(at);
    world.ticks(2 * TIMEOUT);
    let [late, cancelled, awaited] = ["late", "cancelled", "awaited"].map(|key| world.put_proposal(at, key, "v"));
    let cancel = Input::Cancel(cancelled.id);
    let deadline = Some(world.now + Duration::from_millis(50));
    for proposal in [Proposal { deadline, ..late }, cancelled, awaited] {
        world.feed(at, Input::Propose(proposal));
    }
    world.feed(at, cancel);
    world.cut.clear();
    world.ticks(TIMEOUT);
    let stored = ["late", "cancelled", "awaited"].map(|key| world.get(at, key).is_some());
    assert_eq!(stored, [false, false, true]);
}

#[test]
fn does_not_retry_a_write_that_nobody_awaits() {
    let mut world = World::new(3, 1, defaults);
    let leader = world.elect();
    world.cut.insert(leader);
    let mut proposal = world.put_proposal(leader, "k", "v");
    proposal.is_awaited = false;
    world.feed(leader, Input::Propose(proposal));
    world.elect();
    world.cut.clear();
    world.ticks(TIMEOUT);
    assert_eq!(version(&mut world, leader), 0);
}

#[test]
fn does_not_keep_a_forwarded_write_for_a_later_leader() {
    let mut world = World::new(3, 1, defaults);
    world.rewrites = |message| message.vote = 0;
    let (leader, followers) = elect(&mut world);
    world.propose_put(followers[0], "k", "v");
    let forwarded = world.queue.pop_back().unwrap();
    world.cut.insert(leader);
    world.ticks(3 * TIMEOUT);
    world.feed(leader, Input::Message(forwarded));
    world.ticks(2);
    world.cut.clear();
    world.ticks(TIMEOUT);
    assert_eq!(version(&mut world, leader), 0);
}

#[test]
fn reads_cancellations_before_it_proposes_after_a_long_pause() {
    let mut world = World::new(3, 1, defaults);
    let (_, followers) = elect(&mut world);
    let at = followers[0];
    let paused = world.nodes.get_mut(&at).unwrap().running.take();
    world.ticks(2 * TIMEOUT);
    world.nodes.get_mut(&at).unwrap().running = paused;
    world.feed(at, Input::Tick);
    let id = world.propose_put(at, "k", "v");
    world.pump();
    world.feed(at, Input::Cancel(id));
    world.ticks(2);
    assert_eq!(version(&mut world, at), 0);
    world.must_put(at, "k", "v");
}

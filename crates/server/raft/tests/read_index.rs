//! Linearizable reads: etcd raft's test cases, and the schedules in which etcd served stale reads (issue 20418).

use crate::network::{Network, kind, storage};
use bytes::Bytes;
use proto::raftpb::{ConfChange, ConfChangeType, Entry, HardState, Message, MessageType};
use raft::{ReadOnlyOption, StateType};

const HEARTBEAT: MessageType = MessageType::MsgHeartbeat;
const HEARTBEAT_RESP: MessageType = MessageType::MsgHeartbeatResp;

fn three_members() -> Network {
    Network::new(&[1, 2, 3], &[], |_| {})
}

/// Writes and then reads at each of `readers` in turn, and expects the commit index of the leader.
fn assert_reads_see_all_writes(mut group: Network, readers: &[u64]) {
    group.elect(1);
    for (i, &reader) in readers.iter().enumerate() {
        for _ in 0..10 {
            group.propose(1, "x");
        }
        let context = format!("ctx{i}");
        group.read(reader, &context);
        group.settle();
        let read = group.reads.get_mut(&reader).unwrap().pop().expect("a completed read");
        assert_eq!(read.request_ctx, context);
        assert_eq!(read.index, group.node(1).committed());
        assert!(group.reads[&reader].is_empty());
    }
}

#[test]
fn every_member_serves_reads() {
    assert_reads_see_all_writes(three_members(), &[1, 2, 3, 1, 2, 3]);
}

#[test]
fn learners_can_read() {
    assert_reads_see_all_writes(Network::new(&[1], &[2], |_| {}), &[1, 2, 1, 2]);
    assert_reads_see_all_writes(Network::new(&[1, 2], &[3], |_| {}), &[1, 2, 3]);
}

#[test]
fn lease_based_reads_need_no_heartbeats() {
    let lease = |config: &mut raft::Config| {
        config.check_quorum = true;
        config.read_only_option = ReadOnlyOption::LeaseBased;
    };
    assert_reads_see_all_writes(Network::new(&[1, 2, 3], &[], lease), &[1, 2, 3, 1, 2, 3]);
    let mut group = Network::new(&[1, 2, 3], &[], lease);
    group.elect(1);
    group.read(1, "a");
    group.handle_ready();
    assert!(group.queue.is_empty(), "no heartbeats should be sent");
    assert_eq!(group.reads[&1].len(), 1);
}

fn with_confirming_readers(voters: &[u64], learners: &[u64]) -> Network {
    let mut group = Network::new(voters, learners, |config| config.reader_confirms_leader = true);
    group.elect(1);
    group
}

#[test]
fn a_read_needs_no_heartbeats_if_reader_and_leader_are_a_quorum() {
    let cases: [(&[u64], &[u64], u64, bool); 5] = [
        (&[1, 2, 3], &[], 2, true),
        (&[1, 2], &[], 2, true),
        (&[1, 2, 3], &[], 1, false),
        (&[1, 2, 3], &[4], 4, false),
        (&[1, 2, 3, 4], &[], 2, false),
    ];
    for (voters, learners, reader, is_served) in cases {
        let mut group = with_confirming_readers(voters, learners);
        group.propose(1, "x");
        group.read(reader, "A");
        group.handle_ready();
        while let Some(message) = group.queue.pop_front() {
            if kind(&message) != HEARTBEAT {
                group.deliver(message);
            }
            group.handle_ready();
        }
        let indexes: Vec<u64> = group.reads[&reader].iter().map(|read| read.index).collect();
        let expected = Vec::from_iter(is_served.then(|| group.node(1).committed()));
        assert_eq!(indexes, expected, "{reader} of {voters:?} and {learners:?}");
    }
}

#[test]
fn a_reader_does_not_confirm_a_replaced_leader() {
    let mut group = with_confirming_readers(&[1, 2, 3], &[]);
    group.isolate(1);
    group.elect(3);
    group.propose(3, "x");
    group.heal();
    assert_eq!(group.node(1).state(), StateType::Leader, "it knows of no other");
    group.read(2, "A");
    group.handle_ready();
    let request = group.queue.pop_front().expect("a request to the leader");
    group.deliver(Message { to: 1, ..request });
    group.handle_ready();
    let response = group.queue.pop_front().expect("a response");
    assert_eq!(kind(&response), MessageType::MsgReadIndexResp);
    assert!(response.index < group.node(3).committed());
    group.deliver(response);
    group.handle_ready();
    assert!(group.reads[&2].is_empty());
}

#[test]
fn new_leader_delays_reads_until_its_first_commit() {
    let mut group = Network::new(&[], &[], |_| {});
    // Member 1 does not know that entry 3 is committed.
    for (id, commit) in [(1, 2), (2, 3), (3, 3)] {
        let mut storage = storage(&[1, 2, 3], &[]);
        storage
            .append(&[2, 3].map(|index| Entry {
                term: 1,
                index,
                ..Entry::default()
            }))
            .unwrap();
        storage.set_hard_state(HardState {
            term: 1,
            vote: 0,
            commit,
        });
        group.add(id, storage, |config| config.applied = commit);
    }
    group.node(1).campaign().unwrap();
    for _ in 0..5 {
        group.drop_messages(|message| kind(message) == MessageType::MsgApp);
        let Some(message) = group.queue.pop_front() else { break };
        group.deliver(message);
        while let Some(message) = group.queue.pop_front() {
            group.deliver(message);
        }
    }
    assert_eq!(group.node(1).state(), StateType::Leader);
    group.read(1, "early");
    group.handle_ready();
    assert!(
        group.queue.is_empty() && group.reads[&1].is_empty(),
        "the read must wait"
    );

    group.tick(1, 1);
    group.settle();
    let committed = group.node(1).committed();
    assert_eq!(committed, 4, "the empty entry of the new term");
    let read = group.reads.get_mut(&1).unwrap().pop().expect("the delayed read");
    assert_eq!((read.index, &read.request_ctx[..]), (committed, &b"early"[..]));

    group.read(1, "late");
    group.settle();
    assert_eq!(group.reads[&1][0].index, committed);
}

#[test]
fn single_voter_delays_reads_until_its_first_commit() {
    let mut group = Network::new(&[1], &[], |config| config.async_storage_writes = true);
    let node = group.node(1);
    node.campaign().unwrap();
    // The vote is durable, but the first entry is not yet.
    let vote = node.ready().unwrap().messages.pop().unwrap();
    for response in vote.responses {
        node.step(response).unwrap();
    }
    assert_eq!(node.state(), StateType::Leader);
    node.read_index(Bytes::from_static(b"early")).unwrap();
    let ready = node.ready().unwrap();
    assert!(ready.read_states.is_empty());
    for message in ready.messages {
        node.storage_mut().append(&message.entries).unwrap();
        for response in message.responses {
            node.step(response).unwrap();
        }
    }
    let reads = node.ready().unwrap().read_states;
    assert_eq!((reads.len(), reads[0].index), (1, node.committed()));
}

#[test]
fn confirmed_reads_are_removed() {
    let mut group = Network::new(&[1, 2], &[], |_| {});
    group.elect(1);
    group.read(2, "ctx");
    group.settle();
    assert_eq!(group.reads[&2].len(), 1);
    group.tick(1, 1);
    group.handle_ready();
    let heartbeat = group.queue.iter().find(|message| kind(message) == HEARTBEAT).unwrap();
    assert!(heartbeat.context.is_empty(), "no read is left to confirm");
}

#[test]
fn previous_leader_forwards_reads_without_term() {
    let mut group = three_members();
    group.elect(1);
    group.read(2, "from 2");
    group.read(3, "from 3");
    group.hold(|message| kind(message) == MessageType::MsgReadIndex);
    let requests = std::mem::take(&mut group.held);
    assert_eq!(
        requests.iter().map(|m| (m.from, m.to, m.term)).collect::<Vec<_>>(),
        [(2, 1, 0), (3, 1, 0)]
    );

    group.elect(3);
    for request in requests {
        group.deliver(request);
    }
    group.handle_ready();
    let forwarded: Vec<(u64, u64, u64)> = group.queue.iter().map(|m| (m.from, m.to, m.term)).collect();
    assert_eq!(forwarded, [(2, 3, 0), (3, 3, 0)]);
    group.settle();
    assert_eq!((group.reads[&2].len(), group.reads[&3].len()), (1, 1));
}

#[test]
fn configuration_change_can_confirm_reads() {
    let mut group = Network::new(&[1, 2], &[], |_| {});
    group.elect(1);
    let remove = ConfChange {
        r#type: ConfChangeType::ConfChangeRemoveNode as i32,
        node_id: 2,
        ..ConfChange::default()
    };
    group.node(1).propose_conf_change(remove).unwrap();
    group.read(1, "a");
    // Member 2 responds to appends but not to heartbeats.
    while let Some(message) = {
        group.handle_ready();
        group.queue.pop_front()
    } {
        if kind(&message) != HEARTBEAT {
            group.deliver(message);
        }
    }
    assert_eq!(group.node(1).conf_state().voters, [1]);
    assert_eq!(group.reads[&1].len(), 1, "the remaining voter confirms the read");
}

#[test]
fn joint_configuration_confirms_reads_by_both_majorities() {
    use proto::raftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeV2};
    let mut group = three_members();
    group.elect(1);
    let single = |kind: ConfChangeType, node_id| ConfChangeSingle {
        r#type: kind as i32,
        node_id,
    };
    let replace = ConfChangeV2 {
        transition: ConfChangeTransition::JointExplicit as i32,
        changes: vec![
            single(ConfChangeType::ConfChangeRemoveNode, 2),
            single(ConfChangeType::ConfChangeRemoveNode, 3),
        ],
        context: Bytes::new(),
    };
    group.node(1).propose_conf_change(replace).unwrap();
    group.settle();
    group.read(1, "a");
    group.handle_ready();
    assert!(group.reads[&1].is_empty(), "the outgoing majority has not confirmed it");
    group.settle();
    assert_eq!(group.reads[&1].len(), 1);
}

/// The origin of the second copy of a read request.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Duplicate {
    RetryWithSameContext,
    DuplicatedByNetwork,
    RetryWithFreshContext,
}

/// A late response to one read must not confirm a newer read, whatever their contexts.
fn assert_late_responses_confirm_nothing(duplicate: Duplicate) {
    let mut group = three_members();
    group.elect(1);
    let committed = group.node(1).committed();

    // 1. Member 2 requests a read. A second copy of the request and all responses to the first heartbeats stay in
    //    flight.
    group.read(2, "A");
    group.hold(|message| kind(message) == MessageType::MsgReadIndex);
    let request = group.held.pop().unwrap();
    let copy = match duplicate {
        Duplicate::DuplicatedByNetwork => request.clone(),
        Duplicate::RetryWithSameContext | Duplicate::RetryWithFreshContext => {
            let context = if duplicate == Duplicate::RetryWithSameContext {
                "A"
            } else {
                "A again"
            };
            group.read(2, context);
            group.hold(|message| kind(message) == MessageType::MsgReadIndex);
            group.held.pop().unwrap()
        }
    };
    group.deliver(request);
    group.handle_ready();
    let heartbeats: Vec<Message> = group.queue.drain(..).collect();
    assert_eq!(heartbeats.len(), 2);
    for heartbeat in heartbeats {
        group.deliver(heartbeat);
    }
    group.hold(|message| kind(message) == HEARTBEAT_RESP);
    assert_eq!(group.held.len(), 2);

    // 2. The next heartbeats correctly confirm A.
    group.tick(1, 1);
    group.settle();
    assert_eq!(group.reads[&2].len(), 1);
    assert_eq!(
        (group.reads[&2][0].index, &group.reads[&2][0].request_ctx[..]),
        (committed, &b"A"[..])
    );

    // 3. Member 1 is isolated and the others continue without it.
    group.isolate(1);
    group.elect(2);
    group.propose(2, "newer");
    let newer = group.node(2).committed();
    assert!(newer > committed);
    assert_eq!(
        group.node(1).state(),
        StateType::Leader,
        "it does not know the new leader"
    );

    // 4. Member 1 gets a read, which it cannot confirm.
    group.read(1, "B");
    group.settle();

    // 5. After the partition heals, the old messages arrive in order.
    group.heal();
    let late_responses = std::mem::take(&mut group.held);
    group.deliver(copy);
    for response in late_responses {
        group.deliver(response);
    }
    group.handle_ready();

    // 6. B must not be answered with the old commit index.
    for reads in group.reads.values() {
        for read in reads.iter().filter(|read| read.request_ctx == "B") {
            assert!(
                read.index >= newer,
                "{duplicate:?}: stale read: {} < {newer}",
                read.index
            );
        }
    }
    group.settle();
    for reads in group.reads.values() {
        assert!(reads.iter().all(|read| read.request_ctx != "B" || read.index >= newer));
    }
}

#[test]
fn late_responses_do_not_confirm_retry_with_same_context() {
    assert_late_responses_confirm_nothing(Duplicate::RetryWithSameContext);
}

#[test]
fn late_responses_do_not_confirm_duplicated_request() {
    assert_late_responses_confirm_nothing(Duplicate::DuplicatedByNetwork);
}

#[test]
fn late_responses_do_not_confirm_retry_with_new_context() {
    assert_late_responses_confirm_nothing(Duplicate::RetryWithFreshContext);
}

#[test]
fn ignores_responses_of_earlier_term() {
    let mut group = three_members();
    group.elect(1);
    group.read(1, "A");
    group.handle_ready();
    for heartbeat in std::mem::take(&mut group.queue) {
        group.deliver(heartbeat);
    }
    group.hold(|message| kind(message) == HEARTBEAT_RESP);
    let late_responses = std::mem::take(&mut group.held);
    group.elect(2);
    group.elect(1);
    group.read(1, "B");
    group.handle_ready();
    group.queue.clear();
    for response in late_responses {
        group.deliver(response);
    }
    group.handle_ready();
    assert!(
        group.reads[&1].is_empty(),
        "B has the same position as A had in the earlier term"
    );
}

#[test]
fn ignores_invalid_read_contexts() {
    let mut group = three_members();
    group.elect(1);
    group.read(1, "A");
    group.handle_ready();
    let context = group
        .queue
        .iter()
        .find(|message| kind(message) == HEARTBEAT)
        .unwrap()
        .context
        .clone();
    group.queue.clear();
    let swapped: Vec<u8> = context.iter().rev().copied().collect();
    let mut invalid: Vec<Vec<u8>> = (0..8).map(|length| context[..length].to_vec()).collect();
    invalid.push([&context[..], &[0]].concat());
    invalid.push(swapped);
    invalid.push(2u64.to_le_bytes().to_vec());
    invalid.push(vec![0xff; 8]);
    let term = group.node(1).term();
    let response = |from, context: &[u8]| Message {
        r#type: HEARTBEAT_RESP as i32,
        from,
        to: 1,
        term,
        context: Bytes::copy_from_slice(context),
        ..Message::default()
    };
    for context in &invalid {
        for from in [2, 3] {
            group.deliver(response(from, context));
        }
        group.handle_ready();
        assert!(group.reads[&1].is_empty(), "{context:?}");
    }
    group.deliver(response(2, &context));
    group.handle_ready();
    assert_eq!(group.reads[&1].len(), 1, "the valid context confirms the read");
}

#[test]
fn followers_return_heartbeat_context_unchanged() {
    let mut group = three_members();
    group.elect(1);
    let term = group.node(1).term();
    for length in 0..20 {
        let context = Bytes::from(vec![0xa5; length]);
        let heartbeat = Message {
            r#type: HEARTBEAT as i32,
            from: 1,
            to: 2,
            term,
            context: context.clone(),
            ..Message::default()
        };
        group.deliver(heartbeat);
        group.handle_ready();
        let response = group.queue.pop_back().unwrap();
        assert_eq!((kind(&response), response.context), (HEARTBEAT_RESP, context));
    }
}

#[test]
fn leader_drops_reads_when_it_steps_down() {
    let mut group = three_members();
    group.elect(1);
    group.isolate(1);
    group.read(1, "A");
    group.settle();
    group.elect(2);
    group.heal();
    group.tick(2, 1);
    group.settle();
    assert_eq!(group.node(1).state(), StateType::Follower);
    group.elect(1);
    assert!(group.reads[&1].is_empty(), "the caller must retry");
}

//! The configuration of a node whose commit index or applied index is behind its log.
//!
//! Invariants:
//! - A candidate's configuration is at most one change behind its log, even if a torn write has lost the commit index.
//! - A snapshot's configuration is not changed by older entries that still wait to be applied.

use crate::network::{Network, storage};
use prost::Message as _;
use proto::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};
use raft::{MemoryStorage, StateType, Storage};

fn change(kind: ConfChangeType, node_id: u64) -> ConfChange {
    ConfChange {
        r#type: kind as i32,
        node_id,
        ..ConfChange::default()
    }
}

/// The voters 1 to 3 and the learner 4, followed by changes that the commit index does not cover.
fn storage_with(changes: &[ConfChange]) -> MemoryStorage {
    let entry = |(change, index): (&ConfChange, u64)| Entry {
        term: 1,
        index,
        r#type: EntryType::EntryConfChange as i32,
        data: change.encode_to_vec().into(),
    };
    let mut storage = storage(&[1, 2, 3], &[4]);
    let entries: Vec<Entry> = changes.iter().zip(2..).map(entry).collect();
    storage.append(&entries).unwrap();
    storage
}

#[test]
fn lost_commit_index_does_not_elect_a_second_leader() {
    let changes = [
        change(ConfChangeType::ConfChangeAddNode, 4),
        change(ConfChangeType::ConfChangeRemoveNode, 2),
    ];
    // The current voters are 1, 3 and 4, so 1 and 4 can commit without the others.
    let mut group = Network::new(&[1, 2, 3], &[4], |_| {});
    for id in 1..=4 {
        group.add(id, storage_with(&changes), |_| {});
    }
    group.isolate(1);
    group.isolate(4);
    for _ in 0..3 {
        group.node(3).campaign().unwrap();
        group.settle();
        assert_ne!(group.node(3).state(), StateType::Leader);
    }
    assert_eq!(group.node(3).committed(), 2, "the last change may be uncommitted");
    assert_eq!(group.node(3).conf_state().voters, [1, 2, 3, 4]);

    group.heal();
    group.elect(3);
    assert_eq!(group.node(3).conf_state().voters, [1, 3, 4]);
}

#[test]
fn one_uncommitted_change_does_not_delay_a_campaign() {
    let mut group = Network::new(&[1, 2, 3], &[4], |_| {});
    group.add(3, storage_with(&[change(ConfChangeType::ConfChangeAddNode, 4)]), |_| {});
    group.node(3).campaign().unwrap();
    assert_eq!(
        (group.node(3).state(), group.node(3).committed()),
        (StateType::Candidate, 1)
    );
}

#[test]
fn change_that_a_snapshot_has_overtaken_has_no_effect() {
    let addition = change(ConfChangeType::ConfChangeAddNode, 5);
    let mut group = Network::new(&[1, 2, 3], &[4], |_| {});
    group.add(3, storage_with(std::slice::from_ref(&addition)), |config| {
        config.async_storage_writes = true
    });
    let from_leader = |kind: MessageType| Message {
        r#type: kind as i32,
        from: 1,
        to: 3,
        term: 1,
        ..Message::default()
    };
    let node = group.node(3);
    let heartbeat = Message {
        commit: 2,
        ..from_leader(MessageType::MsgHeartbeat)
    };
    node.step_peer(heartbeat).unwrap();
    assert_eq!(node.ready().unwrap().committed_entries.len(), 1);

    // The new voter is removed again, and a snapshot arrives before its addition is applied.
    let mut snapshot = storage(&[1, 2, 3], &[4]).snapshot().unwrap();
    snapshot.metadata.as_mut().unwrap().index = 10;
    let message = Message {
        snapshot: Some(snapshot),
        ..from_leader(MessageType::MsgSnap)
    };
    node.step_peer(message).unwrap();
    node.apply_conf_change(addition).unwrap();
    assert_eq!(node.conf_state().voters, [1, 2, 3]);
}

//! Invalid messages and inconsistent storage are rejected with a descriptive error. etcd raft panics in most of these
//! cases.

use crate::network::{Network, config, kind, storage};
use bytes::Bytes;
use proto::raftpb::{
    ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, HardState, Message,
    MessageType, Snapshot, SnapshotMetadata,
};
use raft::confchange::ConfChangeError;
use raft::{
    Config, Error, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, MemoryStorage, RawNode, StateType, Storage, StorageError,
};

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        term,
        index,
        ..Entry::default()
    }
}

fn message(kind: MessageType, from: u64, term: u64) -> Message {
    Message {
        r#type: kind as i32,
        from,
        to: 2,
        term,
        ..Message::default()
    }
}

/// A group with leader 1 and a few committed entries. Member 2 receives the invalid messages.
fn group_with_entries() -> Network {
    let mut group = Network::new(&[1, 2, 3], &[], |_| {});
    group.elect(1);
    for data in ["a", "b", "c"] {
        group.propose(1, data);
    }
    group
}

/// Steps a message into member 2 and expects that it is rejected as invalid and changes nothing.
fn expect_rejection(group: &mut Network, message: Message) -> String {
    let node = group.node(2);
    let before = (node.basic_status(), node.last_index(), node.has_ready());
    let error = node.step(message.clone()).expect_err(&format!("{message:?}"));
    assert!(
        matches!(error, Error::InvalidMessage { .. }) && !error.is_fatal(),
        "{error}"
    );
    assert_eq!((node.basic_status(), node.last_index(), node.has_ready()), before);
    error.to_string()
}

#[test]
fn rejects_local_messages_from_peers() {
    let mut group = group_with_entries();
    for kind in [
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgUnreachable,
        MessageType::MsgSnapStatus,
        MessageType::MsgCheckQuorum,
        MessageType::MsgStorageAppend,
        MessageType::MsgStorageAppendResp,
        MessageType::MsgStorageApply,
        MessageType::MsgStorageApplyResp,
    ] {
        for from in [0, 1, 9] {
            assert_eq!(group.node(2).step(message(kind, from, 100)), Err(Error::StepLocalMsg));
        }
    }
    assert_eq!(group.node(2).leader(), 1);
}

#[test]
fn rejects_responses_of_non_members() {
    let mut group = group_with_entries();
    for kind in [
        MessageType::MsgAppResp,
        MessageType::MsgVoteResp,
        MessageType::MsgHeartbeatResp,
        MessageType::MsgReadIndexResp,
        MessageType::MsgPreVoteResp,
    ] {
        assert_eq!(group.node(2).step(message(kind, 9, 100)), Err(Error::StepPeerNotFound));
    }
    assert_eq!(group.node(2).leader(), 1, "the higher term was ignored");
}

#[test]
fn rejects_reserved_ids() {
    let mut group = group_with_entries();
    let term = group.node(2).term();
    for from in [0, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD] {
        for kind in [
            MessageType::MsgApp,
            MessageType::MsgVote,
            MessageType::MsgProp,
            MessageType::MsgHeartbeat,
        ] {
            expect_rejection(&mut group, message(kind, from, term + 1));
        }
    }
    for id in [0, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD] {
        let error = RawNode::new(
            Config {
                id,
                ..Config::default()
            },
            MemoryStorage::new(),
        )
        .err()
        .unwrap();
        assert!(matches!(error, Error::InvalidConfig { field: "id", .. }), "{error}");
    }
}

#[test]
fn rejects_messages_with_invalid_header() {
    let mut group = group_with_entries();
    let term = group.node(2).term();
    assert!(expect_rejection(&mut group, message(MessageType::MsgApp, 1, 0)).contains("no term"));
    let misdirected = Message {
        to: 3,
        ..message(MessageType::MsgHeartbeat, 1, term)
    };
    assert!(expect_rejection(&mut group, misdirected).contains("addressed to 3"));
    assert!(
        expect_rejection(&mut group, message(MessageType::MsgHeartbeat, 2, term)).contains("the sender is this member")
    );
    let unknown = Message {
        r#type: 24,
        ..message(MessageType::MsgApp, 1, term)
    };
    assert!(expect_rejection(&mut group, unknown).contains("type 24"));
}

#[test]
fn rejects_inconsistent_appends() {
    let mut group = group_with_entries();
    let term = group.node(2).term();
    let last = group.node(2).last_index();
    let append = |entries: &[Entry]| Message {
        index: last,
        log_term: term,
        entries: entries.to_vec(),
        ..message(MessageType::MsgApp, 1, term)
    };
    for entries in [
        &[entry(term, last + 2)][..],
        &[entry(term, last + 1), entry(term, last + 3)],
        &[entry(term, last + 1), entry(term, last + 1)],
        &[entry(term - 1, last + 1)],
        &[entry(term + 1, last + 1)],
        &[entry(0, last + 1)],
    ] {
        expect_rejection(&mut group, append(entries));
    }
    let overflow = Message {
        index: u64::MAX,
        ..append(&[entry(term, 0)])
    };
    expect_rejection(&mut group, overflow);
}

#[test]
fn rejects_malformed_proposals() {
    let mut group = group_with_entries();
    let proposal = |entries: Vec<Entry>| Message {
        entries,
        to: 1,
        ..message(MessageType::MsgProp, 2, 0)
    };
    let of_type = |kind: i32, data: &'static [u8]| Entry {
        r#type: kind,
        data: data.into(),
        ..Entry::default()
    };
    for entries in [
        vec![],
        vec![of_type(EntryType::EntryConfChange as i32, b"\xff\xff")],
        vec![of_type(EntryType::EntryConfChangeV2 as i32, b"\x08")],
        vec![of_type(7, b"")],
    ] {
        let last = group.node(1).last_index();
        let error = group.node(1).step(proposal(entries)).unwrap_err();
        assert!(matches!(error, Error::InvalidMessage { .. }), "{error}");
        assert_eq!(group.node(1).last_index(), last);
    }
    let empty_read = Message {
        to: 1,
        ..message(MessageType::MsgReadIndex, 2, 0)
    };
    assert!(matches!(
        group.node(1).step(empty_read),
        Err(Error::InvalidMessage { .. })
    ));
}

#[test]
fn rejects_acknowledgement_beyond_leader_log() {
    let mut group = group_with_entries();
    let (term, last) = (group.node(1).term(), group.node(1).last_index());
    let beyond = Message {
        to: 1,
        index: last + 1,
        ..message(MessageType::MsgAppResp, 2, term)
    };
    assert!(matches!(group.node(1).step(beyond), Err(Error::InvalidMessage { .. })));
    let rejection = Message {
        to: 1,
        index: last,
        reject: true,
        reject_hint: u64::MAX,
        log_term: u64::MAX,
        ..message(MessageType::MsgAppResp, 2, term)
    };
    group.node(1).step(rejection).unwrap();
    for (_, progress) in group.node(1).progress() {
        assert!(progress.matched < progress.next);
    }
    group.settle();
    group.propose(1, "d");
    assert_eq!(group.applied_texts(2), ["a", "b", "c", "d"]);
}

/// The disk of this member was wiped but it kept its id, so the leader still remembers its acknowledgements.
#[test]
fn commit_beyond_log_is_fatal() {
    let mut group = group_with_entries();
    let (term, commit) = (group.node(1).term(), group.node(1).committed());
    group.add(2, storage(&[1, 2, 3], &[]), |_| {});
    let heartbeat = Message {
        commit,
        ..message(MessageType::MsgHeartbeat, 1, term)
    };
    let error = group.node(2).step(heartbeat).unwrap_err();
    assert_eq!(error, Error::CommitBeyondLog { commit, last_index: 1 });
    assert!(error.is_fatal());
    assert!(
        error
            .to_string()
            .contains(&format!("commit index {commit} is beyond the last log index 1"))
    );
    assert_eq!(group.node(2).committed(), 1, "nothing was committed");
}

#[test]
fn committed_entries_are_never_replaced() {
    let mut group = group_with_entries();
    let (term, committed) = (group.node(2).term(), group.node(2).committed());
    let stored = |group: &mut Network| {
        let storage = group.node(2).storage();
        storage
            .entries(storage.first_index(), storage.last_index() + 1, u64::MAX)
            .unwrap()
    };
    let before = stored(&mut group);
    // A later leader with a conflicting history.
    let other_history = Message {
        index: committed - 1,
        log_term: term,
        entries: vec![entry(term + 1, committed)],
        ..message(MessageType::MsgApp, 3, term + 1)
    };
    group.node(2).step(other_history).unwrap();
    group.handle_ready();
    let reply = group.queue.pop_back().unwrap();
    assert_eq!(
        (kind(&reply), reply.index, reply.reject),
        (MessageType::MsgAppResp, committed, false)
    );
    assert_eq!(stored(&mut group), before);
    // Uncommitted entries may be replaced.
    for leader in [1, 3] {
        let tail = Message {
            index: committed,
            log_term: term,
            entries: vec![entry(term + leader, committed + 1)],
            ..message(MessageType::MsgApp, leader, term + leader)
        };
        group.node(2).step(tail).unwrap();
        group.handle_ready();
        assert_eq!(stored(&mut group).last().unwrap().term, term + leader);
    }
    assert_eq!(group.node(2).last_index(), committed + 1);
}

#[test]
fn invalid_snapshot_changes_nothing() {
    let mut group = group_with_entries();
    let (term, last) = (group.node(2).term(), group.node(2).last_index());
    let snapshot = |conf_state: ConfState| Message {
        snapshot: Some(Snapshot {
            data: Bytes::new(),
            metadata: Some(SnapshotMetadata {
                index: last + 10,
                term,
                conf_state: Some(conf_state),
            }),
        }),
        ..message(MessageType::MsgSnap, 1, term)
    };
    // A member that is both learner and voter, and a configuration without voters.
    for conf_state in [
        ConfState {
            voters: vec![1, 2],
            learners: vec![2],
            ..ConfState::default()
        },
        ConfState {
            learners: vec![2],
            ..ConfState::default()
        },
    ] {
        expect_rejection(&mut group, snapshot(conf_state));
    }
    // A snapshot without this member, and empty ones: acknowledged at the current commit index.
    for m in [
        snapshot(ConfState {
            voters: vec![1, 3],
            ..ConfState::default()
        }),
        message(MessageType::MsgSnap, 1, term),
        Message {
            snapshot: Some(Snapshot::default()),
            ..message(MessageType::MsgSnap, 1, term)
        },
    ] {
        group.node(2).step(m).unwrap();
        group.handle_ready();
        let reply = group.queue.pop_back().unwrap();
        assert_eq!(
            (kind(&reply), reply.index),
            (MessageType::MsgAppResp, group.node(2).committed())
        );
    }
    assert_eq!(group.node(2).last_index(), last);
    assert_eq!(group.node(2).conf_state().voters, [1, 2, 3]);
    // Older peers send an empty snapshot with other messages, which is harmless.
    let heartbeat = Message {
        snapshot: Some(Snapshot::default()),
        ..message(MessageType::MsgHeartbeat, 1, term)
    };
    group.node(2).step(heartbeat).unwrap();
}

#[test]
fn start_rejects_hard_state_outside_the_log() {
    let start = |commit| {
        let mut stored = storage(&[1, 2, 3], &[]);
        stored.append(&[entry(1, 2), entry(1, 3)]).unwrap();
        stored.set_hard_state(HardState {
            term: 1,
            vote: 0,
            commit,
        });
        RawNode::new(config(1), stored).map(|node| node.committed())
    };
    assert_eq!(start(3), Ok(3));
    assert_eq!(
        start(4),
        Err(Error::HardStateOutOfRange {
            commit: 4,
            first: 1,
            last: 3
        })
    );
    assert_eq!(
        start(0),
        Err(Error::HardStateOutOfRange {
            commit: 0,
            first: 1,
            last: 3
        })
    );

    let stored = storage(&[1, 2, 3], &[]);
    let ahead = RawNode::new(
        Config {
            applied: 2,
            ..config(1)
        },
        stored,
    )
    .err();
    assert_eq!(
        ahead,
        Some(Error::AppliedOutOfRange {
            index: 2,
            applied: 1,
            committed: 1
        })
    );
}

#[test]
fn rejects_invalid_configuration_changes() {
    let mut group = group_with_entries();
    let change = |kind: i32, node_id| ConfChange {
        r#type: kind,
        node_id,
        ..ConfChange::default()
    };
    let remove = ConfChangeType::ConfChangeRemoveNode as i32;
    assert_eq!(
        group.node(2).apply_conf_change(change(9, 4)),
        Err(Error::ConfChange(ConfChangeError::UnknownType(9)))
    );
    assert_eq!(
        group.node(2).apply_conf_change(ConfChangeV2::default()),
        Err(Error::ConfChange(ConfChangeError::NotJoint))
    );
    let unknown = ConfChangeV2 {
        transition: 5,
        ..ConfChangeV2::default()
    };
    assert_eq!(
        group.node(2).apply_conf_change(unknown),
        Err(Error::ConfChange(ConfChangeError::UnknownTransition(5)))
    );
    assert_eq!(group.node(2).conf_state().voters, [1, 2, 3]);
    // Changes rejected by the application (id 0) or without effect.
    group.node(2).apply_conf_change(change(remove, 0)).unwrap();
    group.node(2).apply_conf_change(change(remove, 9)).unwrap();
    group
        .node(2)
        .apply_conf_change(change(ConfChangeType::ConfChangeUpdateNode as i32, 1))
        .unwrap();
    assert_eq!(group.node(2).conf_state().voters, [1, 2, 3]);

    let mut alone = Network::new(&[1], &[], |_| {});
    assert_eq!(
        alone.node(1).apply_conf_change(change(remove, 1)),
        Err(Error::ConfChange(ConfChangeError::NoVoters))
    );
    let joint = ConfChangeV2 {
        changes: [4, 5].map(|node_id| ConfChangeSingle { r#type: 0, node_id }).to_vec(),
        ..ConfChangeV2::default()
    };
    alone.node(1).apply_conf_change(joint).unwrap();
    assert_eq!(
        alone.node(1).apply_conf_change(change(0, 6)),
        Err(Error::ConfChange(ConfChangeError::SimpleInJoint))
    );
}

#[test]
fn rejects_calls_out_of_order() {
    let mut node = RawNode::new(config(1), storage(&[1], &[])).unwrap();
    node.campaign().unwrap();
    node.ready().unwrap();
    assert!(matches!(node.ready(), Err(Error::Misuse(_))));
    node.advance().unwrap();
    assert_eq!(node.state(), StateType::Leader);

    let asynchronous = Config {
        async_storage_writes: true,
        ..config(1)
    };
    let mut node = RawNode::new(asynchronous, storage(&[1], &[])).unwrap();
    assert!(matches!(node.advance(), Err(Error::Misuse(_))));
    // A storage thread reports an entry that was never committed.
    let applied = Message {
        r#type: MessageType::MsgStorageApplyResp as i32,
        from: LOCAL_APPLY_THREAD,
        entries: vec![entry(1, 9)],
        ..Message::default()
    };
    assert_eq!(
        node.step(applied),
        Err(Error::AppliedOutOfRange {
            index: 9,
            applied: 1,
            committed: 1
        })
    );
}

/// A storage that can fail and that records the largest number of entries read at once.
struct InstrumentedStorage {
    inner: MemoryStorage,
    broken: bool,
    largest_page: std::cell::Cell<usize>,
}

impl Storage for InstrumentedStorage {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.inner.initial_state()
    }
    fn entries(&self, lo: u64, hi: u64, max_size: u64) -> Result<Vec<Entry>, StorageError> {
        if self.broken {
            return Err(StorageError::Other("disk on fire".to_owned()));
        }
        let entries = self.inner.entries(lo, hi, max_size)?;
        self.largest_page.set(self.largest_page.get().max(entries.len()));
        Ok(entries)
    }
    fn term(&self, index: u64) -> Result<u64, StorageError> {
        self.inner.term(index)
    }
    fn first_index(&self) -> u64 {
        self.inner.first_index()
    }
    fn last_index(&self) -> u64 {
        self.inner.last_index()
    }
    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        self.inner.snapshot()
    }
}

/// Many committed but unapplied entries, with a configuration change at the end.
fn storage_with_many_unapplied_entries() -> MemoryStorage {
    let mut stored = storage(&[1, 2, 3], &[]);
    let payload = Bytes::from(vec![7; 100]);
    let mut entries: Vec<Entry> = (2..=1000)
        .map(|index| Entry {
            data: payload.clone(),
            ..entry(1, index)
        })
        .collect();
    entries.push(Entry {
        r#type: EntryType::EntryConfChange as i32,
        ..entry(1, 1001)
    });
    stored.append(&entries).unwrap();
    stored.set_hard_state(HardState {
        term: 1,
        vote: 0,
        commit: 1001,
    });
    stored
}

/// This scan once read the whole log into memory in etcd raft (#32), raft-rs (#530) and TiKV (#15770).
#[test]
fn scan_for_unapplied_changes_uses_bounded_memory() {
    let inner = storage_with_many_unapplied_entries();
    let instrumented = InstrumentedStorage {
        inner,
        broken: false,
        largest_page: 0.into(),
    };
    let limits = Config {
        max_committed_size_per_ready: 1100,
        applied: 1,
        ..config(1)
    };
    let mut node = RawNode::new(limits, instrumented).unwrap();
    node.campaign().unwrap();
    assert_eq!(node.state(), StateType::Follower, "the change at the end must be found");
    let largest = node.storage().largest_page.get();
    assert!((1..=11).contains(&largest), "a page of {largest} entries");
}

#[test]
fn storage_errors_are_fatal() {
    let instrumented = InstrumentedStorage {
        inner: storage_with_many_unapplied_entries(),
        broken: true,
        largest_page: 0.into(),
    };
    let mut node = RawNode::new(
        Config {
            applied: 1,
            ..config(1)
        },
        instrumented,
    )
    .unwrap();
    let error = node.campaign().unwrap_err();
    assert!(
        error.is_fatal() && error.to_string().contains("disk on fire"),
        "{error}"
    );
    assert!(node.ready().is_err());
    assert!((0..30).any(|_| node.tick().is_err()), "ticks also report the error");
}

/// A rejection that arrives after a later acknowledgement (etcd raft #149, raft-rs #557).
#[test]
fn reordered_rejection_does_not_lower_next() {
    let mut group = group_with_entries();
    let (term, last) = (group.node(1).term(), group.node(1).last_index());
    for unreachable in [false, true] {
        for index in 1..=last {
            if unreachable {
                group.node(1).report_unreachable(2).unwrap();
            }
            for reject_hint in 0..=last {
                let rejection = Message {
                    to: 1,
                    index,
                    reject: true,
                    reject_hint,
                    log_term: term,
                    ..message(MessageType::MsgAppResp, 2, term)
                };
                group.node(1).step(rejection).unwrap();
                let (_, progress) = group.node(1).progress().find(|&(id, _)| id == 2).unwrap();
                assert_eq!(
                    (progress.matched, progress.next),
                    (last, last + 1),
                    "{index} hint {reject_hint}"
                );
            }
        }
    }
}

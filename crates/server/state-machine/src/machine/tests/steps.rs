//! Entries that are applied in several steps.

use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use super::*;

const KEYS: usize = 1500;
const LEASE: i64 = 7;

fn filled(step_work: usize) -> Fixture {
    let mut fixture = Fixture::with(Config {
        step_work,
        ..Config::default()
    });
    fixture.ok(InternalRaftRequest {
        lease_grant: Some(pb::LeaseGrantRequest { id: LEASE, ttl: 60 }),
        ..Default::default()
    });
    for n in 0..KEYS {
        fixture.ok(put(&format!("k{n:04}"), "v", LEASE));
    }
    fixture
}

fn list() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    }
}

fn then(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest {
        success,
        ..Default::default()
    }
}

/// If no key has changed since a revision: lists the keys, deletes them in a nested transaction, and lists them again.
fn delete_if_older(revision: i64) -> InternalRaftRequest {
    let delete = pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    let nested = then([Op::RequestTxn(then([])), Op::RequestDeleteRange(delete)]);
    let mut txn = then([
        Op::RequestRange(list()),
        Op::RequestTxn(nested),
        Op::RequestRange(list()),
    ]);
    txn.compare.push(pb::Compare {
        key: "k".into(),
        range_end: "l".into(),
        target: pb::compare::CompareTarget::Mod.into(),
        result: pb::compare::CompareResult::Less.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
    });
    InternalRaftRequest {
        id: 1,
        txn: Some(txn),
        ..Default::default()
    }
}

fn revocation() -> InternalRaftRequest {
    InternalRaftRequest {
        id: 1,
        lease_revoke: Some(pb::LeaseRevokeRequest { id: LEASE }),
        ..Default::default()
    }
}

/// The number of keys that each range and deletion returns.
fn returned_keys(response: Response) -> Vec<usize> {
    match response {
        Response::Range(range) => vec![range.kvs.len()],
        Response::DeleteRange(delete) => vec![delete.prev_kvs.len()],
        Response::Txn(txn) => txn
            .responses
            .into_iter()
            .filter_map(|op| op.response)
            .map(OpResponse::into)
            .flat_map(returned_keys)
            .collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn step_size_changes_neither_responses_nor_data() {
    // In the first request, only the last key fails the compare.
    for request in [
        delete_if_older(KEYS as i64 + 1),
        delete_if_older(i64::MAX),
        revocation(),
    ] {
        let [small, large] = [1, 1 << 20].map(|step_work| {
            let mut fixture = filled(step_work);
            (fixture.ok(request.clone()).complete(), fixture.contents())
        });
        assert!(small == large);
    }
}

#[test]
fn partly_applied_entry_is_neither_visible_nor_committed() {
    for request in [delete_if_older(i64::MAX), revocation()] {
        let mut fixture = filled(100);
        fixture.machine.commit().unwrap();
        let entry = fixture.entry(EntryType::EntryNormal, request.encode_to_vec());
        while fixture.machine.reader().live_keys() > KEYS / 2 {
            assert!(
                fixture
                    .machine
                    .apply_step(&entry, Duration::ZERO, |_| false)
                    .unwrap()
                    .outcome
                    .is_none()
            );
        }
        assert_eq!(fixture.machine.reader().range(&list()).unwrap().kvs.len(), KEYS);
        assert!(fixture.machine.freeze().is_none());
        fixture.machine.commit().unwrap();
        let mut fixture = fixture.crash();
        assert_eq!(fixture.machine.reader().live_keys(), KEYS);
        fixture.replay();
        assert_eq!(fixture.machine.reader().live_keys(), 0);
    }
}

#[test]
fn deferred_reads_see_their_position_in_the_transaction_after_a_compaction() {
    let mut fixture = filled(100);
    let response = fixture.ok(delete_if_older(i64::MAX));
    assert!(matches!(response, Response::Deferred(_)));
    fixture.ok(put("k", "later", 0));
    let compaction = pb::CompactionRequest {
        revision: fixture.machine.store().current_revision(),
        physical: false,
    };
    fixture.ok(InternalRaftRequest {
        compaction: Some(compaction),
        ..Default::default()
    });
    while fixture.machine.compact_step(1000).unwrap() != CompactionStatus::Idle {}
    fixture.machine.commit().unwrap();
    assert_eq!(returned_keys(response.complete().unwrap()), [KEYS, KEYS, 0]);
}

#[test]
fn other_members_skip_the_reads() {
    let mut fixture = filled(1 << 20);
    let entry = fixture.entry(EntryType::EntryNormal, delete_if_older(i64::MAX).encode_to_vec());
    let step = fixture.machine.apply_step(&entry, Duration::ZERO, |_| false).unwrap();
    assert_eq!(returned_keys(step.outcome.unwrap().result.unwrap().unwrap()), [0, 0, 0]);
    assert_eq!(fixture.machine.reader().live_keys(), 0);
}

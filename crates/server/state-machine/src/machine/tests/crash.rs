//! Crashes, log replay and snapshots.

use super::*;

#[test]
fn entries_are_applied_exactly_once() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.machine.applied(), Position::default());
    let empty = fixture.entry(EntryType::EntryNormal, Vec::new());
    let applied = fixture.machine.apply(&empty, Duration::ZERO).unwrap();
    assert_eq!((applied.id, applied.result), (0, None));
    fixture.ok(put("a", "1", 0));
    // Rejected requests and those without effect advance the index, too.
    assert_eq!(fixture.refused(put("a", "1", 77)), Error::LeaseNotFound);
    fixture.ok(delete("missing"));
    assert_eq!(fixture.machine.applied(), Position { index: 4, term: 2 });
    assert_eq!(fixture.machine.reader().current_revision(), 2);
    fixture.replay();
    assert_eq!(fixture.machine.reader().current_revision(), 2);
    fixture.machine.commit().unwrap();
    let fixture = fixture.crash();
    assert_eq!(fixture.machine.applied(), Position { index: 4, term: 2 });
}

/// Applies requests of every type.
fn apply_all_request_types(fixture: &mut Fixture) {
    add(fixture, ME, false);
    fixture.ok(version("3.7.0"));
    fixture.ok(attributes(ME, "one"));
    for lease in [1, -1, i64::MIN] {
        fixture.ok(grant(lease, 60));
    }
    for round in 0..5 {
        for (number, lease) in [(0, 0), (1, 1), (2, -1), (3, i64::MIN)] {
            fixture.ok(put(&format!("key{number}"), &format!("{round}"), lease));
        }
        fixture.ok(txn_put(&format!("key{round}")));
        fixture.ok(delete("key0"));
    }
    add(fixture, 0xb2, true);
    add(fixture, 0xb3, true);
    fixture.ok(checkpoint(1, 30));
    fixture.ok(alarm(AlarmAction::Activate, AlarmType::Nospace));
    fixture.refused(put("full", "1", 0));
    fixture.ok(alarm(AlarmAction::Deactivate, AlarmType::Nospace));
    fixture.ok(revoke(-1));
    fixture.ok(downgrade(true));
    fixture.ok(downgrade(false));
    fixture.change(ConfChangeType::ConfChangeRemoveNode, 0xb2, String::new());
    fixture.ok(put("key1", "moved", i64::MIN));
    fixture.ok(attributes(ME, "renamed"));
}

/// Restarts after every entry, with some of the entries missing in the database.
#[test]
fn replay_after_a_crash_restores_the_state() {
    let mut whole = Fixture::new();
    apply_all_request_types(&mut whole);
    let expected = whole.contents();
    let leases = |machine: &Machine| -> Vec<_> {
        let ids = machine.leases().ids_by_expiry();
        ids.into_iter()
            .map(|id| (machine.leases().info(id).unwrap(), machine.leases().attached_keys(id)))
            .collect()
    };
    let expected_leases = leases(&whole.machine);
    for cut in 0..=whole.log.len() {
        let mut fixture = Fixture::new();
        fixture.log = whole.log.clone();
        for (at, entry) in whole.log[..cut].iter().enumerate() {
            replay_one(&mut fixture.machine, entry);
            // Commit some of the entries; the others are lost.
            if at % 7 == cut % 7 {
                fixture.machine.commit().unwrap();
            }
        }
        let mut fixture = fixture.crash();
        fixture.replay();
        assert_eq!(fixture.contents(), expected, "cut after {cut} entries");
        assert_eq!(leases(&fixture.machine), expected_leases, "cut after {cut} entries");
        assert_eq!(fixture.machine.membership(), whole.machine.membership());
    }
}

#[test]
fn snapshot_restores_the_same_state_as_the_log() {
    let mut whole = Fixture::new();
    apply_all_request_types(&mut whole);
    let half = whole.log.len() / 2;
    let mut behind = Fixture::new();
    behind.log = whole.log.clone();
    for entry in &whole.log[..half] {
        replay_one(&mut behind.machine, entry);
    }
    let (reader, leases) = (behind.machine.reader(), behind.machine.leases().clone());
    behind.machine.promote(Duration::from_secs(1), Duration::ZERO);
    let expected = whole.contents();
    let db = whole.db();
    let Fixture { dir, machine, .. } = whole;
    drop(machine);
    let received = behind.dir.path().join("received.db");
    std::fs::copy(&db, &received).unwrap();
    let loaded = behind.machine.load(RealDisk, &received).run().unwrap();
    behind.machine.restore(loaded).unwrap();
    assert_eq!(behind.contents(), expected);
    // Existing handles see the new data.
    assert_eq!(reader.current_revision(), behind.machine.reader().current_revision());
    assert_eq!(leases.len(), 2);
    assert!(leases.info(i64::MIN).unwrap().expiry.is_none());
    assert_eq!(leases.attached_keys(i64::MIN).unwrap(), [&b"key1"[..], b"key3"]);
    behind.replay();
    behind.ok(put("after", "1", 1));
    assert_eq!(leases.attached_keys(1).unwrap(), [&b"after"[..]]);
    drop(dir);
}

#[test]
fn compaction_resumes_after_a_crash() {
    let mut fixture = Fixture::new();
    for round in 0..20 {
        fixture.ok(put("a", &round.to_string(), 0));
    }
    let applied = fixture.apply(compact(15));
    assert!(matches!(
        applied.actions[..],
        [Action::CompactionScheduled { revision: 15, .. }]
    ));
    assert_eq!(fixture.refused(compact(15)), Error::Compacted);
    assert_eq!(fixture.refused(compact(99)), Error::FutureRevision);
    assert_eq!(fixture.machine.compact_step(1), Ok(CompactionStatus::InProgress));
    fixture.machine.commit().unwrap();
    let mut fixture = fixture.crash();
    let mut steps = 0;
    while fixture.machine.compact_step(4).unwrap() == CompactionStatus::InProgress {
        steps += 1;
    }
    assert!(steps > 2, "each step must respect its budget");
    assert_eq!(fixture.machine.compact_step(4), Ok(CompactionStatus::Idle));
    assert_eq!(
        fixture.machine.backend.scan(Bucket::Key, &[], None, 0).unwrap().len(),
        21 - 14
    );
}

#[test]
fn applies_entries_during_a_commit() {
    let mut fixture = Fixture::new();
    fixture.ok(put("a", "1", 0));
    let job = fixture.machine.freeze().unwrap();
    fixture.ok(put("b", "2", 0));
    assert!(fixture.machine.freeze().is_none(), "only one commit can run");
    assert!(fixture.machine.has_uncommitted());
    let committed = std::thread::spawn(move || job.run()).join().unwrap().unwrap();
    fixture.machine.finish(committed);
    let mut fixture = fixture.crash();
    assert_eq!(
        fixture.machine.applied().index,
        1,
        "the committed entry must be applied"
    );
    fixture.replay();
    assert_eq!(fixture.machine.reader().current_revision(), 3);
}

#[test]
fn latest_hash_ignores_a_compaction_at_zero() {
    let mut fixture = Fixture::new();
    fixture.ok(compact(0));
    for _ in 0..3 {
        fixture.machine.compact_step(100).unwrap();
    }
    fixture.ok(put("k", "v", 0));
    let (hash, now) = fixture.machine.reader().hash_kv(0).unwrap();
    assert_eq!((hash.revision, now), (2, 2));
}

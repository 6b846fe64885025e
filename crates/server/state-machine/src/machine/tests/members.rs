//! Tests of membership changes and versions.

use super::*;

#[test]
fn rejected_membership_change_advances_the_index() {
    let mut fixture = Fixture::new();
    add(&mut fixture, ME, false);
    add(&mut fixture, 0xb2, true);
    let refused = add(&mut fixture, 0xb3, true);
    assert_eq!(refused.result, Some(Err(Error::TooManyLearners)));
    assert_eq!(refused.raft_change.as_ref().unwrap().node_id, 0);
    assert_eq!(fixture.machine.applied().index, 3);
    assert_eq!(refused.response(&fixture.machine), Some(Err(Error::TooManyLearners)));
    let promote = ChangeContext {
        member: Member {
            id: 0xb2,
            ..Member::default()
        },
        is_promote: true,
    }
    .to_json();
    let promoted = fixture.change(ConfChangeType::ConfChangeAddNode, 0xb2, promote);
    assert_eq!(promoted.response(&fixture.machine).unwrap().unwrap().len(), 2);
    assert!(!fixture.machine.membership().member(0xb2).unwrap().is_learner);
    let removed = fixture.change(ConfChangeType::ConfChangeRemoveNode, ME, String::new());
    assert!(removed.removed_self);
    assert_eq!(removed.result, Some(Ok(Change::Remove(ME))));
    // Attributes of a removed member are ignored, and entries that were applied before are not validated again.
    fixture.ok(attributes(ME, "late"));
    fixture.machine.commit().unwrap();
    let mut fixture = fixture.crash();
    for entry in fixture
        .log
        .clone()
        .iter()
        .filter(|entry| entry.r#type == EntryType::EntryConfChange as i32)
    {
        let applied = fixture.machine.apply_conf_change(entry).unwrap();
        assert_eq!(
            (applied.raft_change, applied.result, applied.removed_self),
            (None, None, false)
        );
    }
    assert_eq!(fixture.machine.conf_state().unwrap().voters, [0xb2]);
    assert!(fixture.machine.membership().is_removed(ME));
}

#[test]
fn storage_version_follows_the_cluster_version() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.machine.storage_version().unwrap(), None);
    let first = fixture.apply(version("3.7.0"));
    assert_eq!(
        first.actions,
        [Action::ClusterVersionChanged {
            from: None,
            to: Version::new(3, 7, 0)
        }]
    );
    assert_eq!(fixture.machine.storage_version().unwrap(), Some(Version::new(3, 7, 0)));
    fixture.ok(version("3.6.0"));
    assert_eq!(fixture.machine.storage_version().unwrap(), Some(Version::new(3, 6, 0)));
    let newer = InternalRaftRequest {
        id: 1,
        ..version("3.8.0")
    }
    .encode_to_vec();
    let entry = fixture.entry(EntryType::EntryNormal, newer);
    let error = fixture.machine.apply(&entry, Duration::ZERO).unwrap_err();
    assert!(
        matches!(
            error,
            ApplyError::Entry {
                reason: EntryError::ServerTooOld { .. },
                ..
            }
        ),
        "{error}"
    );
}

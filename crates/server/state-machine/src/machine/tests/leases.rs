//! Tests of leases and their keys.

use super::*;
use crate::lease::Totals;

#[test]
fn revoking_a_lease_deletes_its_keys_in_one_revision() {
    let mut fixture = Fixture::new();
    fixture.ok(grant(7, 60));
    for key in ["c", "a", "b"] {
        fixture.ok(put(key, "v", 7));
    }
    fixture.ok(put("b", "free", 0));
    assert_eq!(fixture.machine.leases().attached_keys(7).unwrap(), [&b"a"[..], b"c"]);
    let Response::LeaseRevoke(answer) = fixture.ok(revoke(7)) else {
        panic!("unexpected response")
    };
    assert_eq!(answer.header.unwrap().revision, 6 + 1 - 1);
    let deleted: Vec<_> = fixture
        .machine
        .backend
        .scan(Bucket::Key, &crate::mvcc::Revision::start_of(6).encode(), None, 0)
        .unwrap()
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    assert_eq!(deleted.len(), 2);
    assert!(deleted.iter().all(|key| key.len() == 18 && key[17] == b't'));
    assert!(fixture.machine.leases().is_empty());
    assert!(
        fixture
            .machine
            .backend
            .scan(Bucket::Lease, &[], None, 0)
            .unwrap()
            .is_empty()
    );
    assert_eq!(fixture.refused(revoke(7)), Error::LeaseNotFound);
    // Revoking a lease without keys does not change the revision.
    fixture.ok(grant(8, 60));
    fixture.ok(revoke(8));
    assert_eq!(fixture.machine.reader().current_revision(), 6);
    let totals = Totals { granted: 2, revoked: 2 };
    assert_eq!(fixture.machine.leases().totals(), totals);
}

#[test]
fn checkpoints_are_stored_from_version_3_6() {
    let mut fixture = Fixture::new();
    fixture.ok(grant(7, 600));
    fixture.ok(checkpoint(7, 100));
    let stored = |fixture: &Fixture| {
        let value = fixture
            .machine
            .backend
            .get(Bucket::Lease, &7i64.to_be_bytes())
            .unwrap()
            .unwrap();
        leasepb::Lease::decode(value).unwrap().remaining_ttl
    };
    assert_eq!(stored(&fixture), 0);
    fixture.ok(version("3.6.0"));
    fixture.ok(checkpoint(7, 99));
    fixture.ok(checkpoint(8, 99));
    assert_eq!(stored(&fixture), 99);
    // Without the gate, a new leader does not start from it.
    fixture.machine.promote(Duration::from_secs(1), Duration::ZERO);
    let info = fixture.machine.leases().info(7).unwrap();
    assert_eq!((info.granted_ttl, info.ttl_seconds(Duration::ZERO)), (600, Some(601)));
}

//! Tests of the lessor with a simulated clock.

use super::*;
use crate::error::Error;

const fn s(seconds: u64) -> Uptime {
    Duration::from_secs(seconds)
}

fn lessor() -> Lessor {
    Lessor::new(LeaseConfig::default())
}

#[test]
fn grant_validates_id_and_ttl() {
    let mut lessor = lessor();
    assert_eq!(lessor.grant(0, 10, "", s(0)), Err(Error::LeaseNotFound));
    assert_eq!(
        lessor.grant(1, TTL_SECONDS_MAX + 1, "", s(0)),
        Err(Error::LeaseTtlTooLarge)
    );
    assert_eq!(lessor.grant(1, -5, "", s(0)).unwrap().ttl, 2);
    assert_eq!(lessor.grant(1, 10, "", s(0)), Err(Error::LeaseExists));
    for id in [i64::MIN, -1, i64::MAX] {
        assert_eq!(lessor.grant(id, TTL_SECONDS_MAX, "", s(0)).unwrap().id, id);
    }
}

#[test]
fn negative_ids_survive_a_restart() {
    let mut lessor = lessor();
    let records: Vec<_> = [i64::MIN, -1, 1, i64::MAX]
        .map(|id| lessor.grant(id, 60, "", s(0)).unwrap())
        .into();
    let stored: Vec<_> = records
        .iter()
        .map(|record| (lease_key(record.id), encode_lease(record)))
        .collect();
    let mut again = Lessor::new(LeaseConfig::default());
    again.recover(
        stored
            .iter()
            .map(|(_, value)| leasepb::Lease::decode(value.clone()).unwrap()),
    );
    assert_eq!(again.ids_by_expiry(), vec![i64::MIN, -1, 1, i64::MAX]);
    assert_eq!(&lease_key(-1)[..], &[0xff; 8]);
}

#[test]
fn only_the_primary_expires_leases() {
    let mut lessor = lessor();
    lessor.grant(1, 5, "", s(0)).unwrap();
    assert!(lessor.expired(s(1000), 10).is_empty());
    assert_eq!(lessor.renew(1, s(0), s(0)), Renewal::NotLeader);
    lessor.promote(s(1), s(10));
    assert!(lessor.expired(s(15), 10).is_empty());
    assert_eq!(lessor.expired(s(16), 10), vec![1]);
    assert_eq!(renew_as_leader(&mut lessor, 1, s(16)), Renewal::Expired);
    // Returned once, then again after each retry interval until it is removed.
    assert!(lessor.expired(s(17), 10).is_empty());
    assert_eq!(lessor.expired(s(16 + 7), 10), vec![1]);
    lessor.demote();
    assert!(lessor.expired(s(1000), 10).is_empty());
    lessor.promote(s(1), s(100));
    assert_eq!(renew_as_leader(&mut lessor, 1, s(101)), Renewal::Renewed { ttl: 5 });
    lessor.remove(1).unwrap();
    assert_eq!(renew_as_leader(&mut lessor, 1, s(101)), Renewal::NotFound);
    assert!(lessor.expired(s(1000), 10).is_empty());
}

#[test]
fn expired_leases_are_returned_in_batches() {
    let mut lessor = lessor();
    lessor.promote(s(0), s(0));
    for id in 1..=30 {
        lessor.grant(id, 5, "", s(0)).unwrap();
    }
    assert_eq!(lessor.expired(s(5), 20).len(), 20);
    assert_eq!(lessor.expired(s(5), 20).len(), 10);
    assert_eq!(lessor.expired(s(5), 20).len(), 0);
}

#[test]
fn successor_shortens_only_the_leases_that_nobody_has_touched() {
    let grant = |lessor: &mut Lessor, lease, index, now| {
        lessor.grant(lease, 100, "", now).unwrap();
        let effect = LeaseEffect::Grant;
        lessor.remove_unapplied(&LeaseEntry { lease, effect, index });
    };
    let (mut old, mut new) = (lessor(), lessor());
    old.promote(s(0), s(0));
    for id in -1..=5 {
        if id != 0 {
            grant(&mut old, id, 7, if id == 5 { s(0) } else { s(40) });
            grant(&mut new, id, 7, s(0));
        }
    }
    old.remove(4).unwrap();
    let mut deadlines = old.deadlines(s(100));
    deadlines.applied = 7;

    // The successor has another clock. It renews 1 before its promotion and 2 after it, and 3 is granted again.
    renew_as_leader(&mut new, 1, s(500));
    new.remove(3).unwrap();
    grant(&mut new, 3, 8, s(500));
    new.promote(s(1), s(500));
    renew_as_leader(&mut new, 2, s(501));
    new.inherit(&deadlines, s(1), s(502));

    let remaining = [-1, 1, 2, 3, 4, 5].map(|id| new.info(id).unwrap().ttl_seconds(s(502)).unwrap());
    assert_eq!(remaining, [40, 99, 99, 99, 99, 1]);
    assert_eq!(new.expired(s(543), 10), [5, -1]);

    // Neither its deadlines nor its renewals outlast its leadership.
    new.demote();
    assert!(new.deadlines(s(543)).is_empty() && new.info(1).unwrap().expiry.is_none());
    new.promote(s(1), s(600));
    new.inherit(&deadlines, s(1), s(600));
    assert_eq!(new.info(1).unwrap().ttl_seconds(s(600)), Some(40));
}

#[test]
fn renewal_clears_a_checkpoint_that_is_stored_or_on_its_way() {
    let mut without_gate = lessor();
    without_gate.grant(1, 3600, "", s(0)).unwrap();
    without_gate.checkpoint(1, 10, s(0)).unwrap();
    without_gate.promote(s(0), s(0));
    assert_eq!(without_gate.info(1).unwrap().ttl_seconds(s(0)), Some(3600));
    assert_eq!(
        renew_as_leader(&mut without_gate, 1, s(0)),
        Renewal::ClearCheckpointFirst
    );

    let mut with_gate = Lessor::new(LeaseConfig {
        checkpoint: true,
        ..LeaseConfig::default()
    });
    with_gate.promote(s(0), s(0));
    with_gate.grant(1, 3600, "", s(0)).unwrap();
    assert_eq!(with_gate.due_checkpoints(s(300)).len(), 1);
    assert_eq!(
        renew_as_leader(&mut with_gate, 1, s(300)),
        Renewal::ClearCheckpointFirst
    );
}

#[test]
fn key_belongs_to_one_lease() {
    let mut lessor = lessor();
    lessor.grant(1, 5, "", s(0)).unwrap();
    lessor.grant(2, 5, "", s(0)).unwrap();
    let key = Bytes::from_static(b"k");
    assert_eq!(lessor.attach(3, key.clone()), Err(Error::LeaseNotFound));
    lessor.attach(1, key.clone()).unwrap();
    lessor.detach(1, &key);
    for _ in 0..2 {
        lessor.attach(2, key.clone()).unwrap();
    }
    assert_eq!(lessor.keys(1).unwrap(), Vec::<Bytes>::new());
    assert_eq!(lessor.keys(2).unwrap(), vec![key]);
    lessor.remove(2).unwrap();
    assert_eq!(lessor.keys(2), Err(Error::LeaseNotFound));
}

/// Remaining TTLs must not grow when the leader changes.
#[test]
fn checkpoints_survive_leader_changes() {
    let config = LeaseConfig {
        checkpoint: true,
        ..LeaseConfig::default()
    };
    let mut lessor = Lessor::new(config);
    lessor.promote(s(0), s(0));
    lessor.grant(1, 3600, "", s(0)).unwrap();
    let mut left = 3600;
    let mut now = 0;
    for _ in 0..5 {
        now += 300;
        let batch = lessor.due_checkpoints(s(now));
        assert_eq!(batch.len(), 1);
        assert!(batch[0].remaining_ttl < left);
        left = batch[0].remaining_ttl;
        let record = lessor.checkpoint(1, left, s(now)).unwrap();
        // The next leader has the record and may have restarted.
        lessor.recover([record]);
        lessor.promote(s(0), s(now));
        assert_eq!(lessor.info(1).unwrap().ttl_seconds(s(now)), Some(left));
    }
    assert_eq!(left, 3600 - 5 * 300);
    assert_eq!(renew_as_leader(&mut lessor, 1, s(now)), Renewal::ClearCheckpointFirst);
    lessor.checkpoint(1, 0, s(now)).unwrap();
    assert_eq!(renew_as_leader(&mut lessor, 1, s(now)), Renewal::Renewed { ttl: 3600 });
    assert_eq!(lessor.info(1).unwrap().ttl_seconds(s(now)), Some(3600));
}

#[test]
fn remaining_ttl_is_rounded_towards_zero() {
    let info = LeaseInfo {
        id: 1,
        granted_ttl: 5,
        expiry: Some(Duration::from_millis(5500)),
    };
    assert_eq!(info.ttl_seconds(s(1)), Some(4));
    assert_eq!(info.ttl_seconds(s(6)), Some(0));
    assert_eq!(info.ttl_seconds(s(7)), Some(-1));
    assert_eq!(LeaseInfo { expiry: None, ..info }.ttl_seconds(s(1)), None);
}

#[test]
fn mass_expiry_does_not_delay_other_owners() {
    for is_promoted_later in [false, true] {
        let mut lessor = Lessor::new(LeaseConfig::default());
        lessor.promote(s(0), s(0));
        for id in 1..5000 {
            lessor.grant(id, 10, "many", s(0)).unwrap();
        }
        lessor.grant(5000, 11, "one", s(0)).unwrap();
        if is_promoted_later {
            lessor.promote(s(0), s(0));
        }
        assert_eq!(lessor.expired(s(11), 2), [1, 5000]);
        // An overdue id that is granted again is a new lease.
        lessor.remove(2).unwrap();
        lessor.grant(2, 10, "one", s(11)).unwrap();
        assert_eq!(lessor.expired(s(11), 1), [3]);
        assert_eq!((lessor.owned_by("many"), lessor.owned_by("one")), (4998, 2));
    }
}

/// Renews a lease after a quorum has confirmed the leadership.
fn renew_as_leader(lessor: &mut Lessor, id: i64, now: Uptime) -> Renewal {
    lessor.set_leadership(Some(Leadership {
        confirmed_at: Some(now),
        ..Leadership::default()
    }));
    lessor.renew(id, now, now)
}

#[test]
fn renewal_waits_only_for_entries_of_its_own_lease() {
    let mut lessor = lessor();
    lessor.promote(s(0), s(0));
    for id in [1, 2] {
        lessor.grant(id, 5, "", s(0)).unwrap();
    }
    let entries = [
        (1, LeaseEffect::Change, 7),
        (2, LeaseEffect::Grant, 8),
        (3, LeaseEffect::Grant, 9),
        (4, LeaseEffect::Change, 10),
    ]
    .map(|(lease, effect, index)| LeaseEntry { lease, effect, index });
    entries.into_iter().for_each(|entry| lessor.add_unapplied(entry));
    let renewals = [1, 2, 3, 4].map(|id| renew_as_leader(&mut lessor, id, s(4)));
    let renewed = Renewal::Renewed { ttl: 5 };
    let expected = [
        Renewal::ApplyFirst(7),
        renewed,
        Renewal::ApplyFirst(9),
        Renewal::NotFound,
    ];
    assert_eq!(renewals, expected);
    // The revocation was denied, and the lease has not expired meanwhile.
    lessor.remove_unapplied(&entries[0]);
    assert_eq!(renew_as_leader(&mut lessor, 1, s(8)), renewed);
}

#[test]
fn renewal_needs_recent_heartbeats_or_a_later_confirmation() {
    let mut lessor = lessor();
    // A new leader is not the primary yet.
    lessor.grant(1, 5, "", s(0)).unwrap();
    lessor.set_leadership(Some(Leadership {
        confirmed_at: Some(s(1)),
        trusted_until: s(3),
    }));
    let renewed = Renewal::Renewed { ttl: 5 };
    assert_eq!(lessor.renew(1, s(2), s(2)), renewed);
    assert_eq!(lessor.renew(1, s(2), s(3)), Renewal::ConfirmLeadershipFirst);
    assert_eq!(lessor.renew(1, s(1), s(3)), renewed);
    assert_eq!(lessor.renew(2, s(2), s(2)), Renewal::ConfirmLeadershipFirst);
    assert_eq!(lessor.renew(2, s(1), s(2)), Renewal::NotFound);
}

//! Credentials that a client has copied from its Secret, as kubeadm does when it bootstraps a machine. Pure.
//!
//! The operator cannot see which copies are in use. When it updates such a Secret, it notes in an annotation when the
//! previous content stops working. The user removes the annotation after replacing all copies.
//!
//! Invariants:
//! 1. Only the user removes [`OUTDATED_UNTIL`], and the operator never sets it to a later time.
//! 2. A CA rotation waits for the copies until [`rotation_deadline`], so no copy stops working before its reported
//!    expiry.

pub use crate::api::keys::OUTDATED_UNTIL;
use crate::api::keys::PUBLISHED_CAS;
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::certificates::{self, Error, Policy, has_issued, pem_blocks};
use crate::planner::Timestamp;
use crate::planner::resources::short_hash;
use crate::system::environment::timestamp_of;
use std::collections::BTreeMap;

/// What is known about the copies of a Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copies {
    /// When the oldest one stops working.
    pub expiry: Timestamp,
    /// Some may differ from the Secret.
    pub outdated: bool,
    /// To be stored with the Secret.
    pub annotations: BTreeMap<String, String>,
}

/// The Secret before an update.
#[derive(Debug, Clone, Copy)]
pub struct Previous<'a> {
    pub certificate: &'a str,
    pub annotations: &'a BTreeMap<String, String>,
    /// Its CA is being revoked, which does not wait for copies.
    pub is_revoked: bool,
}

/// The time from which the rotation of a CA continues without the copies. The rest of its lifetime is left for the
/// members. Without a policy the CA is not the operator's.
pub fn rotation_deadline(ca: &str, policy: Option<&Policy>) -> Result<Timestamp, Error> {
    let deadline = match policy {
        Some(policy) => certificates::rotation_deadline(ca, policy),
        None => certificates::expiry(ca, "the client CA"),
    };
    deadline.map(timestamp_of)
}

/// Computes when the first copy of a Secret stops working, and the annotations that record it. The Secret is about to
/// get `certificate` and the CAs in `bundle` in place of `previous`. `policy` is set for the operator's own CA.
pub fn track(
    previous: Option<Previous<'_>>,
    certificate: &str,
    bundle: &str,
    policy: Option<&Policy>,
    now: Timestamp,
) -> Result<Copies, Error> {
    let ca_bundle = pem_blocks(bundle);
    let hashes: Vec<String> = ca_bundle.iter().map(|ca| short_hash(ca.trim_end())).collect();
    // A certificate works until it expires or its CA's rotation stops waiting. `None` if its CA is not in `bundle`.
    let usable_until = |chain: &str| -> Result<Option<Timestamp>, Error> {
        let end = timestamp_of(certificates::expiry(chain, "a client")?);
        let is_issuer = |ca: &&String| pem_blocks(chain).iter().any(|link| has_issued(ca, link));
        let deadline = ca_bundle.iter().find(is_issuer).map(|ca| rotation_deadline(ca, policy));
        Ok(deadline.transpose()?.map(|deadline| deadline.min(end)))
    };

    let outdated_until = previous.and_then(|previous| {
        // An unreadable annotation still shows that outdated copies exist, so they count as expired.
        let noted = previous.annotations.get(OUTDATED_UNTIL);
        let noted = noted.map(|text| parse_rfc3339(text).unwrap_or(now));
        // A new CA in the bundle makes the copies outdated, because they do not trust it. A removed CA does not.
        let known = previous.annotations.get(PUBLISHED_CAS);
        let lacks_ca = known.is_some_and(|known| hashes.iter().any(|hash| !known.contains(hash)));
        let is_replaced = previous.certificate != certificate || lacks_ca;
        let replaced = is_replaced.then(|| match usable_until(previous.certificate) {
            Ok(Some(end)) if !previous.is_revoked => end,
            // A certificate that is revoked, untrusted or unreadable counts as expired.
            _ => now,
        });
        noted.into_iter().chain(replaced).min()
    });

    let current = match usable_until(certificate)? {
        Some(end) => end,
        None => timestamp_of(certificates::expiry(certificate, "a client")?),
    };
    let mut annotations = BTreeMap::from([(PUBLISHED_CAS.to_owned(), hashes.join(","))]);
    annotations.extend(outdated_until.map(|end| (OUTDATED_UNTIL.to_owned(), rfc3339(end))));
    Ok(Copies {
        expiry: outdated_until.map_or(current, |end| end.min(current)),
        outdated: outdated_until.is_some(),
        annotations,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{CertificateAuthority, Usage};
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    fn day(number: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs((20_000 + number) * 86_400)
    }

    fn ca(at: u64) -> CertificateAuthority {
        CertificateAuthority::create("ca", &Policy::default(), day(at)).unwrap()
    }

    fn issue(ca: &CertificateAuthority, at: u64) -> String {
        let issued = ca.issue("a", &[], Usage::Client, &Policy::default(), day(at));
        issued.unwrap().certificate
    }

    fn publish(previous: Option<(&str, &Copies)>, certificate: &str, bundle: &str, at: u64) -> Copies {
        let previous = previous.map(|(certificate, copies)| Previous {
            certificate,
            annotations: &copies.annotations,
            is_revoked: false,
        });
        track(
            previous,
            certificate,
            bundle,
            Some(&Policy::default()),
            timestamp_of(day(at)),
        )
        .unwrap()
    }

    #[test]
    fn reports_the_oldest_copy_until_the_annotation_is_removed() {
        let ca = ca(0);
        let ([first, second, third], bundle) = ([0, 275, 550].map(|at| issue(&ca, at)), ca.bundle());
        let new = publish(None, &first, &bundle, 0);
        assert_eq!((new.expiry, new.outdated), (timestamp_of(day(365)), false));
        assert_eq!(publish(Some((&first, &new)), &first, &bundle, 1), new);

        let renewed = publish(Some((&first, &new)), &second, &bundle, 275);
        assert_eq!((renewed.expiry, renewed.outdated), (timestamp_of(day(365)), true));
        let mut again = publish(Some((&second, &renewed)), &third, &bundle, 550);
        assert_eq!(again, renewed);

        again.annotations.remove(OUTDATED_UNTIL);
        let confirmed = publish(Some((&third, &again)), &third, &bundle, 551);
        assert_eq!((confirmed.expiry, confirmed.outdated), (timestamp_of(day(915)), false));
    }

    #[test]
    fn a_new_ca_outdates_copies_and_a_removed_one_does_not() {
        let (old, new) = (ca(0), ca(1460));
        let (certificate, both) = (issue(&old, 1450), old.bundle() + &new.bundle());
        let stable = publish(None, &certificate, &old.bundle(), 1450);
        let deadline = timestamp_of(day(1825 - 31));
        let distributing = publish(Some((&certificate, &stable)), &certificate, &both, 1460);
        assert_eq!((distributing.expiry, distributing.outdated), (deadline, true));

        let successor = issue(&new, 1470);
        let replacing = publish(None, &successor, &both, 1470);
        assert!(!publish(Some((&successor, &replacing)), &successor, &new.bundle(), 1471).outdated);
    }

    #[test]
    fn a_revocation_ends_copies_at_once() {
        let (old, new, now) = (ca(0), ca(10), timestamp_of(day(10)));
        let certificate = issue(&old, 0);
        let previous = Previous {
            certificate: &certificate,
            annotations: &publish(None, &certificate, &old.bundle(), 0).annotations,
            is_revoked: true,
        };
        let copies = track(Some(previous), &certificate, &(old.bundle() + &new.bundle()), None, now);
        assert_eq!(copies.unwrap().expiry, now);
    }

    #[test]
    fn copies_of_an_untrusted_certificate_have_expired() {
        let (old, new) = (ca(0), ca(10));
        let certificate = issue(&old, 0);
        let before = publish(None, &certificate, &old.bundle(), 0);
        let after = publish(Some((&certificate, &before)), &issue(&new, 10), &new.bundle(), 10);
        assert_eq!(after.expiry, timestamp_of(day(10)));
    }
}

//! Rotation of CAs and renewal of the certificates that they signed.
//!
//! Invariant: a new CA is trusted everywhere before it signs anything, and an old one stays trusted until nothing that
//! it signed is in use. An expired CA protects no connection, so nothing waits for it.

use std::time::{Duration, SystemTime};

use super::{CertificateAuthority, Error, FirstCa, Identity, Policy, create_ca, expiry, names_in, parse, timestamp};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStage {
    /// There is one CA.
    Stable,
    /// The next CA is in the bundle, until everyone has loaded it.
    Distributing,
    /// The new CA signs; the old one stays trusted until its certificates are no longer in use.
    Replacing,
}

impl CertificateAuthority {
    pub fn stage(&self) -> RotationStage {
        match (&self.next, &self.previous) {
            (Some(_), _) => RotationStage::Distributing,
            (None, Some(_)) => RotationStage::Replacing,
            (None, None) => RotationStage::Stable,
        }
    }

    /// All trusted CAs as PEM. The one that signs comes first.
    pub fn bundle(&self) -> String {
        let signing = &self.signing().certificate;
        let all = [&self.current.certificate].into_iter();
        let all = all
            .chain(self.next.iter().map(|next| &next.certificate))
            .chain(&self.previous);
        let mut bundle = signing.clone();
        for more in all.filter(|more| *more != signing) {
            bundle.push_str(more);
        }
        bundle
    }

    /// Moves the rotation to the next stage if it is due. `ready`: everyone has loaded the bundle of this generation
    /// while the next CA is distributed, or uses a certificate signed by `current` afterwards. Returns whether the CA
    /// has changed and must be stored.
    pub fn advance(&mut self, name: &str, policy: &Policy, now: SystemTime, ready: bool) -> Result<bool, Error> {
        if self.replace_expired(name, policy, now)? {
            return Ok(true);
        }
        match self.stage() {
            RotationStage::Stable => {
                let end = expiry(&self.current.certificate, name)?;
                let is_due = match policy.first_ca {
                    FirstCa::Replaced if self.generation == 1 => true,
                    FirstCa::Kept if self.generation == 1 => false,
                    FirstCa::Own | FirstCa::Kept | FirstCa::Replaced => now + policy.ca_renew_before >= end,
                };
                if !is_due {
                    return Ok(false);
                }
                self.next = Some(create_ca(name, policy.ca_validity, now)?);
                self.generation += 1;
            }
            RotationStage::Distributing => {
                let Some(next) = self.next.take_if(|_| ready) else {
                    return Ok(false);
                };
                self.previous = Some(std::mem::replace(&mut self.current, next).certificate);
            }
            RotationStage::Replacing => {
                if !ready {
                    return Ok(false);
                }
                self.previous = None;
                self.generation += 1;
            }
        }
        Ok(true)
    }

    /// Replaces a current or next CA that has expired, because no handshake with it can succeed. Returns whether there was one.
    fn replace_expired(&mut self, name: &str, policy: &Policy, now: SystemTime) -> Result<bool, Error> {
        let has_expired = |ca: &Identity| expiry(&ca.certificate, name).map(|end| end <= now);
        let is_next_expired = self.next.as_ref().map(has_expired).transpose()? == Some(true);
        let is_current_expired = has_expired(&self.current)?;
        if !is_next_expired && !is_current_expired {
            return Ok(false);
        }
        let next = match self.next.take() {
            Some(next) if !is_next_expired => next,
            _ => {
                self.generation += 1;
                create_ca(name, policy.ca_validity, now)?
            }
        };
        if is_current_expired {
            // It stays trusted for members whose clocks are behind.
            self.previous = Some(std::mem::replace(&mut self.current, next).certificate);
        } else {
            self.next = Some(next);
        }
        Ok(true)
    }

    /// Why a certificate must be renewed; `None` if it is still good.
    pub fn reason_to_renew(
        &self,
        leaf: &Identity,
        names: &[String],
        policy: &Policy,
        now: SystemTime,
    ) -> Option<String> {
        let signing = &self.signing().certificate;
        let parsed = (parse(&leaf.certificate, "leaf"), parse(signing, "CA"));
        let (pem, signing) = match parsed {
            (Ok(pem), Ok(signing)) => (pem, signing),
            (Err(error), _) | (_, Err(error)) => return Some(error.to_string()),
        };
        let (Ok(cert), Ok(ca)) = (pem.parse_x509(), signing.parse_x509()) else {
            return Some("the certificate cannot be parsed".to_owned());
        };
        // Without its key, the current CA signs nothing more, but what it has signed is good.
        let current = parse(&self.current.certificate, "CA").ok();
        let current = current.as_ref().and_then(|pem| pem.parse_x509().ok());
        let is_of_current = current.is_some_and(|current| cert.issuer() == current.subject());
        if cert.issuer() != ca.subject() && !is_of_current {
            return Some("the CA was rotated".to_owned());
        }
        let not_after = timestamp(cert.validity().not_after.timestamp());
        if not_after <= now + policy.renew_before {
            // Renewal does not help if the CA expires as well.
            let best = (now + policy.validity).min(timestamp(ca.validity().not_after.timestamp()));
            if best > not_after + Duration::from_secs(60) {
                return Some("the certificate expires soon".to_owned());
            }
        }
        let mut has = names_in(&cert);
        let mut wants = names.to_vec();
        has.sort();
        wants.sort();
        (has != wants).then(|| {
            format!(
                "the certificate is valid for {} instead of {}",
                has.join(", "),
                wants.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::Usage;

    const DAY: Duration = Duration::from_secs(86400);

    fn local() -> Vec<String> {
        vec!["127.0.0.1".to_owned(), "::1".to_owned(), "localhost".to_owned()]
    }

    #[test]
    fn certificate_is_renewed_before_expiry() {
        let (policy, now) = (Policy::default(), SystemTime::now());
        let trust = CertificateAuthority::create("demo clients", &policy, now).expect("create a CA");
        let leaf = trust
            .issue("demo-a", &local(), Usage::Member, &policy, now)
            .expect("issue a certificate");
        assert_eq!(trust.reason_to_renew(&leaf, &local(), &policy, now), None);
        let late = now + policy.validity - policy.renew_before + DAY;
        assert_eq!(
            trust.reason_to_renew(&leaf, &local(), &policy, late).as_deref(),
            Some("the certificate expires soon")
        );
        let more = trust.reason_to_renew(&leaf, &[local(), vec!["a.example".into()]].concat(), &policy, now);
        assert!(more.expect("names differ").contains("a.example"));
    }

    #[test]
    fn a_ca_without_its_key_is_succeeded_without_new_certificates_at_once() {
        let (policy, now) = (Policy::default(), SystemTime::now());
        let old = CertificateAuthority::create("demo clients", &policy, now).expect("create a CA");
        let leaf = old
            .issue("demo-a", &local(), Usage::Member, &policy, now)
            .expect("issue a certificate");
        let lost = old.current.certificate.clone();
        let mut trust =
            CertificateAuthority::succeed(lost.clone(), "demo clients", &policy, now).expect("create a successor");
        assert_eq!(trust.stage(), RotationStage::Distributing);
        assert_eq!(trust.reason_to_renew(&leaf, &local(), &policy, now), None);
        let new = trust
            .issue("demo-b", &local(), Usage::Member, &policy, now)
            .expect("the new CA signs for new members");
        assert_eq!(trust.reason_to_renew(&new, &local(), &policy, now), None);
        assert!(trust.bundle().contains(&lost) && !trust.bundle().starts_with(&lost));
        assert!(trust.advance("demo clients", &policy, now, true).expect("advance"));
        assert_eq!(
            trust.reason_to_renew(&leaf, &local(), &policy, now).as_deref(),
            Some("the CA was rotated")
        );
        assert_eq!(trust.reason_to_renew(&new, &local(), &policy, now), None);
    }

    #[test]
    fn certificate_expires_with_its_ca_and_is_not_renewed_early() {
        let policy = Policy {
            ca_validity: DAY,
            ..Policy::default()
        };
        let now = SystemTime::now();
        let trust = CertificateAuthority::create("short", &policy, now).expect("create a CA");
        let leaf = trust
            .issue("a", &local(), Usage::Client, &policy, now)
            .expect("issue a certificate");
        let ends = expiry(&leaf.certificate, "leaf").expect("read the expiry");
        assert!(ends <= expiry(&trust.current.certificate, "ca").expect("read the expiry"));
        assert_eq!(trust.reason_to_renew(&leaf, &local(), &policy, now), None);
    }

    #[test]
    fn ca_rotation_keeps_all_certificates_trusted() {
        let policy = Policy::default();
        let now = SystemTime::now();
        let mut trust = CertificateAuthority::create("ca", &policy, now).expect("create a CA");
        let leaf = trust
            .issue("a", &local(), Usage::Member, &policy, now)
            .expect("issue a certificate");
        let old = trust.current.certificate.clone();
        assert!(
            !trust.advance("ca", &policy, now, true).expect("advance the rotation"),
            "a new CA is not rotated"
        );

        let late = now + policy.ca_validity - policy.ca_renew_before + DAY;
        assert!(trust.advance("ca", &policy, late, false).expect("advance the rotation"));
        assert_eq!(trust.stage(), RotationStage::Distributing);
        assert_eq!(trust.current.certificate, old, "the new CA must not sign yet");
        assert_eq!(trust.bundle().matches("BEGIN CERTIFICATE").count(), 2);

        assert!(
            !trust.advance("ca", &policy, late, false).expect("advance the rotation"),
            "not everyone trusts the new CA"
        );
        assert!(trust.advance("ca", &policy, late, true).expect("advance the rotation"));
        assert_eq!(trust.stage(), RotationStage::Replacing);
        assert!(
            trust.bundle().contains(&old),
            "certificates of the old CA are still in use"
        );
        assert_eq!(
            trust.reason_to_renew(&leaf, &local(), &policy, late).as_deref(),
            Some("the CA was rotated")
        );

        assert!(!trust.advance("ca", &policy, late, false).expect("advance the rotation"));
        assert!(trust.advance("ca", &policy, late, true).expect("advance the rotation"));
        assert_eq!((trust.stage(), trust.generation), (RotationStage::Stable, 3));
        assert!(!trust.bundle().contains(&old));
    }

    #[test]
    fn expired_cas_are_replaced_without_waiting_for_members() {
        let short = Policy {
            ca_validity: Duration::from_secs(120),
            ..Policy::default()
        };
        let (policy, start) = (Policy::default(), SystemTime::now());
        for stages in 0..3 {
            let mut trust = CertificateAuthority::create("ca", &short, start).expect("create a CA");
            for _ in 0..stages {
                assert!(trust.advance("ca", &short, start, true).expect("advance"));
            }
            let leaf = trust
                .issue("a", &local(), Usage::Member, &short, start)
                .expect("issue a certificate");
            let now = start + DAY;
            assert!(trust.advance("ca", &policy, now, false).expect("advance"));
            assert!(trust.reason_to_renew(&leaf, &local(), &policy, now).is_some());
            let renewed = trust
                .issue("a", &local(), Usage::Member, &policy, now)
                .expect("issue a certificate");
            assert!(expiry(&renewed.certificate, "leaf").expect("read the expiry") > now + DAY);
            assert!(!trust.advance("ca", &policy, now, false).expect("advance"));
        }
    }

    #[test]
    fn adopted_ca_is_rotated_only_on_request() {
        let policy = |first_ca| Policy {
            first_ca,
            ..Policy::default()
        };
        let short = Policy {
            ca_validity: DAY * 100,
            ..Policy::default()
        };
        let now = SystemTime::now();
        let mut kept = CertificateAuthority::create("old", &short, now).expect("create a CA");
        assert!(
            !kept
                .advance("ca", &policy(FirstCa::Kept), now + DAY * 99, true)
                .expect("advance")
        );
        assert!(
            kept.advance("ca", &policy(FirstCa::Kept), now + DAY * 101, true)
                .expect("advance")
        );

        let mut replaced = CertificateAuthority::create("old", &Policy::default(), now).expect("create a CA");
        let changes = (0..5).filter(|_| {
            replaced
                .advance("ca", &policy(FirstCa::Replaced), now, true)
                .expect("advance")
        });
        assert_eq!(changes.count(), 3, "only the adopted CA is rotated");
    }
}

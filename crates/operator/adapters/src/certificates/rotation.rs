//! Rotation of CAs and renewal of the certificates that they signed.
//!
//! A rotation has two stages. In `Distributing`, the `next` CA is added to the bundle of trusted CAs. In `Replacing`,
//! it has become `current`, and the `previous` CA is still trusted. `generation` counts the versions of the bundle. A
//! gradual rotation is a routine one, which gives clients time in both stages.
//!
//! Invariants:
//! - All members trust a new CA before it signs anything, and an old one stays trusted while a member uses it.
//! - In a gradual rotation, members present certificates of the old CA until [`rotation_deadline`], and accept them
//!   until it expires. Cross-signing is no alternative, because our CAs have a path length of 0.
//! - An expired CA protects no connection, so nothing waits for it.

use std::time::{Duration, SystemTime};

use super::{
    CLOCK_SKEW, CertificateAuthority, Error, FirstCa, Identity, Policy, Usage, create_ca, expiry, has_issued, inspect,
    names_in, parse, pem_blocks, timestamp,
};

/// The last part of a CA's lifetime, in which a rotation that is stuck can still be repaired.
const RESERVE_MAX: Duration = Duration::from_secs(31 * 86_400);

fn reserve(policy: &Policy) -> Duration {
    (policy.ca_renew_before / 4).min(RESERVE_MAX)
}

/// When the members stop using this CA, whether or not all clients have loaded its successor.
pub fn rotation_deadline(ca: &str, policy: &Policy) -> Result<SystemTime, Error> {
    Ok(expiry(ca, "the CA")? - reserve(policy))
}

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

    /// All trusted CAs as PEM. The one that the members present comes first, because some clients read no other.
    pub fn bundle(&self) -> String {
        let mut bundle = self.current.certificate.clone();
        let others = self.next.iter().map(|next| &next.certificate).chain(&self.previous);
        for other in others.filter(|other| **other != self.current.certificate) {
            // An adopted CA may lack the final line break.
            if !bundle.ends_with('\n') {
                bundle.push('\n');
            }
            bundle.push_str(other);
        }
        bundle
    }

    /// Moves the rotation to the next stage if it is due. Returns whether the CA has changed and must be stored.
    ///
    /// In `Distributing`, `ready` means that everyone has loaded the bundle of this generation. In `Replacing`, it
    /// means that everyone uses a certificate signed by `current`.
    pub fn advance(&mut self, name: &str, policy: &Policy, now: SystemTime, ready: bool) -> Result<bool, Error> {
        if self.replace_expired(name, policy, now)? {
            return Ok(true);
        }

        match self.stage() {
            RotationStage::Stable => {
                let end = expiry(&self.current.certificate, name)?;
                let is_due = match policy.first_ca {
                    // Generation 1 is the CA that the user has supplied, and the spec requests its rotation.
                    FirstCa::Replaced if self.generation == 1 => true,
                    // Others have issued certificates from this CA, so it is replaced only once it has expired.
                    FirstCa::Kept if self.generation == 1 => false,
                    FirstCa::Own | FirstCa::Kept | FirstCa::Replaced => now + policy.ca_renew_before >= end,
                };
                if !is_due {
                    return Ok(false);
                }
                self.next = Some(create_ca(name, policy.ca_validity, now)?);
                self.generation += 1;
            }
            RotationStage::Distributing if !ready && !self.is_next_trusted => return Ok(false),
            RotationStage::Distributing => match self.reload_period(policy)? {
                // The members trust the next CA, but clients still have time to load it. Only the call that sets the
                // flag has a change to store.
                Some(period) if now < period.end => return Ok(!std::mem::replace(&mut self.is_next_trusted, true)),
                Some(_) | None => self.promote_next(),
            },
            RotationStage::Replacing => {
                if !ready || self.waits_for_clients(policy, now)? {
                    return Ok(false);
                }
                (self.previous, self.is_revoking) = (None, false);
                self.generation += 1;
            }
        }
        Ok(true)
    }

    fn promote_next(&mut self) {
        if let Some(next) = self.next.take() {
            let old = std::mem::replace(&mut self.current, next);
            self.keep_trusting(&old);
        }
        self.is_next_trusted = false;
    }

    fn keep_trusting(&mut self, old: &Identity) {
        let others = self.previous.take().unwrap_or_default();
        self.previous = Some(format!("{}\n{others}", old.certificate.trim_end()));
    }

    /// Whether the rotation is routine. A user who requests one wants it at once.
    pub fn is_gradual(&self, policy: &Policy) -> bool {
        let replaces_adopted = policy.first_ca == FirstCa::Replaced && self.generation <= 2;
        policy.is_gradual && !self.is_revoking && !replaces_adopted
    }

    /// The time in which clients must load the next CA; `None` unless a gradual rotation distributes it.
    pub fn reload_period(&self, policy: &Policy) -> Result<Option<std::ops::Range<SystemTime>>, Error> {
        let Some(next) = self.next.as_ref().filter(|_| self.is_gradual(policy)) else {
            return Ok(None);
        };
        let valid_from = inspect(&next.certificate, "the next CA", |ca| {
            ca.validity().not_before.timestamp()
        })?;
        let start = timestamp(valid_from) + CLOCK_SKEW;
        let mut end =
            rotation_deadline(&self.current.certificate, policy)?.min(rotation_deadline(&next.certificate, policy)?);
        // Without its key, the old CA cannot renew the members' certificates.
        if self.current.key.is_empty() {
            end = end.min(start + reserve(policy));
        }
        Ok(Some(start..end))
    }

    /// Whether only time can advance the rotation, so that the members need not be checked.
    pub fn waits_for_clients(&self, policy: &Policy, now: SystemTime) -> Result<bool, Error> {
        match (self.stage(), &self.previous) {
            (RotationStage::Replacing, Some(previous)) if self.is_gradual(policy) => {
                let next_rotation = rotation_deadline(&self.current.certificate, policy)? - reserve(policy);
                Ok(now < expiry(previous, "the previous CA")?.min(next_rotation))
            }
            _ => Ok(self.is_next_trusted),
        }
    }

    /// Starts to replace all CAs that exist now, once for each token. Returns whether the CA must be stored.
    pub fn revoke(&mut self, token: &str, name: &str, policy: &Policy, now: SystemTime) -> Result<bool, Error> {
        if self.revocation == token {
            return Ok(false);
        }
        let successor = create_ca(name, policy.ca_validity, now)?;
        if let Some(unfinished) = self.next.replace(successor) {
            self.keep_trusting(&unfinished);
        }
        (self.is_next_trusted, self.is_revoking) = (false, true);
        token.clone_into(&mut self.revocation);
        self.generation += 1;
        Ok(true)
    }

    /// Replaces a current or next CA that has expired, because no handshake with it can succeed.
    /// Returns whether there was one.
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
        self.is_next_trusted = false;
        if is_current_expired {
            // It stays trusted for members whose clocks are behind.
            self.previous = Some(std::mem::replace(&mut self.current, next).certificate);
        } else {
            self.next = Some(next);
        }
        Ok(true)
    }

    /// Returns why a certificate must be renewed, or `None` if it is still good.
    pub fn reason_to_renew(
        &self,
        leaf: &Identity,
        names: &[String],
        usage: Usage,
        policy: &Policy,
        now: SystemTime,
    ) -> Option<String> {
        let signing = &self.signing(usage).certificate;
        let parsed = (parse(&leaf.certificate, "leaf"), parse(signing, "CA"));
        let (pem, signing) = match parsed {
            (Ok(pem), Ok(signing)) => (pem, signing),
            (Err(error), _) | (_, Err(error)) => return Some(error.to_string()),
        };
        let (Ok(cert), Ok(ca)) = (pem.parse_x509(), signing.parse_x509()) else {
            return Some("the certificate cannot be parsed".to_owned());
        };

        // If the current CA's key was lost, the next CA signs, and the members may not trust it yet. A certificate from
        // any CA in the bundle is then kept.
        let is_issuer = |ca: String| has_issued(&ca, &leaf.certificate);
        let is_key_lost = self.current.key.is_empty();
        let is_kept = is_key_lost && pem_blocks(&self.bundle()).into_iter().any(is_issuer);
        if cert.issuer() != ca.subject() && !is_kept {
            return Some("the CA was rotated".to_owned());
        }

        // A common name identifies a user, so the certificate of a client that must log in has none.
        let names_user = cert.subject().iter_common_name().next().is_some();
        let must_name_user = usage != Usage::Connection;
        if names_user != must_name_user {
            return Some("password.required has changed".to_owned());
        }

        let not_after = timestamp(cert.validity().not_after.timestamp());
        if not_after <= now + policy.renew_before {
            let best = (now + policy.validity).min(timestamp(ca.validity().not_after.timestamp()));
            // A certificate cannot outlive its CA. If the CA expires as well, a renewal gains next to nothing, and
            // would be due again at once.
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
    use crate::certificates::{Signer, has_issued, pem_blocks, with_signer_first};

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
        assert_eq!(
            trust.reason_to_renew(&leaf, &local(), Usage::Member, &policy, now),
            None
        );
        let late = now + policy.validity - policy.renew_before + DAY;
        assert_eq!(
            trust
                .reason_to_renew(&leaf, &local(), Usage::Member, &policy, late)
                .as_deref(),
            Some("the certificate expires soon")
        );
        let more = trust.reason_to_renew(
            &leaf,
            &[local(), vec!["a.example".into()]].concat(),
            Usage::Member,
            &policy,
            now,
        );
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
        assert_eq!(
            trust.reason_to_renew(&leaf, &local(), Usage::Member, &policy, now),
            None
        );
        let new = trust
            .issue("demo-b", &local(), Usage::Member, &policy, now)
            .expect("the new CA signs for new members");
        assert_eq!(trust.reason_to_renew(&new, &local(), Usage::Member, &policy, now), None);
        assert!(trust.bundle().starts_with(&lost) && trusts(&trust.bundle(), &new));
        assert!(trust.advance("demo clients", &policy, now, true).expect("advance"));
        assert_eq!(
            trust
                .reason_to_renew(&leaf, &local(), Usage::Member, &policy, now)
                .as_deref(),
            Some("the CA was rotated")
        );
        assert_eq!(trust.reason_to_renew(&new, &local(), Usage::Member, &policy, now), None);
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
        assert_eq!(
            trust.reason_to_renew(&leaf, &local(), Usage::Member, &policy, now),
            None
        );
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
            trust
                .reason_to_renew(&leaf, &local(), Usage::Member, &policy, late)
                .as_deref(),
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
            assert!(
                trust
                    .reason_to_renew(&leaf, &local(), Usage::Member, &policy, now)
                    .is_some()
            );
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

    fn gradual() -> Signer {
        let (policy, now) = (
            Policy {
                is_gradual: true,
                ..Policy::default()
            },
            SystemTime::now(),
        );
        let ca = CertificateAuthority::create("ca", &policy, now).expect("create a CA");
        Signer { ca, policy, now }
    }

    fn trusts(bundle: &str, leaf: &Identity) -> bool {
        pem_blocks(bundle).iter().any(|ca| has_issued(ca, &leaf.certificate))
    }

    fn pass(signer: &mut Signer, time: Duration) {
        signer.now += time;
        while signer
            .ca
            .advance("ca", &signer.policy, signer.now, true)
            .expect("advance")
        {}
    }

    #[test]
    fn a_secret_works_until_shortly_before_its_content_expires() {
        let mut signer = gradual();
        let mut loaded: Vec<(String, Identity, SystemTime, SystemTime)> = Vec::new();
        for _ in 0..80 {
            let issue = |usage| signer.renew(None, "a", &[], usage).expect("issue").0;
            let (member, client, bundle) = (issue(Usage::Member), issue(Usage::Client), signer.ca.bundle());
            for (old_bundle, old_client, ca_end, client_end) in &loaded {
                assert!(signer.now + RESERVE_MAX >= *ca_end || trusts(old_bundle, &member));
                assert!(signer.now >= *client_end || trusts(&bundle, old_client));
            }
            assert!(
                trusts(&pem_blocks(&bundle)[0], &member),
                "keytool imports only the first CA"
            );
            let signing = signer.ca.signing(Usage::Client);
            let for_signers = with_signer_first(&bundle, &signing.key);
            assert!(for_signers.starts_with(&signing.certificate) && trusts(&for_signers, &member));
            let [ca_end, client_end] =
                [&signing.certificate, &client.certificate].map(|pem| expiry(pem, "").expect("expiry"));
            assert!(
                client_end > signer.now + DAY * 360,
                "a rotation shortens no client certificate"
            );
            loaded.push((bundle, client, ca_end, client_end));
            pass(&mut signer, DAY * 25);
        }
        assert_eq!((signer.ca.stage(), signer.ca.generation), (RotationStage::Stable, 3));
    }

    #[test]
    fn revocation_removes_every_ca_in_any_stage() {
        for days in [[0, 0], [1500, 0], [1500, 300]] {
            let mut signer = gradual();
            days.iter().for_each(|days| pass(&mut signer, DAY * *days));
            let before = signer.ca.bundle();
            assert!(signer.ca.revoke("1", "ca", &signer.policy, signer.now).expect("revoke"));
            assert!(pem_blocks(&before).iter().all(|ca| signer.ca.bundle().contains(ca)));
            pass(&mut signer, Duration::ZERO);
            assert!(pem_blocks(&before).iter().all(|ca| !signer.ca.bundle().contains(ca)));
            assert!(!signer.ca.revoke("1", "ca", &signer.policy, signer.now).expect("revoke"));
        }
    }

    #[test]
    fn certificates_of_lost_cas_are_kept_until_members_trust_a_new_one() {
        let mut signer = gradual();
        let first = signer.ca.bundle();
        pass(&mut signer, DAY * 1500);
        let leaves =
            [Usage::Member, Usage::Client].map(|usage| (signer.renew(None, "a", &[], usage).expect("issue").0, usage));
        let lost = first + &signer.ca.signing(Usage::Client).certificate;
        let kept = |signer: &Signer| {
            leaves.each_ref().map(|(leaf, usage)| {
                let renewal = signer.ca.reason_to_renew(leaf, &[], *usage, &signer.policy, signer.now);
                (trusts(&signer.ca.bundle(), leaf), renewal.is_none())
            })
        };
        signer.ca = CertificateAuthority::succeed(lost, "ca", &signer.policy, signer.now).expect("succeed");
        assert_eq!(kept(&signer), [(true, true); 2]);
        signer.ca.revoke("1", "ca", &signer.policy, signer.now).expect("revoke");
        assert_eq!(kept(&signer), [(true, true); 2]);
        pass(&mut signer, Duration::ZERO);
        assert_eq!(kept(&signer), [(false, false); 2]);
    }

    #[test]
    fn rotation_of_an_earlier_release_finishes() {
        let (mut signer, new) = (gradual(), gradual().ca.current);
        let old = create_ca("old", DAY * 365, signer.now).expect("create a CA");
        for stored in [
            serde_json::json!({"current": old, "next": new, "generation": 2}),
            serde_json::json!({"current": new, "previous": old.certificate, "generation": 2}),
        ] {
            (signer.ca, signer.now) = (serde_json::from_value(stored).expect("decode"), SystemTime::now());
            pass(&mut signer, DAY * 340);
            assert_eq!(signer.ca.stage(), RotationStage::Replacing);
            pass(&mut signer, DAY * 26);
            assert_eq!(signer.ca.bundle(), new.certificate);
        }
    }
}

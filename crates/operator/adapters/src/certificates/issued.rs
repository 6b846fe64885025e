//! The certificates that the clients in the spec were given, and the list of those that are revoked.
//!
//! Invariants:
//! 1. A certificate is recorded before its client gets it, and stays recorded until it has expired.
//! 2. A revocation is never undone.
//! 3. The list is DER. With any other content, etcd rejects every certificate.

use super::{CLOCK_SKEW, Error, Identity, common_name_of, distinguished_name, inspect, timestamp};
use planner::credentials::RevocationList;
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, Issuer, KeyIdMethod, KeyPair, RevokedCertParams,
    SerialNumber, date_time_ymd,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Issued {
    /// By serial number, in hexadecimal.
    certificates: BTreeMap<String, Certificate>,
    /// The latest credentials of each present client.
    present: BTreeMap<String, Identity>,
    /// Those of removed clients, until every member has been seen to refuse them.
    pending: BTreeMap<String, Identity>,
    /// The present clients that may have certificates which are not recorded.
    incomplete: BTreeSet<String>,
    /// The present clients whose credentials an earlier cluster has published, and this one has not.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    inherited: BTreeSet<String>,
    /// How often certificates have been revoked.
    revocations: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Certificate {
    client: String,
    /// In seconds since the Unix epoch.
    not_after: i64,
    is_revoked: bool,
    /// It works without a password. `None` if an earlier release has recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    names_user: Option<bool>,
}

/// A client whose certificates have just been revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    pub client: String,
    /// It has no other certificates.
    pub is_complete: bool,
}

impl std::fmt::Display for Removal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "revoked the certificates of the removed client {}", self.client)?;
        if self.is_complete {
            return Ok(());
        }
        f.write_str(
            ". It may have others, from earlier renewals that were not recorded, or from the CA key that Kamaji gets: \
             run kubectl quorate revoke to end those",
        )
    }
}

impl Issued {
    /// Records the credentials that a client is about to get, and those that it has.
    pub fn record(&mut self, client: &str, new: &Identity, old: Option<&Identity>, may_have_others: bool) {
        let old = old.filter(|old| !self.is_revoked(old));
        if may_have_others || (old.is_some() && !self.present.contains_key(client)) {
            self.incomplete.insert(client.to_owned());
        }

        // Members accept no certificate that cannot be parsed.
        for identity in old.into_iter().chain([new]) {
            let Some((serial, not_after)) = serial_and_expiry(identity) else {
                continue;
            };
            let certificate = self.certificates.entry(serial).or_insert_with(|| Certificate {
                client: client.to_owned(),
                not_after,
                is_revoked: false,
                names_user: None,
            });
            certificate.names_user.get_or_insert_with(|| names_user(identity));
        }
        self.present.insert(client.to_owned(), new.clone());
    }

    /// Call it once a client's Secret has its credentials. Until then, a retry must find the inherited ones.
    pub fn note_published(&mut self, client: &str) {
        self.inherited.remove(client);
    }

    /// The same record for a cluster that continues this one's data. The clients that it lacks are revoked before any of
    /// its members starts.
    pub fn for_successor(&self, is_in_spec: impl Fn(&str) -> bool) -> Issued {
        let mut successor = Issued {
            inherited: self.present.keys().cloned().collect(),
            revocations: 0,
            ..self.clone()
        };
        for certificate in successor.certificates.values_mut() {
            certificate.is_revoked |= !is_in_spec(&certificate.client);
        }
        successor
    }

    /// The credentials that a client has from an earlier cluster. They are published again, so that the reported expiry
    /// is that of the copies in use.
    pub fn inherited(&self, client: &str) -> Option<Identity> {
        self.present
            .get(client)
            .filter(|_| self.inherited.contains(client))
            .cloned()
    }

    /// Revokes the certificates with which a client that must log in could do without. Call it once its Secret has one
    /// that names no user. A record of an earlier release may be of such a certificate too.
    pub fn require_password(&mut self, client: &str) {
        let is_named = |certificate: &Certificate| {
            certificate.client == client && !certificate.is_revoked && certificate.names_user == Some(true)
        };
        if self.certificates.values().any(is_named) {
            self.revoke_passwordless(client);
        }
    }

    /// Revokes the certificates of a client that are not known to need its password, unless its latest one needs none.
    pub fn revoke_passwordless(&mut self, client: &str) {
        let Some(latest) = self.present.get(client).filter(|latest| !names_user(latest)) else {
            return;
        };
        let latest = serial_and_expiry(latest).map(|(serial, _)| serial);

        let mut has_revoked = false;
        for (serial, certificate) in &mut self.certificates {
            let is_earlier = certificate.client == client && Some(serial) != latest.as_ref();
            if is_earlier && certificate.names_user != Some(false) {
                has_revoked |= !std::mem::replace(&mut certificate.is_revoked, true);
            }
        }
        self.revocations += u64::from(has_revoked);
    }

    pub fn revocations(&self) -> u64 {
        self.revocations
    }

    pub fn is_revoked(&self, identity: &Identity) -> bool {
        let recorded = serial_and_expiry(identity).and_then(|(serial, _)| self.certificates.get(&serial));
        recorded.is_some_and(|certificate| certificate.is_revoked)
    }

    /// Revokes the certificates of all clients that are not in the spec, and forgets the expired ones.
    pub fn revoke_others(&mut self, is_in_spec: impl Fn(&str) -> bool, now: SystemTime) -> Vec<Removal> {
        // No member has admitted these, so their removal leaves no connection to end.
        let mut never_admitted = self.inherited.clone();
        never_admitted.retain(|client| self.present.get(client).is_some_and(|latest| self.is_revoked(latest)));

        let is_valid = |certificate: &Certificate| timestamp(certificate.not_after) + CLOCK_SKEW > now;
        self.certificates.retain(|_, certificate| is_valid(certificate));
        for certificate in self.certificates.values_mut() {
            certificate.is_revoked |= !is_in_spec(&certificate.client);
        }

        let mut removals = Vec::new();
        for (client, identity) in self.present.extract_if(.., |client, _| !is_in_spec(client)) {
            let is_complete = !self.incomplete.remove(&client);
            self.pending.insert(client.clone(), identity);
            self.inherited.remove(&client);
            self.revocations += u64::from(!never_admitted.contains(&client));
            removals.push(Removal { client, is_complete });
        }
        removals
    }

    /// The removed clients that some member may still accept, with credentials to try that.
    pub fn pending(&self) -> &BTreeMap<String, Identity> {
        &self.pending
    }

    /// Records that every member refuses a removed client.
    pub fn confirm(&mut self, client: &str) {
        self.pending.remove(client);
    }

    pub fn state(&self) -> RevocationList {
        if self.pending.is_empty() {
            RevocationList::Exists
        } else {
            RevocationList::Pending
        }
    }

    /// The part that belongs to the CA, and is copied with it to another cluster.
    pub fn without_credentials(&self) -> Issued {
        Issued {
            certificates: self.certificates.clone(),
            incomplete: self.incomplete.clone(),
            ..Issued::default()
        }
    }

    /// Adds the certificates that were recorded with the CA.
    pub fn merge(&mut self, other: Issued) {
        self.incomplete.extend(other.incomplete);
        for (serial, certificate) in other.certificates {
            let is_revoked = certificate.is_revoked;
            self.certificates.entry(serial).or_insert(certificate).is_revoked |= is_revoked;
        }
    }

    pub fn revoked_serials(&self) -> impl Iterator<Item = &str> {
        let revoked = self
            .certificates
            .iter()
            .filter(|(_, certificate)| certificate.is_revoked);
        revoked.map(|(serial, _)| serial.as_str())
    }

    /// The content of `--client-crl-file`. Members compare only its serial numbers, so any key can sign it. The
    /// operator may not have the key of the CA.
    pub fn revocation_list(&self, now: SystemTime) -> Result<Vec<u8>, Error> {
        let revoked = |serial: Vec<u8>| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        };
        let serials = self.revoked_serials().filter_map(|serial| hex::decode(serial).ok());
        let list = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: date_time_ymd(9999, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let mut issuer = CertificateParams::default();
        issuer.distinguished_name = distinguished_name(DnType::CommonName, "removed clients");
        let signed = KeyPair::generate().and_then(|key| list.signed_by(&Issuer::new(issuer, key)));
        Ok(signed.map_err(Error::RevocationList)?.der().to_vec())
    }
}

fn names_user(identity: &Identity) -> bool {
    common_name_of(&identity.certificate, "a client").is_ok_and(|name| !name.is_empty())
}

fn serial_and_expiry(identity: &Identity) -> Option<(String, i64)> {
    let read = inspect(&identity.certificate, "a client", |parsed| {
        (
            hex::encode(parsed.raw_serial()),
            parsed.validity().not_after.timestamp(),
        )
    });
    read.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{CertificateAuthority, Policy, Usage};
    use x509_parser::prelude::{CertificateRevocationList, FromDer};

    fn identities<const N: usize>(now: SystemTime) -> [Identity; N] {
        let policy = Policy::default();
        let ca = CertificateAuthority::create("clients", &policy, now).unwrap();
        std::array::from_fn(|_| ca.issue("a", &[], Usage::Client, &policy, now).unwrap())
    }

    #[test]
    fn removal_revokes_every_certificate_of_a_client_until_it_expires() {
        let (now, mut issued) = (SystemTime::now(), Issued::default());
        let [first, renewed, other, successor] = identities(now);
        issued.record("a", &first, None, false);
        issued.record("a", &renewed, Some(&first), false);
        issued.record("b", &other, None, false);

        let removals = issued.revoke_others(|client| client == "b", now);
        assert!(matches!(&removals[..], [Removal { client, is_complete: true }] if client == "a"));
        issued.record("a", &successor, None, false);
        assert_eq!(issued.revoke_others(|_| true, now), []);
        let revoked = [&first, &renewed, &other, &successor].map(|identity| issued.is_revoked(identity));
        assert_eq!(revoked, [true, true, false, false]);
        assert_eq!(issued.pending()["a"], renewed);

        let der = issued.revocation_list(now).unwrap();
        let (_, list) = CertificateRevocationList::from_der(&der).unwrap();
        let listed = list
            .iter_revoked_certificates()
            .map(|one| hex::encode(one.raw_serial()));
        assert!(listed.eq(issued.revoked_serials()));

        let mut relocated = Issued::default();
        relocated.merge(issued.without_credentials());
        assert!(relocated.is_revoked(&first) && relocated.pending().is_empty());

        issued.revoke_others(|_| true, now + 2 * Policy::default().validity);
        assert_eq!(issued.revoked_serials().count(), 0);
    }

    #[test]
    fn required_password_revokes_only_certificates_that_may_work_without_it() {
        let (now, policy) = (SystemTime::now(), Policy::default());
        let ca = CertificateAuthority::create("clients", &policy, now).unwrap();
        let usages = [Usage::Client, Usage::Connection, Usage::Connection];
        let all = usages.map(|usage| ca.issue("a", &[], usage, &policy, now).unwrap());
        let [named, first, renewed] = &all;
        let revoked = |issued: &Issued| all.each_ref().map(|identity| issued.is_revoked(identity));

        let mut issued = Issued::default();
        issued.record("a", named, None, false);
        issued.require_password("a");
        assert_eq!(revoked(&issued), [false; 3], "its Secret has no other certificate");
        issued.record("a", first, Some(named), false);
        issued.record("a", renewed, Some(first), false);

        let mut upgraded = issued.clone();
        issued.require_password("a");
        issued.require_password("a");
        assert_eq!((revoked(&issued), issued.revocations()), ([true, false, false], 1));

        upgraded.certificates.values_mut().for_each(|one| one.names_user = None);
        upgraded.require_password("a");
        assert_eq!(revoked(&upgraded), [false; 3]);
        upgraded.revoke_passwordless("a");
        assert_eq!(revoked(&upgraded), [true, true, false]);
    }

    #[test]
    fn successor_counts_only_removals_of_clients_that_it_has_admitted() {
        let (now, mut issued) = (SystemTime::now(), Issued::default());
        let [kept, missing] = identities(now);
        issued.record("kept", &kept, None, false);
        issued.record("missing", &missing, None, false);

        let mut successor = issued.for_successor(|client| client == "kept");
        assert!(successor.is_revoked(&missing) && !successor.is_revoked(&kept));
        assert_eq!(successor.revoke_others(|client| client == "kept", now).len(), 1);
        assert_eq!(successor.revocations(), 0);

        successor.record("kept", &kept, Some(&kept), false);
        assert_eq!(successor.inherited("kept"), Some(kept), "its Secret is not written yet");
        successor.revoke_others(|_| false, now);
        assert_eq!(successor.revocations(), 1);
    }

    #[test]
    fn clients_with_unrecorded_certificates_need_a_revocation_of_the_ca() {
        let (now, mut issued) = (SystemTime::now(), Issued::default());
        let [found, kamaji] = identities(now);
        issued.record("earlier", &found, Some(&found), false);
        issued.record("kamaji", &kamaji, None, true);

        let removals = issued.revoke_others(|_| false, now);
        assert_eq!(removals.len(), 2);
        assert!(
            removals
                .iter()
                .all(|removal| removal.to_string().contains("quorate revoke"))
        );
    }
}

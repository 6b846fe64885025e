//! Finds the name by which a peer port tells members from clients, if it trusts the CA of both.

use crate::certificates::is_valid_for;
use crate::etcd_client::Access;
use crate::planner::Timestamp;
use crate::planner::credentials::PeerPort;
use std::time::Duration;

use super::ca::SECRET_PROPAGATION;

/// An issuer that has not added the name after this long is taken to refuse it.
const ISSUING_TIME: Duration = Duration::from_secs(300);

/// The progress of adding the name to the members' certificates.
#[derive(Debug, Default)]
pub(crate) enum PeerName {
    /// No certificate has been seen without it.
    #[default]
    Present,
    Lacking(Timestamp),
    /// All Secrets have had it since then, but the pods may not.
    Spreading(Timestamp),
}

impl PeerName {
    /// `members` and `clients` are the certificates that the operator has for them.
    pub(super) fn observe<'a>(
        &mut self,
        name: String,
        mut members: impl Iterator<Item = &'a Access>,
        clients: &[Access],
        now: Timestamp,
    ) -> PeerPort {
        let has_name = |one: &Access| is_valid_for(&one.identity.certificate, &name, "a peer").unwrap_or(false);
        if clients.iter().any(has_name) {
            return PeerPort::Shared;
        }

        *self = match (members.all(has_name), &*self) {
            (false, PeerName::Lacking(since)) => PeerName::Lacking(*since),
            (false, _) => PeerName::Lacking(now),
            (true, PeerName::Lacking(_)) => PeerName::Spreading(now),
            (true, PeerName::Spreading(since)) if now.since(*since) < SECRET_PROPAGATION => PeerName::Spreading(*since),
            (true, _) => PeerName::Present,
        };
        match self {
            PeerName::Present => PeerPort::Restricted(name),
            PeerName::Lacking(since) if now.since(*since) >= ISSUING_TIME => PeerPort::Shared,
            PeerName::Lacking(_) | PeerName::Spreading(_) => PeerPort::Preparing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{CertificateAuthority, Policy, Usage};
    use std::time::SystemTime;

    #[test]
    fn port_is_restricted_once_every_member_and_no_client_has_the_name() {
        let (now, policy) = (SystemTime::now(), Policy::default());
        let ca = CertificateAuthority::create("company", &policy, now).unwrap();
        let [own, wildcard, named] = ["a.peers.example", "*.peers.example", "peer.peers.example"].map(|name| Access {
            identity: ca.issue("a", &[name.to_owned()], Usage::Member, &policy, now).unwrap(),
            ca_bundle: ca.bundle(),
        });
        let mut state = PeerName::default();
        let mut observe = |members: &[&Access], client: &Access, seconds| {
            let clients = std::slice::from_ref(client);
            state.observe(
                "peer.peers.example".to_owned(),
                members.iter().copied(),
                clients,
                Timestamp::from_seconds(seconds),
            )
        };
        let restricted = PeerPort::Restricted("peer.peers.example".to_owned());

        assert_eq!(observe(&[&wildcard], &own, 0), restricted);
        assert_eq!(observe(&[&wildcard], &wildcard, 0), PeerPort::Shared);
        assert_eq!(observe(&[&named, &own], &own, 0), PeerPort::Preparing);
        assert_eq!(observe(&[&named, &own], &own, 300), PeerPort::Shared);
        assert_eq!(observe(&[&named, &named], &own, 300), PeerPort::Preparing);
        assert_eq!(observe(&[&named, &named], &own, 450), restricted);
    }
}

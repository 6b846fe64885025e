//! The certificates of a cluster, however a runtime stores them.

use crate::certificates::{Error, FirstCa, Issued, Policy, RotationStage, Signer, expiry, has_issued, pem_blocks};
use crate::planner::credentials::{CaChange, PeerPort, RevocationList, RevokedCas, SeparationStage};
use crate::planner::spec::TlsSide;
use crate::planner::state::Certificate;
use crate::system::environment::timestamp_of;

/// Who connects to a port of the members. Each side has a CA of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Side {
    pub name: &'static str,
    /// File name of a member's certificate, without its extension.
    pub leaf: &'static str,
    /// File name of the CAs that a member trusts.
    pub bundle: &'static str,
}

pub const CLIENT: Side = Side {
    name: "client",
    leaf: "server",
    bundle: "client-ca.crt",
};
pub const PEER: Side = Side {
    name: "peer",
    leaf: "peer",
    bundle: "peer-ca.crt",
};

/// File name of the certificate that a member of an adopted cluster presents when it connects to a peer, without its
/// extension.
pub const PEER_CLIENT: &str = "peer-client";

/// File name of the list of revoked client certificates.
pub const REVOCATION_LIST: &str = "client.crl";

/// The token with which a peer CA is revoked because it has also signed client certificates.
pub const SEPARATION_TOKEN: &str = "shared with clients";

/// The field that names the Secret with the adopted CA of a side.
pub fn first_ca_field(side: Side) -> &'static str {
    if side == PEER {
        "spec.bootstrap.adopt.peerCASecretRef or caSecretRef"
    } else {
        "spec.bootstrap.adopt.caSecretRef"
    }
}

pub fn policy(port: Side, side: &TlsSide) -> Policy {
    Policy {
        is_gradual: port == CLIENT,
        validity: side.validity,
        renew_before: side.renew_before,
        ca_validity: side.ca_validity,
        ca_renew_before: side.ca_renew_before,
        first_ca: match (&side.first_ca, side.rotates_first_ca) {
            (None, _) => FirstCa::Own,
            (Some(_), false) => FirstCa::Kept,
            (Some(_), true) => FirstCa::Replaced,
        },
    }
}

/// The rotations in progress, as far as they have reached the Secrets.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rotations {
    pub revoked: RevokedCas,
    pub client_ca_change: Option<CaChange>,
    pub revocation_list: RevocationList,
    pub ca_separation: Option<SeparationStage>,
    /// See [`Issued::revocations`].
    pub revocations: u64,
    /// `None` until the certificates have been read.
    pub peer_port: Option<PeerPort>,
}

impl Rotations {
    pub fn note_issued(&mut self, issued: &Issued) {
        (self.revocation_list, self.revocations) = (issued.state(), issued.revocations());
    }

    pub fn add(&mut self, signer: &Signer) -> Result<(), Error> {
        if signer.ca.is_revoking {
            self.revoked = self.revoked.max(match signer.ca.stage() {
                RotationStage::Distributing => RevokedCas::Signing,
                RotationStage::Replacing | RotationStage::Stable => RevokedCas::Trusted,
            });
        } else if signer.ca.current.key.is_empty() {
            self.revoked = RevokedCas::Forgotten;
        }
        if signer.ca.revocation == SEPARATION_TOKEN {
            self.ca_separation = Some(if signer.ca.is_revoking {
                SeparationStage::BothCas
            } else {
                SeparationStage::OnlyNewCa
            });
        }
        if let Some(period) = signer.ca.reload_period(&signer.policy)? {
            self.client_ca_change = Some(CaChange {
                published: timestamp_of(period.start),
                deadline: timestamp_of(period.end),
            });
        }
        Ok(())
    }
}

/// What expires first of a certificate and the CAs above it. Unrelated CAs in `bundle` do not count.
pub fn first_expiry(description: &str, chain: &str, bundle: &str) -> Option<Certificate> {
    const DEPTH_MAX: usize = 8;
    let end = |certificate: &str| expiry(certificate, description).ok().map(timestamp_of);
    let (chain, trusted) = (pem_blocks(chain), pem_blocks(bundle));
    let mut link = chain.first()?;
    let mut first = Certificate {
        not_after: end(link)?,
        description: description.to_owned(),
    };
    for _ in 0..DEPTH_MAX {
        // A renewed CA may be listed beside its predecessor of the same name.
        let issuers = chain.iter().chain(&trusted).filter(|ca| has_issued(ca, link));
        let Some((not_after, issuer)) = issuers.filter_map(|ca| Some((end(ca)?, ca))).max() else {
            break;
        };
        if not_after < first.not_after {
            let description = format!("the CA of {description}");
            first = Certificate { not_after, description };
        }
        if trusted.contains(issuer) {
            break;
        }
        link = issuer;
    }
    Some(first)
}

/// What expires first of a member's certificates and their CAs. `file` reads one of its files.
pub fn summary(member: &str, file: impl Fn(&str) -> Option<String>) -> Option<Certificate> {
    let of_side = |side: Side| {
        let (chain, bundle) = (
            file(&format!("{}.crt", side.leaf))?,
            file(side.bundle).unwrap_or_default(),
        );
        first_expiry(&format!("the {} certificate of {member}", side.leaf), &chain, &bundle)
    };
    [CLIENT, PEER]
        .into_iter()
        .filter_map(of_side)
        .min_by_key(|first| first.not_after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};

    #[test]
    fn only_the_issuing_ca_limits_the_expiry() {
        let key = KeyPair::generate().unwrap();
        let params = |name: &str, year| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = date_time_ymd(year, 1, 1);
            params
        };
        let ca = |name, year| params(name, year).self_signed(&key).unwrap().pem();
        let leaf = params("leaf", 2040)
            .signed_by(&key, &Issuer::new(params("ca", 2030), &key))
            .unwrap()
            .pem();
        let first = |bundle: String| {
            let first = first_expiry("x", &leaf, &bundle).unwrap();
            format!("{} {:.4}", first.description, first.not_after.exact())
        };
        assert_eq!(first(ca("other", 2020) + &ca("ca", 2030)), "the CA of x 2030");
        assert_eq!(first(ca("ca", 2030) + &ca("ca", 2050)), "x 2040");
    }
}

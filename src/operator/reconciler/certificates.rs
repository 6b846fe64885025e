//! The certificates of a cluster, however a runtime stores them.

use crate::certificates::{FirstCa, Policy, expiry};
use crate::planner::resources::short_hash;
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

/// File name of the certificate that a member of an adopted cluster presents when it connects to a peer, without its extension.
pub const PEER_CLIENT: &str = "peer-client";

/// The field that names the Secret with the adopted CA of a side.
pub fn first_ca_field(side: Side) -> &'static str {
    if side == PEER {
        "spec.bootstrap.adopt.peerCASecretRef or caSecretRef"
    } else {
        "spec.bootstrap.adopt.caSecretRef"
    }
}

pub fn policy(side: &TlsSide) -> Policy {
    Policy {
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

/// The first expiry of a member's certificates, and a hash of its trusted CAs. `file` reads one of its files.
pub fn summary(file: impl Fn(&str) -> Option<String>) -> Option<Certificate> {
    let ends = [CLIENT, PEER].into_iter().filter_map(|side| {
        let name = format!("{}.crt", side.leaf);
        expiry(&file(&name)?, &name).ok()
    });
    let not_after = timestamp_of(ends.min()?);
    let bundles: String = [CLIENT.bundle, PEER.bundle].into_iter().filter_map(file).collect();
    Some(Certificate {
        not_after,
        bundle: short_hash(&bundles),
    })
}

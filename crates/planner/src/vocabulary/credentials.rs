//! What is known about a cluster's certificates and users.

use alloc::collections::BTreeSet;

use super::access::{ADMINISTRATORS, ROOT};
use super::spec::{ClusterSpec, Issuer};
use crate::Timestamp;
use crate::prelude::*;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Credentials {
    /// `None` until the Secrets and etcd's users are known to be up to date.
    pub revoked_cas: Option<RevokedCas>,
    pub client_ca_change: Option<CaChange>,
    pub revocation_list: RevocationList,
    pub ca_separation: Option<SeparationStage>,
    /// `None` if the members have not been queried.
    pub authentication: Option<Authentication>,
    /// Those of [`certificate_users`] whom authentication keeps out.
    pub refused_users: Vec<String>,
}

/// What is left of revoked CAs in the members' Secrets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RevokedCas {
    #[default]
    Gone,
    /// They stay trusted until all members present new certificates.
    Trusted,
    /// They sign until all members trust the new CAs.
    Signing,
    /// The Secret of a CA was deleted. Its successor trusts the earlier CAs, even if they were being revoked.
    Forgotten,
}

/// The list of the certificates of removed clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RevocationList {
    /// There is none, or it has not been read yet.
    #[default]
    Unknown,
    /// It cannot be created, for example because of a quota.
    Missing,
    Exists,
    /// Some member may still accept a certificate in it.
    Pending,
}

/// What the members' Secrets contain while a peer CA that has also signed client certificates is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum SeparationStage {
    BothCas,
    OnlyNewCa,
}

/// Upstream etcd reads CAs only at its start, so its members restart in each [`SeparationStage`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CaSeparation {
    pub stage: SeparationStage,
    /// The members that have yet to restart.
    pub restarts: BTreeSet<String>,
}

/// A routine rotation of the client CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CaChange {
    /// Secrets contain the new CA since this time.
    pub published: Timestamp,
    /// Members present its certificates from this time on.
    pub deadline: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authentication {
    Enabled,
    /// With the number of users other than the administrators.
    Disabled {
        users: usize,
    },
}

/// The users that the certificates for clients name. Those from a Secret of the user have unknown names.
pub fn certificate_users(spec: &ClusterSpec) -> Vec<&str> {
    let client = spec.tls.client.as_ref();
    let are_issued = client.is_some_and(|side| !matches!(side.issuer, Issuer::Secret { .. }));
    if !are_issued || !spec.tls.client_cert_auth || spec.is_external() {
        return Vec::new();
    }
    let shared = ADMINISTRATORS.into_iter().filter(|name| *name != ROOT);
    shared
        .chain(spec.clients.iter().map(|client| client.name.as_str()))
        .collect()
}

//! What is known about a cluster's certificates and users.

use alloc::collections::{BTreeMap, BTreeSet};
use serde::{Deserialize, Serialize};

use super::access::{ADMINISTRATORS, ROOT};
use super::spec::{ClusterSpec, Issuer};
use crate::prelude::*;
use crate::{ClusterId, Timestamp};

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
    /// `None` until the certificates have been read.
    pub peer_port: Option<PeerPort>,
    /// `None` until the clients' Secrets have been written.
    pub unpublished: Option<Vec<Unpublished>>,
    /// `None` until the Secrets and etcd's users are known to be up to date.
    pub withdrawals: Option<Withdrawals>,
    /// Includes those that have not reached etcd yet. The counts are too low until the Secrets have been read.
    pub recorded_withdrawals: Withdrawals,
}

/// A client whose Secret cannot be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unpublished {
    pub client: String,
    /// It names the client and the remedy.
    pub message: String,
    /// Its Secret is taken, or its namespace is not allowed. Other causes can end without the user, for example when
    /// a later wave of a GitOps tool creates the namespace.
    pub is_refused: bool,
}

/// Whether the peer CAs that the user or an issuer provides also accept the certificates of clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerPort {
    #[default]
    Separate,
    /// They do, and the members are getting certificates with a name that tells them from clients.
    Preparing,
    /// They do, and only the members' certificates have this name.
    Restricted(String),
    /// They do, and no name tells members from clients.
    Shared,
}

/// How often access has been withdrawn. Only a rise has a meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Withdrawals {
    /// Clients were removed, or their certificates revoked.
    pub removals: u64,
    pub new_passwords: u64,
}

/// What the journal stores about the access of clients. A restarted operator reports it until it has observed it again.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AccessRecord {
    pub peer_port: PeerPort,
    /// The messages of the [`Unpublished`] clients that are refused.
    pub refused_clients: Vec<String>,
    pub withdrawals: Withdrawals,
    pub open_connections: Option<OpenConnections>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepared: Option<PreparedData>,
}

/// Data that a restore or a recovery has given the current users before any member served it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PreparedData {
    /// The data is in use once the cluster has another id than this.
    pub replaces: Option<ClusterId>,
    /// Those that were recorded before the work on the data began.
    pub withdrawals: Withdrawals,
}

impl AccessRecord {
    /// Takes over the state of the peer port and of the clients' Secrets, as far as they were observed.
    pub fn note(&mut self, observed: &Credentials) {
        if let Some(port) = &observed.peer_port {
            self.peer_port = port.clone();
        }
        if let Some(clients) = &observed.unpublished {
            let refused = clients.iter().filter(|client| client.is_refused);
            self.refused_clients = refused.map(|client| client.message.clone()).collect();
        }
    }
}

/// Members of upstream etcd that have run since before access was withdrawn.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OpenConnections {
    /// The start of each member's process, if it is known. It identifies the process, and is compared with no clock.
    pub members: BTreeMap<String, Option<Timestamp>>,
    pub first_withdrawal: Timestamp,
    pub last_withdrawal: Timestamp,
    /// More than passwords was withdrawn.
    pub has_removal: bool,
    /// A member has been restarted for it.
    pub has_started: bool,
}

/// What happens to the copy of the credentials that outlives the cluster.
///
/// An *origin* is a lineage or a cluster id. A copy belongs to the data with which it shares an origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keeping {
    /// A new cluster takes the credentials of the data that it continues.
    TakeOver {
        origins: BTreeSet<String>,
        /// The cluster can no longer get other data.
        is_final: bool,
    },
    Update {
        origins: BTreeSet<String>,
        /// The hashes of the tokens of all revocations.
        revocations: Vec<String>,
        /// The last of them is unfinished.
        is_revoking: bool,
        /// All members exist, so the copy cannot take the room of a member's Secret in a quota.
        may_create: bool,
    },
    Delete,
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeparationStage {
    BothCas,
    OnlyNewCa,
}

/// Upstream etcd reads CAs only at its start, so its members restart in each [`SeparationStage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaSeparation {
    pub stage: SeparationStage,
    /// The members that have yet to restart.
    pub restarts: BTreeSet<String>,
}

/// A routine rotation of the client CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

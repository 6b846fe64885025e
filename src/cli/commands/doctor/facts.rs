//! The data that the checks use.
//!
//! Invariant: missing data is `None`, `Unknown` or an error text, never a default value.

use crate::api::etcd_backup::Verify;
use crate::cli::backend::{Alerting, ClientPort, Leftovers};
use crate::cli::commands::exposition::Samples;
use crate::cli::describe::tasks::Problem;
use crate::etcd_client::{Alarm, HashKv, Listed, Status};
use std::collections::BTreeMap;

#[derive(Debug, Clone, Default)]
pub(crate) struct Facts {
    /// The cluster's name, or its endpoints.
    pub name: String,
    /// Seconds since the epoch.
    pub now: i64,
    /// Set if Quorate runs the members. Remedies then name fields of its manifest.
    pub managed: Option<Managed>,
    pub members: Vec<MemberFacts>,
    /// The member list.
    pub list: Vec<Listed>,
    /// Member ID and alarm.
    /// `None` if they could not be read.
    pub alarms: Option<Vec<(u64, Alarm)>>,
    /// How Kubernetes Secrets are stored in this cluster.
    pub secrets: Stored,
    /// How Kubernetes ConfigMaps are stored in this cluster.
    pub config_maps: Stored,
    /// `compact_rev_key` exists, so a kube-apiserver has compacted this cluster at some time.
    pub compacted_by_api_server: bool,
    /// Whether etcd and the Kubernetes API server share a CA. `None` if one of the CAs is unknown.
    pub shares_kubernetes_ca: Option<bool>,
    pub backups: Backups,
    /// A difference between the members, as the operator reports it.
    pub difference: Option<String>,
    /// When the operator last verified each member, by name, in seconds since the epoch.
    pub verified: BTreeMap<String, u64>,
    pub alerting: Alerting,
    /// What `status` shows as problems and notes, after the problem that the plan states. Empty without an operator.
    pub problems: Vec<Problem>,
    /// `None` if the users cannot be read.
    pub authentication: Option<crate::planner::credentials::Authentication>,
    /// The error says why they cannot be listed, as for the volumes.
    pub unused_credentials: Option<Result<Leftovers, String>>,
    pub unused_volumes: Option<Result<Leftovers, String>>,
    /// `None` if the cluster cannot have such backups. The error says why a store cannot be read.
    pub unexpired: Option<Result<Vec<super::unexpired::Unexpired>, String>>,
    /// The recent load; `None` if the members do not report it.
    pub load: Option<crate::etcd_client::load::Load>,
}

/// Settings of a cluster that Quorate runs.
#[derive(Debug, Clone)]
pub(crate) struct Managed {
    pub client_port: ClientPort,
    /// How the spec leaves the client port open, if it does.
    pub opened_by_spec: Option<String>,
    /// The spec has `bootstrap.new` without `discard`.
    pub always_starts_empty: bool,
    /// `spec.storage.size`, in bytes.
    pub volume_bytes: Option<u64>,
    /// The condition `Spread`, unless it is true.
    pub spread_problem: Option<crate::api::status::Condition>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct MemberFacts {
    pub name: String,
    pub url: String,
    /// Why it did not respond.
    pub error: Option<String>,
    /// The error is a rejected login or certificate.
    pub access_denied: bool,
    pub status: Option<Status>,
    pub samples: Option<Samples>,
    /// Command-line flags, if the member publishes them.
    pub flags: Option<BTreeMap<String, String>>,
    pub certificate: Option<CertificateFacts>,
    pub anonymous: AnonymousAccess,
    pub hash: Option<HashKv>,
    /// The member responds, but does not let this user read its hash.
    pub is_hash_denied: bool,
}

/// The server certificate of a member.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct CertificateFacts {
    pub issuer: String,
    pub issuer_common_name: Option<String>,
    /// Seconds since the epoch.
    pub not_after: i64,
}

/// How a member treats clients without a certificate.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum AnonymousAccess {
    /// It serves without TLS.
    PlainText,
    Allowed,
    /// It accepts the connection, and requires a login.
    NeedsPassword,
    Denied,
    #[default]
    Unknown,
}

/// Whether objects are encrypted at rest.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum Stored {
    /// No such objects.
    Absent,
    /// All sampled values are encrypted by this provider.
    Encrypted(String),
    /// The value of this key is not encrypted.
    Plain(String),
    /// The values could not be read.
    #[default]
    Unknown,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Backups {
    /// Whether EtcdBackup objects can be read.
    pub visible: bool,
    pub policies: Vec<Policy>,
    /// The last verified backup and its time.
    pub verified: Option<(String, i64)>,
    /// Describes the archive of each continuous policy.
    pub archives: Vec<String>,
}

/// An EtcdBackup with a schedule.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Policy {
    pub name: String,
    pub schedule: String,
    pub is_suspended: bool,
    pub verify: Verify,
    /// How it deletes backups before they reach `maxAge`.
    pub short_retention: Option<String>,
}

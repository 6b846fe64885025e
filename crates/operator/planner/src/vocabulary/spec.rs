//! The validated spec of a cluster, converted from an `EtcdCluster` by `api::convert`.
//!
//! Invariants: `replicas` is 0 or odd; durations and sizes are in range; nothing is looked up or defaulted later.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use core::fmt;
use core::time::Duration;

use super::access::{Client, Passwords, SecretKey, SignedTokens};
use super::journal::Journal;
use super::settings::MemberSettings;
use crate::Timestamp;
use crate::backups::backup::Policy;
use crate::backups::continuous::Target;
use crate::prelude::*;

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterSpec {
    /// `default` on the local runtime.
    pub namespace: String,
    pub name: String,
    /// UID of the cluster object: a cluster is bootstrapped once per uid. Also the bootstrap token.
    pub uid: String,
    /// Creation time of the cluster object. `None` for an external cluster, whose owner may replace it at any time.
    pub created: Option<Timestamp>,
    /// Why the current spec is rejected. This one is then the last that was accepted.
    pub rejected: Option<String>,
    /// The `quorate.dev/restore` annotation.
    pub restore: Option<RestoreRequest>,
    /// Published as `observedGeneration`.
    pub generation: i64,
    /// Number of voters; 0 stops all members and keeps their data.
    pub replicas: u32,
    pub engine: Engine,
    /// Version of an upstream etcd, such as `3.7.3`; decides which flags are set.
    pub version: Option<String>,
    /// Member image; `None` is the operator's default. The local runtime runs none, but restarts members when it
    /// changes.
    pub image: Option<String>,
    pub storage: Storage,
    pub tls: Tls,
    /// Whether etcd's authentication is enabled; `None` leaves it as it is.
    pub auth: Option<bool>,
    /// `None`: users have only certificates.
    pub passwords: Option<Passwords>,
    /// Clients with credentials of their own.
    pub clients: Vec<Client>,
    /// The prefixes whose reads are logged; `None` without an audit log.
    pub audit_log: Option<Vec<String>>,
    pub options: Options,
    /// Additional etcd flags without dashes; never those that the operator sets.
    pub extra_args: BTreeMap<String, String>,
    pub pod: PodSettings,
    /// Set by the planner, if it knows whether there is a list of revoked client certificates.
    pub has_revocation_list: Option<bool>,
    /// Set by the planner: see [`QuotaCompaction::unhashed`](super::settings::QuotaCompaction::unhashed).
    pub unhashed_quota_compaction: bool,
    /// Set by [`MemberSettings::apply_to`]. Members then get these flags and tokens instead of those of the spec.
    pub stored_settings: Option<Arc<MemberSettings>>,
    pub client_service: ClientService,
    pub disruption_budget: bool,
    pub network_policy: bool,
    pub bootstrap: Bootstrap,
    pub repair: Repair,
    pub recovery: Recovery,
    pub maintenance: Maintenance,
    pub update: Update,
    /// Nothing is started, stopped or changed.
    pub paused: bool,
    /// Deletion timestamp of the cluster object.
    pub deleting: Option<Timestamp>,
    pub deletion_policy: DeletionPolicy,
    /// The `quorate.dev/restart` annotation: members started with another value are restarted.
    pub restart_token: String,
    /// The `quorate.dev/defrag` annotation: members defragmented with another value are defragmented once.
    pub defrag_token: String,
    /// A new value revokes the credentials that the operator has issued.
    pub revoke_token: String,
    /// The PersistentVolumeClaim that `bootstrap.restore.source` names.
    pub restored_claim: Option<String>,
    /// The `quorate.dev/replace-member` annotation.
    pub replace_member: Option<String>,
    /// The `quorate.dev/move-leader` annotation: a member name, optionally followed by a space and a token that makes
    /// the request unique. Each request is fulfilled once; later elections are not reverted.
    pub move_leader: Option<String>,
    /// The `quorate.dev/trust` annotation: the member with the correct data, `@`, and the token of the difference that
    /// it decides.
    pub trust: Option<String>,
    /// A step or wait that takes longer is reported as stuck.
    pub progress_deadline: Duration,
    /// `EtcdBackup` policies of this cluster.
    pub backups: Vec<Policy>,

    pub mode: Mode,
}

/// Who runs the members.
#[derive(Clone, Debug, PartialEq)]
pub enum Mode {
    /// The operator.
    Managed,
    /// Somebody else.
    External(External),
    /// Members of the operator and external ones form one cluster until one side has left.
    Migrating(Migration),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Migration {
    pub goal: Goal,
    /// The cluster to take over; `None` if the operator's own is given away.
    pub from: Option<External>,
    /// Versions of upstream etcd that lead from that of the old members to the spec's.
    pub via: Vec<Program>,
    /// A change continues an adoption that has stopped.
    pub attempt: u32,
    /// How many new members of an adoption vote while the goal is `Join`. `None`: fewer than old ones.
    pub voters: Option<usize>,
}

impl Migration {
    pub const fn new(goal: Goal, from: Option<External>) -> Migration {
        Migration {
            goal,
            from,
            via: Vec::new(),
            attempt: 0,
            voters: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The members of both sides stay.
    Join,
    /// Those of the operator stay.
    Replace,
    /// The external ones stay.
    Leave,
}

/// How to reach external members.
#[derive(Clone, Debug, PartialEq)]
pub struct External {
    /// Client URLs of some members.
    pub endpoints: Vec<String>,
    /// Name of the Secret with the client certificate; `None` is plaintext.
    pub secret: Option<String>,
    /// The user and its password. `None` for an adopted cluster, whose root password is that of the spec.
    pub login: Option<(String, SecretKey)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum Engine {
    /// The server of this project.
    #[default]
    Quorate,
    /// An upstream etcd image.
    Etcd,
}

/// The server that members run, and its version.
#[derive(Clone, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Program {
    pub engine: Engine,
    /// See [`ClusterSpec::version`].
    pub version: Option<String>,
    /// See [`ClusterSpec::image`].
    pub image: Option<String>,
}

/// A version of etcd without its patch level. Clusters move by one minor version at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MinorVersion {
    pub major: u32,
    pub minor: u32,
}

impl MinorVersion {
    /// The version that this project's server is compatible with.
    pub const SERVER: MinorVersion = MinorVersion { major: 3, minor: 7 };

    /// Parses `3.7` or the beginning of a longer version, such as `3.7.0-rc.1`.
    pub fn parse(text: &str) -> Option<MinorVersion> {
        let mut numbers = text.split(['.', '-']).map(|part| part.parse().ok());
        Some(MinorVersion {
            major: numbers.next()??,
            minor: numbers.next()??,
        })
    }
}

impl fmt::Display for MinorVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl serde::Serialize for MinorVersion {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for MinorVersion {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<MinorVersion, D::Error> {
        let text = String::deserialize(deserializer)?;
        MinorVersion::parse(&text).ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a version")))
    }
}

impl Program {
    /// The version of etcd whose data it reads and writes.
    pub fn minor_version(&self) -> MinorVersion {
        let version = self.version.as_deref().and_then(MinorVersion::parse);
        version.unwrap_or(MinorVersion::SERVER)
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.engine, &self.version) {
            (Engine::Etcd, Some(version)) => write!(f, "etcd {version}"),
            (Engine::Etcd, None) => f.write_str("etcd"),
            (Engine::Quorate, _) => f.write_str("quorate"),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Storage {
    pub size_bytes: u64,
    /// Otherwise members with a smaller volume are replaced.
    pub expands_in_place: bool,
    /// `None` is the default storage class.
    pub class: Option<String>,
    /// Applies to the volumes of replaced and scaled-in members.
    pub reclaim: Reclaim,
    /// Retention of retired volumes with [`Reclaim::Retain`].
    pub retain_for: Duration,
}

impl Storage {
    /// Whether a volume with these [classes](super::state::Volume::classes) may stay.
    pub fn accepts(&self, classes: &[String]) -> bool {
        classes.is_empty() || self.class.as_ref().is_none_or(|class| classes.contains(class))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reclaim {
    /// Retained for `retain_for`, then deleted once the cluster is healthy.
    Retain,
    /// Deleted once the cluster is healthy.
    Delete,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Tls {
    /// `None` is plaintext (`tls.insecure: true`).
    pub client: Option<TlsSide>,
    pub peer: Option<TlsSide>,
    /// Clients must present a certificate.
    pub client_cert_auth: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TlsSide {
    pub issuer: Issuer,
    pub validity: Duration,
    /// A leaf certificate is renewed when less than this remains.
    pub renew_before: Duration,
    pub ca_validity: Duration,
    /// The CA is renewed when less than this remains.
    pub ca_renew_before: Duration,
    /// Name of the Secret with the CA that a self-signed side starts with.
    pub first_ca: Option<String>,
    /// The CA in `first_ca` is rotated at once. Otherwise it is used until it expires.
    pub rotates_first_ca: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Issuer {
    /// A CA per cluster, managed by the operator.
    SelfSigned,
    /// An issuer of cert-manager.
    CertManager {
        name: String,
        /// `Issuer`, `ClusterIssuer`, or an external issuer's kind.
        kind: String,
        /// API group of the kind.
        group: String,
        /// A Secret with the CA, if the issuer does not provide it.
        ca: Option<String>,
    },
    /// An externally managed Secret; on the local runtime a directory with `ca.crt`, `tls.crt` and `tls.key`.
    Secret {
        name: String,
        /// Another Secret with the certificate that the operator and users present to members.
        clients: Option<String>,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// `--quota-backend-bytes`.
    pub quota_bytes: u64,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`.
    pub auto_compaction: AutoCompaction,
    /// The user has chosen `auto_compaction`; it is not a default.
    pub compaction_is_explicit: bool,
    /// `--snapshot-count`.
    pub snapshot_count: u64,
    /// `--heartbeat-interval`.
    pub heartbeat: Duration,
    /// `--election-timeout`.
    pub election: Duration,
    /// `--max-request-bytes`.
    pub max_request_bytes: u64,
    /// `--max-concurrent-streams`; `None` is etcd's default.
    pub max_concurrent_streams: Option<u32>,
    /// `--metrics=extensive`.
    pub extensive_metrics: bool,
    /// `--log-level`.
    pub log_level: String,
}

/// Automatic compaction by the members.
#[derive(Clone, Debug, PartialEq)]
pub enum AutoCompaction {
    /// Something else compacts, such as kube-apiserver.
    Off,
    Periodic(Duration),
    Revisions(u64),
}

/// Kubernetes-only settings as canonical JSON, or empty if they are not set. The planner only compares and stores them.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodSettings {
    pub resources: String,
    pub template: String,
    pub pull_policy: String,
    pub pull_secrets: String,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClientService {
    /// Service type: `ClusterIP`, `NodePort` or `LoadBalancer`.
    pub kind: String,
    pub annotations: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub traffic_distribution: Option<String>,
    pub ip_family_policy: Option<String>,
    pub external_addresses: Vec<ExternalAddress>,
    /// Names of the Services of an adopted cluster that are pointed to the new members.
    pub adopted: Vec<String>,
    /// The names that the pods of a StatefulSet would have resolve to the Service.
    pub ordinal_names: bool,
}

/// Where clients outside reach the members.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalAddress {
    /// A DNS name in lower case, or an IP address in its canonical form.
    pub host: String,
    /// `None` is the port of the Service.
    pub port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Bootstrap {
    /// Like `New`, unless an earlier cluster with this name has left data.
    Unspecified,
    New,
    /// Like `Unspecified`, but it also starts empty beside the earlier data that has this id.
    Discard(String),
    Restore(RestoreSource),
    /// The members join a running cluster, see [`Mode::Migrating`].
    Adopt,
}

/// A backup to restore from.
#[derive(Clone, Debug, PartialEq)]
pub struct RestoreSource {
    pub from: BackupSource,
    pub target: Option<Target>,
    /// An id that the cluster has had.
    pub cluster_id: Option<crate::ClusterId>,
    /// The cluster starts empty if no store holds anything of it.
    pub is_optional: bool,
    /// Raises the restored revisions, so that no watcher sees a revision twice. `None`: the runtime decides.
    pub revision_bump: Option<u64>,
    /// A copied database file has no integrity hash to check.
    pub skip_hash_check: bool,
}

impl RestoreSource {
    /// Whether it brings back whatever the cluster had before, instead of data that the user has chosen.
    pub fn is_rebuild(&self) -> bool {
        self.is_optional && self.cluster_id.is_none()
    }
}

/// Asks for a running cluster to be rolled back: the name of a backup, then words that make the request unique.
#[derive(Clone, Debug, PartialEq)]
pub struct RestoreRequest(pub String);

impl RestoreRequest {
    /// The word with which no backup of the current state is taken.
    pub const NO_BACKUP: &str = "no-backup";

    pub fn backup(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    /// The word `at=TARGET`. The error is a target that cannot be parsed.
    pub fn target(&self) -> Result<Option<Target>, &str> {
        let word = self.0.split(' ').skip(1).find_map(|word| word.strip_prefix("at="));
        word.map(|text| Target::decode(text).ok_or(text)).transpose()
    }

    /// The time in the word `until=TIME`, if it has passed. A value that is not a time has always passed.
    pub fn expired(&self, now: crate::Timestamp) -> Option<&str> {
        let text = self.0.split(' ').skip(1).find_map(|word| word.strip_prefix("until="))?;
        (!matches!(Target::decode(text), Some(Target::Time(until)) if now <= until)).then_some(text)
    }

    pub fn skips_backup(&self) -> bool {
        self.0.split(' ').skip(1).any(|word| word == Self::NO_BACKUP)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum BackupSource {
    /// The name of an `EtcdBackup`.
    Backup(String),
    /// The location in `bootstrap.restore.source`.
    Location,
}

impl fmt::Display for BackupSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackupSource::Backup(name) => write!(f, "backup {name}"),
            BackupSource::Location => f.write_str("the backup that bootstrap.restore.source names"),
        }
    }
}

/// Replacement of members.
#[derive(Clone, Debug, PartialEq)]
pub struct Repair {
    /// `repair.mode: Auto`; otherwise the need for a replacement is only reported.
    pub automatic: bool,
    /// An unreachable member is replaced after this long.
    pub after: Duration,
    /// A member with lost or corrupt data is replaced after this long.
    pub corrupt: Duration,
    /// A member whose volume cannot leave a cordoned node is replaced before the node is drained.
    pub leaves_cordoned_nodes: bool,
}

/// Recovery from quorum loss.
#[derive(Clone, Debug, PartialEq)]
pub struct Recovery {
    /// Recover without approval if the loss is proven; otherwise every recovery needs approval.
    pub automatic: bool,
    /// Hashes of approved recovery plans.
    pub acknowledged: Vec<String>,
    pub from: RecoveryPreference,
    /// A recovery from the stores needs no approval, although it loses the writes that they lack.
    pub from_backup_automatic: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RecoveryPreference {
    /// The most complete surviving member, or a backup if none survived.
    Survivor,
    /// The stores, even if a member survived. Without a name or a target, their latest state is restored.
    Backup {
        name: Option<String>,
        target: Option<Target>,
    },
    /// What can be read from a damaged member, even if it is incomplete.
    Salvage,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Maintenance {
    pub defrag: Defrag,
    /// Clear NOSPACE alarms by compaction and defragmentation; otherwise only report them.
    pub nospace_auto: bool,
    /// The operator only reports NOSPACE during an adoption. Its new members keep the switch of the spec, or they would
    /// all have to restart afterwards.
    pub is_adopting: bool,
    /// Replace corrupt members while they are a minority; otherwise only report them.
    pub corrupt_replace: bool,
    /// The pause between two comparisons of the members, for each GiB of data. `None` disables all comparisons.
    pub compare_interval: Option<Duration>,
}

impl Maintenance {
    pub(crate) fn operator_frees_space(&self) -> bool {
        self.nospace_auto && !self.is_adopting
    }
}

/// The end of a `quorate.dev/defrag` annotation that discards the history first.
pub const COMPACT_SUFFIX: &str = " compact";

/// When to defragment.
#[derive(Clone, Debug, PartialEq)]
pub struct Defrag {
    /// Defragment above this many free bytes in the database.
    pub free_above_bytes: u64,
    /// Defragment above this share of the quota, ...
    pub quota_above_percent: u32,
    /// ... if at least this many bytes can be freed.
    pub min_reclaim_bytes: u64,
    /// Defragment every member at each tick, regardless of the thresholds.
    pub all: bool,
    /// A schedule is set: the thresholds are checked only at its ticks.
    pub scheduled: bool,
    /// Transfer leadership before defragmenting an upstream leader. This project's server defragments online.
    pub move_leader: bool,
    /// Pause between two members.
    pub settle: Duration,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Update {
    /// `OnDelete` if false: members pick up changes only when something else restarts them.
    pub rolling: bool,
    /// A restarted member must be healthy for this long before the next one.
    pub min_ready: Duration,
    /// `None`: updates start at any time.
    pub window: Option<Window>,
    /// Changes of the operator reach lower stages first.
    pub stage: u32,
}

/// The maintenance window for updates.
#[derive(Clone, Debug, PartialEq)]
pub struct Window {
    /// The ticks of its schedule before and after the time of the observation.
    pub last: Option<Timestamp>,
    pub next: Option<Timestamp>,
    /// `None`: a tick counts until the update that was waiting for it has started.
    pub length: Option<Duration>,
}

impl Window {
    pub fn is_open(&self, waiting_since: Timestamp, now: Timestamp) -> bool {
        self.last.is_some_and(|tick| {
            self.length
                .map_or(tick >= waiting_since, |length| now.since(tick) < length)
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionPolicy {
    Retain,
    Delete,
    /// Takes a final verified backup, then deletes the volumes.
    SnapshotThenDelete,
}

impl ClusterSpec {
    pub fn program(&self) -> Program {
        Program {
            engine: self.engine,
            version: self.version.clone(),
            image: self.image.clone(),
        }
    }

    /// The same cluster with another server.
    pub fn with_program(&self, program: &Program) -> ClusterSpec {
        ClusterSpec {
            engine: program.engine,
            version: program.version.clone(),
            image: program.image.clone(),
            ..self.clone()
        }
    }

    /// Whether clients get certificates of their own, by which members identify them.
    pub fn issues_client_certificates(&self) -> bool {
        self.passwords
            .as_ref()
            .is_none_or(|passwords| passwords.with_certificates)
    }

    /// Whether members refuse the certificates of removed clients.
    pub fn checks_revocations(&self) -> bool {
        let demands_certificates = self.tls.client.is_some() && self.tls.client_cert_auth;
        let needs_list = self.issues_client_certificates() && !self.clients.is_empty();
        let has_list = self.has_revocation_list.unwrap_or(needs_list);
        let stored = self.stored_settings.as_ref();
        stored.map_or(demands_certificates && has_list, |stored| stored.checks_revocations)
    }

    /// Kamaji gives each of its tenants a certificate, and relies on etcd's permissions to keep them apart.
    pub(crate) fn has_unprotected_tenants(&self) -> bool {
        let mut formats = self.clients.iter().map(|client| client.secret.format);
        self.auth != Some(true) && formats.any(|format| format == super::access::SecretFormat::Kamaji)
    }

    /// `None`: members issue simple tokens.
    pub fn signed_tokens(&self) -> Option<&SignedTokens> {
        match &self.stored_settings {
            Some(stored) => stored.tokens.as_ref(),
            None => self.passwords.as_ref()?.tokens.as_ref(),
        }
    }

    pub fn is_external(&self) -> bool {
        matches!(self.mode, Mode::External(_))
    }

    /// Whether the `quorate.dev/defrag` annotation asks for a compaction first.
    pub(crate) fn requests_compaction(&self) -> bool {
        self.defrag_token.ends_with(COMPACT_SUFFIX)
    }

    /// Whether the operator takes over a cluster that somebody else has created.
    pub fn adopts(&self) -> bool {
        matches!(self.mode, Mode::Migrating(Migration { from: Some(_), .. }))
    }

    /// Whether external members belong to the cluster.
    pub fn has_external_members(&self, journal: &Journal) -> bool {
        match self.mode {
            // A finished handover outlasts its annotation.
            Mode::Managed => journal.has_only_external_members(),
            Mode::External(_) | Mode::Migrating(_) => !(self.adopts() && journal.adopted),
        }
    }

    /// How to reach them; `None`: like the operator's own members.
    pub fn external_source(&self) -> Option<&External> {
        match &self.mode {
            Mode::Managed => None,
            Mode::External(external) => Some(external),
            Mode::Migrating(migration) => migration.from.as_ref(),
        }
    }

    /// The members run this project's server, or an etcd of at least this version.
    pub fn runs(&self, least: (u32, u32, u32)) -> bool {
        let version = self.version.as_deref().unwrap_or_default();
        let mut numbers = version.split(['.', '-']).map(|part| part.parse().unwrap_or(0));
        let mut next = || numbers.next().unwrap_or(0);
        self.engine == Engine::Quorate || (next(), next(), next()) >= least
    }

    /// A cluster with the defaults of the CRD, for samples and tests.
    pub fn new(name: &str, uid: &str, replicas: u32) -> ClusterSpec {
        const HOUR: Duration = Duration::from_secs(3600);
        const GIB: u64 = 1 << 30;
        const MIB: u64 = 1 << 20;
        let side = || TlsSide {
            issuer: Issuer::SelfSigned,
            validity: HOUR * 8760,
            renew_before: HOUR * 2160,
            ca_validity: HOUR * 43800,
            ca_renew_before: HOUR * 8760,
            first_ca: None,
            rotates_first_ca: false,
        };
        ClusterSpec {
            namespace: "default".into(),
            name: name.into(),
            uid: uid.into(),
            created: None,
            rejected: None,
            restore: None,
            generation: 1,
            replicas,
            engine: Engine::Quorate,
            version: None,
            image: None,
            storage: Storage {
                size_bytes: 16 * GIB,
                expands_in_place: true,
                class: None,
                reclaim: Reclaim::Retain,
                retain_for: HOUR * 24,
            },
            tls: Tls {
                client: Some(side()),
                peer: Some(side()),
                client_cert_auth: true,
            },
            auth: None,
            passwords: None,
            clients: Vec::new(),
            options: Options {
                quota_bytes: 8 * GIB,
                auto_compaction: AutoCompaction::Periodic(HOUR),
                compaction_is_explicit: false,
                snapshot_count: 10_000,
                heartbeat: Duration::from_millis(100),
                election: Duration::from_millis(1000),
                max_request_bytes: 1536 * 1024,
                max_concurrent_streams: None,
                extensive_metrics: false,
                log_level: "info".into(),
            },
            extra_args: BTreeMap::new(),
            audit_log: None,
            pod: PodSettings::default(),
            has_revocation_list: None,
            unhashed_quota_compaction: true,
            stored_settings: None,
            client_service: ClientService {
                kind: "ClusterIP".into(),
                ..ClientService::default()
            },
            disruption_budget: true,
            network_policy: true,
            bootstrap: Bootstrap::Unspecified,
            repair: Repair {
                leaves_cordoned_nodes: true,
                automatic: true,
                after: Duration::from_secs(300),
                corrupt: Duration::ZERO,
            },
            recovery: Recovery {
                automatic: true,
                acknowledged: Vec::new(),
                from: RecoveryPreference::Survivor,
                from_backup_automatic: false,
            },
            maintenance: Maintenance {
                defrag: Defrag {
                    free_above_bytes: 200 * MIB,
                    quota_above_percent: 80,
                    min_reclaim_bytes: 32 * MIB,
                    all: false,
                    scheduled: false,
                    move_leader: true,
                    settle: Duration::from_secs(36),
                },
                nospace_auto: true,
                is_adopting: false,
                corrupt_replace: true,
                compare_interval: Some(HOUR),
            },
            update: Update {
                rolling: true,
                min_ready: Duration::from_secs(10),
                window: None,
                stage: u32::MAX,
            },
            paused: false,
            deleting: None,
            deletion_policy: DeletionPolicy::Retain,
            restart_token: String::new(),
            defrag_token: String::new(),
            revoke_token: String::new(),
            restored_claim: None,
            replace_member: None,
            move_leader: None,
            trust: None,
            progress_deadline: Duration::from_secs(600),
            backups: Vec::new(),

            mode: Mode::Managed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_request_expires_after_its_time() {
        let expired = |text: &str, now| RestoreRequest(text.to_owned()).expired(crate::Timestamp(now)).is_some();
        let request = "nightly token until=1970-01-01T00:01:00Z at=7";
        assert!(!expired(request, 60_000));
        assert!(expired(request, 60_001));
        assert!(!expired("nightly token at=7", u64::MAX));
        for invalid in ["until=", "until=tomorrow", "until=12", "until=latest"] {
            assert!(expired(&format!("nightly token {invalid}"), 0), "{invalid}");
        }
    }
}

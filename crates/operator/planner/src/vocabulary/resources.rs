//! Resources that a cluster needs besides its members, and the settings of the members. Idempotent and safe to apply at
//! any time.

use core::time::Duration;

use super::access::{Client, Passwords};
use super::settings::{MemberSettings, QuotaCompaction};
use super::spec::{AutoCompaction, ClientService, ClusterSpec, Engine, Tls};
use crate::ClusterId;
pub use crate::ids::short_hash;
use crate::prelude::*;

/// A resource to keep in place. A runtime ignores what it does not support, such as Services on the local runtime.
#[derive(Clone, Debug, PartialEq)]
pub enum Ensure {
    /// CAs, and certificates for the operator, for clients and for these members, renewed in time.
    Certificates {
        tls: Box<Tls>,
        members: Vec<String>,
        /// The operator runs all members, so it may replace a peer CA that has signed client certificates.
        may_separate_cas: bool,
    },
    /// The root password, and the key with which members sign tokens.
    Login(Passwords),
    /// Users, roles and permissions in etcd.
    Access {
        enabled: bool,
        clients: Vec<Client>,
        /// Users are lost with a restore.
        cluster: ClusterId,
    },
    /// The credentials of these clients; others are deleted.
    ClientSecrets(Vec<Client>),
    /// Deletes PVCs that wait for storage of an outdated storage class; they hold no data.
    UnboundVolumes,
    /// The `--initial-cluster` of a learner that has a pod and has not joined yet. The member list may change while it
    /// waits.
    InitialCluster {
        member: String,
        members: Vec<(String, String)>,
    },
    /// Headless Service for peers; also resolves members that are not ready.
    PeerService,
    /// Service for clients; an endpoints file on the local runtime.
    ClientService(ClientService),
    /// The names that the pods of a StatefulSet would have, for the client Service.
    OrdinalNames,
    NoOrdinalNames,
    DisruptionBudget {
        /// The members that must stay, based on the larger of current and desired voters.
        min_available: u32,
        /// Members that are not ready may be evicted at any time.
        evicts_unready: bool,
    },
    NoDisruptionBudget,
    /// Clients of the namespace and the operator reach port 2379, members 2380 and monitoring 2381.
    NetworkPolicy {
        /// External members connect from anywhere. Certificates protect the port.
        external_peers: bool,
    },
    NoNetworkPolicy,
    /// A pod that shows whether the image of these settings runs and accepts their flags. Any other such pod is
    /// deleted.
    ImageTrial(Option<Box<MemberSettings>>),
}

impl Ensure {
    /// What it creates or deletes.
    pub fn object(&self) -> &'static str {
        match self {
            Ensure::Certificates { .. } => "certificates",
            Ensure::Login(_) => "root password and token key",
            Ensure::Access { .. } => "users and permissions",
            Ensure::ClientSecrets(_) => "client Secrets",
            Ensure::UnboundVolumes => "unbound PersistentVolumeClaims",
            Ensure::ImageTrial(_) => "trial pod",
            Ensure::InitialCluster { .. } => "member list of the new member",
            Ensure::PeerService => "peer Service",
            Ensure::ClientService(_) => "client Service",
            Ensure::OrdinalNames | Ensure::NoOrdinalNames => "ordinal names",
            Ensure::DisruptionBudget { .. } | Ensure::NoDisruptionBudget => "PodDisruptionBudget",
            Ensure::NetworkPolicy { .. } | Ensure::NoNetworkPolicy => "NetworkPolicy",
        }
    }
}

/// Commas separate the values of a flag, and Kubernetes expands `$(NAME)` in arguments.
fn percent_encoded(text: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"/._-".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(encode).collect()
}

/// Flags without dashes that all members have in common, sorted by name. The runtime adds the flags of a single member:
/// name, directories, URLs, certificates and initial cluster.
pub fn member_flags(spec: &ClusterSpec) -> Vec<(String, String)> {
    // `MemberSettings::apply_to` has replaced the spec's settings with recorded ones, such as the working settings.
    if let Some(stored) = &spec.stored_settings {
        return stored.flags.clone();
    }

    let options = &spec.options;
    let mut flags: Vec<(String, String)> = spec.extra_args.iter().map(|(k, v)| (k.clone(), v.clone())).collect();
    let mut set = |flag: &str, value: String| flags.push((flag.to_string(), value));
    set("quota-backend-bytes", options.quota_bytes.to_string());
    set("snapshot-count", options.snapshot_count.to_string());
    set("heartbeat-interval", options.heartbeat.as_millis().to_string());
    set("election-timeout", options.election.as_millis().to_string());
    set("max-request-bytes", options.max_request_bytes.to_string());
    set("log-level", options.log_level.clone());
    if let Some(streams) = options.max_concurrent_streams {
        set("max-concurrent-streams", streams.to_string());
    }
    if options.extensive_metrics {
        set("metrics", "extensive".into());
    }

    // Upstream etcd has no audit flags. Members may run it during an adoption, although the spec has an audit log.
    if let Some(prefixes) = spec.audit_log.as_ref()
        && spec.engine == Engine::Quorate
    {
        let prefixes: Vec<String> = prefixes.iter().map(|prefix| percent_encoded(prefix)).collect();
        for (flag, value) in [
            ("audit-log-output", "stdout".into()),
            ("audit-log-read-prefixes", prefixes.join(",")),
        ] {
            if !value.is_empty() && !spec.extra_args.contains_key(flag) {
                set(flag, value);
            }
        }
    }

    match &options.auto_compaction {
        AutoCompaction::Off => {}
        AutoCompaction::Periodic(keep) => {
            set("auto-compaction-mode", "periodic".into());
            set("auto-compaction-retention", go_duration(*keep));
        }
        AutoCompaction::Revisions(keep) => {
            set("auto-compaction-mode", "revision".into());
            set("auto-compaction-retention", keep.to_string());
        }
    }

    // The server's own check refuses a learner while one of three voters is down, because it counts the learner as a
    // future voter (etcd 3.7: server/etcdserver/util.go, isConnectedToQuorumAfterAddingNewMemberSince). That forbids
    // adding the replacement first. The planner's safety checks are stricter where it matters: nothing is removed or
    // promoted unless the healthy voters remain a quorum.
    set("strict-reconfig-check", "false".into());
    enable_corruption_check(spec, &mut flags);

    flags.sort();
    flags
}

pub const MEMBER_VARIABLES: [&str; 2] = ["ETCD_QUOTA_COMPACTION", "ETCD_AUTO_DEFRAG"];

/// Settings that reach our server as variables. As flags they would change the [`template`] of running members. A flag
/// of the user wins, because the server refuses to have both.
pub fn member_variables(spec: &ClusterSpec) -> Vec<(&'static str, String)> {
    let compacts = QuotaCompaction::of(spec).is_on.to_string();
    let all = [
        ("quota-compaction", MEMBER_VARIABLES[0], compacts),
        // Routine defragmentation is left to the operator, which knows the windows.
        ("auto-defrag", MEMBER_VARIABLES[1], "near-quota".into()),
    ];
    let flags = member_flags(spec);
    let applies = |flag: &str| spec.engine == Engine::Quorate && flags.iter().all(|(set, _)| set != flag);
    Vec::from_iter(
        all.into_iter()
            .filter_map(|(flag, name, value)| applies(flag).then_some((name, value))),
    )
}

/// What [`member_variables`] add to a hash of the settings. Only one of them has more than one value.
pub fn hashed_variables(spec: &ClusterSpec) -> String {
    let QuotaCompaction { is_on, unhashed } = QuotaCompaction::of(spec);
    let is_given = || {
        member_variables(spec)
            .iter()
            .any(|(name, _)| *name == MEMBER_VARIABLES[0])
    };
    if is_on != unhashed && is_given() {
        format!("{}={is_on}\n", MEMBER_VARIABLES[0])
    } else {
        String::new()
    }
}

/// Members compare the hashes of their data after each compaction; nothing else raises the alarm CORRUPT. An explicit
/// user setting wins.
fn enable_corruption_check(spec: &ClusterSpec, flags: &mut Vec<(String, String)>) {
    const GATES: &str = "feature-gates";
    const GATE: &str = "CompactHashCheck";
    const LEGACY_FLAG: &str = "experimental-compact-hash-check-enabled";
    let gates = flags.iter().position(|(flag, _)| flag == GATES);
    let decided = gates.is_some_and(|at| flags[at].1.contains(GATE)) || spec.extra_args.contains_key(LEGACY_FLAG);
    if decided {
        return;
    }
    match gates {
        Some(at) => flags[at].1.push_str(&format!(",{GATE}=true")),
        None if spec.runs((3, 6, 0)) => flags.push((GATES.into(), format!("{GATE}=true"))),
        None if spec.runs((3, 5, 5)) => flags.push((LEGACY_FLAG.into(), "true".into())),
        None => {}
    }
}

/// Hash of all settings that require a restart. It is recorded when a process starts and compared later. The version is
/// not included: only the image changes the program.
pub fn template(spec: &ClusterSpec) -> String {
    // Recorded settings (`MemberSettings::apply_to`) keep the hash with which their members were started.
    if let Some(stored) = &spec.stored_settings {
        return stored.template.clone();
    }

    let engine = match spec.engine {
        Engine::Quorate => "quorate",
        Engine::Etcd => "etcd",
    };
    let mut text = format!(
        "engine={engine}\nimage={:?}\nclient-tls={}\npeer-tls={}\ncert-auth={}\nrestart={}\n",
        spec.image,
        spec.tls.client.is_some(),
        spec.tls.peer.is_some(),
        spec.tls.client_cert_auth,
        spec.restart_token,
    );
    for (flag, value) in member_flags(spec) {
        text.push_str(&format!("--{flag}={value}\n"));
    }
    if spec.checks_revocations() {
        text.push_str("--client-crl-file\n");
    }
    if let Some(tokens) = spec.signed_tokens() {
        let key = tokens.key.as_ref().map(|key| format!("{}/{}", key.name, key.key));
        text.push_str(&format!("{}\n", tokens.flag(&key.unwrap_or_default())));
    }

    text.push_str(&hashed_variables(spec));

    text.push_str(&spec.pod.resources);
    text.push('\n');
    text.push_str(&spec.pod.template);
    text.push_str(&spec.pod.pull_policy);
    text.push_str(&spec.pod.pull_secrets);

    short_hash(&text)
}

/// A duration in Go's notation, as etcd's flags expect it: `3600s`, or milliseconds if it has a fraction.
fn go_duration(duration: Duration) -> String {
    match duration.subsec_millis() {
        0 => format!("{}s", duration.as_secs()),
        _ => format!("{}ms", duration.as_millis()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_changes_only_with_settings_that_need_a_restart() {
        let base = ClusterSpec::new("c", "u", 3);
        let mut scaled = base.clone();
        scaled.replicas = 5;
        scaled.paused = true;
        scaled.storage.size_bytes *= 2;
        assert_eq!(template(&base), template(&scaled));
        let mut flagged = base.clone();
        flagged.extra_args.insert("log-outputs".into(), "stderr".into());
        let mut restarted = base.clone();
        restarted.restart_token = "1".into();
        assert_ne!(template(&base), template(&flagged));
        assert_ne!(template(&base), template(&restarted));
    }

    #[test]
    fn corruption_check_flag_matches_the_version() {
        let flags = |engine, version: &str, args: &[(&str, &str)]| {
            let mut spec = ClusterSpec::new("c", "u", 3);
            (spec.engine, spec.version) = (engine, Some(version.into()));
            spec.extra_args = args.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
            let mut all = member_flags(&spec);
            all.retain(|(flag, _)| flag.contains("gates") || flag.contains("hash"));
            all.into_iter()
                .map(|(flag, value)| format!("{flag}={value}"))
                .collect::<Vec<_>>()
        };
        let gate = "feature-gates=CompactHashCheck=true";
        let legacy = "experimental-compact-hash-check-enabled";
        assert_eq!(flags(Engine::Quorate, "", &[]), [gate]);
        assert_eq!(flags(Engine::Etcd, "3.6.0-rc.1", &[]), [gate]);
        assert_eq!(flags(Engine::Etcd, "3.5.21", &[]), [format!("{legacy}=true")]);
        assert!(flags(Engine::Etcd, "3.5.4", &[]).is_empty());
        let own = ("feature-gates", "InitialCorruptCheck=true");
        assert_eq!(
            flags(Engine::Quorate, "", &[own]),
            ["feature-gates=InitialCorruptCheck=true,CompactHashCheck=true"]
        );
        assert_eq!(
            flags(Engine::Etcd, "3.6.5", &[(legacy, "false")]),
            [format!("{legacy}=false")]
        );
    }

    #[test]
    fn short_hash_matches_fnv_test_vectors() {
        // The 64-bit FNV-1a test vectors of its authors.
        assert_eq!(short_hash(""), "cbf29ce484222325");
        assert_eq!(short_hash("foobar"), "85944171f73967e8");
    }
}

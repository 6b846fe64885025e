//! The flags, and the syntax of Go's `flag` package: one or two dashes, `=` or a separate value, booleans without a
//! value. The last of several values is used.
//!
//! Invariants:
//! - [`FLAGS`] is the only list of flags: command line, environment, configuration file and help use it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use replica::AutoDefrag;

use super::error::ValueError;
use super::{Config, Error, Nanos, OnDamage, ThreadLayout, url};

pub(super) struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    /// One line for `--help`; empty for hidden flags.
    pub help: &'static str,
    set: fn(&mut Config, &str) -> SetResult,
}

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The value is optional.
    Bool,
    /// In Go's syntax; in a configuration file also an integer number of nanoseconds.
    Duration,
    Number,
    /// Separated by commas.
    List,
    Text,
}

impl Flag {
    /// Sets the value in `config`.
    pub fn set(&self, config: &mut Config, value: &str) -> SetResult {
        (self.set)(config, value)
    }
}

/// The command line, except for the settings.
#[derive(Debug, Default)]
pub(super) struct CommandLine {
    pub help: bool,
    pub version: bool,
    pub config_file: Option<String>,
    /// The names of all flags on the command line.
    pub flags: BTreeSet<&'static str>,
    pub positional: Vec<String>,
}

/// Finds a flag by its name, or by its `experimental-` name of etcd 3.6.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Applies arguments to `config`.
pub(super) fn parse(config: &mut Config, arguments: &[String]) -> Result<CommandLine, Error> {
    let mut parsed = CommandLine::default();
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        // The flags end at the first positional argument. A single `-` counts as one.
        let Some(body) = argument.strip_prefix('-').filter(|body| !body.is_empty()) else {
            parsed.positional.push(argument.clone());
            parsed.positional.extend(arguments.cloned());
            break;
        };
        let body = body.strip_prefix('-').unwrap_or(body);
        // `--` ends the flags too, but is not an argument itself.
        if body.is_empty() {
            parsed.positional.extend(arguments.cloned());
            break;
        }
        if body.starts_with('-') || body.starts_with('=') {
            return Err(Error::Usage(format!("bad flag syntax: {argument}")));
        }

        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };
        let Some(flag) = find(name) else {
            if name == "h" || name == "help" {
                parsed.help = true;
                return Ok(parsed);
            }
            return Err(Error::Usage(format!("flag provided but not defined: -{name}")));
        };

        let value = match (value, flag.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true",
            (None, _) => arguments
                .next()
                .ok_or_else(|| Error::Usage(format!("flag needs an argument: -{name}")))?,
        };
        flag.set(config, value).map_err(|error| match flag.kind {
            Kind::Bool => Error::Usage(format!("invalid boolean value {value:?} for -{name}: {error}")),
            _ => Error::Usage(format!("invalid value {value:?} for flag -{name}: {error}")),
        })?;

        match flag.name {
            "config-file" => parsed.config_file = Some(value.to_owned()).filter(|path| !path.is_empty()),
            "version" => parsed.version = parse_bool(value) == Some(true),
            _ => {}
        }
        parsed.flags.insert(flag.name);
    }
    Ok(parsed)
}

/// Go's `strconv.ParseBool`.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

type SetResult = Result<(), ValueError>;

fn boolean(to: &mut bool, value: &str) -> SetResult {
    *to = parse_bool(value).ok_or(ValueError::Syntax)?;
    Ok(())
}

fn text(to: &mut String, value: &str) -> SetResult {
    value.clone_into(to);
    Ok(())
}

fn number<T: TryFrom<i128>>(to: &mut T, value: &str) -> SetResult {
    let number = integer(value)?;
    if number < 0 && T::try_from(-1).is_err() {
        return Err(ValueError::Syntax);
    }
    *to = T::try_from(number).map_err(|_| ValueError::Range)?;
    Ok(())
}

/// Parses Go's integer literals: decimal, 0x, 0o or a leading 0, 0b.
pub(super) fn integer(text: &str) -> Result<i128, ValueError> {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    let (negative, digits) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let (base, digits) = match lower.get(..2) {
        Some("0x") => (16, &lower[2..]),
        Some("0o") => (8, &lower[2..]),
        Some("0b") => (2, &lower[2..]),
        Some(two) if two.starts_with('0') => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    if digits.starts_with(['+', '-']) {
        return Err(ValueError::Syntax);
    }
    let number = i128::from_str_radix(digits, base).map_err(|error| match error.kind() {
        PosOverflow | NegOverflow => ValueError::Range,
        _ => ValueError::Syntax,
    })?;
    Ok(if negative { -number } else { number })
}

fn on_damage(field: &mut OnDamage, value: &str) -> SetResult {
    *field = match value {
        "stop" => OnDamage::Stop,
        "report" => OnDamage::Report,
        _ => return Err(ValueError::NotOneOf(&["report", "stop"])),
    };
    Ok(())
}

fn auto_defrag(field: &mut AutoDefrag, value: &str) -> SetResult {
    // A YAML file may spell `on` and `off` as booleans.
    *field = match value {
        "on" | "true" => AutoDefrag::On,
        "near-quota" => AutoDefrag::NearQuota,
        "off" | "false" => AutoDefrag::Off,
        _ => return Err(ValueError::NotOneOf(&["near-quota", "off", "on"])),
    };
    Ok(())
}

fn duration(to: &mut Nanos, value: &str) -> SetResult {
    *to = Nanos::parse(value).map_err(|_| ValueError::Syntax)?;
    Ok(())
}

fn urls(to: &mut Vec<url::Url>, value: &str) -> SetResult {
    *to = url::parse_list(value)?;
    Ok(())
}

fn list(to: &mut Vec<String>, value: &str) -> SetResult {
    *to = if value.is_empty() {
        Vec::new()
    } else {
        value.split(',').map(str::to_owned).collect()
    };
    Ok(())
}

fn origins(to: &mut BTreeSet<String>, value: &str) -> SetResult {
    *to = match value {
        "" | "*" => BTreeSet::from(["*".to_owned()]),
        _ => url::parse_list(value)?.iter().map(ToString::to_string).collect(),
    };
    Ok(())
}

fn names(to: &mut BTreeSet<String>, value: &str) -> SetResult {
    *to = value
        .split(',')
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect();
    Ok(())
}

fn one_of(to: &mut String, value: &str, choices: &'static [&'static str]) -> SetResult {
    if !choices.contains(&value) {
        return Err(ValueError::NotOneOf(choices));
    }
    text(to, value)
}

fn gate(config: &mut Config, name: &str, value: &str) -> SetResult {
    config
        .features
        .apply(&format!("{name}={}", if value.is_empty() { "true" } else { value }))
        .map_err(|_| ValueError::Syntax)
}

fn ignored(_: &mut Config, _: &str) -> SetResult {
    Ok(())
}

/// Flags for which etcd 3.7 logs a warning.
pub(super) const DEPRECATED: &[(&str, &str)] = &[
    (
        "max-snapshots",
        "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    ),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring \
         user input, except for the choice whether v2 keys are refused or dropped.",
    ),
];

const V2_STAGES: &[&str] = &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

/// Whether a value of `--v2-deprecation` gives up the v2 keys.
pub(super) fn drops_v2_keys(stage: &str) -> bool {
    matches!(stage, "write-only-drop-data" | "write-only-skip-check")
}

fn v2_stages(config: &mut Config, value: &str) -> SetResult {
    config.drops_v2_keys = value.split(',').any(drops_v2_keys);
    match value.split(',').find(|stage| !V2_STAGES.contains(stage)) {
        Some(stage) => Err(ValueError::ItemNotOneOf {
            item: stage.to_owned(),
            choices: V2_STAGES,
        }),
        None => Ok(()),
    }
}

/// Accepts the other spellings of zap, etcd's logger.
fn log_level(config: &mut Config, value: &str) -> SetResult {
    match value.to_lowercase().as_str() {
        "warning" => text(&mut config.log_level, "warn"),
        "" => text(&mut config.log_level, "info"),
        level => text(&mut config.log_level, level),
    }
}

macro_rules! flags {
    ($($name:literal $kind:ident $help:literal => $set:expr;)*) => {
        &[$(Flag { name: $name, kind: Kind::$kind, help: $help, set: $set },)*]
    };
}

/// In the order of `--help`.
#[rustfmt::skip]
pub(super) static FLAGS: &[Flag] = flags! {
    "name" Text "Name of this member." => |c, v| text(&mut c.name, v);
    "data-dir" Text "Data directory. Default: ${name}.etcd." => |c, v| { c.data_dir = PathBuf::from(v); Ok(()) };
    "wal-dir" Text "Separate directory for the write-ahead log."
        => |c, v| { c.wal_dir = (!v.is_empty()).then(|| PathBuf::from(v)); Ok(()) };
    "snapshot-count" Number "Number of entries between two snapshots on disk."
        => |c, v| number(&mut c.snapshot_count, v);
    "heartbeat-interval" Number "Heartbeat interval in milliseconds." => |c, v| number(&mut c.heartbeat_interval_ms, v);
    "election-timeout" Number "Election timeout in milliseconds." => |c, v| number(&mut c.election_timeout_ms, v);
    "initial-election-tick-advance" Bool "Start the first election early."
        => |c, v| boolean(&mut c.initial_election_tick_advance, v);
    "listen-peer-urls" List "URLs to listen on for peers." => |c, v| urls(&mut c.listen_peer_urls, v);
    "listen-client-urls" List
        "URLs to listen on for clients. They serve gRPC, and HTTP unless listen-client-http-urls is set."
        => |c, v| urls(&mut c.listen_client_urls, v);
    "listen-client-http-urls" List "URLs to serve HTTP to clients separately from gRPC."
        => |c, v| urls(&mut c.listen_client_http_urls, v);
    "max-snapshots" Number "Maximum number of snapshot files to keep (0: unlimited). Deprecated."
        => |c, v| number(&mut c.max_snapshots, v);
    "max-wals" Number "Maximum number of WAL files to keep (0: unlimited)." => |c, v| number(&mut c.max_wals, v);
    "client-statistics" Bool
        "Count the load by client and by key prefix, for 'kubectl quorate top'. etcd does not have this flag."
        => |c, v| boolean(&mut c.client_statistics, v);
    "audit-log-output" Text
        "Write a JSON line for every change to 'stdout', or to this file, which is rotated at 100 MB. etcd does not \
         have this flag."
        => |c, v| text(&mut c.audit_log_output, v);
    "audit-log-read-prefixes" List
        "Also log reads and watches of keys with these prefixes. Write other bytes, such as commas, as %2C. etcd does \
         not have this flag."
        => |c, v| {
            let prefixes = v.split(',').filter(|prefix| !prefix.is_empty());
            c.audit_log_read_prefixes = prefixes.map(|prefix| percent_decode_str(prefix).collect()).collect();
            Ok(())
        };
    "audit-log-maxbackup" Number "Number of rotated audit log files to keep (0: all). etcd does not have this flag."
        => |c, v| number(&mut c.audit_log_maxbackup, v);
    "thread-layout" Text
        "'shared': one thread runs the replica and all connections. 'dedicated': the replica has its own thread, and \
         connections have up to four, or as many as the CPU limit or GOMAXPROCS allows. 'auto': shared on up to two \
         cores. etcd does not have this flag."
        => |c, v| { c.thread_layout = ThreadLayout::parse(v)?; Ok(()) };
    "on-damage" Text
        "What happens when a database page does not match its checksum. 'stop': the member exits. 'report': it logs \
         the damage and uses the page. etcd does not have this flag."
        => |c, v| on_damage(&mut c.on_damage, v);
    "scrub-interval" Duration
        "Pause between two verifications of the whole database on the disk (0: disabled). etcd does not have this flag."
        => |c, v| duration(&mut c.scrub_interval, v);
    "memory-mlock" Bool "No effect: the database is not mapped into memory." => |c, v| boolean(&mut c.memory_mlock, v);
    "quota-backend-bytes" Number "Maximum size of the database (0: 2 GiB, negative: unlimited)."
        => |c, v| number(&mut c.quota_backend_bytes, v);
    "avoid-sick-members" Bool
        "Hand the leadership to a member that is clearly better, and send clients that also use other members away from a \
         sick one. etcd does not have this flag."
        => |c, v| boolean(&mut c.avoid_sick_members, v);
    "quota-compaction" Bool
        "At 90% of the quota, compact the history, if automatic compaction is configured or Kubernetes compacts it. \
         Also disarm this member's NOSPACE alarm once its cause is gone. etcd does not have this flag."
        => |c, v| boolean(&mut c.quota_compaction, v);
    "auto-defrag" Text
        "When the member defragments its database in the background. 'near-quota': if the file is above 80% of the \
         quota. 'on': also if it stays more than half free for an hour. 'off': never. etcd does not have this flag."
        => |c, v| auto_defrag(&mut c.auto_defrag, v);
    "backend-bbolt-freelist-type" Text "No effect: this server has one type of freelist."
        => |c, v| text(&mut c.backend_bbolt_freelist_type, v);
    "backend-batch-interval" Duration "Maximum time between two commits of the database. 0 means 5s."
        => |c, v| duration(&mut c.backend_batch_interval, v);
    "backend-batch-limit" Number "Maximum number of operations between two commits of the database."
        => |c, v| number(&mut c.backend_batch_limit, v);
    "max-txn-ops" Number "Maximum number of operations in a transaction." => |c, v| number(&mut c.max_txn_ops, v);
    "max-request-bytes" Number "Maximum size of a client request." => |c, v| number(&mut c.max_request_bytes, v);
    "max-concurrent-streams" Number "Maximum number of concurrent streams per client connection."
        => |c, v| number(&mut c.max_concurrent_streams, v);
    "grpc-keepalive-min-time" Duration "Minimum time between two pings of a client."
        => |c, v| duration(&mut c.grpc_keepalive_min_time, v);
    "grpc-keepalive-interval" Duration "Interval of the server's pings to clients (0: disabled)."
        => |c, v| duration(&mut c.grpc_keepalive_interval, v);
    "grpc-keepalive-timeout" Duration "How long to wait for the response to a ping."
        => |c, v| duration(&mut c.grpc_keepalive_timeout, v);
    "socket-reuse-port" Bool "Set SO_REUSEPORT on listeners." => |c, v| boolean(&mut c.socket_reuse_port, v);
    "socket-reuse-address" Bool "Set SO_REUSEADDR on listeners." => |c, v| boolean(&mut c.socket_reuse_address, v);
    "enable-grpc-gateway" Bool "Enable the JSON gateway." => |c, v| boolean(&mut c.enable_grpc_gateway, v);
    "raft-read-timeout" Duration "No effect: a peer connection without data for 5s is closed."
        => |c, v| duration(&mut c.raft_read_timeout, v);
    "raft-write-timeout" Duration "No effect: messages that a peer does not read in time are dropped."
        => |c, v| duration(&mut c.raft_write_timeout, v);
    "feature-gates" Text "Feature gates as Name=true,Name=false." => |c, v| Ok(c.features.apply(v)?);
    "snapshot-catchup-entries" Number "Number of entries to keep for slow followers. Below the default, they get no more."
        => |c, v| number(&mut c.snapshot_catchup_entries, v);

    "initial-advertise-peer-urls" List "Peer URLs of this member to advertise to the other members."
        => |c, v| urls(&mut c.initial_advertise_peer_urls, v);
    "initial-cluster" Text "Initial members as name=url,name=url." => |c, v| text(&mut c.initial_cluster, v);
    "initial-cluster-state" Text "'new' to bootstrap a cluster, 'existing' to join one." => |c, v| {
        let mut state = String::new();
        one_of(&mut state, v, &["new", "existing"])?;
        c.new_cluster = state == "new";
        Ok(())
    };
    "initial-cluster-token" Text "Distinguishes clusters that have the same initial members."
        => |c, v| text(&mut c.initial_cluster_token, v);
    "advertise-client-urls" List "Client URLs of this member to advertise to the cluster."
        => |c, v| urls(&mut c.advertise_client_urls, v);
    "discovery-endpoints" List "Not supported: use initial-cluster." => |c, v| list(&mut c.discovery_endpoints, v);
    "discovery-token" Text "Not supported: use initial-cluster." => |c, v| text(&mut c.discovery_token, v);
    "discovery-srv" Text "Not supported: use initial-cluster." => |c, v| text(&mut c.discovery_srv, v);
    "discovery-srv-name" Text "Not supported: use initial-cluster." => |c, v| text(&mut c.discovery_srv_name, v);
    "discovery-fallback" Text "Only 'exit' is supported."
        => |c, v| one_of(&mut c.discovery_fallback, v, &["exit", "proxy"]);
    "discovery-dial-timeout" Duration "Not supported: use initial-cluster." => |_, v| duration(&mut Nanos(0), v);
    "discovery-request-timeout" Duration "Not supported: use initial-cluster." => |_, v| duration(&mut Nanos(0), v);
    "discovery-keepalive-time" Duration "Not supported: use initial-cluster." => |_, v| duration(&mut Nanos(0), v);
    "discovery-keepalive-timeout" Duration "Not supported: use initial-cluster." => |_, v| duration(&mut Nanos(0), v);
    "discovery-insecure-transport" Bool "Not supported: use initial-cluster." => |_, v| boolean(&mut false, v);
    "discovery-insecure-skip-tls-verify" Bool "Not supported: use initial-cluster." => |_, v| boolean(&mut false, v);
    "discovery-cert" Text "Not supported: use initial-cluster." => ignored;
    "discovery-key" Text "Not supported: use initial-cluster." => ignored;
    "discovery-cacert" Text "Not supported: use initial-cluster." => ignored;
    "discovery-user" Text "Not supported: use initial-cluster." => ignored;
    "discovery-password" Text "Not supported: use initial-cluster." => ignored;
    "strict-reconfig-check" Bool "Reject membership changes that would cause quorum loss."
        => |c, v| boolean(&mut c.strict_reconfig_check, v);
    "pre-vote" Bool "Enable the pre-vote phase of elections." => |c, v| boolean(&mut c.pre_vote, v);
    "auto-compaction-mode" Text "'periodic' or 'revision'." => |c, v| text(&mut c.auto_compaction_mode, v);
    "auto-compaction-retention" Text
        "History to keep: a duration (hours if it has no unit) or a number of revisions. 0 disables auto-compaction."
        => |c, v| text(&mut c.auto_compaction_retention, v);
    "max-learners" Number "Maximum number of learners in the cluster." => |c, v| number(&mut c.max_learners, v);
    "v2-deprecation" Text
        "'write-only-drop-data' and 'write-only-skip-check' drop the v2 keys of etcd 3.5 or older instead of refusing \
         them. The v2 API is not supported."
        => v2_stages;

    "cert-file" Text "TLS certificate for clients." => |c, v| text(&mut c.client_tls.cert_file, v);
    "key-file" Text "TLS key for clients." => |c, v| text(&mut c.client_tls.key_file, v);
    "client-cert-auth" Bool "Require client certificates." => |c, v| boolean(&mut c.client_tls.client_cert_auth, v);
    "client-cert-file" Text "TLS certificate of this member for its own client connections."
        => |c, v| text(&mut c.client_tls.client_cert_file, v);
    "client-key-file" Text "TLS key of this member for its own client connections."
        => |c, v| text(&mut c.client_tls.client_key_file, v);
    "client-crl-file" Text "Revocation list for client certificates." => |c, v| text(&mut c.client_tls.crl_file, v);
    "client-cert-allowed-hostname" List "Host names that client certificates may be valid for."
        => |c, v| list(&mut c.client_tls.allowed_hostnames, v);
    "trusted-ca-file" Text "CA bundle for client certificates." => |c, v| text(&mut c.client_tls.trusted_ca_file, v);
    "auto-tls" Bool "Generate a self-signed certificate for clients." => |c, v| boolean(&mut c.client_tls.auto, v);
    "peer-cert-file" Text "TLS certificate for peers." => |c, v| text(&mut c.peer_tls.cert_file, v);
    "peer-key-file" Text "TLS key for peers." => |c, v| text(&mut c.peer_tls.key_file, v);
    "peer-client-cert-auth" Bool "Require peer certificates." => |c, v| boolean(&mut c.peer_tls.client_cert_auth, v);
    "peer-client-cert-file" Text "TLS certificate for connections to peers."
        => |c, v| text(&mut c.peer_tls.client_cert_file, v);
    "peer-client-key-file" Text "TLS key for connections to peers." => |c, v| text(&mut c.peer_tls.client_key_file, v);
    "peer-trusted-ca-file" Text "CA bundle for peer certificates." => |c, v| text(&mut c.peer_tls.trusted_ca_file, v);
    "peer-cert-allowed-cn" List "Common names that peer certificates may have."
        => |c, v| list(&mut c.peer_tls.allowed_cns, v);
    "peer-cert-allowed-hostname" List "Host names that peer certificates may be valid for."
        => |c, v| list(&mut c.peer_tls.allowed_hostnames, v);
    "peer-auto-tls" Bool "Generate a self-signed certificate for peers." => |c, v| boolean(&mut c.peer_tls.auto, v);
    "peer-crl-file" Text "Revocation list for peer certificates." => |c, v| text(&mut c.peer_tls.crl_file, v);
    "peer-skip-client-san-verification" Bool "Do not verify that a peer's certificate matches its address."
        => |c, v| boolean(&mut c.peer_tls.skip_client_san_verification, v);
    "self-signed-cert-validity" Number "Validity of generated certificates in years."
        => |c, v| number(&mut c.self_signed_cert_validity, v);
    "cipher-suites" List "TLS 1.2 cipher suites." => |c, v| list(&mut c.cipher_suites, v);
    "tls-min-version" Text "Minimum TLS version: TLS1.2 or TLS1.3." => |c, v| text(&mut c.tls_min_version, v);
    "tls-max-version" Text "Maximum TLS version: TLS1.2 or TLS1.3." => |c, v| text(&mut c.tls_max_version, v);
    "cors" List "Origins allowed for cross-origin requests." => |c, v| origins(&mut c.cors, v);
    "host-whitelist" List "Host names allowed in plaintext HTTP requests." => |c, v| names(&mut c.host_whitelist, v);

    "auth-token" Text "Type of auth tokens: 'simple' or 'jwt,...'." => |c, v| text(&mut c.auth_token, v);
    "auth-token-ttl" Number "Lifetime of simple tokens in seconds." => |c, v| number(&mut c.auth_token_ttl, v);
    "bcrypt-cost" Number "Cost factor of password hashes." => |c, v| number(&mut c.bcrypt_cost, v);

    "listen-metrics-urls" List "Additional URLs to serve metrics and health checks on."
        => |c, v| urls(&mut c.listen_metrics_urls, v);
    "metrics" Text "'basic' or 'extensive'." => |c, v| text(&mut c.metrics, v);
    "enable-pprof" Bool "Serve CPU profiles for go tool pprof at /debug/pprof/profile."
        => |c, v| boolean(&mut c.enable_pprof, v);
    "logger" Text "Only 'zap' is supported." => |c, v| text(&mut c.logger, v);
    "log-outputs" List "default, stderr, stdout or file paths." => |c, v| list(&mut c.log_outputs, v);
    "log-level" Text "debug, info, warn, error, panic or fatal." => log_level;
    "log-format" Text "json or console." => |c, v| text(&mut c.log_format, v);
    "enable-log-rotation" Bool "Rotate the log file in log-outputs." => |c, v| boolean(&mut c.enable_log_rotation, v);
    "log-rotation-config-json" Text "Log rotation as JSON: maxsize (MB), maxage (days), maxbackups, localtime."
        => |c, v| text(&mut c.log_rotation_config_json, v);
    "warning-unary-request-duration" Duration "Log requests that take longer."
        => |c, v| duration(&mut c.warning_unary_request_duration, v);
    "warning-apply-duration" Duration "Log entries that take longer to apply."
        => |c, v| duration(&mut c.warning_apply_duration, v);
    "watch-progress-notify-interval" Duration "Interval of watch progress notifications."
        => |c, v| duration(&mut c.watch_progress_notify_interval, v);
    "enable-distributed-tracing" Bool "No effect: traces are not exported."
        => |c, v| boolean(&mut c.enable_distributed_tracing, v);
    "distributed-tracing-address" Text "No effect: traces are not exported."
        => |c, v| text(&mut c.distributed_tracing_address, v);
    "distributed-tracing-service-name" Text "No effect: traces are not exported."
        => |c, v| text(&mut c.distributed_tracing_service_name, v);
    "distributed-tracing-instance-id" Text "No effect: traces are not exported."
        => |c, v| text(&mut c.distributed_tracing_instance_id, v);
    "distributed-tracing-sampling-rate" Number "No effect: traces are not exported."
        => |c, v| number(&mut c.distributed_tracing_sampling_rate, v);

    "corrupt-check-time" Duration "Interval of data corruption checks among all members (0: disabled)."
        => |c, v| duration(&mut c.corrupt_check_time, v);
    "compact-hash-check-time" Duration "Interval of compaction hash checks."
        => |c, v| duration(&mut c.compact_hash_check_time, v);
    "compaction-batch-limit" Number "Maximum number of revisions deleted in one compaction batch."
        => |c, v| number(&mut c.compaction_batch_limit, v);
    "compaction-sleep-interval" Duration "Pause between two compaction batches."
        => |c, v| duration(&mut c.compaction_sleep_interval, v);
    "downgrade-check-time" Duration "No effect: the leader checks every 4s."
        => |c, v| duration(&mut c.downgrade_check_time, v);
    "bootstrap-defrag-threshold-megabytes" Number
        "Defragment the database at startup if that frees at least this much space."
        => |c, v| number(&mut c.bootstrap_defrag_threshold_megabytes, v);
    "force-new-cluster" Bool "UNSAFE: start a new one-member cluster from this member's data."
        => |c, v| boolean(&mut c.force_new_cluster, v);
    "unsafe-no-fsync" Bool "UNSAFE: do not sync files to disk." => |c, v| boolean(&mut c.unsafe_no_fsync, v);
    "config-file" Text "Read the configuration from a YAML file. Other flags and environment variables are ignored."
        => ignored;
    "version" Bool "Print the version and exit." => |_, v| boolean(&mut false, v);

    // names in etcd 3.6
    "experimental-initial-corrupt-check" Bool "" => |c, v| gate(c, "InitialCorruptCheck", v);
    "experimental-corrupt-check-time" Duration "" => |c, v| duration(&mut c.corrupt_check_time, v);
    "experimental-compact-hash-check-enabled" Bool "" => |c, v| gate(c, "CompactHashCheck", v);
    "experimental-compact-hash-check-time" Duration "" => |c, v| duration(&mut c.compact_hash_check_time, v);
    "experimental-enable-lease-checkpoint" Bool "" => |c, v| gate(c, "LeaseCheckpoint", v);
    "experimental-enable-lease-checkpoint-persist" Bool "" => |c, v| gate(c, "LeaseCheckpointPersist", v);
    "experimental-compaction-batch-limit" Number "" => |c, v| number(&mut c.compaction_batch_limit, v);
    "experimental-compaction-sleep-interval" Duration "" => |c, v| duration(&mut c.compaction_sleep_interval, v);
    "experimental-peer-skip-client-san-verification" Bool ""
        => |c, v| boolean(&mut c.peer_tls.skip_client_san_verification, v);
    "experimental-watch-progress-notify-interval" Duration ""
        => |c, v| duration(&mut c.watch_progress_notify_interval, v);
    "experimental-warning-apply-duration" Duration "" => |c, v| duration(&mut c.warning_apply_duration, v);
    "experimental-warning-unary-request-duration" Duration ""
        => |c, v| duration(&mut c.warning_unary_request_duration, v);
    "experimental-bootstrap-defrag-threshold-megabytes" Number ""
        => |c, v| number(&mut c.bootstrap_defrag_threshold_megabytes, v);
    "experimental-max-learners" Number "" => |c, v| number(&mut c.max_learners, v);
    "experimental-snapshot-catchup-entries" Number "" => |c, v| number(&mut c.snapshot_catchup_entries, v);
    "experimental-memory-mlock" Bool "" => |c, v| boolean(&mut c.memory_mlock, v);
    "experimental-txn-mode-write-with-shared-buffer" Bool "" => |c, v| gate(c, "TxnModeWriteWithSharedBuffer", v);
    "experimental-stop-grpc-service-on-defrag" Bool "" => |c, v| gate(c, "StopGRPCServiceOnDefrag", v);
    "experimental-downgrade-check-time" Duration "" => |c, v| duration(&mut c.downgrade_check_time, v);
    "experimental-enable-distributed-tracing" Bool "" => |c, v| boolean(&mut c.enable_distributed_tracing, v);
    "experimental-distributed-tracing-address" Text "" => |c, v| text(&mut c.distributed_tracing_address, v);
    "experimental-distributed-tracing-service-name" Text "" => |c, v| text(&mut c.distributed_tracing_service_name, v);
    "experimental-distributed-tracing-instance-id" Text "" => |c, v| text(&mut c.distributed_tracing_instance_id, v);
    "experimental-distributed-tracing-sampling-rate" Number ""
        => |c, v| number(&mut c.distributed_tracing_sampling_rate, v);
    "experimental-set-member-localaddr" Bool "" => |c, v| gate(c, "SetMemberLocalAddr", v);

    // ignored (etcd server/etcdmain/config.go, `ignored`)
    "cluster-active-size" Bool "" => ignored;
    "cluster-remove-delay" Bool "" => ignored;
    "cluster-sync-interval" Bool "" => ignored;
    "config" Bool "" => ignored;
    "force" Bool "" => ignored;
    "max-result-buffer" Bool "" => ignored;
    "max-retry-attempts" Bool "" => ignored;
    "peer-heartbeat-interval" Bool "" => ignored;
    "peer-election-timeout" Bool "" => ignored;
    "retry-interval" Bool "" => ignored;
    "snapshot" Bool "" => ignored;
    "v" Bool "" => ignored;
    "vv" Bool "" => ignored;
    "test.coverprofile" Bool "" => ignored;
    "test.outputdir" Bool "" => ignored;
};

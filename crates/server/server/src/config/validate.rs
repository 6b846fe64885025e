//! Validates settings and their combinations (etcd server/embed/config.go, Validate). Errors have etcd's wording,
//! followed by the flag and the remedy where etcd does not name them.

use std::time::Duration;

use replica::AutoCompaction;

use super::error::invalid;
use super::{Config, Error, Nanos, Notice, Url, UrlError, join_urls, parse_members, split_host_port};

const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
/// Larger quotas work, but cause a warning.
const RECOMMENDED_QUOTA_BYTES_MAX: i64 = 8 * 1024 * 1024 * 1024;

pub(super) fn validate(config: &Config, notices: &mut Vec<Notice>) -> Result<(), Error> {
    check_logging(config)?;
    check_urls(config, notices)?;
    check_bootstrap(config)?;
    check_timing(config)?;
    // Loading clears the default of this list if only --listen-client-urls is set.
    if config.advertise_client_urls.is_empty() {
        return Err(invalid!(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly"
        ));
    }
    auto_compaction(&config.auto_compaction_mode, &config.auto_compaction_retention)?;

    if config.features.lease_checkpoint_persist && !config.features.lease_checkpoint {
        return Err(invalid!(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint: \
                    set --feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true"
        ));
    }
    if config.max_learners < 0 {
        return Err(invalid!("--max-learners must be >=0 (set to {})", config.max_learners));
    }
    if (config.client_tls.auto || config.peer_tls.auto) && config.self_signed_cert_validity == 0 {
        return Err(invalid!(
            "selfSignedCertValidity is invalid,it should be greater than 0: set --self-signed-cert-validity to a \
             number of years"
        ));
    }
    if config.compact_hash_check_time <= Nanos(0) {
        return Err(invalid!(
            "--compact-hash-check-time must be >0 (set to {})",
            config.compact_hash_check_time
        ));
    }

    if config.quota_backend_bytes > RECOMMENDED_QUOTA_BYTES_MAX {
        notices.push(Notice::warning(
            "quota exceeds the maximum value",
            vec![
                ("quota-size-bytes", config.quota_backend_bytes.to_string()),
                ("quota-maximum-size-bytes", RECOMMENDED_QUOTA_BYTES_MAX.to_string()),
            ],
        ));
    }
    let retention = &config.auto_compaction_retention;
    if config.auto_compaction_mode == "revision" && !retention.is_empty() && retention.parse::<i64>().is_err() {
        notices.push(Notice::warning(
            "--auto-compaction-retention is a duration, and in revision mode its nanoseconds count as revisions, so the \
             history may never be compacted: use a number of revisions, or --auto-compaction-mode=periodic",
            vec![("auto-compaction-retention", retention.clone())],
        ));
    }
    if config.name == "default" {
        notices.push(Notice::warning(
            "it isn't recommended to use default name, please set a value for --name. \
             Note that etcd might run into issue when multiple members have the same default name",
            vec![("name", config.name.clone())],
        ));
    }

    if config.enable_distributed_tracing {
        check_sampling_rate(config)?;
        notices.push(Notice::warning(
            "--enable-distributed-tracing has no effect: traces are not exported",
            vec![],
        ));
    }

    let ignored = ignored_settings(config);
    if !ignored.is_empty() {
        notices.push(Notice::warning(
            "these settings have no effect in this server",
            vec![("settings", ignored.join(", "))],
        ));
    }
    if config.unsafe_no_fsync {
        notices.push(Notice::warning(
            "--unsafe-no-fsync is set: a crash of this machine can lose or corrupt this member's data",
            vec![],
        ));
    }

    check_tls(config)
}

fn check_urls(config: &Config, notices: &mut Vec<Notice>) -> Result<(), Error> {
    for (flag, urls) in [
        ("listen-peer-urls", &config.listen_peer_urls),
        ("listen-client-urls", &config.listen_client_urls),
        ("listen-client-http-urls", &config.listen_client_http_urls),
        ("listen-metrics-urls", &config.listen_metrics_urls),
    ] {
        check_listen_urls(flag, urls)?;
    }
    if config.listen_client_http_urls.is_empty() {
        notices.push(Notice::info(
            "serving HTTP and gRPC to clients on the same addresses",
            vec![],
        ));
    }

    check_advertised_urls(&config.initial_advertise_peer_urls).map_err(|error| {
        invalid!(
            "--initial-advertise-peer-urls {:?} must be \"host:port\" ({error})",
            join_urls(&config.initial_advertise_peer_urls)
        )
    })?;
    check_advertised_urls(&config.advertise_client_urls).map_err(|error| {
        invalid!(
            "--advertise-client-urls {:?} must be in the format \"host:port\", \"unix:/path/to/socket\" \
             or \"unixs:/path/to/socket\" ({error})",
            join_urls(&config.advertise_client_urls)
        )
    })
}

fn check_sampling_rate(config: &Config) -> Result<(), Error> {
    let rate = config.distributed_tracing_sampling_rate;
    if !(0..=1_000_000).contains(&rate) {
        let bound = if rate < 0 { "positive" } else { "less than 1000000" };
        return Err(invalid!(
            "distributed tracing configuration is not valid: tracing sampling rate must be {bound} \
             (--distributed-tracing-sampling-rate={rate})"
        ));
    }
    Ok(())
}

/// Returns settings that are not the default but have no effect.
fn ignored_settings(config: &Config) -> Vec<&'static str> {
    let default = Config::default();
    let journal = config.log_outputs.iter().any(|output| output == "systemd/journal");
    let settings = [
        (
            "--raft-read-timeout",
            config.raft_read_timeout != default.raft_read_timeout,
        ),
        (
            "--raft-write-timeout",
            config.raft_write_timeout != default.raft_write_timeout,
        ),
        (
            "--downgrade-check-time",
            config.downgrade_check_time != default.downgrade_check_time,
        ),
        ("--memory-mlock", config.memory_mlock),
        (
            "--backend-bbolt-freelist-type",
            !config.backend_bbolt_freelist_type.is_empty(),
        ),
        ("--log-outputs=systemd/journal (standard error is used)", journal),
        (
            "--feature-gates=SetMemberLocalAddr=true",
            config.features.set_member_local_addr,
        ),
        (
            "--feature-gates=TxnModeWriteWithSharedBuffer=false",
            !config.features.txn_write_shared_buffer,
        ),
    ];

    settings
        .into_iter()
        .filter(|(_, set)| *set)
        .map(|(name, _)| name)
        .collect()
}

fn check_logging(config: &Config) -> Result<(), Error> {
    match config.logger.as_str() {
        "zap" => {}
        "capnslog" => return Err(invalid!("--logger=capnslog is removed in v3.5; use --logger=zap")),
        other => return Err(invalid!("unknown logger option {other:?}: --logger takes only zap")),
    }
    if !["debug", "info", "warn", "error", "dpanic", "panic", "fatal"].contains(&config.log_level.as_str()) {
        return Err(invalid!(
            "unrecognized level: {:?}: --log-level takes debug, info, warn, error, panic or fatal",
            config.log_level
        ));
    }
    if !["json", "console"].contains(&config.log_format.as_str()) {
        return Err(invalid!(
            "unknown log format: {}, supported values json, console (--log-format)",
            config.log_format
        ));
    }

    if config.log_outputs.is_empty() {
        return Err(invalid!(
            "open sink \"\": open : no such file or directory: --log-outputs takes default, stderr, stdout or paths"
        ));
    }
    config.log_rotation()?;
    if config.log_outputs.len() > 1 && config.log_outputs.iter().any(|output| output == "default") {
        return Err(invalid!(
            "multi logoutput for \"default\" is not supported yet: name stderr or stdout in --log-outputs"
        ));
    }
    Ok(())
}

fn check_listen_urls(flag: &str, urls: &[Url]) -> Result<(), Error> {
    // Clients can use http and https on one port.
    let can_share = flag.starts_with("listen-client");
    for (n, url) in urls.iter().enumerate().filter(|(_, url)| !url.scheme.is_unix()) {
        let same = |other: &&Url| !can_share && other.address == url.address && url.port() != "0";
        if let Some(other) = urls[..n].iter().find(same) {
            return Err(invalid!(
                "--{flag}: {other} and {url} have the same address: change the port of one of them"
            ));
        }
        let (host, _) = split_host_port(&url.address).map_err(|error| invalid!("--{flag}: {error}"))?;
        // Like Go's net.ParseIP, this rejects zones and the empty host of "http://:2379".
        if host != "localhost" && host.parse::<std::net::IpAddr>().is_err() {
            return Err(invalid!(
                "expected IP in URL for binding ({url}): --{flag} takes IP addresses and localhost, for example \
                 http://0.0.0.0:{}",
                url.port()
            ));
        }
        if url.port().parse::<u16>().is_err() {
            return Err(invalid!("--{flag}: the port of {url} must be a number from 0 to 65535"));
        }
    }
    Ok(())
}

fn check_advertised_urls(urls: &[Url]) -> Result<(), UrlError> {
    for url in urls.iter().filter(|url| !url.scheme.is_unix()) {
        let (host, _) = split_host_port(&url.address)?;
        if host.is_empty() {
            return Err(UrlError::EmptyHost(url.to_string()));
        }
    }
    Ok(())
}

fn check_bootstrap(config: &Config) -> Result<(), Error> {
    if config.discovery_fallback == "proxy" {
        return Err(invalid!(
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\""
        ));
    }
    let bootstrap_methods = [
        !config.initial_cluster.is_empty(),
        !config.discovery_srv.is_empty(),
        !config.discovery_endpoints.is_empty(),
    ];
    if bootstrap_methods.iter().filter(|set| **set).count() > 1 {
        return Err(invalid!(
            "multiple discovery or bootstrap flags are set. \
                    Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\""
        ));
    }
    if config.discovery_token.is_empty() != config.discovery_endpoints.is_empty() {
        return Err(invalid!("both --discovery-token and --discovery-endpoints must be set"));
    }
    if !config.discovery_endpoints.is_empty() || !config.discovery_srv.is_empty() {
        return Err(invalid!(
            "discovery is not supported by this server: name the members in --initial-cluster"
        ));
    }
    parse_members(&config.initial_cluster)
        .map(drop)
        .map_err(|error| invalid!("error setting up initial cluster: --initial-cluster: {error}"))
}

fn check_timing(config: &Config) -> Result<(), Error> {
    let (tick, election) = (config.heartbeat_interval_ms, config.election_timeout_ms);
    if tick == 0 {
        return Err(invalid!("--heartbeat-interval must be >0 (set to 0ms)"));
    }
    if election == 0 {
        return Err(invalid!("--election-timeout must be >0 (set to 0ms)"));
    }
    if tick.saturating_mul(5) > election {
        return Err(invalid!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{tick}ms]"
        ));
    }
    if election > ELECTION_TIMEOUT_MS_MAX {
        return Err(invalid!(
            "--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MS_MAX}ms"
        ));
    }
    Ok(())
}

pub(super) fn auto_compaction(mode: &str, retention: &str) -> Result<Option<AutoCompaction>, Error> {
    let retention = if retention.is_empty() { "0" } else { retention };
    let number = retention.parse::<i64>().ok().filter(|value| *value >= 0);
    let duration = || {
        Nanos::parse(retention)
            .map_err(|error| invalid!("error parsing CompactionRetention: {error} (--auto-compaction-retention)"))
    };
    match (mode, number) {
        ("", _) => Err(invalid!(
            "undefined auto-compaction-mode: --auto-compaction-mode takes periodic or revision"
        )),
        ("periodic" | "revision", Some(0)) => Ok(None),
        ("periodic", Some(hours)) => Ok(Some(AutoCompaction::Periodic(Duration::from_secs(
            hours.unsigned_abs().saturating_mul(3600),
        )))),
        ("periodic", None) => Ok(duration()?.positive().map(AutoCompaction::Periodic)),
        ("revision", Some(revisions)) => Ok(Some(AutoCompaction::Revision(revisions))),
        // etcd accepts a duration here too, and uses its nanoseconds as the number of revisions.
        ("revision", None) => match duration()?.0 {
            0 => Ok(None),
            revisions => Ok(Some(AutoCompaction::Revision(revisions))),
        },
        (other, _) => Err(invalid!(
            "unknown auto-compaction-mode {other:?}: --auto-compaction-mode takes periodic or revision"
        )),
    }
}

fn check_tls(config: &Config) -> Result<(), Error> {
    const UNSET: u8 = 0;
    const TLS_1_2: u8 = 2;
    const TLS_1_3: u8 = 3;

    let version = |flag: &str, text: &str| match text {
        "" => Ok(UNSET),
        "TLS1.2" => Ok(TLS_1_2),
        "TLS1.3" => Ok(TLS_1_3),
        other => Err(invalid!(
            "unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3) in --{flag}"
        )),
    };
    let min = version("tls-min-version", &config.tls_min_version)?;
    let max = version("tls-max-version", &config.tls_max_version)?;
    if max != UNSET && min > max {
        return Err(invalid!(
            "min version ({}) is greater than max version ({}): --tls-min-version must not exceed --tls-max-version",
            config.tls_min_version,
            config.tls_max_version
        ));
    }
    if min == TLS_1_3 && !config.cipher_suites.is_empty() {
        return Err(invalid!(
            "cipher suites cannot be configured when only TLS1.3 is enabled: drop --cipher-suites"
        ));
    }

    for (side, files) in [("", &config.client_tls), ("peer-", &config.peer_tls)] {
        if files.cert_file.is_empty() != files.key_file.is_empty() {
            return Err(invalid!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]: set --{side}cert-file and \
                 --{side}key-file together",
                files.key_file,
                files.cert_file
            ));
        }
        if files.client_cert_file.is_empty() != files.client_key_file.is_empty() {
            let flag = if side.is_empty() { "client" } else { "peer-client" };
            return Err(invalid!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: {}, cert: {}: set \
                 --{flag}-cert-file and --{flag}-key-file together",
                files.client_key_file,
                files.client_cert_file
            ));
        }
        if !files.allowed_cns.is_empty() && !files.allowed_hostnames.is_empty() {
            return Err(invalid!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={:?}, hostnames={:?}): choose one of \
                 --peer-cert-allowed-cn and --peer-cert-allowed-hostname",
                files.allowed_cns,
                files.allowed_hostnames
            ));
        }
    }

    for (flag, urls, files, side) in [
        ("listen-client-urls", &config.listen_client_urls, &config.client_tls, ""),
        (
            "listen-client-http-urls",
            &config.listen_client_http_urls,
            &config.client_tls,
            "",
        ),
        (
            "listen-metrics-urls",
            &config.listen_metrics_urls,
            &config.client_tls,
            "",
        ),
        ("listen-peer-urls", &config.listen_peer_urls, &config.peer_tls, "peer-"),
    ] {
        if let Some(url) = urls.iter().find(|url| url.scheme.is_secure())
            && files.is_empty()
            && !files.auto
        {
            let required = format!("TLS key/cert (--{side}cert-file, --{side}key-file) must be provided for");
            return Err(match flag {
                "listen-metrics-urls" => {
                    invalid!("client {required} metrics secure url {url} in --{flag} (or set --auto-tls)")
                }
                _ => invalid!("{required} url {url} with HTTPS scheme in --{flag} (or set --{side}auto-tls)"),
            });
        }
    }
    Ok(())
}

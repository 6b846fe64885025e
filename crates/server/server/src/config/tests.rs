//! Loading configurations. Expected errors contain those of etcd 3.7.3 for the same input.

use super::*;

fn args(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn parse_file(text: &str) -> Result<Config, Error> {
    file::parse(text, Vec::new())
}

fn run(text: &str) -> Result<Config, Error> {
    run_with(text, &[])
}

fn run_with(text: &str, environment: &[(&str, &str)]) -> Result<Config, Error> {
    let environment: Vec<_> = environment
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    match load(&args(text), &environment)? {
        Invocation::Run { config, .. } => Ok(config),
        other => panic!("expected Run, got {other:?}"),
    }
}

#[test]
fn parses_flags_like_go() {
    let config = run("-name=a --data-dir /d --heartbeat-interval=50 -auto-tls --pre-vote=false --snapshot-count 7 --snapshot-count=9").unwrap();
    assert_eq!(config.name, "a");
    assert_eq!(config.data_dir, PathBuf::from("/d"));
    assert_eq!(config.heartbeat_interval_ms, 50);
    assert!(config.client_tls.auto && !config.pre_vote);
    assert_eq!(config.snapshot_count, 9, "the last value is used");
    assert_eq!(config.initial_cluster, "a=http://localhost:2380", "depends on the name");
    assert_eq!(config.election_ticks(), 20);
}

#[test]
fn selects_the_thread_layout() {
    let layout = |text, environment| run_with(text, environment).map(|config| config.thread_layout);
    assert_eq!(layout("--thread-layout=auto", &[]), Ok(None));
    assert_eq!(layout("--thread-layout=shared", &[]), Ok(Some(ThreadLayout::Shared)));
    let variable = [("ETCD_THREAD_LAYOUT", "dedicated")];
    assert_eq!(layout("", &variable), Ok(Some(ThreadLayout::Dedicated)));
    let error = layout("--thread-layout=many", &[]).unwrap_err().to_string();
    assert!(error.contains("auto, dedicated, shared"), "{error}");
}

#[test]
fn usage_errors_match_go() {
    for (text, expected) in [
        ("--nope", "flag provided but not defined: -nope"),
        ("---name=a", "bad flag syntax: ---name=a"),
        ("--name", "flag needs an argument: -name"),
        (
            "--heartbeat-interval x",
            "invalid value \"x\" for flag -heartbeat-interval: parse error",
        ),
        ("--auto-tls=x", "invalid boolean value \"x\" for -auto-tls: parse error"),
        (
            "--max-concurrent-streams 5000000000",
            "invalid value \"5000000000\" for flag -max-concurrent-streams",
        ),
        (
            "--initial-cluster-state foo",
            "invalid value \"foo\" for flag -initial-cluster-state: invalid value",
        ),
        (
            "--feature-gates Nope=true",
            "invalid value \"Nope=true\" for flag -feature-gates: unrecognized feature gate: Nope",
        ),
        (
            "--listen-peer-urls http://a",
            "URL address does not have the form \"host:port\": http://a",
        ),
        ("--discovery x", "flag provided but not defined: -discovery"),
    ] {
        match run(text) {
            Err(Error::Usage(error)) => assert!(error.contains(expected), "{text}: {error}"),
            other => panic!("{text}: {other:?}"),
        }
    }
}

#[test]
fn validation_errors_name_the_flag() {
    for (text, expected, flag) in [
        ("foo", "\"foo\" is not a valid flag", ""),
        (
            "gateway start --endpoints=a:1",
            "\"gateway\" is not supported by this server",
            "upstream's etcd",
        ),
        (
            "--listen-peer-urls http://127.0.0.1:1,https://127.0.0.1:1",
            "have the same address",
            "--listen-peer-urls",
        ),
        (
            "--listen-client-urls http://127.0.0.1:1",
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            "",
        ),
        (
            "--listen-client-urls http://foo:1 --advertise-client-urls http://foo:1",
            "expected IP in URL for binding (http://foo:1)",
            "--listen-client-urls",
        ),
        (
            "--heartbeat-interval 0",
            "--heartbeat-interval must be >0 (set to 0ms)",
            "",
        ),
        (
            "--election-timeout 400",
            "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
            "",
        ),
        (
            "--election-timeout 60000",
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
            "",
        ),
        (
            "--auto-compaction-mode foo",
            "unknown auto-compaction-mode \"foo\"",
            "--auto-compaction-mode",
        ),
        (
            "--auto-compaction-retention 1x",
            "error parsing CompactionRetention",
            "--auto-compaction-retention",
        ),
        (
            "--compact-hash-check-time 0s",
            "--compact-hash-check-time must be >0 (set to 0s)",
            "",
        ),
        (
            "--tls-min-version foo",
            "unexpected TLS version \"foo\" (must be one of: TLS1.2, TLS1.3)",
            "--tls-min-version",
        ),
        (
            "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
            "min version (TLS1.3) is greater than max version (TLS1.2)",
            "--tls-max-version",
        ),
        ("--logger capnslog", "--logger=capnslog is removed in v3.5", ""),
        (
            "--log-format foo",
            "unknown log format: foo, supported values json, console",
            "--log-format",
        ),
        ("--log-level foo", "unrecognized level: \"foo\"", "--log-level"),
        (
            "--feature-gates LeaseCheckpointPersist=true",
            "requires enabling feature gate LeaseCheckpoint",
            "--feature-gates",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls https://127.0.0.1:1",
            "TLS key/cert (--cert-file, --key-file) must be provided",
            "--listen-client-urls",
        ),
        (
            "--cert-file a",
            "KeyFile and CertFile must both be present",
            "--key-file",
        ),
        (
            "--discovery-fallback proxy",
            "--discovery-fallback can't be configured as \"proxy\"",
            "",
        ),
        (
            "--initial-cluster a",
            "error setting up initial cluster",
            "--initial-cluster",
        ),
        ("--config-file /no/such/file", "open /no/such/file", "--config-file"),
    ] {
        match run(text) {
            Err(Error::Invalid(error)) => {
                assert!(error.contains(expected) && error.contains(flag), "{text}: {error}");
            }
            other => panic!("{text}: {other:?}"),
        }
    }
}

#[test]
fn reads_environment_variables() {
    let config = run_with(
        "--name a",
        &[("ETCD_DATA_DIR", "/e"), ("ETCD_FOO", "1"), ("ETCD_AUTO_TLS", "true")],
    )
    .unwrap();
    assert_eq!((config.data_dir, config.client_tls.auto), (PathBuf::from("/e"), true));
    let error = run_with("--name a", &[("ETCD_NAME", "b")]).unwrap_err();
    assert!(error.to_string().contains("conflicting environment variable") && error.to_string().contains("ETCD_NAME"));
    let error = run_with("", &[("ETCD_HEARTBEAT_INTERVAL", "x")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "invalid value \"x\" for ETCD_HEARTBEAT_INTERVAL: parse error"
    );
    let environment = [
        ("ETCD_FOO".to_owned(), "1".to_owned()),
        ("ETCD_VERSION".to_owned(), "3".to_owned()),
    ];
    let Ok(Invocation::Run { notices, .. }) = load(&[], &environment) else {
        panic!("expected Run")
    };
    let warned: Vec<_> = notices
        .iter()
        .filter(|n| n.is_warning)
        .map(|n| n.message.as_str())
        .collect();
    assert!(warned.contains(&"unrecognized environment variable"));
    assert!(warned.contains(&"cannot set special environment variable"));
}

#[test]
fn configuration_file_replaces_flags_and_environment() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yaml");
    std::fs::write(
        &path,
        "name: f\nheartbeat-interval: 200\nelection-timeout: 2000\nlisten-client-urls: https://127.0.0.1:1,http://127.0.0.1:2\n\
         advertise-client-urls: http://127.0.0.1:2\nwatch-progress-notify-interval: 5000000000\ncipher-suites: [A, B]\n\
         feature-gates: InitialCorruptCheck=true\nunknown-key: 1\ndiscovery-fallback: proxy\nlog-level: INFO\nclient-transport-security:\n  cert-file: c\n  key-file: k\n  \
         client-cert-auth: true\npeer-transport-security:\n  auto-tls: true\n  client-cert-auth: true\n  allowed-cn: [x]\n",
    )
    .unwrap();
    let text = format!("--name a --snapshot-count 5 --config-file {}", path.display());
    let config = run_with(&text, &[("ETCD_MAX_WALS", "9")]).unwrap();
    assert_eq!(
        (config.name.as_str(), config.snapshot_count, config.max_wals),
        ("f", 10_000, 5)
    );
    assert_eq!(
        (config.heartbeat_interval_ms, config.watch_progress_notify_interval),
        (200, Nanos::from_secs(5))
    );
    assert_eq!(
        url_strings(&config.listen_client_urls),
        ["http://127.0.0.1:2", "https://127.0.0.1:1"]
    );
    assert_eq!(config.cipher_suites, ["A", "B"]);
    assert_eq!(config.log_level, "info");
    assert!(config.features.initial_corrupt_check && config.client_tls.client_cert_auth && config.peer_tls.auto);
    assert_eq!(config.client_tls.cert_file, "c");
    assert_eq!(config.peer_tls.allowed_cns, ["x"]);
    for (yaml, error) in [
        ("name: [5]", "name: expected a string"),
        ("heartbeat-interval: a", "heartbeat-interval: expected a number"),
        ("peer-transport-security: 3", "invalid peer-transport-security"),
        (
            "client-transport-security: {cert-file: [3]}",
            "client-transport-security.cert-file: expected a string",
        ),
    ] {
        assert_eq!(parse_file(yaml).unwrap_err().to_string(), error);
    }
}

#[test]
fn demand_for_certificates_is_never_ignored() {
    const CLOSED: &str = "client-transport-security: {trusted-ca-file: ca}";
    let dir = tempfile::tempdir().unwrap();
    let error = |yaml: &str, flags: &str, environment: &[(&str, &str)]| {
        let path = dir.path().join("etcd.yaml");
        std::fs::write(&path, yaml).unwrap();
        let result = run_with(&format!("--config-file {} {flags}", path.display()), environment);
        result.err().map(|error| error.to_string()).unwrap_or_default()
    };

    let plain = format!("{CLOSED}\nlisten-client-urls: http://0.0.0.0:2379");
    for (error, place, remedy) in [
        (
            error("client-cert-auth: true", "", &[]),
            "top-level key client-cert-auth",
            "client-transport-security",
        ),
        (
            error("peer-trusted-ca-file: ca", "", &[]),
            "peer-trusted-ca-file",
            "set trusted-ca-file in the section peer-",
        ),
        (
            error("peer-transport-security: {peer-client-cert-auth: yes}", "", &[]),
            ".peer-client-cert-auth",
            "section peer-",
        ),
        (
            error("client-transport-security: {ca-file: ca}", "", &[]),
            ".ca-file",
            "set trusted-ca-file",
        ),
        (
            error("name: a", "--client-cert-auth", &[]),
            "--client-cert-auth",
            "section client-",
        ),
        (
            error(CLOSED, "", &[("ETCD_PEER_CLIENT_CERT_AUTH", "1")]),
            "ETCD_PEER_CLIENT_CERT_AUTH",
            "section peer-",
        ),
        (
            error("client-transport-security: {allowed-cn: [a]}", "", &[]),
            "allowed-cn",
            "set trusted-ca-file",
        ),
        (
            error("client_transport_security: {client-cert-auth: true}", "", &[]),
            "client_transport",
            "section client-",
        ),
        (
            error(&plain, "", &[]),
            "client-transport-security",
            "https in listen-client-urls",
        ),
    ] {
        assert!(error.contains(place) && error.contains(remedy), "{place}: {error}");
    }

    assert_eq!(
        error("client-cert-auth: false\ntrusted-ca-file:\ncert-file: c", "", &[]),
        ""
    );
    assert_eq!(
        error(
            &format!("{CLOSED}\nclient-cert-auth: true"),
            "--trusted-ca-file=ca",
            &[]
        ),
        ""
    );
    assert_eq!(
        error("name: a", "--client-cert-auth=false", &[("ETCD_CA_FILE", "ca")]),
        ""
    );
}

#[test]
fn configuration_file_has_the_keys_of_older_versions() {
    let config = parse_file(
        "experimental-initial-corrupt-check: true\nexperimental-watch-progress-notify-interval: 5000000000\n\
         experimental-snapshot-catch-up-entries: 7\nlog-level: WARNING\nv2-deprecation: write-only-drop-data\n",
    )
    .unwrap();
    assert!(config.features.initial_corrupt_check && config.drops_v2_keys);
    assert_eq!(
        config.watch_progress_notify_interval.positive(),
        Some(Duration::from_secs(5))
    );
    assert_eq!(
        (config.snapshot_catchup_entries, config.log_level.as_str()),
        (7, "warn")
    );
}

#[test]
fn configuration_file_follows_the_rules_of_etcd() {
    let config = parse_file(
        "NAME: a\nname: b\npre-vote: off\nheartbeat-interval: 0144\nelection-timeout: 1e3\nsocket-options: {reuse-port: yes}\n\
         initial-cluster-state: ''\ndiscovery-endpoints: x\nv2-deprecation: x\nx: &x {auto-tls: true}\n\
         peer-transport-security:\n  <<: *x\n",
    )
    .unwrap();
    assert_eq!((config.name.as_str(), config.pre_vote), ("b", false));
    assert_eq!((config.heartbeat_interval_ms, config.election_timeout_ms), (100, 1000));
    assert!(config.socket_reuse_port && config.new_cluster && config.peer_tls.auto);
    let error = parse_file("discovery-config: {token: x}").map(|config| validate::validate(&config, &mut Vec::new()));
    assert!(error.unwrap().unwrap_err().to_string().contains("--discovery-token"));
}

#[test]
fn a_space_that_is_none_is_named() {
    let error = parse_file("name:\u{a0}a\n").unwrap_err().to_string();
    assert!(error.contains("line 1") && error.contains("U+00A0"), "{error}");
}

#[test]
fn configuration_file_may_be_utf_16() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yaml");
    let text = "\u{feff}name: f\r\n";
    let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &utf_16] {
        std::fs::write(&path, bytes).unwrap();
        let config = run_with(&format!("--config-file {}", path.display()), &[]).unwrap();
        assert_eq!(config.name, "f");
    }
}

#[test]
fn warns_about_settings_without_effect() {
    let warnings = |text: &str| -> Vec<String> {
        let Ok(Invocation::Run { notices, .. }) = load(&args(text), &[]) else {
            panic!("expected Run for {text}")
        };
        let fields = notices
            .into_iter()
            .filter(|notice| notice.is_warning)
            .flat_map(|notice| notice.fields);
        fields
            .filter(|(name, _)| *name == "settings")
            .map(|(_, value)| value)
            .collect()
    };
    assert_eq!(
        warnings("--memory-mlock --raft-read-timeout=1s --raft-write-timeout=9s"),
        ["--raft-write-timeout, --memory-mlock"]
    );
    assert!(warnings("--name a --log-outputs=stderr").is_empty());
}

#[test]
fn prints_help_and_version() {
    assert!(matches!(load(&args("--help --nope"), &[]), Ok(Invocation::Help)));
    assert!(matches!(load(&args("--version"), &[]), Ok(Invocation::Version)));
    let text = version();
    assert_eq!(text.lines().count(), 4);
    assert!(text.starts_with("etcd Version: 3.7.3\nGit SHA: "));
    assert!(help().contains("--listen-client-urls") && !help().contains("experimental-"));
}

#[test]
fn parses_auto_compaction() {
    let retention = |mode: &str, text: &str| validate::auto_compaction(mode, text).unwrap();
    assert_eq!(retention("periodic", "0"), None);
    assert_eq!(
        retention("periodic", "5"),
        Some(AutoCompaction::Periodic(Duration::from_secs(5 * 3600)))
    );
    assert_eq!(
        retention("periodic", "10m"),
        Some(AutoCompaction::Periodic(Duration::from_secs(600)))
    );
    assert_eq!(retention("revision", "1000"), Some(AutoCompaction::Revision(1000)));
    assert_eq!(retention("revision", ""), None);
}

#[test]
fn warns_about_a_duration_as_revisions() {
    let warns = |mode: &str, retention: &str| {
        let flags = [
            format!("--auto-compaction-mode={mode}"),
            format!("--auto-compaction-retention={retention}"),
        ];
        let Ok(Invocation::Run { notices, .. }) = load(&flags, &[]) else {
            panic!("{flags:?} is rejected")
        };
        notices
            .iter()
            .any(|notice| notice.is_warning && notice.message.contains("retention"))
    };
    assert!(warns("revision", "1h"));
    assert!(!warns("revision", "1000") && !warns("revision", "") && !warns("periodic", "1h"));
}

#[test]
fn accepts_flag_names_of_etcd_3_6() {
    let config =
        run("--experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s").unwrap();
    assert!(config.features.initial_corrupt_check);
    assert_eq!(config.watch_progress_interval(), Duration::from_secs(5));
}

//! Runs this server and real etcd with the same invalid flags, environments and configuration files, and compares exit
//! codes and errors. Requires real etcd.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;

use crate::fixture::process::quorate;
use test_support::{Process, tool, wait_for};

/// Arguments separated by spaces, the exit code, and a text in the output of both servers. `ETCD_` arguments set the
/// environment.
const INVALID: &[(&str, i32, &str)] = &[
    ("--no-such-flag", 2, "flag provided but not defined: -no-such-flag"),
    ("-no-such=1", 2, "flag provided but not defined: -no-such"),
    ("--version --no-such", 2, "flag provided but not defined: -no-such"),
    ("--name=x=y --no-such", 2, "flag provided but not defined: -no-such"),
    ("--discovery=http://x", 2, "flag provided but not defined: -discovery"),
    ("--proxy=on", 2, "flag provided but not defined: -proxy"),
    ("--enable-v2", 2, "flag provided but not defined: -enable-v2"),
    ("---name=x", 2, "bad flag syntax: ---name=x"),
    ("--=x", 2, "bad flag syntax: --=x"),
    ("--name", 2, "flag needs an argument: -name"),
    ("--heartbeat-interval", 2, "flag needs an argument: -heartbeat-interval"),
    ("extra", 1, "\"extra\\\" is not a valid flag"),
    ("--pre-vote maybe", 1, "maybe\\\" is not a valid flag"),
    ("-", 1, "-\\\" is not a valid flag"),
    (
        "--pre-vote=maybe",
        2,
        "invalid boolean value \"maybe\" for -pre-vote: parse error",
    ),
    (
        "--socket-reuse-port=x",
        2,
        "invalid boolean value \"x\" for -socket-reuse-port: parse error",
    ),
    (
        "--snapshot-count=many",
        2,
        "invalid value \"many\" for flag -snapshot-count: parse error",
    ),
    (
        "--snapshot-count=-1",
        2,
        "invalid value \"-1\" for flag -snapshot-count: parse error",
    ),
    (
        "--snapshot-count=0x10 --no-such",
        2,
        "flag provided but not defined: -no-such",
    ),
    (
        "--snapshot-count=0xg",
        2,
        "invalid value \"0xg\" for flag -snapshot-count: parse error",
    ),
    (
        "--snapshot-count=099",
        2,
        "invalid value \"099\" for flag -snapshot-count: parse error",
    ),
    (
        "--max-wals=99999999999999999999",
        2,
        "for flag -max-wals: value out of range",
    ),
    (
        "--quota-backend-bytes=1.5",
        2,
        "invalid value \"1.5\" for flag -quota-backend-bytes: parse error",
    ),
    (
        "--max-concurrent-streams=-1",
        2,
        "invalid value \"-1\" for flag -max-concurrent-streams:",
    ),
    (
        "--corrupt-check-time=x",
        2,
        "invalid value \"x\" for flag -corrupt-check-time: parse error",
    ),
    (
        "--corrupt-check-time=5",
        2,
        "invalid value \"5\" for flag -corrupt-check-time: parse error",
    ),
    (
        "--initial-cluster-state=old",
        2,
        "invalid value \"old\" for flag -initial-cluster-state: invalid value",
    ),
    (
        "--v2-deprecation=not-yet",
        2,
        "invalid value \"not-yet\" for flag -v2-deprecation: invalid value \"not-yet\"",
    ),
    (
        "--discovery-fallback=x",
        2,
        "invalid value \"x\" for flag -discovery-fallback: invalid value",
    ),
    (
        "--listen-client-urls=ftp://127.0.0.1:1",
        2,
        "URL scheme must be http, https, unix, or unixs: ftp://127.0.0.1:1",
    ),
    (
        "--listen-client-urls=http://127.0.0.1",
        2,
        "for flag -listen-client-urls: ",
    ),
    (
        "--listen-client-urls=http://127.0.0.1:1/path",
        2,
        "URL must not contain a path: http://127.0.0.1:1/path",
    ),
    (
        "--listen-peer-urls=bad",
        2,
        "URL scheme must be http, https, unix, or unixs: bad",
    ),
    ("--cors=foo", 2, "for flag -cors: "),
    ("--feature-gates=Nope=true", 2, "unrecognized feature gate: Nope"),
    (
        "--feature-gates=InitialCorruptCheck",
        2,
        "missing bool value for InitialCorruptCheck",
    ),
    (
        "--feature-gates=InitialCorruptCheck=maybe",
        2,
        "invalid value of InitialCorruptCheck=maybe",
    ),
    (
        "--feature-gates=LeaseCheckpointPersist=true",
        1,
        "requires enabling feature gate LeaseCheckpoint",
    ),
    (
        "--heartbeat-interval=0",
        1,
        "--heartbeat-interval must be >0 (set to 0ms)",
    ),
    (
        "--heartbeat-interval=100 --election-timeout=400",
        1,
        "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    ),
    ("--election-timeout=60000", 1, "--election-timeout[60000ms] is too long"),
    ("--election-timeout=0", 1, "--election-timeout must be >0"),
    (
        "--listen-client-urls=http://example.com:1",
        1,
        "expected IP in URL for binding (http://example.com:1)",
    ),
    (
        "--listen-peer-urls=http://example.com:1",
        1,
        "expected IP in URL for binding (http://example.com:1)",
    ),
    (
        "--listen-client-urls=http://127.0.0.1:1",
        1,
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
    (
        "--listen-client-urls=",
        1,
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
    ("--initial-cluster=a", 1, "error setting up initial cluster: "),
    (
        "--initial-cluster=a=http://127.0.0.1:1",
        1,
        "couldn't find local name \\\"default\\\" in the initial cluster configuration",
    ),
    (
        "--initial-cluster=default=http://10.0.0.9:2380",
        1,
        "but missing from --initial-",
    ),
    (
        "--initial-cluster=default=http://localhost:2380,b=http://localhost:2380",
        1,
        "has duplicate url",
    ),
    (
        "--discovery-token=x --discovery-endpoints=http://127.0.0.1:1 --initial-cluster=default=http://localhost:2380",
        1,
        "multiple discovery or bootstrap flags are set",
    ),
    (
        "--discovery-srv=example.com --initial-cluster=default=http://localhost:2380",
        1,
        "multiple discovery or bootstrap flags are set",
    ),
    ("--discovery-fallback=proxy", 1, "v2 proxy is deprecated"),
    (
        "--auto-compaction-mode=weekly",
        1,
        "unknown auto-compaction-mode \\\"weekly\\\"",
    ),
    ("--auto-compaction-mode=", 1, "undefined auto-compaction-mode"),
    (
        "--auto-compaction-retention=x",
        1,
        "error parsing CompactionRetention: time: invalid duration \\\"x\\\"",
    ),
    (
        "--auto-compaction-retention=-1",
        1,
        "error parsing CompactionRetention: time: missing unit in duration \\\"-1\\\"",
    ),
    (
        "--log-format=xml",
        1,
        "unknown log format: xml, supported values json, console",
    ),
    ("--logger=capnslog", 1, "--logger=capnslog is removed in v3.5"),
    ("--log-outputs=", 1, "open : no such file or directory"),
    (
        "--log-outputs=default,stderr",
        1,
        "multi logoutput for \\\"default\\\" is not supported yet",
    ),
    (
        "--enable-log-rotation",
        1,
        "--log-outputs requires a single file path when --log-rotate-config-json is defined",
    ),
    (
        "--enable-log-rotation --log-outputs=/tmp/a,/tmp/b",
        1,
        "--log-outputs requires a single file path when --log-rotate-config-json is defined",
    ),
    (
        "--enable-log-rotation --log-outputs=/tmp/a --log-rotation-config-json={",
        1,
        "improperly formatted log rotation config: ",
    ),
    (
        "--enable-log-rotation --log-outputs=/tmp/a --log-rotation-config-json={\"maxsize\":\"x\"}",
        1,
        "invalid log rotation config: ",
    ),
    ("--cipher-suites=BAD", 1, "unexpected TLS cipher suite \\\"BAD\\\""),
    (
        "--tls-min-version=TLS1.1",
        1,
        "unexpected TLS version \\\"TLS1.1\\\" (must be one of: TLS1.2, TLS1.3)",
    ),
    (
        "--tls-max-version=TLS1.2 --tls-min-version=TLS1.3",
        1,
        "min version (TLS1.3) is greater than max version (TLS1.2)",
    ),
    (
        "--tls-min-version=TLS1.3 --cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        1,
        "cipher suites cannot be configured when only TLS1.3 is enabled",
    ),
    (
        "--listen-client-urls=https://127.0.0.1:0 --advertise-client-urls=https://127.0.0.1:0",
        1,
        "TLS key/cert (--cert-file, --key-file) must be provided for",
    ),
    (
        "--self-signed-cert-validity=0 --auto-tls",
        1,
        "selfSignedCertValidity is invalid,it should be greater than 0",
    ),
    (
        "--compact-hash-check-time=0s",
        1,
        "--compact-hash-check-time must be >0 (set to 0s)",
    ),
    (
        "--enable-distributed-tracing --distributed-tracing-sampling-rate=2000000",
        1,
        "tracing sampling rate must be less than 1000000",
    ),
    (
        "--enable-distributed-tracing --distributed-tracing-sampling-rate=-1",
        1,
        "tracing sampling rate must be positive",
    ),
    ("--auth-token=bad", 1, "auth"),
    ("--config-file=/nonexistent", 1, "/nonexistent: "),
    ("--config-file=wrong-type.yaml", 1, "snapshot-count"),
    ("--config-file=number.yaml", 1, "name"),
    ("--config-file=quoted.yaml", 1, "pre-vote"),
    ("--config-file=broken.yaml", 1, "YAML"),
    ("--config-file=list.yaml", 1, "failed to verify flags"),
    ("--config-file=state.yaml", 1, "old"),
    (
        "--config-file=election.yaml",
        1,
        "--election-timeout[200ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    ),
    (
        "--config-file=election.yaml --heartbeat-interval=10",
        1,
        "--election-timeout[200ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    ),
    (
        "--config-file=mode.yaml",
        1,
        "unknown auto-compaction-mode \\\"weekly\\\"",
    ),
    (
        "ETCD_SNAPSHOT_COUNT=many",
        1,
        "invalid value \\\"many\\\" for ETCD_SNAPSHOT_COUNT",
    ),
    (
        "ETCD_PRE_VOTE=maybe",
        1,
        "invalid value \\\"maybe\\\" for ETCD_PRE_VOTE",
    ),
    (
        "ETCD_NAME=b --name=a",
        1,
        "conflicting environment variable is shadowed by corresponding command-line flag",
    ),
    (
        "ETCD_HEARTBEAT_INTERVAL=1000",
        1,
        "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[1000ms]",
    ),
    ("ETCD_CONFIG_FILE=/nonexistent", 1, "/nonexistent: "),
    (
        "ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:1",
        1,
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
];

/// Arguments with different exit codes of etcd and this server. COMPAT.md gives the reasons.
const DIFFERENT: &[(&str, i32, i32)] = &[
    // etcd panics.
    ("--log-level=loud", 2, 1),
    // This server accepts the flags of etcd 3.6, so that the arguments of an existing member still work.
    ("--experimental-initial-corrupt-check --election-timeout=0", 2, 1),
    ("--experimental-corrupt-check-time=1s --election-timeout=0", 2, 1),
    (
        "--experimental-watch-progress-notify-interval=1s --election-timeout=0",
        2,
        1,
    ),
];

const FILES: &[(&str, &str)] = &[
    ("wrong-type.yaml", "snapshot-count: many\n"),
    ("number.yaml", "name: 5\n"),
    ("quoted.yaml", "pre-vote: 'true'\n"),
    ("broken.yaml", "{[\n"),
    ("list.yaml", "- a\n"),
    ("state.yaml", "initial-cluster-state: old\n"),
    ("election.yaml", "heartbeat-interval: 100\nelection-timeout: 200\n"),
    ("mode.yaml", "auto-compaction-mode: weekly\n"),
];

fn write_files() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in FILES {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

/// Runs a program until it exits, and returns the exit code with all output.
fn run(program: &Path, arguments: &str, dir: &Path) -> (i32, String) {
    let temp = tempfile::tempdir_in(dir).unwrap();
    let mut command = Command::new(program);
    command.env_clear().current_dir(dir);
    let normalized = arguments.to_lowercase().replace('_', "-");
    let has_config_file = normalized.contains("config-file");
    if !has_config_file {
        command.arg(format!("--data-dir={}", temp.path().join("data").display()));
    }
    // The default ports may be in use.
    if !has_config_file && !normalized.contains("urls") {
        command.args([
            "--listen-peer-urls=http://localhost:0",
            "--listen-client-urls=http://localhost:0",
            "--advertise-client-urls=http://localhost:1",
        ]);
    }
    for argument in arguments.split(' ') {
        match argument.split_once('=') {
            Some((name, value)) if name.starts_with("ETCD_") => command.env(name, value),
            _ => command.arg(argument),
        };
    }
    let mut process = Process::spawn(&mut command, &temp.path().join("output"));
    let status = wait_for(&format!("{command:?} exits"), || process.exit_status());
    (status.code().unwrap_or(-1), process.log())
}

/// Ignores backslashes before quotes: errors in JSON log lines have them, usage errors do not.
fn contains(output: &str, text: &str) -> bool {
    output.replace("\\\"", "\"").contains(&text.replace("\\\"", "\""))
}

#[test]
#[ignore = "needs etcd"]
fn invalid_flags_cause_the_same_errors() {
    let programs = [tool("etcd"), quorate()];
    let dir = write_files();
    let failures = Mutex::new(Vec::new());
    let cases = Mutex::new(INVALID.iter());
    let next_case = || cases.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let Some((arguments, expected_code, text)) = next_case() {
                    for program in &programs {
                        let (code, output) = run(program, arguments, dir.path());
                        if code != *expected_code || !contains(&output, text) {
                            let head: String = output.lines().take(3).collect::<Vec<_>>().join("\n");
                            failures.lock().unwrap().push(format!(
                                "{} {arguments}: exit code {code}, expected {expected_code} and {text}:\n{head}",
                                program.display()
                            ));
                        }
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{} command lines compared", INVALID.len());
}

/// The command of etcd's container image starts with the program's name.
#[test]
fn first_argument_can_be_the_program_name() {
    for (arguments, code, expected) in [
        (["/usr/local/bin/etcd", "--version"], 0, "etcd Version: "),
        (["etcd", "--no-such"], 2, "flag provided but not defined: -no-such"),
        (
            ["--no-such=/var/lib/etcd", "--version"],
            2,
            "flag provided but not defined: -no-such",
        ),
    ] {
        let output = Command::new(quorate()).args(arguments).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }
}

#[test]
fn new_cluster_rejects_a_root_password_that_would_have_no_effect() {
    let dir = write_files();
    for variable in ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"] {
        let (code, output) = run(&quorate(), &format!("{variable}=CANARY"), dir.path());
        assert_eq!(code, 1, "{output}");
        assert!(
            output.contains(&format!("{variable} is set")) && output.contains("auth enable"),
            "{output}"
        );
        assert!(!output.contains("CANARY"), "{output}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn known_differences_remain() {
    let dir = write_files();
    for (arguments, etcd_code, own_code) in DIFFERENT {
        let (code, output) = run(&tool("etcd"), arguments, dir.path());
        assert_eq!(code, *etcd_code, "etcd {arguments}: {output}");
        let (code, output) = run(&quorate(), arguments, dir.path());
        assert_eq!(code, *own_code, "{arguments}: {output}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn help_lists_the_same_flags() {
    let dir = write_files();
    let flags = |program: &Path| -> BTreeSet<String> {
        let (code, output) = run(program, "--help", dir.path());
        assert_eq!(code, 0);
        let flags = output.lines().filter_map(|line| line.trim_start().strip_prefix("--"));
        let is_flag_char = |c: char| c == '-' || c.is_ascii_alphanumeric();
        flags
            .map(|flag| flag.chars().take_while(|c| is_flag_char(*c)).collect())
            .collect()
    };
    let (theirs, ours) = (flags(&tool("etcd")), flags(&quorate()));
    assert!(theirs.len() > 100, "{theirs:?}");
    let missing: Vec<&String> = theirs.difference(&ours).collect();
    // etcd's help contains flags that etcd 3.7 rejects.
    assert_eq!(missing, ["discovery", "discovery-proxy"]);
    let extra: Vec<&String> = ours.difference(&theirs).collect();
    // etcd describes --config-file and --version in its usage. The others are additions.
    assert_eq!(
        extra,
        [
            "audit-log-maxbackup",
            "audit-log-output",
            "audit-log-read-prefixes",
            "auto-defrag",
            "avoid-sick-members",
            "client-statistics",
            "config-file",
            "on-damage",
            "quota-compaction",
            "scrub-interval",
            "thread-layout",
            "version"
        ]
    );
}

//! A healthy cluster passes all checks. Each fault fails only its own checks, with a remedy.

use super::super::facts::*;
use super::super::{Finding, Section, Verdict};
use super::judge;
use crate::api::etcd_backup::Verify;
use crate::cli::backend::{Alerting, ClientPort};
use crate::cli::commands::doctor::facts::Policy;
use crate::cli::commands::exposition::Samples;
use crate::cli::describe::tasks::{Problem, Source};
use crate::etcd_client::{Alarm, HashKv, Listed, Status};
use std::collections::{BTreeMap, BTreeSet};

const NOW: i64 = 1_800_000_000;

fn samples(fsync_slow: u32, commit_slow: u32, trip_slow: u32, changes: u32) -> Samples {
    let mut text = format!(
        "etcd_server_leader_changes_seen_total {changes}\nprocess_start_time_seconds {}\n\
         etcd_server_quota_backend_bytes 8589934592\n",
        NOW - 7200
    );
    for (name, bound, slow) in [
        ("etcd_disk_wal_fsync_duration_seconds", "0.004", fsync_slow),
        ("etcd_disk_backend_commit_duration_seconds", "0.016", commit_slow),
        ("etcd_network_peer_round_trip_time_seconds", "0.0016", trip_slow),
    ] {
        text.push_str(&format!(
            "# TYPE {name} histogram\n{name}_bucket{{le=\"{bound}\"}} {}\n{name}_bucket{{le=\"0.256\"}} 1000\n\
             {name}_bucket{{le=\"+Inf\"}} 1000\n",
            1000 - slow
        ));
    }
    Samples::parse(&(text + &memory_metrics(300, 512)))
}

fn memory_metrics(anonymous_mib: u64, limit_mib: u64) -> String {
    let [anonymous, limit] = [anonymous_mib << 20, limit_mib << 20];
    format!("quorate_server_memory_anonymous_bytes {anonymous}\nquorate_server_memory_limit_bytes {limit}\n")
}

#[test]
fn memory_is_judged_by_the_fullest_member() {
    let verdict = |metrics: String| {
        let mut facts = healthy();
        facts.members[1].samples = Some(Samples::parse(&metrics));
        super::memory::memory(&facts).verdict
    };
    let metrics = [memory_metrics(400, 512), memory_metrics(4000, 0), String::new()];
    assert_eq!(metrics.map(verdict), [Verdict::Warn, Verdict::Pass, Verdict::Unseen]);
}

#[test]
fn deleting_keys_is_advised_only_for_live_data() {
    let size = |frees_space, live_bytes| {
        let mut facts = healthy();
        for status in facts.members.iter_mut().filter_map(|member| member.status.as_mut()) {
            (status.db_size, status.db_size_in_use) = (7 << 30, 7 << 30);
            (status.frees_space, status.space.live_bytes) = (frees_space, live_bytes);
        }
        let found = super::monitoring::size(&facts);
        (found.verdict, found.remedy.contains("delete"))
    };
    assert_eq!(size(true, Some(1 << 20)), (Verdict::Warn, false));
    assert_eq!(size(false, Some(1 << 20)), (Verdict::Fail, false));
    assert_eq!(size(true, Some(7 << 30)), (Verdict::Fail, true));
    assert_eq!(size(false, None), (Verdict::Fail, true));
}

#[test]
fn busiest_client_stands_out_only_if_it_fills_the_quota() {
    let verdict = |written_bytes_per_second| {
        let mut facts = healthy();
        facts
            .load
            .as_mut()
            .unwrap()
            .clients
            .push(crate::etcd_client::load::Row {
                name: "team-a".into(),
                share: 0.86,
                written_bytes_per_second,
                ..Default::default()
            });
        super::monitoring::outliers(&facts).verdict
    };
    assert_eq!([100 << 10, 5 << 20].map(verdict), [Verdict::Pass, Verdict::Fail]);
}

#[test]
fn refused_resource_is_named() {
    let mut facts = healthy();
    facts.members[1].status.as_mut().unwrap().space.refused = vec!["/registry/events/".into()];
    let found = super::monitoring::outliers(&facts);
    assert_eq!(found.verdict, Verdict::Fail);
    assert!(found.seen.contains("/registry/events/"), "{}", found.seen);
}

fn healthy() -> Facts {
    let flags = [
        ("heartbeat-interval", "100"),
        ("election-timeout", "1000"),
        ("quota-backend-bytes", "8589934592"),
        ("auto-compaction-retention", "1h"),
        ("peer-client-cert-auth", "true"),
        ("listen-client-urls", "https://10.0.0.1:2379"),
    ];
    let flags: BTreeMap<String, String> = flags.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let member = |id: u64| MemberFacts {
        is_hash_denied: false,
        name: format!("m{id}"),
        url: format!("https://10.0.0.{id}:2379"),
        error: None,
        status: Some(Status {
            member_id: id,
            cluster_id: crate::planner::ClusterId(7),
            revision: 100,
            term: 2,
            leader: 1,
            raft_index: 120,
            applied_index: 120,
            is_learner: false,
            version: "3.7.3".to_owned(),
            db_size: 100 << 20,
            db_size_in_use: 90 << 20,
            db_size_quota: 8 << 30,
            storage_version: "3.7.0".into(),
            scrubbed: None,
            frees_space: false,
            sickness: None,
            space: Default::default(),
            downgrade: None,
            errors: Vec::new(),
        }),
        samples: Some(samples(0, 0, 0, 1)),
        flags: Some(flags.clone()),
        certificate: Some(CertificateFacts {
            issuer: "CN=etcd".to_owned(),
            issuer_common_name: Some("kubernetes-etcd-ca".to_owned()),
            not_after: NOW + 300 * 86_400,
        }),
        access_denied: false,
        anonymous: AnonymousAccess::Denied,
        hash: Some(HashKv {
            hash: 1,
            revision: 100,
            compact_revision: 50,
        }),
    };
    let listed = |id: u64| Listed {
        id,
        name: format!("m{id}"),
        peer_urls: vec![format!("https://10.0.0.{id}:2380")],
        client_urls: vec![format!("https://10.0.0.{id}:2379")],
        is_learner: false,
    };
    Facts {
        unused_credentials: None,
        unused_volumes: None,
        unexpired: None,
        difference: None,
        verified: Default::default(),
        name: "db".to_owned(),
        now: NOW,
        managed: None,
        members: (1..=3).map(member).collect(),
        list: (1..=3).map(listed).collect(),
        alarms: Some(Vec::new()),
        secrets: Stored::Encrypted("aescbc".to_owned()),
        config_maps: Stored::Absent,
        compacted_by_api_server: false,
        problems: Vec::new(),
        authentication: None,
        shares_kubernetes_ca: Some(false),
        load: Some(Default::default()),
        backups: Backups {
            archives: Vec::new(),
            visible: true,
            policies: vec![Policy {
                name: "daily".to_owned(),
                schedule: "0 3 * * *".to_owned(),
                is_suspended: false,
                verify: Verify::Restore,
                short_retention: None,
            }],
            verified: Some(("daily-1".to_owned(), NOW - 3600)),
        },
        alerting: Alerting::Rules("monitoring/quorate".to_owned()),
    }
}

fn not_passed(facts: &Facts) -> Vec<Finding> {
    let mut findings = judge(facts);
    findings.retain(|finding| finding.verdict != Verdict::Pass);
    findings
}

#[test]
fn healthy_cluster_passes_all_checks() {
    assert_eq!(not_passed(&healthy()), Vec::new());
    let all = judge(&healthy());
    let names: BTreeSet<&str> = all.iter().map(|finding| finding.check).collect();
    assert_eq!((all.len(), names.len()), (30, 30), "duplicate or missing checks");
    for section in [Section::Health, Section::Tuning, Section::Monitoring, Section::Security] {
        assert!(all.iter().any(|finding| finding.section == section));
    }
}

#[test]
fn sick_member_is_named_without_an_operator() {
    let mut facts = healthy();
    facts.members[1].status.as_mut().unwrap().sickness = Some("it hears none of its peers".to_owned());
    let seen: Vec<String> = not_passed(&facts).into_iter().map(|finding| finding.seen).collect();
    assert_eq!(
        seen,
        [format!("{} is sick: it hears none of its peers", facts.members[1].name)]
    );
}

#[test]
fn what_the_operator_and_a_member_report_is_shown_once() {
    let mut facts = healthy();
    let status = facts.members[1].status.as_mut().unwrap();
    status.sickness = Some("its syncs take 300 ms".to_owned());
    status.space.refused = vec!["/registry/events/".into()];
    let prefix = "/registry/events/";
    let refusal = crate::planner::space::Remedy::Refusal { prefix }.to_string();
    for (kind, message) in [
        ("MembersWell", "m2 is sick: its syncs take 200 ms"),
        ("StorageReady", refusal.as_str()),
    ] {
        facts.problems.push(Problem::of(&crate::api::status::Condition {
            kind: kind.into(),
            message: message.into(),
            ..Default::default()
        }));
    }

    let found = not_passed(&facts);
    for text in ["m2 is sick", prefix] {
        let with_text = found
            .iter()
            .filter(|finding| super::without_repetition(&facts.problems, finding).contains(text));
        assert_eq!(with_text.count(), 1, "{found:#?}");
    }
    assert!(found.iter().any(|finding| finding.verdict == Verdict::Fail));
}

#[test]
fn volume_without_room_for_the_log_is_reported() {
    let findings = |volume_bytes| {
        not_passed(&Facts {
            managed: Some(Managed {
                always_starts_empty: false,
                client_port: ClientPort::Selected,
                volume_bytes: Some(volume_bytes),
                opened_by_spec: None,
                spread_problem: None,
            }),
            ..healthy()
        })
    };
    assert_eq!(findings(12 << 30), Vec::new());
    assert!(format!("{:?}", findings(7 << 30)).contains("too small for the recovery"));
}

#[test]
fn plain_empty_start_is_named_beside_a_backup_policy() {
    let mut facts = Facts {
        managed: Some(Managed {
            always_starts_empty: true,
            client_port: ClientPort::Selected,
            volume_bytes: None,
            opened_by_spec: None,
            spread_problem: None,
        }),
        ..healthy()
    };
    let is_named = |facts: &Facts| judge(facts).iter().any(|found| found.seen.contains("bootstrap.new"));
    assert!(is_named(&facts));
    facts.backups.policies.clear();
    assert!(!is_named(&facts));
}

#[test]
fn managed_cluster_is_checked_by_its_manifest_and_its_policy() {
    let findings = |client_port, opened_by_spec: Option<&str>, spread_problem| {
        not_passed(&Facts {
            shares_kubernetes_ca: None,
            managed: Some(Managed {
                always_starts_empty: false,
                client_port,
                volume_bytes: None,
                opened_by_spec: opened_by_spec.map(str::to_owned),
                spread_problem,
            }),
            ..healthy()
        })
    };
    let (open, unseen) = (Some("no NetworkPolicy"), ClientPort::Unseen("forbidden".to_owned()));
    assert_eq!(findings(ClientPort::Selected, None, None), Vec::new());
    assert_eq!(findings(ClientPort::Loopback, open, None), Vec::new());
    for (client_port, opened_by_spec, verdict, remedy) in [
        (ClientPort::NoPolicy, None, Verdict::Fail, "PlatformReady"),
        (ClientPort::Everyone, None, Verdict::Fail, "PlatformReady"),
        (ClientPort::OutdatedPolicy, None, Verdict::Fail, "PlatformReady"),
        (unseen.clone(), None, Verdict::Unseen, "get NetworkPolicies"),
        (ClientPort::NoPolicy, open, Verdict::Fail, "spec.networkPolicy.enabled"),
        (unseen, open, Verdict::Fail, "spec.networkPolicy.enabled"),
    ] {
        let [finding] = findings(client_port, opened_by_spec, None)
            .try_into()
            .expect("one finding");
        assert!(
            finding.verdict == verdict && finding.remedy.contains(remedy),
            "{finding:?}"
        );
    }
    let spread = crate::api::status::Condition {
        status: "False".into(),
        message: "n2 runs a, b".into(),
        ..Default::default()
    };
    let [finding] = findings(ClientPort::Selected, None, Some(spread))
        .try_into()
        .expect("one finding");
    assert!(finding.seen.contains("n2 runs a, b"), "{finding:?}");
}

/// Name, change to the facts, and the expected findings: check, verdict and a word of the remedy.
type Fault = (
    &'static str,
    fn(&mut Facts),
    &'static [(&'static str, Verdict, &'static str)],
);

fn flag(facts: &mut Facts, name: &str, value: &str) {
    for member in &mut facts.members {
        let flags = member.flags.as_mut().expect("flags");
        flags.insert(name.to_owned(), value.to_owned());
    }
}

const FAULTS: &[Fault] = &[
    (
        "two members",
        |f| {
            f.members.pop();
            f.list.pop();
        },
        &[("odd number", Verdict::Fail, "3 or 5")],
    ),
    (
        "an unreachable member",
        |f| {
            f.members[2] = MemberFacts {
                error: Some("timeout".to_owned()),
                name: "m3".to_owned(),
                ..MemberFacts::default()
            };
        },
        &[
            ("odd number", Verdict::Fail, "replace"),
            ("serves metrics", Verdict::Fail, "2381"),
        ],
    ),
    (
        "NOSPACE",
        |f| f.alarms = Some(vec![(1, Alarm::NoSpace)]),
        &[("no alarm", Verdict::Fail, "disarm")],
    ),
    (
        "CORRUPT",
        |f| f.alarms = Some(vec![(1, Alarm::Corrupt)]),
        &[("no alarm", Verdict::Fail, "hashkv")],
    ),
    (
        "two versions",
        |f| f.members[0].status.as_mut().unwrap().version = "3.6.0".to_owned(),
        &[("one version", Verdict::Warn, "upgrade")],
    ),
    (
        "different data",
        |f| f.members[0].hash.as_mut().unwrap().hash = 2,
        &[("same data", Verdict::Fail, "corrupt")],
    ),
    (
        "an expiring certificate",
        |f| f.members[1].certificate.as_mut().unwrap().not_after = NOW + 3 * 86_400,
        &[("30 days", Verdict::Fail, "new certificates")],
    ),
    (
        "a short heartbeat",
        |f| flag(f, "heartbeat-interval", "10"),
        &[("--heartbeat", Verdict::Fail, "250")],
    ),
    (
        "a heartbeat shorter than the network",
        |f| f.members[0].samples = Some(samples(0, 0, 100, 1)),
        &[
            ("--heartbeat", Verdict::Fail, "250"),
            ("round_trip", Verdict::Fail, "closer"),
        ],
    ),
    (
        "a short election",
        |f| flag(f, "election-timeout", "500"),
        &[("--election", Verdict::Fail, "1250")],
    ),
    (
        "different election timeouts",
        |f| {
            f.members[0]
                .flags
                .as_mut()
                .unwrap()
                .insert("election-timeout".to_owned(), "2000".to_owned());
        },
        &[("--election", Verdict::Fail, "same value")],
    ),
    (
        "the default quota",
        |f| {
            for member in &mut f.members {
                member.flags.as_mut().unwrap().remove("quota-backend-bytes");
                member.status.as_mut().unwrap().db_size_quota = 2 << 30;
            }
        },
        &[
            ("--quota", Verdict::Fail, "8589934592"),
            ("quota with", Verdict::Fail, "8589934592"),
        ],
    ),
    (
        "no compaction",
        |f| flag(f, "auto-compaction-retention", "0"),
        &[
            ("--auto-compaction", Verdict::Fail, "1h"),
            ("quota with", Verdict::Fail, "1h"),
        ],
    ),
    (
        "free space",
        |f| {
            let status = f.members[0].status.as_mut().unwrap();
            (status.db_size, status.db_size_in_use) = (1 << 30, 100 << 20);
        },
        &[("defragment", Verdict::Warn, "etcdctl defrag")],
    ),
    (
        "frequent elections",
        |f| f.members[0].samples = Some(samples(0, 0, 0, 40)),
        &[("leader_changes", Verdict::Fail, "disk")],
    ),
    (
        "slow WAL",
        |f| f.members[0].samples = Some(samples(100, 0, 0, 1)),
        &[("wal_fsync", Verdict::Fail, "disk")],
    ),
    (
        "slow backend commits",
        |f| f.members[0].samples = Some(samples(0, 100, 0, 1)),
        &[("backend_commit", Verdict::Fail, "disk")],
    ),
    (
        "a full database",
        |f| {
            let status = f.members[0].status.as_mut().unwrap();
            (status.db_size, status.db_size_in_use) = (7 << 30, 7 << 30);
        },
        &[("80%", Verdict::Fail, "top")],
    ),
    (
        "no TLS",
        |f| {
            for member in &mut f.members {
                (member.anonymous, member.certificate) = (AnonymousAccess::PlainText, None);
            }
            for listed in &mut f.list {
                listed.client_urls = vec!["http://10.0.0.1:2379".to_owned()];
            }
            f.shares_kubernetes_ca = None;
        },
        &[
            ("30 days", Verdict::Unseen, "TLS"),
            ("TLS between clients", Verdict::Fail, "--cert-file"),
            ("must present", Verdict::Fail, "--client-cert-auth"),
            ("PKI", Verdict::Fail, "dedicated CA"),
        ],
    ),
    (
        "unreadable certificates",
        |f| {
            f.members.iter_mut().for_each(|member| member.certificate = None);
            f.shares_kubernetes_ca = None;
        },
        &[
            ("30 days", Verdict::Unseen, "TLS"),
            ("PKI", Verdict::Unseen, "--kubernetes-cacert"),
        ],
    ),
    (
        "no client certificates",
        |f| f.members[0].anonymous = AnonymousAccess::Allowed,
        &[("must present", Verdict::Fail, "--client-cert-auth")],
    ),
    (
        "no peer TLS",
        |f| f.list[0].peer_urls = vec!["http://10.0.0.1:2380".to_owned()],
        &[("TLS among", Verdict::Fail, "--peer-cert-file")],
    ),
    (
        "peers without certificates",
        |f| flag(f, "peer-client-cert-auth", "false"),
        &[("TLS among", Verdict::Fail, "--peer-client-cert-auth")],
    ),
    (
        "self-signed peers",
        |f| {
            flag(f, "peer-client-cert-auth", "false");
            flag(f, "peer-auto-tls", "true");
        },
        &[("TLS among", Verdict::Fail, "--peer-client-cert-auth")],
    ),
    (
        "shared CA",
        |f| f.shares_kubernetes_ca = Some(true),
        &[("PKI", Verdict::Fail, "dedicated CA")],
    ),
    (
        "CA of kubeadm",
        |f| {
            f.shares_kubernetes_ca = None;
            f.members
                .iter_mut()
                .for_each(|m| m.certificate.as_mut().unwrap().issuer_common_name = Some("kubernetes".to_owned()));
        },
        &[("PKI", Verdict::Fail, "dedicated CA")],
    ),
    (
        "unencrypted Secrets",
        |f| f.secrets = Stored::Plain("/registry/secrets/a/b".to_owned()),
        &[("of Secrets", Verdict::Fail, "EncryptionConfiguration")],
    ),
    (
        "unencrypted ConfigMaps",
        |f| f.config_maps = Stored::Plain("/registry/configmaps/a/b".to_owned()),
        &[("of ConfigMaps", Verdict::Warn, "EncryptionConfiguration")],
    ),
    (
        "reachable without a certificate",
        |f| {
            flag(f, "listen-client-urls", "https://0.0.0.0:2379");
            f.members[0].anonymous = AnonymousAccess::Allowed;
        },
        &[
            ("must present", Verdict::Fail, "--client-cert-auth"),
            ("2379", Verdict::Fail, "firewall"),
        ],
    ),
    (
        "all interfaces, firewall unknown",
        |f| flag(f, "listen-client-urls", "https://[::]:2379"),
        &[("2379", Verdict::Unseen, "firewall")],
    ),
    (
        "no backups",
        |f| {
            f.backups = Backups {
                visible: true,
                ..Backups::default()
            }
        },
        &[("backups", Verdict::Fail, "EtcdBackup")],
    ),
    (
        "old backups",
        |f| f.backups.verified = Some(("x".to_owned(), NOW - 3 * 86_400)),
        &[("backups", Verdict::Fail, "EtcdBackup")],
    ),
    (
        "a recorder that has stopped",
        |f| {
            f.problems.push(Problem {
                text: "log: no report".to_owned(),
                source: Source::Recorder,
                is_task: true,
            });
        },
        &[
            ("problem", Verdict::Warn, "Archiving"),
            ("backups", Verdict::Fail, "Archiving"),
        ],
    ),
    (
        "backups that are only hashed",
        |f| f.backups.policies[0].verify = Verify::Hash,
        &[("backups", Verdict::Warn, "Restore")],
    ),
    (
        "a suspended policy",
        |f| f.backups.policies[0].is_suspended = true,
        &[("backups", Verdict::Fail, "EtcdBackup")],
    ),
    (
        "unreadable backups",
        |f| f.backups = Backups::default(),
        &[
            ("backups", Verdict::Unseen, "EtcdBackup"),
            ("maxAge", Verdict::Unseen, "keepLast"),
        ],
    ),
    (
        "keepLast ends before maxAge",
        |f| f.backups.policies[0].short_retention = Some("retention keeps at most 7 backups".to_owned()),
        &[("maxAge", Verdict::Warn, "keepLast")],
    ),
    (
        "a volume of a deleted cluster",
        |f| {
            f.unused_volumes = Some(Ok(crate::cli::backend::Leftovers {
                names: vec!["db-old".to_owned()],
                command: "delete db-old".to_owned(),
            }));
        },
        &[("no volumes", Verdict::Warn, "delete db-old")],
    ),
    (
        "no alerts",
        |f| f.alerting = Alerting::None,
        &[("alerts", Verdict::Fail, "config/prometheus")],
    ),
    (
        "unpublished flags",
        |f| f.members.iter_mut().for_each(|m| m.flags = None),
        &[
            ("--heartbeat", Verdict::Unseen, "flags"),
            ("--election", Verdict::Unseen, "flags"),
            ("--auto-compaction", Verdict::Unseen, "1h"),
            ("TLS among", Verdict::Unseen, "--peer"),
            ("2379", Verdict::Unseen, "listen"),
            ("quota with", Verdict::Unseen, "1h"),
        ],
    ),
];

#[test]
fn each_fault_fails_only_its_own_checks() {
    for (what, plant, expected) in FAULTS {
        let mut facts = healthy();
        plant(&mut facts);
        let found = not_passed(&facts);
        assert_eq!(found.len(), expected.len(), "{what}: {found:#?}");
        for (line, verdict, word) in *expected {
            let finding = found.iter().find(|finding| finding.check.contains(line));
            let finding = finding.unwrap_or_else(|| panic!("{what}: no finding for {line}: {found:#?}"));
            assert_eq!(finding.verdict, *verdict, "{what}: {finding:?}");
            assert!(finding.remedy.contains(word), "{what}: {finding:?}");
        }
    }
}

#[test]
fn api_server_counts_as_compactor_only_while_it_compacts() {
    for (compacted, started, verdict) in [
        (9_900, 0, Verdict::Pass),
        (100, 0, Verdict::Fail),
        (0, 100, Verdict::Fail),
        (0, 9_900, Verdict::Unseen),
    ] {
        let text =
            format!("etcd_debugging_mvcc_db_compaction_last {compacted}\nprocess_start_time_seconds {started}\n");
        let member = MemberFacts {
            samples: Some(Samples::parse(&text)),
            ..MemberFacts::default()
        };
        let facts = Facts {
            now: 10_000,
            compacted_by_api_server: true,
            members: vec![member],
            ..Facts::default()
        };
        assert_eq!(super::tuning::compaction(&facts).verdict, verdict, "{text}");
    }
}

#[test]
fn unread_alarms_and_members_do_not_pass() {
    for check in [super::health::alarms, super::health::spread] {
        assert_eq!(check(&Facts::default()).verdict, Verdict::Unseen);
    }
}

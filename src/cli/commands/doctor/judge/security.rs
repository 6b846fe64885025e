//! Checks of the security checklist in the guide for running etcd under Kubernetes.
//!
//! `facts.managed` is set if Quorate runs the members. Published flags are the command line that a member shows at
//! `/debug/vars`. A check without data has the verdict `Unseen`.

use super::super::facts::{AnonymousAccess, Facts, Managed, Policy, Stored};
use super::super::{Finding, Section, Verdict};
use super::health::{BACKUP_REMEDY, RECORDER_REMEDY};
use super::{
    NO_FLAGS, finding, joined, pass_if, plain, published_flags, remedy, reported, serves_plain_text, tuning, unseen,
};
use crate::api::etcd_backup::Verify;
use crate::api::status::ConditionType;
use crate::cli::backend::{Alerting, ClientPort, Leftovers};
use crate::cli::describe::tasks::Source;
use std::collections::BTreeSet;

pub(super) fn client_tls(facts: &Facts) -> Finding {
    let check = "TLS between clients and members";
    let plain = plain(facts.list.iter().flat_map(|member| &member.client_urls));
    let (verdict, seen) = match (facts.list.is_empty(), plain.is_empty(), serves_plain_text(facts)) {
        (true, _, false) => (Verdict::Unseen, "the member list could not be read".to_owned()),
        (_, true, false) => (Verdict::Pass, "all client URLs use https".to_owned()),
        (_, false, _) => (Verdict::Fail, format!("without TLS: {}", joined(plain))),
        (_, true, true) => (Verdict::Fail, "a member responded without TLS".to_owned()),
    };
    let fix = remedy(
        facts,
        "restore a backup into a new cluster without tls.insecure",
        "set --cert-file and --key-file, and use https in --listen-client-urls and --advertise-client-urls",
    );
    finding(Section::Security, check, verdict, seen, fix)
}

pub(super) fn client_certificates(facts: &Facts) -> Finding {
    let check = "clients must present a certificate";
    let of = |desired: AnonymousAccess| -> Vec<&str> {
        let members = facts.members.iter().filter(|member| member.anonymous == desired);
        members.map(|member| member.name.as_str()).collect()
    };
    let (open, plain, refused) = (
        of(AnonymousAccess::Allowed),
        of(AnonymousAccess::PlainText),
        of(AnonymousAccess::Denied),
    );

    let (verdict, seen) = if !open.is_empty() || !plain.is_empty() {
        let who = joined(open.iter().chain(&plain));
        (Verdict::Fail, format!("{who} accepted a client without a certificate"))
    } else if !of(AnonymousAccess::NeedsPassword).is_empty() {
        (
            Verdict::Pass,
            "clients without a certificate need a password".to_owned(),
        )
    } else if refused.is_empty() {
        (Verdict::Unseen, "no member could be tested".to_owned())
    } else {
        (
            Verdict::Pass,
            format!("{} members refused a client without a certificate", refused.len()),
        )
    };

    let fix = remedy(
        facts,
        "set spec.tls.client.clientCertAuth to true",
        "set --client-cert-auth=true and --trusted-ca-file",
    );
    finding(Section::Security, check, verdict, seen, fix)
}

pub(super) fn peer_tls(facts: &Facts) -> Finding {
    let check = "TLS among members, with certificates on both sides";
    let plain = plain(facts.list.iter().flat_map(|member| &member.peer_urls));
    // `--peer-auto-tls` does not count: it encrypts, but accepts any peer.
    let accepts_any_peer =
        published_flags(facts).any(|flags| flags.get("peer-client-cert-auth").is_none_or(|value| value == "false"));

    let (verdict, seen) = if facts.list.is_empty() {
        (Verdict::Unseen, "the member list could not be read".to_owned())
    } else if !plain.is_empty() {
        (Verdict::Fail, format!("without TLS: {}", joined(plain)))
    } else if published_flags(facts).next().is_none() {
        (Verdict::Unseen, format!("all peer URLs use https, but {NO_FLAGS}"))
    } else if accepts_any_peer {
        (Verdict::Fail, "a member does not require peer certificates".to_owned())
    } else {
        (
            Verdict::Pass,
            "all peer URLs use https, and peer certificates are required".to_owned(),
        )
    };

    let fix = remedy(
        facts,
        "restore a backup into a new cluster without tls.insecure",
        "set --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and --peer-client-cert-auth=true, and use \
         https in the peer URLs",
    );
    finding(Section::Security, check, verdict, seen, fix)
}

/// Checks that etcd does not share the Kubernetes CA, with which it would accept Kubernetes client certificates.
/// `shares_kubernetes_ca` compares the CA certificates, and is `None` if either is unknown.
pub(super) fn separate_ca(facts: &Facts) -> Finding {
    let check = "a PKI of etcd's own, apart from Kubernetes'";
    let issuers: BTreeSet<&str> = facts
        .members
        .iter()
        .filter_map(|member| {
            member
                .certificate
                .as_ref()
                .map(|certificate| certificate.issuer.as_str())
        })
        .collect();
    // kubeadm names the cluster CA "kubernetes" and the CA of etcd "etcd-ca".
    let mut certificates = facts.members.iter().filter_map(|member| member.certificate.as_ref());
    let has_kubeadm_ca_name =
        certificates.any(|certificate| certificate.issuer_common_name.as_deref() == Some("kubernetes"));

    let issuer = joined(&issuers);
    let (verdict, seen) = match facts.shares_kubernetes_ca {
        Some(true) => (
            Verdict::Fail,
            format!("the members' certificates are issued by the API server's CA ({issuer})"),
        ),
        _ if has_kubeadm_ca_name => (Verdict::Fail, format!("issued by {issuer}, the Kubernetes CA")),
        Some(false) => (Verdict::Pass, format!("issued by {issuer}")),
        None if issuers.is_empty() && serves_plain_text(facts) => {
            (Verdict::Fail, "there are no certificates".to_owned())
        }
        None if issuers.is_empty() => (Verdict::Unseen, "no member's certificate could be read".to_owned()),
        None if facts.managed.is_some() => (Verdict::Pass, format!("issued by {issuer}, this cluster's CA")),
        None => (
            Verdict::Unseen,
            format!("issued by {issuer}; the API server's CA is unknown"),
        ),
    };

    let fix = match verdict {
        Verdict::Unseen => "set --kubernetes-cacert to the API server's CA file",
        _ => remedy(
            facts,
            "remove spec.tls.client.secretRef and certManager, so that the operator creates a CA for this cluster",
            "use a dedicated CA for etcd's members and clients",
        ),
    };
    finding(Section::Security, check, verdict, seen, fix)
}

fn stored(check: &'static str, kind: &str, found: &Stored, plain: Verdict) -> Finding {
    let (verdict, seen) = match found {
        Stored::Absent => (Verdict::Pass, format!("no Kubernetes {kind} is stored in this cluster")),
        Stored::Encrypted(provider) => (Verdict::Pass, format!("encrypted ({provider})")),
        Stored::Plain(key) => (plain, format!("{key} is not encrypted in etcd and its backups")),
        Stored::Unknown => (Verdict::Unseen, "the keys could not be read".to_owned()),
    };
    let fix = "set --encryption-provider-config of kube-apiserver to an EncryptionConfiguration, then rewrite the \
               objects: kubectl get secrets -A -o json | kubectl replace -f -";
    finding(Section::Security, check, verdict, seen, fix)
}

pub(super) fn secrets_encrypted(facts: &Facts) -> Finding {
    stored("encryption at rest of Secrets", "Secret", &facts.secrets, Verdict::Fail)
}

pub(super) fn config_maps_encrypted(facts: &Facts) -> Finding {
    stored(
        "encryption at rest of ConfigMaps",
        "ConfigMap",
        &facts.config_maps,
        Verdict::Warn,
    )
}

/// The verdict, what was seen, and the remedy.
fn managed_client_port(managed: &Managed) -> (Verdict, String, &'static str) {
    let not_applied = |seen: &str| {
        let fix = "check that the operator runs, and correct what the condition PlatformReady names";
        (Verdict::Fail, seen.to_owned(), fix)
    };
    match (&managed.client_port, &managed.opened_by_spec) {
        (ClientPort::Loopback, _) => (Verdict::Pass, "members listen on loopback".to_owned(), ""),
        (_, Some(seen)) => {
            let fix = "set spec.networkPolicy.enabled to true and spec.service.client.type to ClusterIP";
            (Verdict::Fail, seen.clone(), fix)
        }
        (ClientPort::Selected, None) => (
            Verdict::Pass,
            "a NetworkPolicy, Service of type ClusterIP".to_owned(),
            "",
        ),
        (ClientPort::OutdatedPolicy, None) => not_applied("the NetworkPolicy lacks spec.networkPolicy.clientSelectors"),
        (ClientPort::Everyone, None) => not_applied("the NetworkPolicy admits all addresses"),
        (ClientPort::NoPolicy, None) => not_applied("the NetworkPolicy does not exist"),
        (ClientPort::Unseen(why), None) => (
            Verdict::Unseen,
            format!("the NetworkPolicy could not be read: {why}"),
            "run doctor as a user who may get NetworkPolicies",
        ),
    }
}

pub(super) fn reachable(facts: &Facts) -> Finding {
    let check = "port 2379 is closed to all but its clients";
    if let Some(managed) = &facts.managed {
        let (verdict, seen, fix) = managed_client_port(managed);
        return finding(Section::Security, check, verdict, seen, fix);
    }

    let is_any_address = |url: &str| {
        let host = url.split_once("://").map_or(url, |(_, rest)| rest);
        ["0.0.0.0", "[::]", "*", ":"].iter().any(|any| host.starts_with(any))
    };
    let listens: BTreeSet<&str> = published_flags(facts)
        .filter_map(|flags| flags.get("listen-client-urls"))
        .flat_map(|urls| urls.split(','))
        .collect();
    let listens_everywhere = listens.iter().any(|url| is_any_address(url));
    let allows_anonymous = facts
        .members
        .iter()
        .any(|member| matches!(member.anonymous, AnonymousAccess::Allowed | AnonymousAccess::PlainText));

    let are_flags_known = published_flags(facts).next().is_some();
    let (verdict, seen) = match (are_flags_known, listens_everywhere, allows_anonymous) {
        (_, true, true) => (
            Verdict::Fail,
            format!(
                "listens on all interfaces ({}) and accepts clients without a certificate",
                joined(listens)
            ),
        ),
        (true, false, _) if listens.is_empty() => (Verdict::Pass, "listens on localhost, the default".to_owned()),
        (true, false, _) => (Verdict::Pass, format!("listens on {}", joined(listens))),
        (true, true, false) => (
            Verdict::Unseen,
            format!(
                "listens on all interfaces ({}); a firewall cannot be checked",
                joined(listens)
            ),
        ),
        (false, ..) => (Verdict::Unseen, NO_FLAGS.to_owned()),
    };

    let fix = "listen only on the control plane network, and block ports 2379 and 2380 for other hosts with a firewall";
    finding(Section::Security, check, verdict, seen, fix)
}

/// Checks that a recent backup was verified by restoring it. A policy is an EtcdBackup with a schedule.
pub(super) fn backups(facts: &Facts) -> Finding {
    let check = "automated daily backups, tested by restoring them";
    let fix = if facts.managed.is_some() {
        "create an EtcdBackup with a schedule (config/samples/backup-scheduled.yaml); kubectl quorate backup takes \
         one now"
    } else {
        "create an EtcdBackup with endpoints and a schedule (config/samples/backup-elsewhere.yaml)"
    };
    let section = Section::Security;
    if !facts.backups.visible {
        return unseen(section, check, "EtcdBackup objects cannot be read", fix);
    }

    let policies = facts.backups.policies.iter();
    let active = policies.filter(|policy| !policy.is_suspended && policy.verify != Verify::None);
    // The policy with the strongest verification is judged.
    let active = active.max_by_key(|policy| policy.verify == Verify::Restore);
    let (verdict, seen) = last_verified_backup(facts, active);

    let mut problems = facts.problems.iter();
    if let Some(problem) = problems.find(|problem| matches!(problem.source, Source::Recorder)) {
        return finding(section, check, Verdict::Fail, problem.text.clone(), RECORDER_REMEDY);
    }
    let archives = facts.backups.archives.iter();
    let seen = archives.fold(seen, |seen, archive| format!("{seen}; continuous backup {archive}"));

    // A recent backup is not enough if the operator reports, for example, that the latest state cannot be restored.
    let kinds = [
        ConditionType::BackupReady,
        ConditionType::BackupsLeft,
        ConditionType::RestoreRecorded,
    ];
    if let Some(problem) = kinds.into_iter().find_map(|kind| reported(facts, kind)) {
        return finding(section, check, Verdict::Fail, problem.text.clone(), BACKUP_REMEDY);
    }

    if reported(facts, ConditionType::BackupWarning).is_some() {
        let verdict = if verdict == Verdict::Pass {
            Verdict::Warn
        } else {
            verdict
        };
        let fix = "`quorate backups LOCATION` lists what a store holds";
        return finding(section, check, verdict, format!("{seen}; see the problems above"), fix);
    }
    if verdict == Verdict::Pass && active.is_some_and(|policy| policy.verify != Verify::Restore) {
        let seen = format!("{seen}; backups are read back and hashed, but not restored");
        return finding(
            section,
            check,
            Verdict::Warn,
            seen,
            "set spec.verify to Restore in the EtcdBackup",
        );
    }
    finding(section, check, verdict, seen, fix)
}

/// Checks that no policy deletes backups before they reach its `maxAge`.
pub(super) fn retention(facts: &Facts) -> Finding {
    let (section, check) = (Section::Security, "backups are kept as long as maxAge says");
    let fix = "remove or raise spec.retention.keepLast in the EtcdBackup";
    if !facts.backups.visible {
        return unseen(section, check, "EtcdBackup objects cannot be read", fix);
    }

    let describe = |policy: &Policy| Some(format!("{}: {}", policy.name, policy.short_retention.as_ref()?));
    let problems = Vec::from_iter(facts.backups.policies.iter().filter_map(describe));
    if problems.is_empty() {
        return finding(
            section,
            check,
            Verdict::Pass,
            "no keepLast ends before its maxAge".to_owned(),
            fix,
        );
    }
    finding(section, check, Verdict::Warn, problems.join("; "), fix)
}

/// Warns of backups that have outlived their retention, because no policy knows them.
pub(super) fn unexpired_backups(facts: &Facts) -> Option<Finding> {
    let (section, check) = (Section::Security, "old backups expire");
    let found = match facts.unexpired.as_ref()? {
        Ok(found) => found,
        Err(why) => return Some(unseen(section, check, why, "run this command with --unexpired-backups")),
    };
    let size = found
        .iter()
        .map(|backup| backup.size_bytes)
        .fold(0, u64::saturating_add);
    Some(finding(
        section,
        check,
        if found.is_empty() { Verdict::Pass } else { Verdict::Warn },
        format!(
            "{} backups of an earlier cluster or policy, with {}, are beyond the retention",
            found.len(),
            crate::cli::commands::table::bytes(size)
        ),
        "no policy deletes them: list them with --unexpired-backups, and delete those that you do not need",
    ))
}

/// Warns if the same manifests would ignore the cluster's backups after a loss.
pub(super) fn empty_start(facts: &Facts) -> Option<Finding> {
    let policy = facts.backups.policies.first()?;
    facts.managed.as_ref()?.always_starts_empty.then(|| {
        finding(
            Section::Security,
            "a lost cluster does not start empty",
            Verdict::Warn,
            format!("bootstrap.new ignores the backups of {}", policy.name),
            &format!(
                "remove spec.bootstrap, or set bootstrap: {{restore: {{backupRef: {{name: {}}}, optional: true}}}}",
                policy.name
            ),
        )
    })
}

/// Warns of CA keys and passwords that deleted clusters have left.
pub(super) fn unused_credentials(facts: &Facts) -> Option<Finding> {
    let check = "no credentials of deleted clusters are left";
    let unless = "that data is to be restored for the same clients";
    Some(leftovers(check, facts.unused_credentials.as_ref()?, unless, "Secrets"))
}

/// Warns of volumes that deleted clusters have left.
pub(super) fn unused_volumes(facts: &Facts) -> Option<Finding> {
    let check = "no volumes of deleted clusters are left";
    let unless = "you need their data, which may have writes that this cluster lacks";
    Some(leftovers(
        check,
        facts.unused_volumes.as_ref()?,
        unless,
        "PersistentVolumeClaims",
    ))
}

/// `unless` is the reason to keep them, and `kind` is their kind in Kubernetes.
fn leftovers(check: &'static str, found: &Result<Leftovers, String>, unless: &str, kind: &str) -> Finding {
    match found {
        Ok(unused) => {
            let seen = format!("no cluster uses {}", unused.names.join(", "));
            let fix = format!("unless {unless}, run: {}", unused.command);
            finding(Section::Security, check, Verdict::Warn, seen, &fix)
        }
        Err(why) => unseen(
            Section::Security,
            check,
            why,
            &format!("run this as a user who may list {kind}"),
        ),
    }
}

/// Judges the age of the last verified backup. `active` is a policy that runs and verifies its backups.
fn last_verified_backup(facts: &Facts, active: Option<&Policy>) -> (Verdict, String) {
    let newest = facts
        .backups
        .verified
        .as_ref()
        .map(|(name, at)| (name, (facts.now - at) / 3600));

    match (active, newest) {
        (None, _) if facts.backups.policies.is_empty() => (Verdict::Fail, "no backup schedule".to_owned()),
        (None, _) => {
            let names = joined(facts.backups.policies.iter().map(|policy| &policy.name));
            (Verdict::Fail, format!("{names}: suspended or without verification"))
        }
        (Some(policy), None) => (
            Verdict::Fail,
            format!("{} ({}), no verified backup yet", policy.name, policy.schedule),
        ),
        (Some(policy), Some((name, hours))) => {
            let age = match hours {
                ..=0 => "less than an hour".to_owned(),
                1 => "1 hour".to_owned(),
                _ => format!("{hours} hours"),
            };
            let seen = format!(
                "{} ({}), last verified backup {name} {age} ago ({:?})",
                policy.name, policy.schedule, policy.verify
            );
            // The guide recommends daily backups, whatever the schedule is. An extra hour lets the next one finish.
            (pass_if(hours <= 25), seen)
        }
    }
}

pub(super) fn alerting(facts: &Facts) -> Finding {
    let check = "alerts on leader elections and disk latency";
    let (verdict, seen) = match &facts.alerting {
        Alerting::Rules(name) => (Verdict::Pass, format!("PrometheusRule {name}")),
        Alerting::None => (Verdict::Fail, "no PrometheusRule has Quorate's alerts".to_owned()),
        Alerting::Unseen(why) => (Verdict::Unseen, why.clone()),
        Alerting::Unknown => (Verdict::Unseen, "alert rules cannot be read".to_owned()),
    };
    let fix = "install the rules: helm --set prometheusRule.enabled=true, or kubectl apply -k config/prometheus";
    finding(Section::Security, check, verdict, seen, fix)
}

pub(super) fn quota_with_compaction(facts: &Facts) -> Finding {
    let check = "storage quota with auto-compaction";
    let parts = [tuning::quota(facts), tuning::compaction(facts)];
    let verdict = if parts.iter().any(|part| part.verdict == Verdict::Fail) {
        Verdict::Fail
    } else if parts.iter().any(|part| part.verdict == Verdict::Unseen) {
        Verdict::Unseen
    } else {
        Verdict::Pass
    };
    let seen = format!("quota {}; compaction {}", parts[0].seen, parts[1].seen);
    let fix = joined(parts.iter().map(|part| &part.remedy).filter(|text| !text.is_empty()));
    finding(Section::Security, check, verdict, seen, &fix)
}

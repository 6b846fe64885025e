//! Health checks that are not in the guide for running etcd under Kubernetes.
//!
//! `facts.list` is etcd's member list, and `facts.members` has the result of querying each member. `facts.managed` is
//! set if Quorate runs the members. A check without data has the verdict `Unseen`.

use super::super::facts::{Facts, MemberFacts};
use super::super::{Finding, Section, Verdict};
use super::{finding, joined, pass_if, remedy, reported, serves_plain_text, statuses, unseen};
use crate::api::status::{ConditionReason, ConditionType};
use crate::cli::describe::tasks::{self, Problem, Source};
use crate::etcd_client::Alarm;
use crate::planner::credentials::Authentication;
use crate::planner::reason::rounded;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const DAY: i64 = 86_400;
const RETRY: &str = "check the quorum and the credentials, and run doctor again";

const PROBLEM: &str = "problem";
const SICKNESS: &str = "no member is sick";
pub(super) const RECORDER_REMEDY: &str = "see the condition Archiving of the EtcdBackup, and its recorder's log";
pub(super) const BACKUP_REMEDY: &str = "kubectl quorate status shows the state of each backup";

fn sickness(seen: String) -> Finding {
    let fix = "repair or replace its disk, its node or its links: see docs/runbooks/slow-disk.md";
    finding(Section::Health, SICKNESS, Verdict::Warn, seen, fix)
}

/// Whether a finding states a problem, as opposed to the result of a check.
pub(super) fn is_problem(finding: &Finding) -> bool {
    [PROBLEM, SICKNESS].contains(&finding.check)
}

fn of_problem(problem: &Problem) -> Finding {
    let with = |verdict, fix: &str| finding(Section::Health, PROBLEM, verdict, problem.text.clone(), fix);
    let condition = match &problem.source {
        Source::Condition(condition) => condition,
        Source::Backup => return with(Verdict::Warn, BACKUP_REMEDY),
        Source::Recorder => return with(Verdict::Warn, RECORDER_REMEDY),
    };
    let reference = format!("see the condition {} in docs/conditions.md", condition.kind);
    match condition.kind() {
        Some(ConditionType::MembersWell) => sickness(problem.text.clone()),
        Some(ConditionType::MembersCrashed) => with(
            Verdict::Warn,
            "see kubectl logs --previous of the member; after an OOM kill, raise spec.resources",
        ),
        Some(ConditionType::Available | ConditionType::Stalled) => with(Verdict::Fail, &reference),
        _ if condition.reason == ConditionReason::Expired => with(Verdict::Fail, &reference),
        _ => with(Verdict::Warn, &reference),
    }
}

/// One finding for each problem that the operator reports, and then for those that only the members report.
pub(super) fn problems(facts: &Facts) -> Vec<Finding> {
    let mut findings: Vec<Finding> = facts.problems.iter().map(of_problem).collect();
    findings.extend(statuses(facts).filter_map(|(member, status)| {
        let (who, why) = (format!("{} is sick", member.name), status.sickness.as_ref()?);
        (!tasks::is_listed(&facts.problems, &who)).then(|| sickness(format!("{who}: {why}")))
    }));

    if let Some(Authentication::Disabled { users: 1.. }) = facts.authentication
        && reported(facts, ConditionType::AuthenticationEnabled).is_none()
    {
        let seen = "authentication is disabled, so the permissions of etcd's users have no effect".to_owned();
        let fix = remedy(facts, "set spec.auth.enabled to true", "run etcdctl auth enable");
        findings.push(finding(Section::Health, PROBLEM, Verdict::Warn, seen, fix));
    }
    findings
}

pub(super) fn members(facts: &Facts) -> Finding {
    let check = "odd number of members, three or more, all answering";
    let voters = facts.list.iter().filter(|member| !member.is_learner).count();
    let errors: Vec<String> = facts
        .members
        .iter()
        .filter_map(|member| {
            member
                .error
                .as_ref()
                .map(|why| format!("{} does not respond ({why})", member.name))
        })
        .collect();
    let mut seen = vec![format!("{voters} voters, {} may fail", voters.saturating_sub(1) / 2)];
    seen.extend(errors.iter().cloned());

    let good = voters >= 3 && voters % 2 == 1 && errors.is_empty();
    let fix = match (voters, errors.is_empty()) {
        (_, false) => {
            "restart or replace the member: kubectl quorate explain shows what the operator does; without the \
             operator, run etcdctl member remove, then member add --learner"
        }
        _ => remedy(
            facts,
            "set spec.replicas to 3 or 5",
            "run 3 or 5 members (etcdctl member add --learner): an even number does not tolerate more failures",
        ),
    };
    finding(Section::Health, check, pass_if(good), seen.join("; "), fix)
}

/// Checks that a quorum survives the loss of any node. Uses the condition `Spread` if Quorate runs the cluster.
/// Otherwise, only the peer URLs show where members run.
pub(super) fn spread(facts: &Facts) -> Finding {
    const CHECK: &str = "the cluster survives the loss of any node";
    if facts.managed.is_none() && facts.list.is_empty() {
        return unseen(Section::Health, CHECK, "the member list could not be read", RETRY);
    }

    let voters: Vec<_> = facts.list.iter().filter(|member| !member.is_learner).collect();
    let host = |url: &String| Some(url.parse::<http::Uri>().ok()?.host()?.to_owned());
    let mut hosts: BTreeMap<String, usize> = BTreeMap::new();
    for host in voters.iter().filter_map(|member| host(member.peer_urls.first()?)) {
        *hosts.entry(host).or_default() += 1;
    }
    let is_local = |host: &str| ["localhost", "127.0.0.1", "[::1]"].contains(&host);
    let breaks_quorum = |lost: usize| voters.len() - lost < voters.len() / 2 + 1;
    // With one or two voters, no placement survives the loss of a node. The check `members` reports that.
    let critical = hosts
        .into_iter()
        .find(|(host, count)| !is_local(host) && voters.len() > 2 && breaks_quorum(*count));

    let seen = match &facts.managed {
        Some(managed) => managed
            .spread_problem
            .as_ref()
            .map(|condition| condition.message.clone()),
        None => critical.map(|(host, count)| format!("{count} of {} voters run on {host}", voters.len())),
    };
    let verdict = match facts
        .managed
        .as_ref()
        .and_then(|managed| managed.spread_problem.as_ref())
    {
        // Neither proves a risk: `Unknown` means that the nodes cannot be listed, and `Uneven` only that a better
        // spread is possible.
        Some(condition) if !condition.is_false() || condition.reason == ConditionReason::Uneven => Verdict::Warn,
        _ => pass_if(seen.is_none()),
    };

    let fix = remedy(
        facts,
        "provide room for a member on another node or in another zone: the operator moves one there",
        "run each member on a separate machine",
    );
    finding(
        Section::Health,
        CHECK,
        verdict,
        seen.unwrap_or_else(|| "no node runs too many members".to_owned()),
        fix,
    )
}

pub(super) fn alarms(facts: &Facts) -> Finding {
    const CHECK: &str = "no alarm";
    let Some(alarms) = &facts.alarms else {
        return unseen(Section::Health, CHECK, "the alarms could not be read", RETRY);
    };

    let all: Vec<String> = alarms
        .iter()
        .map(|(id, alarm)| format!("{} of {}", format!("{alarm:?}").to_uppercase(), name_of(facts, *id)))
        .collect();
    let fix = if alarms.iter().any(|(_, alarm)| *alarm == Alarm::Corrupt) {
        "CORRUPT: compare etcdctl endpoint hashkv, and replace the member that differs from the majority"
    } else {
        remedy(
            facts,
            "kubectl quorate explain shows what the operator does, and kubectl quorate top shows what fills the \
             database",
            "run etcdctl compact REVISION, etcdctl defrag on one member at a time, then etcdctl alarm disarm",
        )
    };
    let seen = if all.is_empty() {
        "none".to_owned()
    } else {
        all.join(", ")
    };
    finding(Section::Health, CHECK, pass_if(all.is_empty()), seen, fix)
}

fn name_of(facts: &Facts, id: u64) -> String {
    let listed = facts.list.iter().find(|member| member.id == id);
    listed.map_or_else(|| format!("{id:x}"), |member| member.name.clone())
}

pub(super) fn versions(facts: &Facts) -> Finding {
    let versions: BTreeSet<&str> = statuses(facts).map(|(_, status)| status.version.as_str()).collect();
    let verdict = match versions.len() {
        0 => Verdict::Unseen,
        1 => Verdict::Pass,
        _ => Verdict::Warn,
    };
    let fix = "finish the upgrade: update the older members one at a time";
    finding(
        Section::Health,
        "all members run one version",
        verdict,
        joined(versions),
        fix,
    )
}

/// Compares the hashes of this moment, and adds when a scrub or the operator last verified each member.
pub(super) fn same_data(facts: &Facts) -> Finding {
    let mut finding = same_hashes(facts);
    if let Some(difference) = &facts.difference {
        finding.verdict = Verdict::Fail;
        finding.remedy.clone_from(difference);
    }

    let last_verified = |member: &MemberFacts| {
        let scrubbed = member.status.as_ref().and_then(|status| status.scrubbed);
        let at = scrubbed.max(facts.verified.get(&member.name).copied())?;
        let age = Duration::from_secs(facts.now.unsigned_abs().saturating_sub(at));
        Some(format!("{} {} ago", member.name, rounded(age)))
    };
    let times = joined(facts.members.iter().filter_map(last_verified));
    if !times.is_empty() {
        finding.seen += &format!("; last verified: {times}");
    }
    finding
}

/// Compares the members' hashes, which is possible only if all have the same revision and compaction revision.
fn same_hashes(facts: &Facts) -> Finding {
    let hashes: Vec<_> = facts
        .members
        .iter()
        .filter_map(|member| member.hash.map(|hash| (member, hash)))
        .collect();
    let comparable = hashes
        .first()
        .is_some_and(|(_, first)| hashes.iter().all(|(_, hash)| hash.is_comparable(*first)));

    let check = "all members hold the same data";
    if hashes.is_empty() && facts.members.iter().any(|member| member.is_hash_denied) {
        let fix = "give this user the role root, or run doctor with --endpoints and --user root";
        return unseen(Section::Health, check, "authentication keeps this user out", fix);
    }
    if !comparable || hashes.len() < 2 {
        let seen = if facts.list.len() == 1 {
            "single member"
        } else {
            "the members did not all return hashes of the same revision"
        };
        let verdict = if facts.list.len() == 1 && hashes.len() == 1 {
            Verdict::Pass
        } else {
            Verdict::Unseen
        };
        return finding(
            Section::Health,
            check,
            verdict,
            seen.to_owned(),
            "run the command again when no compaction is running",
        );
    }

    let values: BTreeSet<u32> = hashes.iter().map(|(_, hash)| hash.hash).collect();
    let revision = hashes[0].1.revision;
    let seen = match values.len() {
        1 => format!(
            "hash {:08x} at revision {revision} on {} members",
            hashes[0].1.hash,
            hashes.len()
        ),
        _ => joined(
            hashes
                .iter()
                .map(|(member, hash)| format!("{}: {:08x}", member.name, hash.hash)),
        ),
    };
    let fix = "replace the member whose hash differs from the majority's, unless that majority was copied from one \
               member: see docs/runbooks/corruption.md";
    finding(Section::Health, check, pass_if(values.len() == 1), seen, fix)
}

pub(super) fn certificates(facts: &Facts) -> Finding {
    let check = "certificates are good for 30 days or more";
    // A problem that the operator reports comes first, because the operator also checks CAs and client certificates.
    if let Some(found) = reported(facts, ConditionType::CertificatesValid) {
        return finding(
            Section::Health,
            check,
            Verdict::Fail,
            found.text.clone(),
            "see docs/runbooks/certificates.md",
        );
    }

    let days = |end: i64| (end - facts.now).div_euclid(DAY);
    let first_to_expire = facts
        .members
        .iter()
        .filter_map(|member| {
            member
                .certificate
                .as_ref()
                .map(|certificate| (member, days(certificate.not_after)))
        })
        .min_by_key(|(_, days)| *days);
    let Some((member, days)) = first_to_expire else {
        let plain = serves_plain_text(facts);
        let seen = if plain {
            "no certificates: clients connect without TLS"
        } else {
            "no member presented a certificate"
        };
        let fix = "see the check \"TLS between clients and members\"";
        return finding(Section::Health, check, Verdict::Unseen, seen.to_owned(), fix);
    };

    let verdict = match days {
        ..7 => Verdict::Fail,
        7..30 => Verdict::Warn,
        _ => Verdict::Pass,
    };
    let fix = remedy(
        facts,
        "the operator renews certificates: kubectl quorate explain shows what blocks it",
        "issue new certificates and overwrite the old files: etcd reads them at the next handshake, without a restart",
    );
    finding(
        Section::Health,
        check,
        verdict,
        format!("the certificate of {} expires in {days} days", member.name),
        fix,
    )
}

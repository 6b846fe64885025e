//! The checks, as pure functions.
//!
//! Invariants:
//! 1. Every check returns exactly one finding, so all reports have the same lines after the cluster's problems.
//! 2. A finding that does not pass has a remedy: a field of the manifest if Quorate runs the cluster, otherwise a flag.

mod debug_build;
mod health;
mod memory;
mod monitoring;
mod security;
#[cfg(test)]
mod tests;
mod tuning;

use super::facts::{AnonymousAccess, Facts, MemberFacts};
use super::{Finding, Section, Verdict};
use crate::api::status::ConditionType;
use crate::cli::describe::tasks::{self, Problem};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

/// Minimum number of observations for a meaningful p99.
const OBSERVATIONS_MIN: u64 = 100;

/// Returns the problems in the cluster's status, the health checks, and then the checks of the guide for running etcd
/// under Kubernetes, in its order.
pub(crate) fn judge(facts: &Facts) -> Vec<Finding> {
    let checks = [
        health::members,
        health::spread,
        health::alarms,
        health::versions,
        health::same_data,
        health::certificates,
        tuning::heartbeat,
        tuning::election,
        tuning::quota,
        tuning::compaction,
        tuning::defragmentation,
        monitoring::scraped,
        monitoring::leader_changes,
        monitoring::wal_fsync,
        monitoring::backend_commit,
        monitoring::round_trip,
        monitoring::size,
        memory::memory,
        monitoring::outliers,
        security::client_tls,
        security::client_certificates,
        security::peer_tls,
        security::separate_ca,
        security::secrets_encrypted,
        security::config_maps_encrypted,
        security::reachable,
        security::backups,
        security::retention,
        security::alerting,
        security::quota_with_compaction,
    ];

    let mut findings = health::problems(facts);
    findings.extend(debug_build::warning(facts));
    findings.extend(checks.iter().map(|check| check(facts)));
    findings.extend(security::empty_start(facts));
    findings.extend(security::unused_credentials(facts));
    findings.extend(security::unused_volumes(facts));
    findings.extend(security::unexpired_backups(facts));
    findings
}

/// What a finding says to a reader. If its check fails because of a problem that the report starts with, it refers to
/// that problem.
pub(super) fn without_repetition<'a>(problems: &[Problem], finding: &'a Finding) -> &'a str {
    let has_failed = matches!(finding.verdict, Verdict::Warn | Verdict::Fail) && !health::is_problem(finding);
    if has_failed && tasks::is_listed(problems, &finding.seen) {
        "see the problems above"
    } else {
        &finding.seen
    }
}

fn finding(section: Section, check: &'static str, verdict: Verdict, seen: String, remedy: &str) -> Finding {
    Finding {
        section,
        check,
        seen,
        remedy: if verdict == Verdict::Pass {
            String::new()
        } else {
            remedy.to_owned()
        },
        verdict,
    }
}

/// The problem that the operator reports in a condition of this type.
fn reported(facts: &Facts, kind: ConditionType) -> Option<&Problem> {
    facts.problems.iter().find(|problem| problem.kind() == Some(kind))
}

/// A finding without data.
fn unseen(section: Section, check: &'static str, why: &str, remedy: &str) -> Finding {
    finding(section, check, Verdict::Unseen, why.to_owned(), remedy)
}

fn pass_if(good: bool) -> Verdict {
    if good { Verdict::Pass } else { Verdict::Fail }
}

/// Selects the remedy by whether Quorate runs the cluster.
fn remedy<'a>(facts: &Facts, ours: &'a str, other: &'a str) -> &'a str {
    if facts.managed.is_some() { ours } else { other }
}

fn joined<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(", ")
}

/// The URLs without https.
fn plain<'a>(urls: impl IntoIterator<Item = &'a String>) -> BTreeSet<&'a str> {
    let urls = urls.into_iter().map(String::as_str);
    urls.filter(|url| !url.starts_with("https://")).collect()
}

/// Whether any member serves clients without TLS.
fn serves_plain_text(facts: &Facts) -> bool {
    facts
        .members
        .iter()
        .any(|member| member.anonymous == AnonymousAccess::PlainText)
}

const NO_FLAGS: &str = "no member publishes its flags (GET /debug/vars)";

fn statuses(facts: &Facts) -> impl Iterator<Item = (&MemberFacts, &crate::etcd_client::Status)> {
    facts
        .members
        .iter()
        .filter_map(|member| member.status.as_ref().map(|status| (member, status)))
}

fn published_flags(facts: &Facts) -> impl Iterator<Item = &BTreeMap<String, String>> {
    // With --config-file, the command line has no other flags.
    facts
        .members
        .iter()
        .filter_map(|member| member.flags.as_ref())
        .filter(|flags| !flags.contains_key("config-file"))
}

/// The lowest quota of any member.
fn smallest_quota(facts: &Facts) -> Option<u64> {
    facts
        .members
        .iter()
        .filter_map(|member| {
            let reported = member
                .status
                .as_ref()
                .map(|status| status.db_size_quota)
                .filter(|quota| *quota > 0);
            let samples = member.samples.as_ref();
            reported.or_else(|| {
                samples
                    .and_then(|s| s.sum("etcd_server_quota_backend_bytes"))
                    .map(|quota| quota as u64)
            })
        })
        .min()
}

/// The highest p99 of any member, with its number of observations.
fn worst(facts: &Facts, histogram: &str) -> Option<(f64, u64)> {
    facts
        .members
        .iter()
        .filter_map(|member| member.samples.as_ref()?.quantile(histogram, 0.99))
        .filter(|(_, count)| *count >= OBSERVATIONS_MIN)
        .max_by(|a, b| a.0.total_cmp(&b.0))
}

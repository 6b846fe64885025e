//! The preconditions of an adoption, in which the operator adds its own (new) members to a cluster of external (old)
//! members in order to take it over.
//!
//! Invariant: a check passes only on what was observed. One that could not be made is reported as unchecked.

use crate::ClusterView;
use crate::facts::capacity::SHORT_PERCENT;
use crate::facts::versions;
use crate::members::denied;
use crate::prelude::*;
use crate::vocabulary::reason::in_units;
use crate::vocabulary::spec::{Engine, MinorVersion};
use crate::vocabulary::state::{Member, PeerProblem, Route, Tokens};

const NO_RESPONSE: &str = "not all old members respond";

/// A precondition of an adoption.
#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    pub name: &'static str,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Passed,
    /// What is wrong, and the remedy. No member joins.
    Failed(String),
    /// Why it could not be checked. It does not stop the adoption.
    Unchecked(String),
}

/// What keeps the first member from joining.
pub(super) fn problems(view: &ClusterView<'_>) -> Vec<String> {
    let failed = all(view).into_iter().filter_map(|check| match check.outcome {
        Outcome::Failed(problem) => Some(problem),
        Outcome::Passed | Outcome::Unchecked(_) => None,
    });
    failed.collect()
}

/// Returns the outcome of every check that applies to this spec.
pub(super) fn all(view: &ClusterView<'_>) -> Vec<Check> {
    let old: Vec<&Member> = view.members().filter(|m| m.external_url.is_some()).collect();
    let check = |name, is_observed: bool, problem: Option<String>| Check {
        name,
        outcome: match problem {
            Some(problem) => Outcome::Failed(problem),
            None if is_observed => Outcome::Passed,
            None => Outcome::Unchecked(NO_RESPONSE.into()),
        },
    };
    let all_report = !old.is_empty() && old.iter().all(|m| m.report.is_some());
    // An old member's peer URL comes from the member list, so it is empty until that list has been read.
    let all_listed = !old.is_empty() && old.iter().all(|m| !m.peer_url.is_empty());

    let mut checks = vec![
        // A missing response is itself the failure here, so this check always counts as observed.
        check("old members respond", true, health(view, &old)),
        check("versions", all_report, versions(view, &old)),
        check("database size", all_report, size(view)),
        check("peer URLs", all_listed, peer_scheme(view, &old)),
    ];
    if old.iter().any(|m| m.may_have_v2_keys()) {
        checks.push(Check {
            name: "no v2 keys",
            outcome: v2_keys(&old),
        });
    }
    if view.spec.tls.peer.is_some() {
        checks.push(Check {
            name: "TLS between old and new members",
            outcome: peer_tls(&old, all_listed),
        });
    }
    if view.spec.passwords.is_some() {
        checks.push(Check {
            name: "token type",
            outcome: tokens(view, &old),
        });
    }
    if !view.state.services.is_empty() {
        checks.push(check("Services", true, services(view)));
    }
    // Without a quorum, the member list and the alarms may be stale.
    checks.push(check("no member is joining", view.quorate, learner(view)));
    checks.push(check("no alarm", view.quorate, alarms(view)));
    checks.push(Check {
        name: "verified backup",
        outcome: backup(view),
    });
    checks
}

fn joined(problems: impl Iterator<Item = String>) -> Option<String> {
    let problems: Vec<String> = problems.collect();
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Only members that respond can show that their cluster has no quorum.
fn health(view: &ClusterView<'_>, old: &[&Member]) -> Option<String> {
    if old.is_empty() {
        return Some(format!("no member was found: {}", view.state.problems.join("; ")));
    }
    if let Some(denied) = denied::reason(view) {
        return Some(denied.to_string());
    }
    let describe = |m: &&Member| match m.report {
        Some(_) => format!("{} is unhealthy ({})", m.name, m.health.message),
        None => format!("{} does not respond ({})", m.name, m.health.message),
    };
    let unhealthy = joined(old.iter().filter(|m| !m.healthy()).map(describe));
    if view.quorate {
        return unhealthy;
    }
    let unhealthy = unhealthy.unwrap_or_else(|| "no member confirms a read".into());
    let mut reports = old.iter().filter_map(|m| m.report.as_ref()).peekable();
    let is_leaderless = reports.peek().is_some() && reports.all(|report| report.leader.is_none());
    Some(if is_leaderless {
        format!("the old cluster has no quorum: repair it first ({unhealthy})")
    } else {
        format!("{unhealthy}: check bootstrap.adopt.endpoints and the network")
    })
}

fn versions(view: &ClusterView<'_>, old: &[&Member]) -> Option<String> {
    let minor = MinorVersion::parse;
    let reported: Vec<(&Member, &str)> = old
        .iter()
        .filter_map(|m| Some((*m, m.report.as_ref()?.version.as_str())))
        .collect();
    let (first, version) = reported.first()?;
    if let Some((other, different)) = reported.iter().find(|(_, other)| minor(other) != minor(version)) {
        return Some(format!(
            "{} runs {version} and {} runs {different}: finish the upgrade first",
            first.name, other.name
        ));
    }
    let joining = view.spec.program();
    match minor(version) {
        Some(old) if versions::can_join(&joining, old) => None,
        // Later versions of etcd accept the bundled server while the cluster version permits it.
        Some(old) if old > joining.minor_version() && joining.engine == Engine::Quorate => None,
        Some(old) if old > joining.minor_version() => Some(format!(
            "the old members run {version}: set spec.version to a version of that minor, and downgrade later"
        )),
        Some(_) | None => Some(format!(
            "the old members run {version}: upgrade them to 3.5 first, or add a version of their minor to \
             bootstrap.adopt.via"
        )),
    }
}

/// Why the database does not fit the new members. They receive the whole file, including its free space.
pub(super) fn size(view: &ClusterView<'_>) -> Option<String> {
    let size = view.reports().map(|report| report.db_bytes).max()?;
    let (quota, volume) = (view.spec.options.quota_bytes, view.spec.storage.size_bytes);
    // A larger database would raise NOSPACE soon, and for all members.
    if size > quota / 100 * u64::from(SHORT_PERCENT) {
        return Some(format!(
            "the database has {}, and a new member with a quota of {} would stop the writes of all members: raise \
             options.quotaBackendBytes (and storage.size), or compact and defragment the old members",
            in_units(size),
            in_units(quota)
        ));
    }
    // The spec's quota leaves room for one copy only with the spec's engine.
    let needed = size.saturating_mul(2);
    (view.spec.engine == Engine::Etcd && needed > volume).then(|| {
        format!(
            "the database has {}, and {} needs room for a copy: raise storage.size to at least {}",
            in_units(size),
            view.spec.program(),
            in_units(needed.saturating_add(1 << 20))
        )
    })
}

fn v2_keys(old: &[&Member]) -> Outcome {
    match old
        .iter()
        .filter_map(|m| m.v2_keys.as_ref())
        .max_by_key(|keys| keys.len())
    {
        None => Outcome::Unchecked("no old member serves /v2/keys".into()),
        Some(keys) if keys.is_empty() => Outcome::Passed,
        Some(keys) => Outcome::Failed(format!(
            "the old members have v2 keys ({}), which etcd 3.6 and later cannot serve: move their clients to the v3 \
             API, and delete them with DELETE /v2/keys/NAME?recursive=true",
            keys.join(", ")
        )),
    }
}

fn peer_scheme(view: &ClusterView<'_>, old: &[&Member]) -> Option<String> {
    let scheme = match view.spec.tls.peer {
        Some(_) => "https://",
        None => "http://",
    };
    let differs = |m: &&&Member| !m.peer_url.is_empty() && !m.peer_url.starts_with(scheme);
    joined(old.iter().filter(differs).map(|m| {
        format!(
            "{} has the peer URL {}, but the new members have {scheme}...: set tls.insecure accordingly",
            m.name, m.peer_url
        )
    }))
}

fn peer_tls(old: &[&Member], all_listed: bool) -> Outcome {
    let (mut rejected, mut unchecked) = (Vec::new(), None);
    for member in old {
        match &member.peer_problem {
            Some(PeerProblem::Rejected(why)) => rejected.push(format!("{}: {why}", member.name)),
            Some(PeerProblem::Unchecked(why)) => unchecked = Some(why.clone()),
            None => {}
        }
    }
    match (joined(rejected.into_iter()), unchecked) {
        (Some(problem), _) => Outcome::Failed(problem),
        (None, Some(why)) => Outcome::Unchecked(why),
        (None, None) if all_listed => Outcome::Passed,
        (None, None) => Outcome::Unchecked(NO_RESPONSE.into()),
    }
}

/// A login at a member with signed tokens has no random part, so upstream members with simple tokens store a guessable
/// one for it (etcd server/auth/simple_token.go, assign).
fn tokens(view: &ClusterView<'_>, old: &[&Member]) -> Outcome {
    let failed = |has: &str, remedy: &str| {
        Outcome::Failed(format!(
            "the old members issue {has}, and a mix of both types would let anyone guess tokens: {remedy}"
        ))
    };
    match (old.iter().find_map(|m| m.tokens), view.spec.signed_tokens().is_some()) {
        (Some(Tokens::Simple), true) => failed("simple tokens", "set auth.token.type to Simple"),
        (Some(Tokens::Signed), false) => failed(
            "JSON Web Tokens",
            "set auth.token.type to JWT, and auth.token.keySecretRef to their key",
        ),
        (Some(_), _) => Outcome::Passed,
        (None, _) => Outcome::Unchecked("no login with the root password has succeeded".into()),
    }
}

pub(super) fn services(view: &ClusterView<'_>) -> Option<String> {
    joined(view.state.services.iter().filter_map(|service| match &service.route {
        Route::Unusable(why) => Some(format!("bootstrap.adopt.services: Service {} {why}", service.name)),
        Route::OldMembers | Route::NewMembers => None,
    }))
}

fn learner(view: &ClusterView<'_>) -> Option<String> {
    let name = view.name_of(view.learners().next()?.id);
    Some(format!("{name} is a learner: promote or remove it first"))
}

fn alarms(view: &ClusterView<'_>) -> Option<String> {
    let alarms = view.alarms();
    let alarms = joined(alarms.map(|alarm| format!("alarm {:?} of {}", alarm.kind, view.name_of(alarm.member))))?;
    Some(format!("{alarms}: clear it first"))
}

fn backup(view: &ClusterView<'_>) -> Outcome {
    match (view.newest_backup(), view.spec.backups.is_empty()) {
        (Some(_), _) => Outcome::Passed,
        (None, true) => Outcome::Unchecked("this cluster has no EtcdBackup with a schedule".into()),
        (None, false) => {
            Outcome::Failed("waiting for the first verified backup of an EtcdBackup of this cluster".into())
        }
    }
}

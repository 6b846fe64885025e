//! Takes over an external cluster, or gives one away. Members of both sides form one cluster meanwhile.
//!
//! This module decides how many voters there should be, and which ones leave. The membership decider adds and removes them, one at a
//! time, as always: new members join as learners, and a leader is the last to leave.
//!
//! Invariants:
//! - Nothing joins before all checks have passed.
//! - External members are removed only once all of the operator's are healthy voters. The operator's members leave only if the external
//!   ones keep a quorum.
//! - While both sides are members, no recovery is started: the other side may still run.

use super::spec::Mode;
use std::time::Duration;

use super::journal::Journal;
use super::reason::Reason;
use super::spec::{Engine, Goal, Migration, MinorVersion};
use super::state::{ListedMember, Member};
use super::step::Step;
use super::view::ClusterView;
use super::{Next, program, safety};

/// The oldest version whose members the bundled server can join.
const OLDEST: MinorVersion = MinorVersion { major: 3, minor: 6 };

/// A precondition of an adoption.
#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    pub name: &'static str,
    /// What is wrong, and the remedy.
    pub problem: Option<String>,
}

/// The progress of a migration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MigrationStatus {
    /// `Adoption` or `Handover`.
    pub kind: String,
    /// `Checking`, `Joining`, `Joined`, `Replacing`, `Leaving` or `Left`.
    pub stage: String,
    /// What the stage means for users.
    pub message: String,
    pub checks: Vec<Check>,
    /// The steps to come.
    pub steps: Vec<String>,
    /// Of all these steps.
    pub expected_duration: Option<String>,
    /// What clients notice of them.
    pub notes: Vec<String>,
}

/// The migration, until it is finished.
pub(super) fn active<'a>(view: &'a ClusterView<'_>) -> Option<&'a Migration> {
    let Mode::Migrating(migration) = &view.spec.mode else {
        return None;
    };
    view.spec.has_external_members(&view.state.journal).then_some(migration)
}

/// A deleted cluster leaves before its processes are stopped.
fn goal(view: &ClusterView<'_>) -> Option<Goal> {
    let migration = active(view)?;
    Some(match view.spec.deleting {
        Some(_) => Goal::Leave,
        None => migration.goal,
    })
}

fn sides<'a>(view: &'a ClusterView<'_>) -> (Vec<&'a ListedMember>, Vec<&'a ListedMember>) {
    view.voters().partition(|listed| !view.is_external(listed))
}

/// Stops or prepares a migration before anything else is decided.
pub(super) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let goal = goal(view)?;
    let (own, external) = sides(view);
    let adopts = view.spec.adopts();
    if adopts && view.quorate && external.is_empty() && !own.is_empty() {
        journal.adopted = true;
        return None;
    }
    let has_members = view.state.members.iter().any(|m| m.external_url.is_none());
    if goal == Goal::Leave && !has_members {
        return Some(Next::Settled);
    }
    if view.spec.replicas == 0 && view.spec.deleting.is_none() {
        let reason = Reason::MigrationBlocked {
            problems: vec!["spec.replicas is 0: set the number of members".into()],
        };
        return Some(Next::Blocked { reason });
    }
    if goal == Goal::Leave {
        // Nobody would be left.
        let reason = Reason::MigrationBlocked {
            problems: vec!["no external member is a voter yet: let them join first".into()],
        };
        return (view.quorate && external.is_empty() && view.spec.deleting.is_none())
            .then_some(Next::Blocked { reason });
    }
    if !adopts || !own.is_empty() || view.learners().any(|listed| !view.is_external(listed)) {
        return None;
    }
    let problems: Vec<String> = checks(view).into_iter().filter_map(|check| check.problem).collect();
    (!problems.is_empty()).then_some(Next::Blocked {
        reason: Reason::MigrationBlocked { problems },
    })
}

/// Waits for a quorum. The members of the other side may run although they do not respond.
pub(super) fn wait_for_quorum(view: &ClusterView<'_>) -> Option<Next> {
    goal(view)?;
    let (_, external) = sides(view);
    if view.quorate || external.is_empty() {
        return None;
    }
    let is_down = |listed: &&ListedMember| !view.member_for(listed).is_some_and(Member::healthy);
    let missing: Vec<String> = view
        .voters()
        .filter(is_down)
        .map(|listed| view.name_of(listed.id))
        .collect();
    let reason = Reason::QuorumLost {
        alive: view.voters().count() - missing.len(),
        quorum: view.quorum(),
        missing,
    };
    Some(Next::Wait {
        reason,
        requeue_after: Duration::from_secs(1),
    })
}

/// Promotes an external learner, once it has caught up. Others can join only afterwards.
pub(super) fn external_learner(view: &ClusterView<'_>) -> Option<Next> {
    active(view)?;
    let listed = view.learners().find(|listed| view.is_external(listed))?;
    let name = view.name_of(listed.id);
    let member = view.member_for(listed);
    Some(
        match member.filter(|m| safety::reason_unsafe_to_promote(view, m).is_none()) {
            Some(member) => Next::Take {
                step: Step::Promote {
                    member: view.member_ref(member),
                },
                reason: Reason::LearnerReady { member: name },
            },
            None => Next::Wait {
                reason: Reason::LearnerElsewhere {
                    member: name,
                    version: program::data_version(view),
                },
                requeue_after: Duration::from_secs(1),
            },
        },
    )
}

/// How many voters there should be; `None` without a migration.
pub(super) fn desired_voters(view: &ClusterView<'_>) -> Option<usize> {
    let (own, external) = sides(view);
    let replicas = view.spec.replicas as usize;
    let is_healthy = |listed: &&&ListedMember| view.member_for(listed).is_some_and(Member::healthy);
    let complete = own.len() == replicas && own.iter().filter(is_healthy).count() == replicas;
    Some(match goal(view)? {
        Goal::Replace if complete => replicas,
        Goal::Join | Goal::Replace => replicas + external.len(),
        Goal::Leave => external.len(),
    })
}

/// The next voter to leave: an unhealthy one, else a follower, else the leader.
pub(super) fn next_to_leave<'a>(view: &'a ClusterView<'_>) -> Option<(&'a ListedMember, Reason)> {
    let (own, external) = sides(view);
    let (leaving, reason) = match goal(view)? {
        Goal::Join => return None,
        Goal::Replace => (external, Reason::Adopting),
        Goal::Leave => (own, Reason::HandingOver),
    };
    let rank = |listed: &&ListedMember| {
        let healthy = view.member_for(listed).is_some_and(Member::healthy);
        (healthy, view.leader == Some(listed.id), view.name_of(listed.id))
    };
    Some((leaving.into_iter().min_by_key(rank)?, reason))
}

/// Whether a voter will leave, so that it should not become the leader.
pub(super) fn leaves(view: &ClusterView<'_>, listed: &ListedMember) -> bool {
    match goal(view) {
        Some(Goal::Replace) => view.is_external(listed),
        Some(Goal::Leave) => !view.is_external(listed),
        Some(Goal::Join) | None => false,
    }
}

/// Whether members of a deleted cluster still have to leave the external ones.
pub(super) fn must_leave_first(view: &ClusterView<'_>) -> bool {
    let (own, external) = sides(view);
    goal(view) == Some(Goal::Leave) && !own.is_empty() && !external.is_empty()
}

/// The preconditions of an adoption.
fn checks(view: &ClusterView<'_>) -> Vec<Check> {
    let members: Vec<&Member> = view.state.members.iter().filter(|m| m.external_url.is_some()).collect();
    let all = |problem: &dyn Fn(&Member) -> Option<String>| {
        let problems: Vec<String> = members.iter().filter_map(|m| problem(m)).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    };
    let check = |name, problem| Check { name, problem };
    let unhealthy = all(&|m| (!m.healthy()).then(|| format!("{} does not respond ({})", m.name, m.health.message)));
    let quorum = (!view.quorate).then(|| match members.is_empty() {
        true => format!("no member was found: {}", view.state.problems.join("; ")),
        false => match (super::denied::reason(view), members.iter().find(|m| m.report.is_some())) {
            (Some(denied), _) => denied.to_string(),
            (None, Some(_)) => "the old cluster has no quorum: repair it first".to_owned(),
            (None, None) => format!(
                "no old member can be reached from here ({}): check bootstrap.adopt.endpoints and the network",
                all(&|m| Some(m.health.message.clone())).unwrap_or_default()
            ),
        },
    });
    let scheme = if view.spec.tls.peer.is_some() {
        "https://"
    } else {
        "http://"
    };
    let wrong_scheme = all(&|m| {
        let wrong = !m.peer_url.is_empty() && !m.peer_url.starts_with(scheme);
        wrong.then(|| {
            format!(
                "{} has the peer URL {}, but the new members have {scheme}...: set tls.insecure accordingly",
                m.name, m.peer_url
            )
        })
    });
    let learner = view.learners().next().map(|listed| {
        let name = view.name_of(listed.id);
        format!("{name} is a learner: promote or remove it first")
    });
    let alarms: Vec<String> = view
        .alarms()
        .map(|a| format!("alarm {:?} of {}", a.kind, view.name_of(a.member)))
        .collect();
    let alarms = (!alarms.is_empty()).then(|| format!("{}: clear it first", alarms.join(", ")));
    let policies = &view.spec.backups;
    let backup = (!policies.is_empty() && view.newest_backup().is_none())
        .then(|| "waiting for the first verified backup of an EtcdBackup of this cluster".to_owned());
    vec![
        check("old members respond", quorum.or(unhealthy)),
        check("versions", versions(view, &members)),
        check("peer URLs", wrong_scheme),
        check(
            "TLS between old and new members",
            all(&|m| m.peer_problem.as_ref().map(|problem| format!("{}: {problem}", m.name))),
        ),
        check("no member is joining", learner),
        check("no alarm", alarms),
        check("verified backup", backup),
    ]
}

fn versions(view: &ClusterView<'_>, members: &[&Member]) -> Option<String> {
    let minor = MinorVersion::parse;
    let reported: Vec<(&Member, &str)> = members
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
    match (view.spec.engine, view.spec.version.as_deref()) {
        (Engine::Quorate, _) if minor(version) < Some(OLDEST) => Some(format!(
            "the old members run {version}: upgrade them to {OLDEST} first, or set engine: etcd with their version"
        )),
        (Engine::Etcd, Some(wanted)) if minor(version) != minor(wanted) => Some(format!(
            "the old members run {version}: set spec.version to a version of that minor, and upgrade later"
        )),
        _ => None,
    }
}

/// The published progress; `None` without a migration, and once it is finished.
pub(super) fn status(view: &ClusterView<'_>, journal: &Journal) -> Option<MigrationStatus> {
    // It may have finished just now.
    let goal = goal(view).filter(|_| view.spec.has_external_members(journal))?;
    let (own, external) = sides(view);
    let has_members = view.state.members.iter().any(|m| m.external_url.is_none());
    let replicas = view.spec.replicas as usize;
    let adopts = view.spec.adopts();
    let leave = match adopts {
        true => "to undo the adoption, set bootstrap.adopt.goal to Leave",
        false => "kubectl quorate handover shows the next step",
    };
    let (stage, message) = match goal {
        Goal::Leave if own.is_empty() => (
            "Left",
            "the cluster belongs to the other members: delete this EtcdCluster".to_owned(),
        ),
        Goal::Leave => (
            "Leaving",
            format!("{} of the operator's members are still voters", own.len()),
        ),
        Goal::Join | Goal::Replace if !has_members && adopts => ("Checking", "nothing was changed yet".to_owned()),
        Goal::Join | Goal::Replace if own.len() < replicas => (
            "Joining",
            format!("{} of {replicas} new members are voters; {leave}", own.len()),
        ),
        Goal::Replace => ("Replacing", format!("{} old members are left; {leave}", external.len())),
        Goal::Join if adopts => (
            "Joined",
            format!(
                "the new members serve beside the {} old ones. Let all clients use the new endpoints, then set \
                 bootstrap.adopt.goal to Replace; {leave}",
                external.len()
            ),
        ),
        Goal::Join => (
            "Joined",
            format!("{} external members are voters; {leave}", external.len()),
        ),
    };
    Some(MigrationStatus {
        kind: if adopts { "Adoption" } else { "Handover" }.into(),
        stage: stage.into(),
        message,
        checks: if stage == "Checking" { checks(view) } else { Vec::new() },
        steps: Vec::new(),
        expected_duration: None,
        notes: Vec::new(),
    })
}

/// Removing a voter must leave more than a bare quorum of the side that stays, if it can.
pub(super) fn reason_unsafe_to_leave(view: &ClusterView<'_>, gone: &ListedMember) -> Option<Reason> {
    goal(view)?;
    let member = view.member_for(gone).filter(|m| m.healthy())?;
    safety::reason_unsafe_to_disrupt(view, member, Duration::ZERO)
        .filter(|reason| !matches!(reason, Reason::QuorumAtRisk { .. }))
}

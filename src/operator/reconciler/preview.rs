//! Previews the reconciliation of a cluster: all remaining steps with their reasons, restarts and possible data loss.

use super::access::AccessSync;
use super::certificates::Rotations;
use super::credentials::CredentialTracker;
use super::observe;
use super::runtime::{Error, Observer};
use crate::api::EtcdClusterSpec;
use crate::api::clients::ClusterClient;
use crate::api::status::ConditionType;
use crate::planner::forecast::{End, ExpectedStep, forecast};
use crate::planner::state::{ClusterState, Member, Process};
use crate::planner::{BackgroundTask, Reason, Step, backup, estimate, plan};
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterPlan {
    /// On Kubernetes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    pub phase: String,
    /// In the order in which they are taken.
    pub steps: Vec<PlannedStep>,
    /// Those of an adoption that follow once its goal is `Replace`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub once_replacing: Vec<PlannedStep>,
    /// The clients whose Secrets get another name or namespace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moved_secrets: Vec<String>,
    /// What clients and users notice.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    pub end: Ending,
    /// What it is blocked by or waiting for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
    pub restarts: Vec<String>,
    /// Data that may be lost.
    pub losses: Vec<String>,
    /// Tasks that disrupt no member.
    pub background: Vec<String>,
    /// What the platform lacks for the plan.
    pub problems: Vec<String>,
}

/// What follows the last step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Ending {
    Settled,
    Blocked,
    Waiting,
    /// The result of the last step decides.
    Open,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedStep {
    pub step: &'static str,
    pub text: String,
    pub reason: &'static str,
    pub because: String,
    /// An estimate, with the wait before the step.
    pub expected_seconds: u64,
}

/// The plan for the cluster of `observer`, from its current state to the desired one.
pub async fn preview(observer: &mut impl Observer) -> Result<ClusterPlan, Error> {
    // Boxed, because the commands that call this are deeply nested futures.
    let mut state = Box::pin(observe_and_confirm(observer)).await?;
    Box::pin(CredentialTracker::default().observe(observer, Rotations::default(), &AccessSync::default(), &mut state))
        .await;
    let (spec, now) = (observer.desired(), observer.now());
    let current = plan(&spec, &state, now);
    let forecast = forecast(&spec, &state, now);

    let mut restarts = Vec::new();
    let mut losses: Vec<String> = Vec::new();
    for ExpectedStep { step, reason, .. } in &forecast.steps {
        if let Step::RestartMember {
            member,
            in_place: false,
            ..
        } = step
        {
            restarts.push(member.name.clone());
        }
        let loss = match (step, reason) {
            (Step::Release { delete_data: true, .. }, _) => {
                "all data of this cluster, including retired volumes".to_owned()
            }
            (_, Reason::Recovering { loss_bound, .. }) => loss_bound.clone(),
            _ => continue,
        };
        if !losses.contains(&loss) {
            losses.push(loss);
        }
    }

    let (end, waiting_for) = match &forecast.end {
        End::Settled => (Ending::Settled, None),
        End::Blocked(reason) => (Ending::Blocked, Some(reason.to_string())),
        End::Waiting(reason) => (Ending::Waiting, Some(reason.to_string())),
        End::Open => (Ending::Open, None),
    };

    // The adoption of an existing cluster has further steps, which run only once the user sets its goal to `Replace`.
    let later = &forecast.once_replacing;
    let mut notes = match &current.status.migration {
        Some(_) => estimate::migration_notes(&spec, &state, !later.is_empty()),
        None => Vec::new(),
    };
    notes.extend(estimate::effects(forecast.steps.iter().chain(later)));

    let mut background: Vec<String> = current.background.iter().filter_map(describe).collect();
    if spec.deleting.is_none() {
        for policy in &spec.backups {
            let due = backup::plan(policy, &state.backups, spec.created, now);
            background.extend(
                due.create
                    .and_then(|request| describe(&BackgroundTask::Backup(request))),
            );
            background.extend(due.prune.iter().map(|name| format!("delete expired backup {name}")));
        }
    }

    // The planner sets these two conditions only when the user should know of them.
    let conditions = current.status.conditions.iter();
    let warnings = conditions.filter(|condition| {
        matches!(
            condition.kind,
            ConditionType::AuthenticationEnabled | ConditionType::VolumesProtected
        )
    });
    state
        .problems
        .extend(warnings.map(|condition| condition.message.clone()));

    Ok(ClusterPlan {
        namespace: None,
        name: spec.name.clone(),
        phase: current.status.phase.to_string(),
        once_replacing: later.iter().map(planned).collect(),
        moved_secrets: Vec::new(),
        notes,
        steps: forecast.steps.iter().map(planned).collect(),
        end,
        waiting_for,
        restarts,
        losses,
        background,
        problems: state.problems.clone(),
    })
}

/// Describes the clients whose Secrets an edit of a cluster in `namespace` moves.
pub fn moved_secrets(before: &EtcdClusterSpec, after: &EtcdClusterSpec, namespace: &str) -> Vec<String> {
    let place = |client: &ClusterClient| {
        let name = client.secret.name.as_ref().unwrap_or(&client.name);
        match client.secret.namespace.as_deref().filter(|other| *other != namespace) {
            Some(other) => format!("{other}/{name}"),
            None => name.clone(),
        }
    };
    let describe = |client: &ClusterClient| {
        let earlier = before.clients.iter().find(|earlier| earlier.name == client.name)?;
        let (name, from, to) = (&client.name, place(earlier), place(client));
        let keeps = if client.password.is_some() {
            ", with its password"
        } else {
            ""
        };
        (from != to).then(|| format!("the Secret of client {name} moves from {from} to {to}{keeps}"))
    };
    after.clients.iter().filter_map(describe).collect()
}

/// The forecast assumes that unhealthy members stay so. One late response on a new connection is no evidence for that,
/// and could be shown as a lost quorum, so such an observation is repeated.
async fn observe_and_confirm(observer: &mut impl Observer) -> Result<ClusterState, Error> {
    let state = observe(observer).await?;
    let is_doubtful = |member: &Member| matches!(member.process, Process::Running { .. }) && !member.healthy();
    if state.members.iter().any(is_doubtful) {
        return observe(observer).await;
    }
    Ok(state)
}

fn planned(expected: &ExpectedStep) -> PlannedStep {
    let ExpectedStep { step, reason, duration } = expected;
    PlannedStep {
        step: step.kind().name(),
        text: step.to_string(),
        reason: reason.name(),
        because: reason.to_string(),
        expected_seconds: duration.as_secs(),
    }
}

/// `None` for a task that changes nothing.
fn describe(task: &BackgroundTask) -> Option<String> {
    match task {
        BackgroundTask::Backup(backup::Request { policy, name, .. }) => {
            Some(format!("take backup {name} of policy {policy}"))
        }
        BackgroundTask::Compare { .. } => None,
        BackgroundTask::PurgeVolume { .. } => Some(super::describe_due(task)),
    }
}

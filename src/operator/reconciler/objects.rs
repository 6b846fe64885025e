//! Applies the objects that a plan wants ensured, and keeps the copy of the credentials.

use super::kept::{self, Credentials};
use super::prerequisites::SecretFailures;
use super::runtime::{Error, MemberRuntime, Observer};
use crate::planner::credentials::Keeping;
use crate::planner::{Ensure, Next, Plan, Step, Timestamp};
use std::collections::BTreeSet;
use std::time::Duration;

/// A copy for which a quota has no room is tried again after this long.
const QUOTA_PAUSE: Duration = Duration::from_secs(60);

/// The last failure to keep the credentials.
#[derive(Debug, Default)]
pub(super) struct KeepingProblem {
    pub message: Option<String>,
    retry_at: Timestamp,
}

pub(super) struct Applied {
    pub secrets: SecretFailures,
    /// The certificates, the login and etcd's users are up to date, and the plan's step leaves them so.
    pub has_credentials: bool,
    /// The certificates and etcd's users are up to date, so the withdrawals of access have been counted.
    pub has_withdrawals: bool,
}

pub(super) async fn apply<R: MemberRuntime>(
    runtime: &mut R,
    plan: &Plan,
    problem: &mut KeepingProblem,
    complaints: &mut BTreeSet<String>,
) -> Applied {
    let mut secrets = SecretFailures::default();
    let mut credentials = Credentials::Final;
    if let Some(keeping @ Keeping::TakeOver { .. }) = &plan.keeping {
        problem.message = None;
        credentials = runtime.keep_credentials(keeping).await.unwrap_or_else(|error| {
            let message = format!("cannot take over the credentials of an earlier cluster: {error}");
            problem.message = Some(message.clone());
            secrets.note_failed_take_over(message, &error);
            Credentials::Provisional
        });
    }

    let (mut has_failed, mut has_login) = (false, true);
    for ensure in &plan.ensure {
        let is_withheld = match ensure {
            Ensure::Certificates { .. } => kept::delays_certificates(&plan.effective),
            other => matches!(other, Ensure::Login(_) | Ensure::ClientSecrets(_)),
        };
        if is_withheld && credentials == Credentials::Provisional {
            continue;
        }
        if let Err(error) = runtime.ensure(ensure).await {
            complaints.insert(format!("cannot apply the {}: {error}", ensure.object()));
            secrets.note_failure(ensure, &error);
            has_failed |= matches!(ensure, Ensure::Certificates { .. } | Ensure::Access { .. });
            has_login &= !matches!(ensure, Ensure::Login(_));
        }
    }
    // After the credentials were written, and before a step can begin to revoke them.
    update_copy(runtime, plan, problem).await;

    // Without a quorum, a plan has no users to apply.
    let has_users = plan.effective.auth.is_none() || writes_users(plan);
    let revokes = matches!(&plan.next, Next::Take { step, .. } if matches!(step, Step::RevokeCredentials { .. }));
    let has_run = !plan.ensure.is_empty() && credentials == Credentials::Final;
    let has_withdrawals = has_run && has_users && !has_failed;
    Applied {
        secrets,
        has_credentials: has_withdrawals && has_login && !revokes,
        has_withdrawals,
    }
}

pub(super) fn writes_users(plan: &Plan) -> bool {
    plan.ensure.iter().any(|ensure| matches!(ensure, Ensure::Access { .. }))
}

/// Nothing waits for the copy, so a failure is only reported.
async fn update_copy<R: MemberRuntime>(runtime: &mut R, plan: &Plan, problem: &mut KeepingProblem) {
    let now = runtime.observer().now();
    let keeping = match &plan.keeping {
        None => {
            *problem = KeepingProblem::default();
            return;
        }
        Some(Keeping::TakeOver { .. }) => return,
        Some(Keeping::Update { .. }) if now < problem.retry_at => return,
        Some(keeping) => keeping,
    };
    let error = runtime.keep_credentials(keeping).await.err();
    if let Some(Error::QuotaExceeded(_)) = error {
        problem.retry_at = now.plus(QUOTA_PAUSE);
    }
    problem.message =
        error.map(|error| format!("cannot update the credentials that are kept beyond a deletion: {error}"));
}

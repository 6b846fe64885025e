//! The output of `--dry-run`, after a command has validated its request.

use super::{Format, table};
use crate::cli::backend::{Backend, KnownCluster};
use crate::system::environment::{Environment, SystemEnvironment};
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Outcome<'a> {
    cluster: &'a str,
    dry_run: bool,
    action: &'a str,
    notes: Vec<String>,
}

/// `action` completes the sentence "it would ...".
pub(super) async fn print(
    backend: &dyn Backend,
    known: &KnownCluster,
    action: &str,
    mut notes: Vec<String>,
    output: Format,
) -> anyhow::Result<()> {
    if backend.operator().await.is_stopped(SystemEnvironment.timestamp()) {
        notes.push("the operator is not running, so the request would wait for it".to_owned());
    }
    let blocked = known.status.plan.as_ref().and_then(|plan| plan.blocked_by.as_ref());
    notes.extend(blocked.map(|reason| format!("the operator is blocked at present: {reason}")));
    let unhealthy = known.status.members.iter().filter(|member| !member.is_healthy());
    notes.extend(unhealthy.map(|member| format!("{} is not healthy, so the request may have to wait", member.name)));
    let outcome = Outcome {
        cluster: &known.name,
        dry_run: true,
        action,
        notes,
    };
    table::print(&outcome, output, |_| {
        let notes = super::status::indented(&outcome.notes.join("\n"));
        format!(
            "{}: would {action} (dry run in {})\n{notes}",
            known.name,
            backend.name()
        )
    })
}

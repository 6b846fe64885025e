//! The timeline of a continuous backup on the page. Times are in milliseconds since the epoch.

use crate::api::EtcdBackup;
use crate::api::convert;
use crate::api::schedule::parse_rfc3339;
use crate::cli::describe::windows;
use crate::planner::Timestamp;
use crate::planner::backup::Phase;
use kube::ResourceExt;
use serde::Serialize;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TimelineData {
    policy: String,
    pub problem: Option<String>,
    /// All writes up to this time are archived.
    archived: Option<u64>,
    windows: Vec<Span>,
    gaps: Vec<Span>,
    snapshots: Vec<(u64, String)>,
    /// Start, writes and deletions of each step.
    steps: Vec<(u64, i64, i64)>,
    step: u64,
    deletions: Vec<Deletion>,
}

#[derive(Debug, Serialize)]
struct Span {
    from: u64,
    to: u64,
    text: String,
}

#[derive(Debug, Serialize)]
struct Deletion {
    at: u64,
    keys: i64,
    /// The prefix or the namespace.
    place: String,
    command: String,
}

/// Returns a timeline for each continuous policy. `undelete` is the start of the command for this cluster.
pub fn timelines(backups: &[EtcdBackup], undelete: &str, now: Timestamp) -> Vec<TimelineData> {
    let time = |text: &str| parse_rfc3339(text).unwrap_or_default().0;
    let timeline = |policy: &EtcdBackup| {
        let archive = policy.archive().cloned().unwrap_or_default();
        // The activity is a histogram of writes and deletions. A step is one of its time intervals.
        let activity = archive.activity.unwrap_or_default();
        let (start, step) = (
            time(&activity.from),
            activity.step_seconds.unsigned_abs().saturating_mul(1000),
        );
        let counts = activity.writes.iter().zip(&activity.deletions).zip(0_u64..);
        let completed = backups
            .iter()
            .filter_map(convert::run)
            .filter(|run| run.phase == Phase::Completed);

        // A `revisions_only` window cannot be restored by time, so it is not drawn as a time span.
        let windows = archive
            .windows
            .iter()
            .filter(|window| !window.revisions_only)
            .map(|window| Span {
                from: time(&window.from),
                to: time(&window.to),
                text: format!("revisions {} to {}", window.first_revision, window.last_revision),
            });
        let gaps = archive.gaps.iter().map(|gap| Span {
            from: time(&gap.from),
            to: time(&gap.to),
            text: gap.reason.clone(),
        });
        let deletions = archive.deletions.iter().rev().map(|deletion| Deletion {
            at: time(&deletion.time),
            keys: deletion.keys,
            place: deletion.namespace.as_ref().map_or_else(
                || format!("prefix {:?}", deletion.prefix),
                |name| format!("namespace {name}"),
            ),
            command: windows::undelete_command(undelete, deletion),
        });

        TimelineData {
            policy: policy.name_any(),
            problem: windows::problem(policy, now),
            archived: archive.time.as_deref().map(time),
            windows: windows.collect(),
            gaps: gaps.collect(),
            snapshots: completed.filter_map(|run| Some((run.completed?.0, run.name))).collect(),
            steps: counts
                .map(|((writes, deletions), index)| {
                    (start.saturating_add(index.saturating_mul(step)), *writes, *deletions)
                })
                .collect(),
            step,
            deletions: deletions.collect(),
        }
    };

    backups
        .iter()
        .filter(|policy| policy.spec.continuous.is_some())
        .map(timeline)
        .collect()
}

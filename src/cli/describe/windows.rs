//! Describes what the continuous backup of a policy can restore, for `status`, `doctor` and the status page.
//!
//! A revision is proven if a replay of the archive up to that revision had the same hash as a snapshot.

use crate::api::EtcdBackup;
use crate::api::continuous::{ArchiveDeletion, ArchiveWindow};
use crate::api::schedule::parse_rfc3339;
use crate::api::status::ConditionType;
use crate::planner::Timestamp;
use crate::planner::reason::rounded;
use crate::system::shell::quoted;
use std::time::Duration;

/// A status that is older than this is not evidence that the recorder works.
const STATUS_MAX_AGE: Duration = Duration::from_secs(120);
const LISTED_MAX: usize = 5;

/// Why the archive is not known to be current.
pub fn problem(policy: &EtcdBackup, now: Timestamp) -> Option<String> {
    let observed = policy
        .archive()
        .and_then(|archive| parse_rfc3339(archive.observed_at.as_ref()?));
    match (policy.condition(ConditionType::Archiving), observed) {
        (Some(condition), _) if !condition.is_true() => Some(condition.message.clone()),
        (Some(_), Some(observed)) if now.since(observed) <= STATUS_MAX_AGE => None,
        (_, Some(observed)) => Some(format!(
            "its state has been unknown since {}: check the operator",
            observed.exact()
        )),
        (_, None) => Some("the recorder has not reported yet".to_owned()),
    }
}

/// Describes the lag, and then the newest windows and gaps in the order of time. It leaves out the [`problem`].
pub fn lines(policy: &EtcdBackup) -> Vec<String> {
    let archive = policy.archive().cloned().unwrap_or_default();
    let lag = archive.lag_seconds.map(|lag| match lag.unsigned_abs() {
        // `rounded` would only say "less than a minute".
        seconds @ ..60 => format!("{seconds} s"),
        seconds => rounded(Duration::from_secs(seconds)),
    });
    let mut state = vec![match archive.revision.zip(lag) {
        Some((revision, lag)) => format!("archived up to revision {revision}, lag {lag}"),
        None => "no revision is known to be archived".to_owned(),
    }];
    state.extend(
        archive
            .proven_revision
            .map(|revision| format!("proven up to revision {revision}")),
    );

    let windows = joined(&archive.windows).into_iter().map(|window| {
        let (from, to, first, last) = (&window.from, &window.to, window.first_revision, window.last_revision);
        let pauses = if window.revisions_only {
            "; where the recorder paused, only by revision"
        } else {
            ""
        };
        (
            parse_rfc3339(from),
            format!("restorable: {from} to {to} (revisions {first} to {last}{pauses})"),
        )
    });
    let gaps = archive.gaps.iter().map(|gap| {
        (
            parse_rfc3339(&gap.from),
            format!("gap: {} to {} ({})", gap.from, gap.to, gap.reason),
        )
    });

    let mut spans: Vec<_> = windows.chain(gaps).collect();
    spans.sort_by_key(|(from, _)| *from);
    let omitted = spans.len().saturating_sub(LISTED_MAX);
    if omitted > 0 {
        spans.splice(
            ..omitted,
            [(
                None,
                format!("{omitted} earlier windows and gaps are not shown; `status -o yaml` lists them"),
            )],
        );
    }

    [state.join("; ")]
        .into_iter()
        .chain(spans.into_iter().map(|(_, line)| line))
        .collect()
}

/// Joins the windows that only pauses of the recorder separate. The result is `revisions_only` if a part is.
fn joined(windows: &[ArchiveWindow]) -> Vec<ArchiveWindow> {
    let mut joined: Vec<ArchiveWindow> = Vec::new();
    for window in windows {
        match joined.last_mut() {
            Some(last)
                if last.timeline == window.timeline
                    && last.to == window.from
                    && last.last_revision >= window.first_revision =>
            {
                last.to.clone_from(&window.to);
                last.last_revision = window.last_revision;
                last.revisions_only |= window.revisions_only;
            }
            _ => joined.push(window.clone()),
        }
    }
    joined
}

/// The command that undoes a deletion. `command` is its start, which selects the cluster.
pub fn undelete_command(command: &str, deletion: &ArchiveDeletion) -> String {
    let keys = match &deletion.namespace {
        Some(namespace) => format!("--kube-namespace={}", quoted(namespace)),
        None => format!("--prefix={}", quoted(&deletion.prefix)),
    };
    let at = deletion.revision_before.map(|revision| format!(" --at {revision}"));
    format!("{command} {keys}{}", at.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_do_not_split_a_window() {
        let window = |(from, to): (i64, i64)| ArchiveWindow {
            from: from.to_string(),
            to: to.to_string(),
            first_revision: from,
            last_revision: to,
            revisions_only: from == 2,
            ..ArchiveWindow::default()
        };
        let found = joined(&[(1, 2), (2, 3), (3, 4), (6, 7)].map(window));
        let found = found
            .iter()
            .map(|window| (window.first_revision, window.last_revision, window.revisions_only));
        assert!(found.eq([(1, 4, true), (6, 7, false)]));
    }

    #[test]
    fn key_stays_one_word_in_a_shell() {
        let prefix = "/it's; $(echo x) `y`/";
        let script = format!("printf %s {}", quoted(prefix));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(output.stdout, prefix.as_bytes());
    }
}

//! Conversion of the fields of a continuous backup.

use crate::EtcdBackup;
use crate::continuous::{ArchiveWindow, RestoreTarget, TARGET_MESSAGE};
use crate::schedule::parse_rfc3339;
use planner::ClusterId;
use planner::continuous::{Continuous, Target, Window};
use std::time::Duration;

/// The default of `retention.maxAge` for the archive. A deletion before a weekend can still be undone after it.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

pub fn continuous(policy: &EtcdBackup) -> Option<Continuous> {
    policy.spec.continuous.as_ref()?;
    let max_age = policy
        .spec
        .retention
        .as_ref()
        .and_then(|retention| retention.max_age.as_ref());
    let status = policy.archive();
    Some(Continuous {
        retention: max_age.and_then(|age| age.with_days().ok()).unwrap_or(RETENTION),
        windows: status
            .iter()
            .flat_map(|status| &status.windows)
            .filter_map(window)
            .collect(),
        recorded: status.and_then(|status| Some((status.revision?, parse_rfc3339(status.time.as_ref()?)?))),
    })
}

fn window(status: &ArchiveWindow) -> Option<Window> {
    Some(Window {
        cluster_id: ClusterId::parse(status.timeline.split('-').next()?),
        timeline: status.timeline.clone(),
        first: status.first_revision,
        last: status.last_revision,
        from: parse_rfc3339(&status.from)?,
        to: parse_rfc3339(&status.to)?,
        is_timed: !status.revisions_only,
        base: status.base.clone(),
    })
}

impl From<&Window> for ArchiveWindow {
    fn from(window: &Window) -> ArchiveWindow {
        ArchiveWindow {
            from: window.from.exact(),
            to: window.to.exact(),
            first_revision: window.first,
            last_revision: window.last,
            revisions_only: !window.is_timed,
            timeline: window.timeline.clone(),
            base: window.base.clone(),
        }
    }
}

pub fn restore_target(target: &RestoreTarget) -> Result<Target, String> {
    match (&target.time, target.revision) {
        (Some(time), None) => parse_rfc3339(time)
            .map(Target::Time)
            .ok_or_else(|| format!("time {time:?} is not in RFC 3339 with a time zone: use e.g. 2026-03-01T14:30:00Z")),
        (None, Some(revision @ 1..)) => Ok(Target::Revision(revision)),
        (None, Some(_)) => Err("revision must be at least 1".to_owned()),
        _ => Err(TARGET_MESSAGE.to_owned()),
    }
}

/// The value of the policy's annotation [`crate::keys::VERIFY_INTERVAL`], if it has one.
pub fn verify_interval(policy: &EtcdBackup) -> Result<Option<std::time::Duration>, String> {
    let key = crate::keys::VERIFY_INTERVAL;
    let parse = |text: &str| match crate::quantity::Duration::from(text).with_days() {
        Ok(interval) if interval.as_secs() >= 3600 => Ok(interval),
        _ => Err(format!(
            "the annotation {key} is ignored: set it to 1h or more, such as 7d"
        )),
    };
    policy.annotation(key).map(parse).transpose()
}

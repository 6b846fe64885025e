//! Finds the policy whose archive has a time or a revision, by the windows in the status. The catalog then chooses the snapshot.

use crate::api::continuous::ARCHIVING;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::{Phase, Run};
use crate::planner::continuous::{self, Target, Window};
use anyhow::{Context, bail};

/// The name of the policy, and the target.
pub(super) fn find(objects: &[EtcdBackup], target: Target) -> anyhow::Result<(String, Target)> {
    let (mut windows, mut open): (Vec<Window>, Option<Window>) = (Vec::new(), None);
    for (policy, archive) in objects
        .iter()
        .filter_map(|policy| Some((policy, convert::continuous(policy)?)))
    {
        let is_recording = policy.condition(ARCHIVING).is_some_and(|condition| condition.is_true());
        open = archive.windows.last().filter(|_| is_recording).cloned().or(open);
        windows.extend(archive.windows);
    }
    windows.sort_by_key(|window| window.to);
    let Some(newest) = windows.last() else {
        bail!(
            "--at needs a continuous backup with a window in its status: set `continuous: {{}}` in an EtcdBackup with a schedule"
        );
    };
    let target = if target == Target::Latest {
        Target::Revision(newest.last)
    } else {
        target
    };
    // The status is seconds behind a recorder that works. The restore itself checks the target.
    let is_ahead = |window: &&Window| match target {
        Target::Time(time) => time > window.to,
        _ => matches!(target, Target::Revision(revision) if revision > window.last),
    };
    let window = windows
        .iter()
        .rfind(|window| window.contains(target))
        .or(open.as_ref().filter(is_ahead));
    let window = window.with_context(|| format!("--at: {}", continuous::refusal(&windows, target)))?;
    let is_its_policy =
        |policy: &&EtcdBackup| convert::continuous(policy).is_some_and(|archive| archive.windows.contains(window));
    let policy = objects
        .iter()
        .find(is_its_policy)
        .and_then(|policy| policy.metadata.name.clone());
    Ok((policy.context("the policy of that window is gone")?, target))
}

/// The newest usable backup that precedes the target in its window. The catalog chooses another one if this one cannot be read.
pub(super) fn expected_base<'a>(window: &Window, target: Target, runs: &'a [Run]) -> Option<&'a Run> {
    let precedes = |run: &Run| match target {
        Target::Revision(revision) => run.stored.revision <= revision,
        Target::Time(time) => run.completed.is_some_and(|completed| completed <= time),
        Target::Latest | Target::AtLeast(_) => true,
    };
    let is_inside = |run: &Run| (window.first..=window.last).contains(&run.stored.revision);
    runs.iter()
        .filter(|run| run.phase == Phase::Completed && run.stored.cluster_id == window.cluster_id)
        .filter(|run| run.name == window.base || (is_inside(run) && precedes(run)))
        .max_by_key(|run| (run.stored.revision, run.completed))
}

/// The last revision that the archive adds to a backup.
pub(super) fn latest(objects: &[EtcdBackup], run: &Run) -> Option<Target> {
    let archives = objects.iter().filter_map(convert::continuous);
    let last = archives.filter_map(|archive| Some(archive.end_from(run)?.last)).max()?;
    (last > run.stored.revision).then_some(Target::Revision(last))
}

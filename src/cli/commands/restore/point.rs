//! Finds the policy whose archive has a time or a revision, by the windows in the status. The catalog then chooses the snapshot.

use crate::api::continuous::ARCHIVING;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::{Phase, Run};
use crate::planner::continuous::{self, Target, Window};
use anyhow::{Context, bail};
use kube::ResourceExt;
use std::cmp::Reverse;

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

/// The usable backups in the policy's store that precede the target in its window, newest first, as the catalog tries them.
pub(super) fn bases<'a>(
    policy: &EtcdBackup,
    window: &Window,
    target: Target,
    runs: &[Run],
    objects: &'a [EtcdBackup],
) -> Vec<&'a EtcdBackup> {
    let precedes = |run: &Run| match target {
        Target::Revision(revision) => run.stored.revision <= revision,
        Target::Time(time) => run.completed.is_some_and(|completed| completed <= time),
        Target::Latest | Target::AtLeast(_) => true,
    };
    let is_inside = |run: &Run| (window.first..=window.last).contains(&run.stored.revision);
    let mut found: Vec<&Run> = runs
        .iter()
        .filter(|run| run.phase == Phase::Completed && run.stored.cluster_id == window.cluster_id)
        .filter(|run| run.name == window.base || (is_inside(run) && precedes(run)))
        .collect();
    found.sort_by_key(|run| Reverse((run.stored.revision, run.completed)));
    found
        .into_iter()
        .filter_map(|run| objects.iter().find(|object| object.name_any() == run.name))
        .filter(|object| object.name_any() == window.base || object.spec.destination == policy.spec.destination)
        .collect()
}

/// The last revision that the archive adds to a backup.
pub(super) fn latest(objects: &[EtcdBackup], run: &Run) -> Option<Target> {
    let archives = objects.iter().filter_map(convert::continuous);
    let last = archives.filter_map(|archive| Some(archive.end_from(run)?.last)).max()?;
    (last > run.stored.revision).then_some(Target::Revision(last))
}

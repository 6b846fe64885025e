//! Finds the policy whose archive has a time or a revision, by the windows in the status. The catalog then chooses the snapshot.

use crate::api::continuous::ARCHIVING;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::Run;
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

/// The last revision that the archive adds to a backup.
pub(super) fn latest(objects: &[EtcdBackup], run: &Run) -> Option<Target> {
    let archives = objects.iter().filter_map(convert::continuous);
    let last = archives.filter_map(|archive| Some(archive.end_from(run)?.last)).max()?;
    (last > run.stored.revision).then_some(Target::Revision(last))
}

//! Summarizes the backups of a cluster, of which there may be thousands.

use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::quantity::format_bytes;
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::api::summary::BackupView;
use crate::planner::Timestamp;
use std::cmp::Reverse;

/// Up to this many backups are all shown.
const COMPLETE_MAX: usize = 10;
/// Of more, the newest are shown, and some earlier ones that have not completed or are unusable.
const NEWEST: usize = 5;
const TROUBLED_MAX: usize = 3;

fn completed(backup: &EtcdBackup) -> Option<Timestamp> {
    parse_rfc3339(backup.status.as_ref()?.completed_at.as_ref()?)
}

fn is_single(backup: &&EtcdBackup) -> bool {
    backup.spec.schedule.is_none()
}

/// The policies, and then the backups that people need to see, oldest first. Few objects keep their order.
pub fn selection(objects: &[EtcdBackup]) -> Vec<&EtcdBackup> {
    let (mut singles, policies): (Vec<_>, Vec<_>) = objects.iter().partition(is_single);
    if singles.len() <= COMPLETE_MAX {
        return objects.iter().collect();
    }
    singles.sort_by_cached_key(|backup| Reverse(completed(backup).or_else(|| backup.created())));
    let earlier = singles.split_off(NEWEST).into_iter();
    singles.extend((earlier.filter(|backup| backup.phase() != BackupPhase::Completed)).take(TROUBLED_MAX));
    policies.into_iter().chain(singles.into_iter().rev()).collect()
}

/// The number, the size and the times of the completed backups, and the number of those with a problem.
pub fn range(objects: &[EtcdBackup]) -> String {
    let with = |phase| {
        objects
            .iter()
            .filter(is_single)
            .filter(move |backup| backup.phase() == phase)
    };
    let sizes = with(BackupPhase::Completed).filter_map(|backup| Some(backup.artifact()?.size_bytes.unsigned_abs()));
    let (count, size) = (with(BackupPhase::Completed).count(), sizes.fold(0, u64::saturating_add));
    let mut text = format!("{count} completed backups of {}", format_bytes(size));

    let times = || with(BackupPhase::Completed).filter_map(completed);
    if let Some((first, last)) = times().min().zip(times().max()) {
        text += &format!(" from {} to {}", rfc3339(first), rfc3339(last));
    }
    for (phase, word) in [(BackupPhase::Unusable, "unusable"), (BackupPhase::Failed, "failed")] {
        let count = with(phase).count();
        text.extend((count > 0).then(|| format!(", {count} {word}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_has_the_newest_backups_and_an_old_unusable_one() {
        let backup = |number: u64| {
            let mut object = EtcdBackup::new(&number.to_string(), serde_yaml::from_str("destination: {}").unwrap());
            let phase = if number == 7 { "Unusable" } else { "Completed" };
            let status = format!(
                "{{phase: {phase}, completedAt: '{}', artifact: {{uri: u, sizeBytes: 1048576, checksum: c, revision: 1}}}}",
                rfc3339(Timestamp::from_seconds(number * 60))
            );
            object.status = serde_yaml::from_str(&status).unwrap();
            object
        };
        let objects = Vec::from_iter((0..=100).rev().map(backup));
        let names = Vec::from_iter(selection(&objects).into_iter().map(|object| object.backup_name()));
        assert_eq!(names, ["7", "96", "97", "98", "99", "100"]);
        assert_eq!(
            range(&objects),
            "100 completed backups of 100 MiB from 1970-01-01T00:00:00Z to 1970-01-01T01:40:00Z, 1 unusable"
        );
        assert_eq!(selection(&objects[..COMPLETE_MAX]).len(), COMPLETE_MAX);
    }
}

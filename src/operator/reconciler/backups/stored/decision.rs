//! Decides when a group of stored backups is checked, and which of them are read or removed. Pure.
//!
//! Invariants:
//! 1. Every check looks for every usable backup and its encryption key, and reads the one that a restore would take.
//! 2. Every backup is read in its turn: the sample starts with those that were checked longest ago.

use crate::api::etcd_backup::{BackupPhase, EXPIRED, KEPT};
use crate::api::status::ConditionReason;
use crate::api::summary::Summary;
use crate::backup::jobs::batch::{Action, Batch, Item};
use crate::operator::reconciler::backups::RESYNC;
use crate::operator::reconciler::backups::lifecycle::{CHECK_INTERVAL, RECHECK_INTERVAL, backoff};
use crate::planner::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// One check reads this many usable backups besides the newest, and this many that are unusable or unchecked.
const SAMPLE_MAX: usize = 100;
const DOUBTFUL_MAX: usize = 20;
/// Each of these two lists ends once it has this size.
const SAMPLE_BYTES: u64 = 4 << 30;
/// A backup that was checked within this time is not read for the sample.
const SAMPLE_PAUSE: Duration = Duration::from_secs(12 * 3600);

const REMOVALS_MAX: usize = 500;
/// Expired backups wait for each other, while they are fewer than one in this many, and fewer than the group has got
/// within [`REMOVAL_DELAY`].
const REMOVAL_SHARE: usize = 50;
const REMOVAL_DELAY: Duration = Duration::from_secs(6 * 3600);

pub(super) struct Group<'a> {
    pub members: Vec<&'a Summary>,
    /// Its policy is suspended.
    pub is_suspended: bool,
}

pub(super) fn item(member: &Summary, action: Action) -> Item {
    Item {
        action,
        key: member.key(),
        key_id: member.series.key_id.clone(),
        fingerprint: (action != Action::Find).then(|| member.fingerprint()),
        bytes: if action == Action::Read { member.size_bytes } else { 0 },
        is_unusable: member.phase == BackupPhase::Unusable,
    }
}

/// Whether finding it and its key is enough to call it usable. Other defects end only when it is read.
pub(super) fn needs_no_read(defect: Option<&str>) -> bool {
    defect.is_none_or(|defect| defect == ConditionReason::KeyMissing.name())
}

fn checked(member: &Summary) -> Timestamp {
    member.checked.or(member.completed).unwrap_or_default()
}

impl<'a> Group<'a> {
    fn remaining(&self) -> impl Iterator<Item = &'a Summary> + Clone {
        let remains = |member: &&Summary| !member.rare().is_expired && !member.rare().is_deleted;
        self.members.iter().copied().filter(remains)
    }

    /// The first backup of a check.
    pub fn newest(&self) -> Option<&'a Summary> {
        self.remaining().max_by_key(|member| member.completed)
    }

    /// `key_version` is the current version of the encryption Secret.
    pub fn next_check(&self, key_version: &str, now: Timestamp) -> Timestamp {
        let checks = self.members.iter().filter_map(|member| member.rare().check_of_all);
        let last = checks.filter(|(at, _)| *at <= now).max();
        let since = last.map(|(at, _)| at).unwrap_or_default();

        // The last check stands for the other backups, whose status it has not changed.
        let recent = self.remaining().filter(|member| checked(member) >= since);
        let due = recent.map(|member| match checked(member) {
            at if at <= now && member.series.key_version != key_version => Timestamp::default(),
            at if at > since && member.rare().is_unchecked => at.plus(RECHECK_INTERVAL),
            at => at.plus(CHECK_INTERVAL),
        });
        due.chain(last.map(|(_, next)| next)).min().unwrap_or_default()
    }

    pub fn check(&self, now: Timestamp) -> Batch {
        // A restore takes the highest revision of the current cluster id. If a clock was wrong, that id is not the
        // newest backup's, but that of the highest revision of all.
        let newest = self.newest();
        let usable = (self.remaining()).filter(|one| one.phase == BackupPhase::Completed && one.verified.is_some());
        let position = |member: &&Summary| (member.revision, member.completed);
        let current_id = newest.map(|newest| newest.series.cluster_id);
        let current = usable.clone().filter(|one| Some(one.series.cluster_id) == current_id);
        let mut names = BTreeSet::new();
        let first = [newest, current.max_by_key(position), usable.max_by_key(position)];
        let first = Vec::from_iter(first.into_iter().flatten().filter(|one| names.insert(&one.name)));

        let mut others = Vec::from_iter(self.remaining().filter(|member| !names.contains(&member.name)));
        others.retain(|member| member.rare().is_unchecked || now.since(checked(member)) >= SAMPLE_PAUSE);
        others.sort_by_key(|member| checked(member));
        let (doubtful, good): (Vec<_>, Vec<_>) =
            (others.into_iter()).partition(|one| one.rare().is_unchecked || one.phase == BackupPhase::Unusable);

        let read = |member| item(member, Action::Read);
        let findable = self
            .remaining()
            .filter(|one| needs_no_read(one.rare().defect.as_deref()));
        let mut items = Vec::from_iter(first.into_iter().map(read));
        items.extend(findable.map(|member| item(member, Action::Find)));
        items.extend(sample(doubtful, DOUBTFUL_MAX).chain(sample(good, SAMPLE_MAX)).map(read));
        Batch { items }
    }

    /// Expired backups stay while the policy is suspended. A user's own deletion does not wait.
    fn is_kept(&self, member: &Summary) -> bool {
        self.is_suspended && member.rare().is_expired && !member.rare().is_deleted
    }

    /// The backups whose status must say why they are still there, or must no longer say so. `is_waiting` unless a
    /// removal is due.
    pub fn changed_notices(&self, is_waiting: bool) -> impl Iterator<Item = (&'a Summary, Option<&'static str>)> {
        self.members.iter().copied().filter_map(move |member| {
            let notice = match member.rare() {
                _ if self.is_kept(member) => Some(KEPT),
                rare if !rare.is_expired => None,
                // A defect, or the cause of a failed removal, says more.
                rare if is_waiting && rare.failed_at.is_none() && rare.defect.is_none() => Some(EXPIRED),
                rare => rare.notice,
            };
            (notice != member.rare().notice).then_some((member, notice))
        })
    }

    fn to_remove(&self) -> impl Iterator<Item = &'a Summary> {
        let all = self.members.iter().copied();
        all.filter(|member| member.awaits_removal() && !self.is_kept(member))
    }

    /// Whether the batch would remove a backup that is no longer due for removal, or whose object is gone.
    pub fn keeps_any(&self, batch: &Batch) -> bool {
        let due = BTreeSet::from_iter(self.to_remove().map(Summary::key));
        (batch.items.iter()).any(|item| item.action == Action::Remove && !due.contains(&item.key))
    }

    /// The backups to remove now, of which there is at least one, or else the time until that may change.
    pub fn removal(&self, now: Timestamp) -> Result<Vec<&'a Summary>, Duration> {
        let waiting = Vec::from_iter(self.to_remove());

        // Failures mostly have one cause, so they are retried together, after the pause of the last one.
        let own_retry = |member: &Summary| {
            let pause = backoff(i32::try_from(member.rare().failures).unwrap_or(i32::MAX));
            member.rare().failed_at.map(|at| at.plus(pause))
        };
        let has_failed = |member: &Summary| member.rare().failed_at > member.rare().locked_until;
        let failed = waiting.iter().copied().filter(|member| has_failed(member));
        let shared_retry = failed.max_by_key(|member| member.rare().failed_at).and_then(own_retry);
        let ready_at = |member: &Summary| {
            let at = own_retry(member).max(member.rare().locked_until);
            (if has_failed(member) { shared_retry } else { at }).unwrap_or_default()
        };

        let (mut ready, later): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|member| ready_at(member) <= now);
        let recent = self.remaining().filter(|member| member.scheduled <= now);
        let recent = recent.filter(|member| now.since(member.scheduled) < REMOVAL_DELAY);
        let enough = (self.remaining().count() / REMOVAL_SHARE).min(recent.count()).max(1);
        if ready.len() < enough
            && !ready
                .iter()
                .any(|member| member.rare().is_deleted || has_failed(member))
        {
            let next = later.into_iter().map(ready_at).min();
            return Err(next.map_or(RESYNC, |at| at.since(now)));
        }

        // Those that keep failing must not take the places of the others.
        ready.sort_by_key(|member| (member.rare().failed_at, member.scheduled));
        ready.truncate(REMOVALS_MAX);
        Ok(ready)
    }
}

fn sample(candidates: Vec<&Summary>, count_max: usize) -> impl Iterator<Item = &Summary> {
    let mut bytes = 0_u64;
    candidates.into_iter().take(count_max).take_while(move |member| {
        let has_room = bytes < SAMPLE_BYTES;
        bytes = bytes.saturating_add(member.size_bytes);
        has_room
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::etcd_backup::{ALL_CHECKED_AT, CHECKED_AT, NEXT_CHECK_AT, PRUNE};
    use crate::api::schedule::rfc3339;
    use crate::api::summary::Summarizer;
    use crate::api::{EtcdBackup, convert};
    use crate::backup::jobs::run::Outcome;
    use crate::operator::reconciler::backups::{Attempt, Purpose, lifecycle};
    use serde_json::json;

    const HOUR: u64 = 3_600_000;

    /// Hourly backups, the last of them at the hour `count`.
    fn hourly(count: u64) -> Vec<EtcdBackup> {
        let spec = "{clusterRef: {name: db}, schedule: '@hourly', destination: {s3: {bucket: abc}}}";
        let policy = EtcdBackup::new("p", serde_yaml::from_str(spec).unwrap());
        let backup = |hour| {
            let (name, time) = (format!("p-{hour}"), rfc3339(Timestamp(hour * HOUR)));
            let status = json!({
                "phase": "Completed", "completedAt": time,
                "verified": {"time": time, "hash": "1", "revision": hour, "keys": 1},
                "artifact": {"uri": "u", "sizeBytes": 1, "checksum": "c", "revision": hour, "store": {"key": name}},
            });
            EtcdBackup {
                status: serde_json::from_value(status).unwrap(),
                ..convert::child(&policy, &name, Timestamp(hour * HOUR))
            }
        };
        (1..=count).map(backup).collect()
    }

    fn ask<T>(objects: &[EtcdBackup], is_suspended: bool, question: impl FnOnce(&Group<'_>) -> T) -> T {
        let summarizer = Summarizer::default();
        let summaries = Vec::from_iter(objects.iter().map(|object| summarizer.summary(object).unwrap()));
        let members = summaries.iter().collect();
        question(&Group { members, is_suspended })
    }

    fn set(object: &mut EtcdBackup, entry: &str, time: Timestamp) {
        let artifact = object.status.as_mut().unwrap().artifact.as_mut().unwrap();
        artifact.store.insert(entry.to_owned(), rfc3339(time));
    }

    fn record(object: &mut EtcdBackup, purpose: Purpose, outcome: &Outcome, now: Timestamp) {
        let attempt = Attempt::new(purpose, object.status.as_ref().unwrap().failures + 1, String::new());
        object.status = Some(lifecycle::record(object, &attempt, outcome, now).0);
    }

    fn expire(objects: &mut [EtcdBackup]) {
        for object in objects {
            let annotations = object.metadata.annotations.as_mut().unwrap();
            annotations.insert(PRUNE.to_owned(), "true".to_owned());
        }
    }

    fn keys(batch: &Batch, action: Action) -> Vec<String> {
        let items = batch.items.iter().filter(|item| item.action == action);
        items.map(|item| item.key.clone()).collect()
    }

    fn removed(objects: &[EtcdBackup], is_suspended: bool, now: Timestamp) -> Result<usize, Duration> {
        ask(objects, is_suspended, |group| group.removal(now).map(|due| due.len()))
    }

    #[test]
    fn daily_checks_find_all_and_read_each_in_its_turn() {
        let (mut objects, mut read) = (hourly(720), BTreeSet::new());
        for day in 31..39 {
            let now = Timestamp(day * 24 * HOUR);
            let (due, batch) = ask(&objects, false, |group| (group.next_check("", now), group.check(now)));
            assert!(due <= now);
            assert_eq!(
                (batch.items[0].key.as_str(), keys(&batch, Action::Find).len()),
                ("p-720", 720)
            );
            for key in keys(&batch, Action::Read) {
                set(&mut objects[key[2..].parse::<usize>().unwrap() - 1], CHECKED_AT, now);
                read.insert(key);
            }
            set(&mut objects[719], ALL_CHECKED_AT, now);
            set(&mut objects[719], NEXT_CHECK_AT, now.plus(CHECK_INTERVAL));

            let due = ask(&objects, false, |group| {
                ["", "v2"].map(|key| group.next_check(key, now))
            });
            assert_eq!(due, [now.plus(CHECK_INTERVAL), Timestamp::default()]);
            assert_eq!(read.len() == 720, day == 38);
        }
    }

    #[test]
    fn backup_that_a_restore_would_take_is_read_whatever_its_size_and_time() {
        let (mut objects, now) = (hourly(5), Timestamp(48 * HOUR));
        for (object, revision) in objects.iter_mut().zip([1, 2, 9, 4, 10]) {
            let artifact = object.status.as_mut().unwrap().artifact.as_mut().unwrap();
            (artifact.revision, artifact.size_bytes) = (revision, 8 << 30);
        }
        let damaged = Outcome {
            defect: Some("Damaged".to_owned()),
            ..Outcome::failure("why", true)
        };
        record(&mut objects[4], Purpose::Check, &damaged, now);

        let batch = ask(&objects, false, |group| group.check(now));
        assert_eq!(keys(&batch, Action::Read), ["p-5", "p-3", "p-1"]);
        assert_eq!(keys(&batch, Action::Find), ["p-1", "p-2", "p-3", "p-4"]);
    }

    #[test]
    fn expired_backups_wait_for_each_other_only_in_a_large_and_active_group() {
        let now = Timestamp(720 * HOUR);
        let mut objects = hourly(720);
        expire(&mut objects[..5]);
        assert_eq!(removed(&objects, false, now), Err(RESYNC));
        assert_eq!(removed(&objects, false, now.plus(REMOVAL_DELAY)), Ok(5));
        assert_eq!(removed(&[&objects[..1], &objects[700..]].concat(), false, now), Ok(1));
        expire(&mut objects[..6]);
        assert_eq!(removed(&objects, false, now), Ok(6));
        expire(&mut objects[..700]);
        assert_eq!(removed(&objects, false, now), Ok(REMOVALS_MAX));
    }

    #[test]
    fn suspended_policy_removes_only_what_a_user_deletes() {
        let (mut objects, now) = (hourly(3), Timestamp(3 * HOUR));
        expire(&mut objects[..2]);
        assert_eq!(removed(&objects, true, now), Err(RESYNC));
        let queued = ask(&objects, false, |group| Batch {
            items: vec![item(group.members[0], Action::Remove)],
        });
        assert!(ask(&objects, true, |group| group.keeps_any(&queued)));

        objects[0].metadata.deletion_timestamp = serde_json::from_value(rfc3339(now).into()).unwrap();
        objects[0].metadata.finalizers = Some(vec![lifecycle::STORED_OBJECT_FINALIZER.to_owned()]);
        assert_eq!(removed(&objects, true, now), Ok(1));
        assert!(!ask(&objects, true, |group| group.keeps_any(&queued)));
    }

    #[test]
    fn status_says_why_an_expired_backup_is_still_there() {
        let mut objects = hourly(3);
        expire(&mut objects[..1]);
        objects[1].status.as_mut().unwrap().message = Some(EXPIRED.to_owned());
        let notices = |is_suspended, is_waiting| {
            ask(&objects, is_suspended, |group| {
                Vec::from_iter(
                    group
                        .changed_notices(is_waiting)
                        .map(|(member, notice)| (member.revision, notice)),
                )
            })
        };
        assert_eq!(notices(false, true), [(1, Some(EXPIRED)), (2, None)]);
        assert_eq!(notices(true, true), [(1, Some(KEPT)), (2, None)]);
        assert_eq!(notices(false, false), [(2, None)]);
    }

    #[test]
    fn waiting_removal_is_withdrawn_once_any_backup_is_to_stay() {
        let (mut objects, now) = (hourly(3), Timestamp(3 * HOUR));
        expire(&mut objects[..2]);
        let queued = ask(&objects, false, |group| Batch {
            items: Vec::from_iter(group.to_remove().map(|member| item(member, Action::Remove))),
        });
        let is_withdrawn = |objects: &[EtcdBackup]| ask(objects, false, |group| group.keeps_any(&queued));
        assert!(!is_withdrawn(&objects));
        assert!(is_withdrawn(&objects[1..]), "its object is gone");
        assert!(
            is_withdrawn(&[&objects[..1], &hourly(3)[1..]].concat()),
            "it is no longer expired"
        );

        objects[1].metadata.deletion_timestamp = serde_json::from_value(rfc3339(now).into()).unwrap();
        objects[1].metadata.finalizers = Some(vec!["example.com/hold".to_owned()]);
        assert!(is_withdrawn(&objects));
        assert_eq!(removed(&objects, false, now), Ok(1));
    }

    #[test]
    fn pause_between_failed_removals_grows_and_outlasts_a_lock() {
        let (mut objects, now) = (hourly(2), Timestamp(3 * HOUR));
        expire(&mut objects[..1]);
        for seconds in [10, 20, 40] {
            record(
                &mut objects[0],
                Purpose::Remove,
                &Outcome::failure("denied", false),
                now,
            );
            let pause = Duration::from_secs(seconds);
            assert_eq!(removed(&objects, false, now), Err(pause));
            assert_eq!(removed(&objects, false, now.plus(pause)), Ok(1));
        }
        let locked = Outcome {
            locked_until: rfc3339(now.plus(CHECK_INTERVAL)).parse().ok(),
            ..Outcome::failure("locked", true)
        };
        record(&mut objects[0], Purpose::Remove, &locked, now);
        assert_eq!(removed(&objects, false, now), Err(CHECK_INTERVAL));
        assert_eq!(removed(&objects, false, now.plus(CHECK_INTERVAL)), Ok(1));
    }
}

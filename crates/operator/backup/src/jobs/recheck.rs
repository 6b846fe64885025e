//! Checks that a stored backup can still be restored.
//!
//! Invariant: a backup that was damaged or missing passes a later check only if all of it is read.

use crate::Error;
use crate::objects::fetch;
use crate::storage::location::StoreLocation;
use api::EtcdBackup;
use api::etcd_backup::CHECKED_AT;
use api::schedule::parse_rfc3339;
use api::status::ConditionType;
use planner::Timestamp;
use planner::backup::Fingerprint;

/// Every requested check reads artifacts up to this size. A rollback waits for one, so it reads a larger artifact only
/// once a week.
const ALWAYS_READ_BYTES: u64 = 64 << 20;
const WEEK_SECONDS: u64 = 7 * 24 * 3600;

pub(crate) fn must_read_all(object: &EtcdBackup, now: Timestamp) -> bool {
    let Some((status, artifact)) = object.status.as_ref().zip(object.artifact()) else {
        return true;
    };
    let time = |text: Option<&String>| parse_rfc3339(text?);
    let completed = time(status.completed_at.as_ref()).unwrap_or_default();
    let week = |at: Timestamp| at.since(completed).as_secs() / WEEK_SECONDS;
    artifact.size_bytes.unsigned_abs() <= ALWAYS_READ_BYTES
        || object
            .condition(ConditionType::Restorable)
            .is_some_and(|last| !last.is_true())
        || week(now) > time(artifact.store.get(CHECKED_AT)).map_or(0, week)
}

/// Compares the manifest, looks for the encryption key, and opens or reads the artifact.
pub(crate) async fn check(
    location: &StoreLocation,
    key: &str,
    expected: &Fingerprint,
    key_id: Option<&str>,
    reads_all: bool,
) -> Result<(), Error> {
    let store = &location.store;
    fetch::expected_manifest(store, key, Some(expected)).await?;
    must_have_key(location, key, key_id)?;
    if reads_all {
        fetch::read(store, key, Some(&expected.checksum), None).await
    } else {
        fetch::open(store, key).await.map(drop)
    }
}

pub(crate) fn must_have_key(location: &StoreLocation, key: &str, key_id: Option<&str>) -> Result<(), Error> {
    key_id.map_or(Ok(()), |id| {
        fetch::must_have_key(location, id, &location.store.uri(key))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::etcd_backup::{Artifact, EtcdBackupStatus};
    use api::status::Condition;

    fn day(number: u8) -> String {
        format!("2026-03-{number:02}T06:00:00Z")
    }

    #[test]
    fn a_large_backup_is_read_weekly_and_after_a_failed_check() {
        let is_read = |mib: i64, checked: Option<(u8, &str)>, today: u8| {
            let mut object = EtcdBackup::new("one", serde_yaml::from_str("destination: {}").unwrap());
            let condition = |(_, status): (u8, &str)| Condition {
                kind: ConditionType::Restorable.to_string(),
                status: status.into(),
                reason: String::new(),
                message: String::new(),
                last_transition_time: String::new(),
                observed_generation: None,
            };
            object.status = Some(EtcdBackupStatus {
                completed_at: Some(day(1)),
                conditions: checked.map(condition).into_iter().collect(),
                artifact: Some(Artifact {
                    size_bytes: mib << 20,
                    store: checked.iter().map(|(at, _)| (CHECKED_AT.into(), day(*at))).collect(),
                    ..Artifact::default()
                }),
                ..EtcdBackupStatus::default()
            });
            must_read_all(&object, parse_rfc3339(&day(today)).unwrap())
        };
        let read_on: Vec<u8> = (2..=22)
            .filter(|today| is_read(65, Some((today - 1, "True")), *today))
            .collect();
        assert_eq!(read_on, [8, 15, 22]);
        assert!(is_read(64, None, 2) && !is_read(65, None, 2) && is_read(65, None, 10));
        assert!(is_read(65, Some((8, "False")), 9) && is_read(65, Some((8, "Unknown")), 9));
    }
}

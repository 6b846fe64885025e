//! The hashes that tie a recovery or a restore to the settings from which it was planned.
//!
//! Invariant: the hashed texts never change, or an upgrade would withdraw a running recovery. They look like `Debug`
//! output because 7b8004d9 hashed that, but only the standard library's types are formatted with it here.

use crate::ClusterId;
use crate::backups::backup::Fingerprint;
use crate::backups::continuous::Target;
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::spec::{BackupSource, ClusterSpec, RecoveryPreference, RestoreSource};

/// Identifies the settings that the recovery with this hash rests on.
pub(crate) fn recovery_inputs(spec: &ClusterSpec, hash: &str) -> String {
    let from = match &spec.recovery.from {
        RecoveryPreference::Survivor => "Survivor".to_owned(),
        RecoveryPreference::Salvage => "Salvage".to_owned(),
        RecoveryPreference::Backup { name, target: None } => format!("Backup({name:?})"),
        RecoveryPreference::Backup { name, target } => {
            format!("Backup {{ name: {name:?}, target: {} }}", target_text(*target))
        }
    };
    let modes = (spec.recovery.automatic, spec.recovery.from_backup_automatic);
    let is_approved = spec.recovery.acknowledged.iter().any(|known| known == hash);
    let request = optional(spec.restore.as_ref(), |text| format!("RestoreRequest({:?})", text.0));
    short_hash(&format!("{from} {modes:?} {is_approved} {request}"))
}

/// Identifies the settings that a `bootstrap.restore` rests on. `origins` are the ids of its stores.
pub(crate) fn restore_inputs(source: &RestoreSource, origins: &[&str]) -> String {
    let from = match &source.from {
        BackupSource::Backup(name) => format!("Backup({name:?})"),
        BackupSource::Location => "Location".to_owned(),
    };
    let (target, id) = (target_text(source.target), id_text(source.cluster_id));
    short_hash(&format!(
        "RestoreSource {{ from: {from}, target: {target}, cluster_id: {id}, is_optional: {}, revision_bump: {:?}, \
         skip_hash_check: {} }} {origins:?}",
        source.is_optional, source.revision_bump, source.skip_hash_check
    ))
}

/// The text for the restored data in the hash of a rollback.
pub(crate) fn rollback_data(branch: Option<ClusterId>, snapshot: Option<&Fingerprint>) -> String {
    let snapshot = optional(snapshot, |snapshot| {
        let (id, revision, checksum) = (id_text(snapshot.cluster_id), snapshot.revision, &snapshot.checksum);
        format!("Fingerprint {{ cluster_id: {id}, revision: {revision}, checksum: {checksum:?} }}")
    });
    format!("{} {snapshot}", id_text(branch))
}

fn target_text(target: Option<Target>) -> String {
    optional(target, |target| match target {
        Target::Latest => "Latest".to_owned(),
        Target::Revision(revision) => format!("Revision({revision})"),
        Target::Time(time) => format!("Time(Timestamp({}))", time.0),
    })
}

fn id_text(id: Option<ClusterId>) -> String {
    optional(id, |id| format!("ClusterId({})", id.0))
}

fn optional<T>(value: Option<T>, text: impl Fn(T) -> String) -> String {
    value.map_or("None".to_owned(), |value| format!("Some({})", text(value)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;
    use crate::vocabulary::spec::RestoreRequest;

    #[test]
    fn hashes_match_those_of_7b8004d9() {
        let mut spec = ClusterSpec::new("c", "u", 3);
        (spec.recovery.automatic, spec.recovery.from_backup_automatic) = (false, false);
        spec.recovery.acknowledged = vec!["h".into()];
        // This is the `basis` in that release's fixture `journal-recovery.json`.
        assert_eq!(recovery_inputs(&spec, "h"), "1363c8b84f9093ca");

        spec.recovery.automatic = true;
        spec.restore = Some(RestoreRequest("b at=5".into()));
        let backup = |name, target| RecoveryPreference::Backup { name, target };
        for (from, expected) in [
            (RecoveryPreference::Salvage, "c35a57b3659d2524"),
            (backup(None, None), "e7ed222caedc8620"),
            (
                backup(Some("b".into()), Some(Target::Time(Timestamp(5)))),
                "be7b34d9599f8a25",
            ),
            (backup(None, Some(Target::Revision(7))), "96c57b5a30cfdb11"),
        ] {
            spec.recovery.from = from;
            assert_eq!(recovery_inputs(&spec, "h"), expected);
        }

        let cluster_id = Some(ClusterId(161));
        let mut source = RestoreSource {
            from: BackupSource::Backup("b".into()),
            target: Some(Target::Latest),
            cluster_id,
            is_optional: true,
            revision_bump: Some(9),
            skip_hash_check: false,
        };
        assert_eq!(restore_inputs(&source, &["s", "t"]), "8f1e196e015c9c43");
        source.from = BackupSource::Location;
        assert_eq!(restore_inputs(&source, &["s", "t"]), "292bd5a6cf6448c1");

        let data = rollback_data(cluster_id, Fingerprint::decode("a1/7/ff").as_ref());
        assert_eq!(
            short_hash(&format!("in place u b2 b at=5 {data} true")),
            "aabbb4989c7bbf05"
        );
    }
}

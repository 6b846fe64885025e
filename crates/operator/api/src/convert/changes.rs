//! Validation of changes: fields that are immutable. Repeats the CEL rules with `oldSelf`.

use super::{Checker, FieldError};
use crate::etcd_backup::EtcdBackupSpec;
use crate::etcd_cluster::EtcdClusterSpec;
use crate::external::CHANGED_MESSAGE;
use planner::spec::MinorVersion;

pub(crate) const ADOPT_CHANGE_MESSAGE: &str =
    "bootstrap.adopt cannot be added or removed: create a new EtcdCluster instead";
pub(crate) const STARTING_CHANGE_MESSAGE: &str = "bootstrap.restore cannot be added or removed while the first members \
    start: wait until the cluster runs, or create a new EtcdCluster";
pub(crate) const CREATED_CHANGE_MESSAGE: &str = "bootstrap applies only when the cluster is created, so this restore \
    would have no effect: create a new EtcdCluster, or set restore.optional to use it for the next one";

/// How far a cluster has come, which decides the changes of `bootstrap` that it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It has no members, so any data can still be chosen.
    Undecided,
    /// Its first members exist. A wrong restore source can still be corrected.
    Starting,
    /// It has an id. `bootstrap` now concerns only the next cluster that is created from the same manifest.
    Created,
}

impl Stage {
    pub fn new(has_members: bool, has_id: bool) -> Stage {
        match (has_members, has_id) {
            (_, true) => Stage::Created,
            (true, false) => Stage::Starting,
            (false, false) => Stage::Undecided,
        }
    }
}

pub fn check_change(old: &EtcdClusterSpec, new: &EtcdClusterSpec, stage: Stage) -> Vec<FieldError> {
    let mut check = Checker::default();
    let restore = |spec: &EtcdClusterSpec| spec.bootstrap.as_ref()?.restore.clone();
    let adopts = |spec: &EtcdClusterSpec| spec.bootstrap.as_ref().is_some_and(|b| b.adopt.is_some());

    // An adoption stays in the spec and is editable, because users steer it through fields such as `goal`.
    check.require(adopts(old) == adopts(new), "spec.bootstrap", ADOPT_CHANGE_MESSAGE);
    match stage {
        Stage::Undecided => {}
        Stage::Starting => {
            let has_same_kind = restore(old).is_some() == restore(new).is_some();
            check.require(has_same_kind, "spec.bootstrap", STARTING_CHANGE_MESSAGE);
        }
        Stage::Created => {
            let is_harmless = restore(new).is_none_or(|restore| restore.optional) || old.bootstrap == new.bootstrap;
            check.require(is_harmless, "spec.bootstrap", CREATED_CHANGE_MESSAGE);
        }
    }

    check.require(
        old.external.is_some() == new.external.is_some(),
        "spec.external",
        CHANGED_MESSAGE,
    );
    check.require(
        old.tls.insecure == new.tls.insecure,
        "spec.tls.insecure",
        "tls.insecure cannot be changed, because members with and without TLS cannot communicate: create a new \
         EtcdCluster and restore a backup into it",
    );
    check.require(
        old.cluster_domain == new.cluster_domain,
        "spec.clusterDomain",
        "clusterDomain cannot be changed, because members are registered under it: restore the previous value, or \
         create a new EtcdCluster and restore a backup into it",
    );

    check.require(
        old.version == new.version || is_next_minor(&version(old), &version(new)),
        "spec.version",
        VERSION_CHANGE_MESSAGE,
    );
    if let (Ok(before), Ok(after)) = (old.storage.size.bytes(), new.storage.size.bytes()) {
        let problem = format!("storage.size cannot shrink: set it to {} or more", old.storage.size);
        check.require(after >= before, "spec.storage.size", &problem);
    }
    check.errors
}

pub fn check_backup_change(old: &EtcdBackupSpec, new: &EtcdBackupSpec) -> Vec<FieldError> {
    let mut check = Checker::default();
    check.require(
        old.cluster_ref == new.cluster_ref,
        "spec.clusterRef",
        "cannot be changed: create another EtcdBackup",
    );
    check.require(
        old.schedule.is_some() == new.schedule.is_some(),
        "spec.schedule",
        "cannot be added or removed: a backup and a policy are separate objects",
    );
    check.require(
        new.schedule.is_some() || old == new,
        "spec",
        "a backup without a schedule cannot be changed: create another EtcdBackup",
    );
    check.errors
}

/// The version of etcd that members run. The default is that of engine `quorate`.
fn version(spec: &EtcdClusterSpec) -> String {
    let of_server = || format!("{}.0", MinorVersion::SERVER);
    spec.version.clone().unwrap_or_else(of_server)
}

/// Whether members can go from one version to the other in place.
fn is_next_minor(before: &str, after: &str) -> bool {
    let (Some(before), Some(after)) = (MinorVersion::parse(before), MinorVersion::parse(after)) else {
        return false;
    };
    before.major == after.major && before.minor.abs_diff(after.minor) <= 1 && (after >= before || after.minor >= 5)
}

/// etcd's clusters move by one minor version at a time. Downgrades start with etcd 3.6.
pub(crate) fn version_change_rule() -> String {
    let parts = |spec: &str| {
        format!(
            "(has({spec}.version) ? {spec}.version : '{}.0').split('.')",
            MinorVersion::SERVER
        )
    };
    let (new, old) = (parts("self"), parts("oldSelf"));
    format!(
        "{new} == {old} || ({new}.size() >= 3 && {old}.size() >= 3 && {new}[0] == {old}[0] && \
         int({new}[1]) - int({old}[1]) in [-1, 0, 1] && (int({new}[1]) >= int({old}[1]) || int({new}[1]) >= 5))"
    )
}

pub(crate) const VERSION_CHANGE_MESSAGE: &str = "etcd changes by one minor version at a time, and not to one before \
    3.5 (any patch version is allowed; engine quorate counts as 3.7): set an intermediate version first, or restore a \
    backup into a new EtcdCluster";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_changes_depend_on_the_stage() {
        const NEW: &str = "bootstrap: {new: {}}";
        const RESTORE: &str = "bootstrap: {restore: {backupRef: {name: a}}}";
        const OPTIONAL: &str = "bootstrap: {restore: {backupRef: {name: b}, optional: true}}";
        let spec = |fields: &str| serde_yaml::from_str::<EtcdClusterSpec>(&format!("{{{fields}}}")).unwrap();
        // Whether the change is accepted without members, while they start, and once the cluster has an id.
        for (old, new, expected) in [
            ("", NEW, [true, true, true]),
            ("", OPTIONAL, [true, false, true]),
            ("", RESTORE, [true, false, false]),
            (RESTORE, OPTIONAL, [true, true, true]),
            (RESTORE, "", [true, false, true]),
            (OPTIONAL, NEW, [true, false, true]),
            (OPTIONAL, RESTORE, [true, true, false]),
            (NEW, "", [true, true, true]),
            (NEW, OPTIONAL, [true, false, true]),
        ] {
            let stages = [Stage::Undecided, Stage::Starting, Stage::Created];
            let accepted = stages.map(|stage| check_change(&spec(old), &spec(new), stage).is_empty());
            assert_eq!(accepted, expected, "from {old:?} to {new:?}");
        }
    }
}

//! Validation of changes: fields that are immutable. Repeats the CEL rules with `oldSelf`.

use super::{Checker, FieldError};
use crate::etcd_backup::EtcdBackupSpec;
use crate::etcd_cluster::EtcdClusterSpec;
use crate::external::CHANGED_MESSAGE;
use planner::spec::MinorVersion;

/// Some fields are immutable only once the cluster has an id (`created`).
pub fn check_change(old: &EtcdClusterSpec, new: &EtcdClusterSpec, created: bool) -> Vec<FieldError> {
    let mut check = Checker::default();
    let restores = |spec: &EtcdClusterSpec| spec.bootstrap.as_ref().is_some_and(|b| b.restore.is_some());
    let adopts = |spec: &EtcdClusterSpec| spec.bootstrap.as_ref().is_some_and(|b| b.adopt.is_some());

    // Once the cluster exists, `bootstrap.new` and `bootstrap.restore` have done their work and may be removed.
    let removes_bootstrap = new.bootstrap.is_none() && !adopts(old);
    // An optional restore may be added, or replace another restore, because it concerns the next cluster that is
    // created from this manifest.
    let restore = new.bootstrap.as_ref().and_then(|b| b.restore.as_ref());
    let sets_optional_restore = restore.is_some_and(|r| r.optional) && (old.bootstrap.is_none() || restores(old));
    let is_harmless = created && (removes_bootstrap || sets_optional_restore);

    // An adoption stays in the spec and is editable, because users steer it through fields such as `goal`.
    check.require(
        !created || is_harmless || old.bootstrap == new.bootstrap || (adopts(old) && adopts(new)),
        "spec.bootstrap",
        "bootstrap applies only when the cluster is created and cannot be changed afterwards: restore the previous \
         value, or create a new EtcdCluster",
    );
    let has_same_kind = old.bootstrap.is_some() == new.bootstrap.is_some()
        && restores(old) == restores(new)
        && adopts(old) == adopts(new);
    check.require(
        is_harmless || has_same_kind,
        "spec.bootstrap",
        "bootstrap cannot change between an empty key space, a backup and a running cluster: create a new \
         EtcdCluster instead",
    );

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
    fn a_running_cluster_may_add_an_optional_restore_and_remove_a_restore() {
        const NEW: &str = "bootstrap: {new: {}}";
        const RESTORE: &str = "bootstrap: {restore: {backupRef: {name: a}}}";
        const OPTIONAL: &str = "bootstrap: {restore: {backupRef: {name: b}, optional: true}}";
        let spec = |fields: &str| serde_yaml::from_str::<EtcdClusterSpec>(&format!("{{{fields}}}")).unwrap();
        // Whether the change is accepted before and after the cluster has an id.
        for (old, new, expected) in [
            ("", OPTIONAL, [false, true]),
            (RESTORE, OPTIONAL, [true, true]),
            (RESTORE, "", [false, true]),
            (NEW, "", [false, true]),
            ("", RESTORE, [false, false]),
            (OPTIONAL, RESTORE, [true, false]),
            (NEW, OPTIONAL, [false, false]),
        ] {
            let accepted = [false, true].map(|created| check_change(&spec(old), &spec(new), created).is_empty());
            assert_eq!(accepted, expected, "from {old:?} to {new:?}");
        }
    }
}

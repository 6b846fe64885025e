//! Refuses manifests that depend on namespaces. All objects of a directory share one set of names, so an object could
//! otherwise take the place of one in another namespace, and a cluster could get another team's data.

use super::manifests::Manifests;
use crate::api::EtcdCluster;
use crate::backup::jobs::mounts;
use kube::ResourceExt;
use kube::api::ObjectMeta;

/// Why two different objects with one name cannot both be used. In one namespace, the later one wins, as with kubectl.
pub(super) fn collision(kind: &str, earlier: &ObjectMeta, later: &ObjectMeta) -> Option<String> {
    let name = later.name.as_deref().unwrap_or_default();
    (earlier.namespace != later.namespace).then(|| {
        format!("  metadata.name: {kind} {name:?} is in two namespaces, which share their names locally; rename one")
    })
}

fn restored_backup(cluster: &EtcdCluster) -> Option<&String> {
    let restore = cluster.spec.bootstrap.as_ref()?.restore.as_ref()?;
    Some(&restore.backup_ref.as_ref()?.name)
}

/// Describes the references that would lead to an object in another namespace.
pub(super) fn crossings(manifests: &Manifests) -> Vec<String> {
    let mut problems = Vec::new();
    let mut check = |from: &ObjectMeta, field: &str, to: Option<&ObjectMeta>| {
        // An object without a namespace may be applied to any.
        if let Some((own, to)) = from.namespace.as_ref().zip(to)
            && let Some(other) = to.namespace.as_ref().filter(|other| *other != own)
        {
            let (name, target) = (
                from.name.clone().unwrap_or_default(),
                to.name.clone().unwrap_or_default(),
            );
            problems.push(format!(
                "  {own}/{name}: spec.{field} would use {other}/{target}, because namespaces share their names locally; \
                 move one of them, or correct the name"
            ));
        }
    };

    for cluster in manifests.clusters.values() {
        let mut backups = manifests.backups.iter();
        let backup = backups.find(|backup| Some(&backup.name_any()) == restored_backup(cluster));
        let field = "bootstrap.restore.backupRef";
        check(&cluster.metadata, field, backup.map(|backup| &backup.metadata));
    }
    for backup in &manifests.backups {
        let cluster = backup.spec.cluster_ref.as_ref();
        let cluster = cluster.and_then(|cluster| manifests.clusters.get(&cluster.name));
        check(&backup.metadata, "clusterRef", cluster.map(|cluster| &cluster.metadata));
        for (field, name) in mounts::secrets(&backup.spec.destination) {
            let secret = manifests.secrets.get(&name).map(|secret| &secret.metadata);
            check(&backup.metadata, &format!("destination.{field}"), secret);
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn team(name: &str, policy: &str, restores: &str, key: &str) -> String {
        let (version, metadata) = ("apiVersion: quorate.dev/v1alpha1", format!("namespace: {name}"));
        format!(
            "{version}\nkind: EtcdCluster\nmetadata: {{name: {name}, {metadata}}}\n\
             spec: {{bootstrap: {{restore: {{backupRef: {{name: {restores}}}}}}}}}\n---\n\
             {version}\nkind: EtcdBackup\nmetadata: {{name: {policy}, {metadata}}}\n\
             spec: {{clusterRef: {{name: {name}}}, destination: {{encryptionSecretRef: {{name: key}}, \
             directory: {{path: {name}}}}}}}\n---\n\
             apiVersion: v1\nkind: Secret\nmetadata: {{name: key, {metadata}}}\nstringData: {{key: {key}}}\n---\n"
        )
    }

    #[test]
    fn teams_cannot_get_each_others_objects() {
        let read = |green: String| {
            let texts = vec![("f".into(), team("blue", "main", "main", "a") + &green)];
            Manifests::from_texts(Path::new("f"), texts).map_err(|error| error.to_string())
        };
        // Both namespaces have a copy of the same Secret.
        assert_eq!(read(team("green", "other", "other", "a")).unwrap().backups.len(), 2);
        for (green, problem) in [
            (team("green", "main", "main", "a"), "EtcdBackup \"main\" is in two"),
            (team("green", "other", "other", "b"), "Secret \"key\" is in two"),
            (team("green", "other", "main", "a"), "would use blue/main"),
        ] {
            let error = read(green).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}

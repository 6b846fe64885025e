//! Finds the claims that deleted clusters have left. The condition `VolumesLeft` names only those from which a cluster
//! can be restored. No operator deletes the others either, such as the retired ones.

use crate::api::keys::{CLUSTER, CLUSTER_UID};
use crate::cli::backend::KnownCluster;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// The names of the claims of earlier clusters with this cluster's name.
pub async fn unused(client: &Client, namespace: &str, cluster: &KnownCluster) -> kube::Result<Vec<String>> {
    // A cluster that has not started may still be restored from one of them.
    let uid = cluster.object.as_ref().and_then(ResourceExt::uid);
    let Some(uid) = uid.filter(|_| cluster.status.cluster_id.is_some()) else {
        return Ok(Vec::new());
    };

    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), namespace);
    let selector = ListParams::default().labels(&format!("{CLUSTER}={}", cluster.name));
    let claims = claims.list_metadata(&selector).await?;
    let members = Vec::from_iter(cluster.status.members.iter().map(|member| member.name.as_str()));
    let unused = claims.iter().filter(|claim| is_unused(&claim.metadata, &uid, &members));
    Ok(unused.map(ResourceExt::name_any).collect())
}

/// `uid` and `members` are those of the present cluster. A claim has the name of its member.
fn is_unused(claim: &ObjectMeta, uid: &str, members: &[&str]) -> bool {
    let creator = claim.annotations.as_ref().and_then(|all| all.get(CLUSTER_UID));
    creator.is_some_and(|creator| creator != uid)
        && claim.deletion_timestamp.is_none()
        && !members.contains(&claim.name.as_deref().unwrap_or_default())
}

#[test]
fn every_claim_of_an_earlier_cluster_is_unused() {
    let of = |uid: &str| format!("annotations: {{{CLUSTER_UID}: {uid}}}");
    for (metadata, expected) in [
        (format!("name: retired, {}", of("old")), true),
        (format!("name: retired, {}", of("new")), false),
        (format!("name: member, {}", of("old")), false),
        (
            format!("deletionTimestamp: '2027-01-01T00:00:00Z', {}", of("old")),
            false,
        ),
        ("name: backups".to_owned(), false),
    ] {
        let claim = serde_yaml::from_str(&format!("{{{metadata}}}")).unwrap();
        assert_eq!(is_unused(&claim, "new", &["member"]), expected, "{metadata}");
    }
}

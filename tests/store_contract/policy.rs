//! What a policy of `quorate local` reports about a store that it cannot be restored from.

use super::backends::{BUCKET, Backend, open};
use super::proxy::Quirk;
use quorate::api::EtcdBackup;
use quorate::api::status::{Condition, EtcdClusterStatus};
use quorate::s3_server::{ACCESS_KEY, SECRET_KEY};
use test_support::{LocalCluster, wait_for};

/// Waits until an object whose name starts with `name` has a condition with this reason.
fn wait_for_reason(local: &LocalCluster, name: &str, kind: &str, reason: &str) -> (EtcdBackup, Condition) {
    wait_for(&format!("{name} has {kind} with the reason {reason}"), || {
        let mut files = std::fs::read_dir(local.cluster().join("backups")).ok()?.flatten();
        let file = files.find(|file| file.file_name().to_string_lossy().starts_with(name))?;
        let object: EtcdBackup = serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
        let condition = object
            .condition(kind)
            .filter(|condition| condition.reason == reason)?
            .clone();
        Some((object, condition))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_that_may_only_write_are_reported_and_keep_working() {
    let backend = Backend::embedded().await;
    let proxy = backend.proxy();
    let destination = backend.destination(&proxy, BUCKET);
    let manifest = |choice: &str, settings: &str| {
        format!(
            "{{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {{name: db}}, spec: {{replicas: 1, {choice}}}}}\n---\n\
             {{apiVersion: v1, kind: Secret, metadata: {{name: keys}}, stringData: {{accessKeyID: {ACCESS_KEY}, \
             secretAccessKey: {SECRET_KEY}}}}}\n---\n\
             {{apiVersion: quorate.dev/v1alpha1, kind: EtcdBackup, metadata: {{name: yearly}}, spec: {{clusterRef: {{name: db}}, \
             schedule: '@yearly', destination: {destination}, {settings}}}}}\n"
        )
    };
    proxy.set(Quirk::OnlyWriting);
    let mut local = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    local.write_manifest(&manifest("", "verify: None, immediate: true"));
    local.start_operator();

    // The store cannot be searched, so the cluster starts only with the line that its status offers.
    let choice = wait_for("the status offers an empty start", || {
        let text = std::fs::read_to_string(local.cluster().join("status.yaml")).ok()?;
        let why = serde_yaml::from_str::<EtcdClusterStatus>(&text)
            .ok()?
            .plan?
            .blocked_by?;
        Some(why.split_once("To start empty, set ")?.1.to_owned())
    });
    local.write_manifest(&manifest(&choice, "verify: None, immediate: true"));

    let (_, condition) = wait_for_reason(&local, "yearly.json", "Restorable", "ListingFailed");
    assert!(
        condition.is_false() && condition.message.contains("ListBucket"),
        "{condition:?}"
    );
    let (backup, _) = wait_for_reason(&local, "yearly-", "Listed", "ListingFailed");
    assert!(backup.condition("Ready").unwrap().is_true());
    let (policy, ready) = wait_for_reason(&local, "yearly.json", "Ready", "Scheduled");
    assert!(ready.is_true() && policy.status.unwrap().message == Some(condition.message));

    proxy.set(Quirk::None);
    local.write_manifest(&manifest(&choice, "immediate: true"));
    let (policy, _) = wait_for_reason(&local, "yearly.json", "Restorable", "Proven");
    assert_eq!(policy.status.unwrap().message, None);
}

/// The denied backup may be the newest one, so a rebuild must not take the other one without approval.
#[tokio::test(flavor = "multi_thread")]
async fn one_denied_backup_makes_the_store_unread() {
    let backend = Backend::embedded().await;
    let proxy = backend.proxy();
    let destination = backend.destination(&proxy, BUCKET);
    let object = |kind: &str, name: &str, spec: &str| {
        format!(
            "---\n{{apiVersion: quorate.dev/v1alpha1, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}\n"
        )
    };
    let backup = |name: &str, settings: &str| {
        object(
            "EtcdBackup",
            name,
            &format!("clusterRef: {{name: db}}, destination: {destination}, {settings}"),
        )
    };
    let secret = format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: keys}}, stringData: {{accessKeyID: {ACCESS_KEY}, secretAccessKey: {SECRET_KEY}}}}}\n"
    );
    let mut first = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    let backups = backup("readable", "") + &backup("denied", "");
    first.write_manifest(&format!(
        "{secret}{}{backups}",
        object("EtcdCluster", "db", "replicas: 1")
    ));
    first.start_operator();
    wait_for_reason(&first, "readable.json", "Ready", "Stored");
    wait_for_reason(&first, "denied.json", "Ready", "Stored");
    drop(first);

    let location = open(destination.clone());
    proxy.set(Quirk::SnapshotsDenied);
    assert_eq!(super::probe(&location).await.unwrap(), "ReadFailed");
    proxy.set(Quirk::ManifestsAbsent);
    assert!(super::probe(&location).await.unwrap().starts_with("unknown"));

    proxy.set(Quirk::Denied("denied"));
    let mut rebuilt = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    let spec = "replicas: 1, bootstrap: {restore: {backupRef: {name: yearly}, optional: true}}";
    let policy = backup("yearly", "schedule: '@yearly'");
    rebuilt.write_manifest(&format!("{secret}{}{policy}", object("EtcdCluster", "db", spec)));
    rebuilt.start_operator();
    wait_for_reason(&rebuilt, "yearly.json", "Restorable", "ReadFailed");
    wait_for("the rebuild waits for a person", || {
        let text = std::fs::read_to_string(rebuilt.cluster().join("status.yaml")).ok()?;
        let status: EtcdClusterStatus = serde_yaml::from_str(&text).ok()?;
        assert_eq!(status.cluster_id, None, "{text}");
        status.plan?.blocked_by.filter(|why| why.contains("denied"))
    });
}

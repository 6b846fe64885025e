//! Restores the control plane as the guide does.

use super::clients::{Objects, check_contains, config_maps, create, list};
use super::machines::ALL;
use super::maintenance::{page, wait_maintained};
use super::plane::Plane;
use crate::harness::s3::{ACCESS_KEY, BUCKET, S3Server, SECRET_KEY};
use anyhow::{bail, ensure};
use futures_util::future::try_join_all;

const SNAPSHOT: &str = "/var/home/snapshot.db";

/// Restores the first node's snapshot on all nodes, and checks that it has exactly the expected objects.
async fn restore(plane: &Plane, expected: &Objects) -> anyhow::Result<String> {
    let machines = &plane.machines;
    let [stop, start] = plane.guide.blocks("Restore a snapshot")?;
    let start = start.replace("node-", "n").replace("10.0.0.", &machines.network);
    for node in [2, 3] {
        std::fs::copy(machines.file(1, SNAPSHOT), machines.file(node, SNAPSHOT))?;
    }
    for script in [stop, start] {
        try_join_all(ALL.map(|node| plane.shell(node, &script))).await?;
    }
    let health = plane.wait_healthy(&plane.ours).await?;
    let found = list(&config_maps(plane, 1).await?).await?;
    check_contains(&found, expected)?;
    ensure!(found.len() == expected.len(), "later objects have survived the restore");
    plane.check_deployment().await?;
    wait_maintained(plane).await?;
    Ok(format!(
        "{} objects; {health}; a new Deployment runs, and the archive resumes",
        found.len()
    ))
}

pub async fn snapshot(plane: &Plane) -> anyhow::Result<String> {
    let maps = config_maps(plane, 1).await?;
    let expected = list(&maps).await?;
    let [save, _, _] = plane.guide.blocks("Switch")?;
    plane.shell(1, &save).await?;
    create(&maps, "after-the-snapshot").await?;
    restore(plane, &expected).await
}

/// The bucket also has the archive from before the previous restore, whose last writes must not return.
pub async fn from_bucket(plane: &Plane, s3: &S3Server) -> anyhow::Result<String> {
    let machines = &plane.machines;
    let maps = config_maps(plane, 1).await?;
    create(&maps, "only-in-the-archive").await?;
    let expected = list(&maps).await?;
    wait_maintained(plane).await?;
    let id = format!("{:x}", plane.cluster_id().await?);

    machines.all("halt").await?;
    for node in ALL {
        std::fs::remove_dir_all(machines.file(node, "/var/lib/etcd"))?;
        std::fs::remove_file(machines.file(node, SNAPSHOT))?;
    }
    machines.all("boot").await?;
    // The guide's commands must also stop the pods of a kubelet that has not reached an API server since it started.
    let wait = "until pgrep -x kube-apiserver; do sleep 1; done";
    try_join_all(ALL.map(|node| machines.shell(node, wait))).await?;

    let [download] = page(plane)?.blocks("The control plane is lost")?;
    let script = format!(
        "export AWS_ACCESS_KEY_ID={ACCESS_KEY} AWS_SECRET_ACCESS_KEY={SECRET_KEY} AWS_REGION=us-east-1 AWS_ENDPOINT_URL={}\n{}",
        s3.endpoint,
        download.replace("etcd-backups", BUCKET)
    );
    let Err(refusal) = machines.shell(1, &script).await else {
        bail!("download has chosen one of two clusters");
    };
    ensure!(format!("{refusal:#}").contains(&id), "{id} is not offered: {refusal:#}");
    let chosen = format!("{} --cluster-id {id}", script.trim_end());
    machines.shell(1, &chosen).await?;
    restore(plane, &expected).await
}

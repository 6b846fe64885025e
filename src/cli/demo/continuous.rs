//! The steps of the demo that use a continuous backup: an undelete, and the loss of all members.

use super::stage::{Stage, access, endpoints, ready};
use super::writer::Writer;
use anyhow::{Context, ensure};
use etcd_client::{Client, DeleteOptions, GetOptions, Txn, TxnOp};
use std::time::{Duration, Instant};

const PREFIX: &str = "/shop/";
const KEYS: i64 = 100;

async fn connect(stage: &Stage) -> anyhow::Result<Client> {
    let urls = endpoints(&stage.layout())?;
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    Ok(crate::etcd_client::connect(&urls, Some(&access(&stage.layout())?)).await?)
}

/// The number of keys with the prefix, and the revision.
async fn count(client: &mut Client) -> anyhow::Result<(i64, i64)> {
    let response = client
        .get(PREFIX, Some(GetOptions::new().with_prefix().with_count_only()))
        .await?;
    Ok((response.count(), response.header().context("no header")?.revision()))
}

pub(super) async fn run_steps(stage: &mut Stage, writer: &mut Writer) -> anyhow::Result<()> {
    stage.step("Enable the continuous backup, delete a prefix, and undelete it");
    stage.continuous = true;
    stage.write_manifest()?;
    // Any revision will do: this waits until recording has started, so that the archive gets the following writes.
    stage.wait_for_archive(1).await?;
    let mut client = connect(stage).await?;
    let puts = (0..KEYS).map(|number| TxnOp::put(format!("{PREFIX}orders/{number}"), "paid", None));
    client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await?;
    client.delete(PREFIX, Some(DeleteOptions::new().with_prefix())).await?;
    writer.wait_for_writes(5, Duration::from_secs(20)).await?;
    let (_, revision) = count(&mut client).await?;
    stage.wait_for_archive(revision).await?;
    // After the compaction, only the archive has the deleted values.
    client.compact(revision, None).await?;
    stage.plugin(&["undelete", "demo", "--prefix", PREFIX, "--yes"]).await?;
    let (restored_keys, _) = count(&mut client).await?;
    ensure!(restored_keys == KEYS, "the deleted keys were not restored");
    stage.passed(format!(
        "all {KEYS} keys are back, although the cluster had compacted its history"
    ));

    stage.step("Lose everything: kill all members and delete their data");
    writer.pause().await;
    let paused = Instant::now();
    let (_, revision) = count(&mut client).await?;
    stage.wait_for_archive(revision).await?;
    let before = stage.status()?;
    for member in &before.members {
        super::delete(stage, &member.name)?;
    }
    let (age, since) = (paused.elapsed().as_secs_f64(), Instant::now());
    // A restore creates a new cluster ID. The status from before the loss is ready too, and must not end the wait.
    let is_restored =
        |status: &crate::api::status::EtcdClusterStatus| ready(3)(status) && status.cluster_id != before.cluster_id;
    stage
        .wait("the restore and two new members", Duration::from_secs(120), is_restored)
        .await?;
    stage.passed(format!(
        "restored up to the last write, {age:.1} s before the loss, and scaled back to three members after {:.0} s",
        since.elapsed().as_secs_f64()
    ));
    Ok(())
}

//! Adoptions that go wrong. The old cluster keeps its data and its history, and there is a way out.

use super::old_cluster::{Adoption, PLAIN};
use super::{INTERVAL, TIMEOUT, wait};
use crate::harness::load::{Load, Target};
use crate::harness::local::Status;
use crate::harness::process::Programs;
use anyhow::{Context, ensure};
use etcd_client::GetOptions;
use nix::sys::signal::Signal;
use std::time::Duration;

const VALUE_BYTES: usize = 1 << 20;

/// The database is too large at first. Later it outgrows the new member.
pub async fn quota(programs: &Programs) -> anyhow::Result<String> {
    let spec = |mib: u32| format!("{PLAIN}\noptions: {{quotaBackendBytes: {mib}Mi}}");
    let mut adoption = Adoption::prepare(programs, "etcd", 1, None)?;
    adoption.old.start_all().await?;
    let mut client = adoption.old.access().client().await?;
    for _ in 0..6 {
        client.put("big", vec![b'x'; VALUE_BYTES], None).await?;
    }
    adoption.write(&spec(4), "goal: Join, voters: 1")?;
    adoption.local.start_operator()?;
    adoption.blocked_by("would stop the writes").await?;
    ensure!(adoption.local.member_names().is_empty(), "a member was created");

    adoption.write(&spec(16), "goal: Join, voters: 1")?;
    wait(&adoption.local, "Joined", 2).await?;
    // With two voters a restart costs the quorum, so only Leave is a remedy here.
    let mut written = 0;
    while client.put("big", vec![b'x'; VALUE_BYTES], None).await.is_ok() {
        written += 1;
        ensure!(written < 100, "the new member raised no alarm");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    adoption.blocked_by("has exceeded its quota").await?;
    adoption.write(&spec(16), "goal: Leave")?;
    wait(&adoption.local, "Left", 1).await?;
    client.put("after", "x", None).await.context("a write after Leave")?;
    let first = client
        .get("big", Some(GetOptions::new().with_revision(2).with_keys_only()))
        .await;
    ensure!(first.context("the first revision")?.count() == 1, "the history is gone");
    adoption.old.stop_all().await?;
    Ok(format!("NOSPACE after {written} more MiB, cleared by Leave"))
}

pub async fn owner(programs: &Programs) -> anyhow::Result<String> {
    let mut adoption = Adoption::prepare(programs, "etcd", 1, None)?;
    adoption.old.add_flags(["--strict-reconfig-check=false".to_owned()]);
    adoption.start(PLAIN, "goal: Join, voters: 1").await?;
    wait(&adoption.local, "Joined", 2).await?;
    let mut client = adoption.old.access().client().await?;
    let members = client.member_list().await?;
    let new = members.members().iter().find(|member| member.name() != "m0");
    client.member_remove(new.context("no new member")?.id()).await?;
    adoption.blocked_by("another client removed").await?;
    let count = client.member_list().await?.members().len();
    ensure!(count == 1, "the cluster has {count} members");
    adoption.write(PLAIN, "goal: Join, voters: 1, attempt: 1")?;
    let joined = wait(&adoption.local, "Joined", 2).await?;
    adoption.old.stop_all().await?;
    Ok(format!("joined again {joined} after the next attempt was requested"))
}

/// With the default number of voters, the old members need none of the new ones.
pub async fn new_members_killed(programs: &Programs) -> anyhow::Result<String> {
    for old in [1, 3] {
        let mut adoption = Adoption::prepare(programs, "etcd", old, None)?;
        adoption.start(PLAIN, "goal: Join").await?;
        wait(&adoption.local, "Joined", 2 * old - 1).await?;
        adoption.local.kill_operator().await?;
        for member in adoption.local.member_names() {
            adoption.local.signal(&member, Signal::SIGKILL);
        }
        let load = Load::start(Target::Fixed(adoption.old.access()), "after/", INTERVAL)?;
        load.wait_for_write(TIMEOUT).await?;
        load.stop().await;
        adoption.old.stop_all().await?;
    }
    Ok("with one and with three old members".to_owned())
}

/// One old and one new voter, and an acknowledged write.
async fn joined(programs: &Programs, spec: &str) -> anyhow::Result<Adoption> {
    let mut adoption = Adoption::prepare(programs, "etcd", 1, None)?;
    adoption.start(spec, "goal: Join, voters: 1").await?;
    wait(&adoption.local, "Joined", 2).await?;
    adoption.old.access().client().await?.put("kept", "x", None).await?;
    Ok(adoption)
}

/// Follows "One side is lost" in docs/runbooks/move.md.
pub async fn old_side_lost(programs: &Programs) -> anyhow::Result<String> {
    let spec = format!("{PLAIN}\nrepair: {{after: 30s}}");
    let mut adoption = joined(programs, &spec).await?;
    adoption.old.stop(0, Signal::SIGKILL).await?;
    adoption.write(&spec, "goal: Replace")?;
    adoption.blocked_by("external members may still serve").await?;
    let recovery = adoption.local.status().and_then(|status| status.recovery);
    let hash = recovery.context("no recovery plan")?.hash;
    adoption.write(&format!("{spec}\nrecovery: {{acknowledge: '{hash}'}}"), "goal: Replace")?;
    adoption.finished().await?;
    let kept = adoption.local.access()?.client().await?.get("kept", None).await?;
    ensure!(kept.count() == 1, "the write is lost");
    Ok("after approval".to_owned())
}

/// Follows "One side is lost" in docs/runbooks/move.md.
pub async fn new_side_lost(programs: &Programs) -> anyhow::Result<String> {
    let mut adoption = joined(programs, PLAIN).await?;
    // Upstream etcd keeps its log only up to the commit index that it has stored with a later entry.
    adoption.old.access().client().await?.put("later", "x", None).await?;
    adoption.local.kill_operator().await?;
    for member in adoption.local.member_names() {
        adoption.local.signal(&member, Signal::SIGKILL);
    }
    adoption.old.stop_all().await?;
    adoption.old.add_flags(["--force-new-cluster".to_owned()]);
    adoption.start(PLAIN, "goal: Leave").await?;
    let has_left = |status: &Status| super::stage(status) == "Left" && status.members.len() == 1;
    adoption.local.wait_until("Left", TIMEOUT, has_left).await?;
    let mut client = adoption.old.access().client().await?;
    ensure!(client.get("kept", None).await?.count() == 1, "the write is lost");
    client.put("after", "x", None).await?;
    adoption.old.stop_all().await?;
    Ok("with --force-new-cluster".to_owned())
}

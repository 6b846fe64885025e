//! Recovery of a lost quorum, and of a cluster that lost all data: unless the loss is proven, a plan is published, and only
//! the acknowledgement of exactly this plan starts it.

use crate::harness::generator::{Background, Pace};
use crate::harness::load::Summary;
use crate::harness::local::{LocalCluster, Status, StatusRecovery, backup_document, read_status};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("recovery");
    let result = unreachable_disks(programs).await;
    report.check("two of three disks unreachable: approval required", result);
    let result = manual(programs).await;
    report.check("recovery.mode Manual: approval required for a proven loss", result);
    let result = from_backup(programs).await;
    report.check("all directories lost, a verified backup: approval required", result);
    let result = automatic_from_manifest(programs).await;
    report.check("the same with fromBackup Automatic, without a backup status", result);
    let result = restore_from_store(programs).await;
    report.check("only the store left: bootstrap.restore by name and by location", result);
    let result = engine_etcd(programs).await;
    report.check("engine etcd: the loss bound includes the uncommitted tail", result);
    Ok(report.finish())
}

/// Reads the published status until it is stopped. A call fails if the cluster is reported as available.
fn monitor_availability(local: &LocalCluster) -> Background {
    let path = local.status_path();
    Background::start(Pace::Callers(1, Duration::from_millis(50)), move |_| {
        let available = read_status(&path).filter(|status| status.phase == "Running" || status.is("Available"));
        std::future::ready(available.map_or(Ok(()), |status| bail!("available in the phase {}", status.phase)))
    })
}

/// Replaces data directories by links to mount points without a disk, and kills the members.
fn unmount_disks(local: &LocalCluster, members: &[String]) -> anyhow::Result<()> {
    for member in members {
        let data = local.member_directory(member).join("data");
        if data.is_symlink() {
            std::fs::rename(mount_point(local, member), disk(local, member))?;
        } else {
            std::fs::rename(&data, disk(local, member))?;
            std::os::unix::fs::symlink(mount_point(local, member), &data)?;
        }
    }
    for member in members {
        local.signal(member, Signal::SIGKILL);
    }
    Ok(())
}

fn mount_disks(local: &LocalCluster, members: &[String]) -> anyhow::Result<()> {
    for member in members {
        std::fs::rename(disk(local, member), mount_point(local, member))?;
    }
    Ok(())
}

fn disk(local: &LocalCluster, member: &str) -> PathBuf {
    local.scratch(&format!("disk-{member}"))
}

fn mount_point(local: &LocalCluster, member: &str) -> PathBuf {
    local.scratch(&format!("mounted-{member}"))
}

/// The names of the leader and of the other members.
fn leader_and_followers(status: &Status) -> anyhow::Result<(String, Vec<String>)> {
    let leader = status.leader.clone().context("no leader")?;
    let others = status.members.iter().map(|member| member.name.clone());
    Ok((leader.clone(), others.filter(|name| *name != leader).collect()))
}

async fn revision(local: &LocalCluster) -> anyhow::Result<i64> {
    local.access()?.revision().await
}

/// Writes for two seconds.
async fn write(local: &LocalCluster) -> anyhow::Result<Summary> {
    let load = local.start_load("load/", Duration::from_millis(10))?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let summary = load.stop().await;
    ensure!(summary.failed.is_empty(), "{:?}", summary.failed.first());
    Ok(summary)
}

/// Waits for a published plan that requires approval, and checks that it is complete.
async fn wait_for_plan(local: &LocalCluster) -> anyhow::Result<StatusRecovery> {
    local
        .wait_until("a recovery plan", TIMEOUT, |status| {
            status.recovery.as_ref().is_some_and(|plan| !plan.acting)
        })
        .await?;
    let status = local.status().context("no status")?;
    let plan = status.recovery.clone().context("the plan was withdrawn")?;
    ensure!(
        plan.hash.len() == 16 && !plan.loss_bound.is_empty() && plan.plan.contains("evidence:"),
        "the plan is incomplete: {plan:?}"
    );
    ensure!(status.is("RecoveryRequired"), "condition RecoveryRequired is not True");
    let blocked = status.plan.and_then(|plan| plan.blocked_by).unwrap_or_default();
    ensure!(
        blocked.contains(&format!("spec.recovery.acknowledge to {}", plan.hash)),
        "plan.blockedBy does not name the remedy: {blocked:?}"
    );
    local
        .wait_for_log(&format!("spec.recovery.acknowledge to {}", plan.hash), TIMEOUT)
        .await
        .context("no event")?;
    Ok(plan)
}

/// Checks that the operator neither changes nor starts the plan for some time.
async fn check_waits(local: &LocalCluster, plan: &StatusRecovery, time: Duration) -> anyhow::Result<()> {
    let end = Instant::now() + time;
    while Instant::now() < end {
        let status = local.status().context("no status")?;
        let current = status.recovery.context("the plan was withdrawn")?;
        ensure!(
            !current.acting && current.hash == plan.hash,
            "{plan:?} became {current:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

fn check_events(local: &LocalCluster, steps: &[&str]) -> anyhow::Result<()> {
    let log = local.log();
    let missing: Vec<&&str> = steps.iter().filter(|step| !log.contains(**step)).collect();
    ensure!(missing.is_empty(), "no event contains {missing:?}\n{log}");
    Ok(())
}

/// Waits until a new cluster serves with three members.
async fn wait_recovered(local: &LocalCluster, lost: &Status) -> anyhow::Result<Duration> {
    let start = Instant::now();
    local
        .wait_until("recovered", TIMEOUT, |status| {
            status.phase == "Running" && status.cluster_id != lost.cluster_id
        })
        .await?;
    local.wait_settled(3, TIMEOUT).await?;
    Ok(start.elapsed())
}

async fn unreachable_disks(programs: &Programs) -> anyhow::Result<String> {
    let local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    let before = local.status().context("no status")?;
    let summary = write(&local).await?;
    let (survivor, others) = leader_and_followers(&before)?;

    unmount_disks(&local, &others)?;
    let start = Instant::now();
    local
        .wait_until("noticed", TIMEOUT, |status| !status.is("Available"))
        .await?;
    let monitor = monitor_availability(&local);
    let plan = wait_for_plan(&local).await?;
    let planned = start.elapsed();
    ensure!(
        others
            .iter()
            .all(|name| plan.plan.contains(&format!("{name}: its data is unavailable"))),
        "the evidence is missing: {}",
        plan.plan
    );
    check_waits(&local, &plan, Duration::from_secs(5)).await?;
    // The hash of another plan approves nothing.
    local.write_spec("replicas: 3\nrecovery:\n  acknowledge: \"0123456789abcdef\"")?;
    check_waits(&local, &plan, Duration::from_secs(5)).await?;
    let statuses = monitor.stop().await.check()?.times.len();

    // The disks come back, and the old cluster continues.
    mount_disks(&local, &others)?;
    local
        .wait_settled(3, TIMEOUT)
        .await
        .context("after the disks came back")?;
    let healed = local.status().context("no status")?;
    ensure!(healed.cluster_id == before.cluster_id, "a new cluster was bootstrapped");
    let writes = summary.check(&local.access()?).await?;

    // They are lost for good, and the owner approves the recovery.
    let last_revision = revision(&local).await?;
    unmount_disks(&local, &others)?;
    local
        .wait_until("noticed", TIMEOUT, |status| !status.is("Available"))
        .await?;
    let plan = wait_for_plan(&local).await?;
    let spec = format!("replicas: 3\nrecovery:\n  acknowledge: {:?}", plan.hash);
    local.write_spec(&spec)?;
    let recovered = wait_recovered(&local, &before).await?;
    summary.check_latest_values(&local.access()?).await?;
    let new_revision = revision(&local).await?;
    ensure!(
        new_revision > last_revision,
        "revision {new_revision} after the recovery, {last_revision} before"
    );
    check_events(
        &local,
        &[
            &format!("record the start of recovery {}", plan.hash),
            &format!("read the last log entry of {survivor}"),
            &format!("recover the cluster from {survivor}"),
            &format!("retire {}", others[0]),
            &format!("retire {}", others[1]),
            "promote",
        ],
    )?;
    // The retired members' disks come back without an effect. The old acknowledgement does not approve the next plan.
    mount_disks(&local, &others)?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let status = local.status().context("no status")?;
    ensure!(status.phase == "Running" && status.members.len() == 3, "{status:?}");
    let (_, next) = leader_and_followers(&status)?;
    unmount_disks(&local, &next)?;
    local
        .wait_until("noticed", TIMEOUT, |status| !status.is("Available"))
        .await?;
    let next_plan = wait_for_plan(&local).await?;
    ensure!(next_plan.hash != plan.hash, "two plans have the same hash");
    check_waits(&local, &next_plan, Duration::from_secs(3)).await?;
    mount_disks(&local, &next)?;
    local.wait_settled(3, TIMEOUT).await?;
    Ok(format!(
        "plan after {:.1} s, never available in {statuses} statuses; healed: {writes}; 3 members {:.1} s after the approval; \
         revision {last_revision} -> {new_revision}; loss bound: {}",
        planned.as_secs_f64(),
        recovered.as_secs_f64(),
        plan.loss_bound
    ))
}

async fn manual(programs: &Programs) -> anyhow::Result<String> {
    let spec = "replicas: 3\nrecovery:\n  mode: Manual";
    let local = LocalCluster::create(programs, spec, 3).await?;
    let before = local.status().context("no status")?;
    let summary = write(&local).await?;
    let (_, others) = leader_and_followers(&before)?;
    for member in &others {
        local.signal(member, Signal::SIGKILL);
        local.delete_member_directory(member)?;
    }
    let plan = wait_for_plan(&local).await?;
    ensure!(plan.plan.contains("its data directory is lost"), "{}", plan.plan);
    check_waits(&local, &plan, Duration::from_secs(5)).await?;
    local.write_spec(&format!("{spec}\n  acknowledge: {:?}", plan.hash))?;
    wait_recovered(&local, &before).await?;
    Ok(format!(
        "{} keys kept; {}",
        summary.check_latest_values(&local.access()?).await?,
        plan.loss_bound
    ))
}

/// With members of real etcd, whose `--force-new-cluster` drops uncommitted entries.
async fn engine_etcd(programs: &Programs) -> anyhow::Result<String> {
    let spec = "replicas: 3\nengine: etcd\nversion: 3.7.3\nrecovery:\n  mode: Manual";
    let mut local = LocalCluster::prepare(programs, spec)?;
    local.environment = vec![
        ("QUORATE_SERVER_BIN", programs.upstream("etcd")?),
        ("QUORATE_ETCDUTL_BIN", programs.upstream("etcdutl")?),
    ];
    local.start_operator()?;
    local.wait_settled(3, TIMEOUT).await?;
    let before = local.status().context("no status")?;
    let summary = write(&local).await?;
    let last_revision = revision(&local).await?;
    let (survivor, others) = leader_and_followers(&before)?;
    for member in &others {
        local.signal(member, Signal::SIGKILL);
        local.delete_member_directory(member)?;
    }
    let plan = wait_for_plan(&local).await?;
    ensure!(
        plan.loss_bound.contains("which upstream etcd drops"),
        "the loss bound does not include the tail: {}",
        plan.loss_bound
    );
    local.write_spec(&format!("{spec}\n  acknowledge: {:?}", plan.hash))?;
    wait_recovered(&local, &before).await?;
    check_events(&local, &[&format!("read the last log entry of {survivor}")])?;
    let log = local.log();
    let tail = log.lines().find(|line| line.contains("entries of the survivor's log"));
    let new_revision = revision(&local).await?;
    ensure!(
        new_revision > last_revision,
        "revision {new_revision} after the recovery, {last_revision} before"
    );
    Ok(format!(
        "{} keys kept; revision {last_revision} -> {new_revision}; {}",
        summary.check_latest_values(&local.access()?).await?,
        tail.unwrap_or("no uncommitted entries")
    ))
}

/// Creates a cluster with a verified backup and later writes. Returns the revision of the backup.
async fn create_with_backup(programs: &Programs, spec: &str) -> anyhow::Result<(LocalCluster, i64)> {
    let mut local = LocalCluster::create(programs, spec, 3).await?;
    let mut client = local.access()?.client().await?;
    for n in 0..100 {
        client.put(format!("before/{n}"), format!("{n}"), None).await?;
    }
    let backup_revision = revision(&local).await?;
    local.extra_documents = backup_document("kept");
    local.write_spec(spec)?;
    local
        .wait_for_log("read back and verified", Duration::from_secs(60))
        .await?;
    for n in 0..20 {
        client.put(format!("after/{n}"), "newer than the backup", None).await?;
    }
    Ok((local, backup_revision))
}

/// Kills all members and deletes their directories.
fn delete_all_members(local: &LocalCluster) -> anyhow::Result<()> {
    let names = local.member_names();
    for member in &names {
        local.signal(member, Signal::SIGKILL);
    }
    for member in &names {
        local.delete_member_directory(member)?;
    }
    Ok(())
}

/// Checks that the cluster has the backup's content, and a higher revision than before the loss. Returns the revision.
async fn check_restored(local: &LocalCluster, last_revision: i64) -> anyhow::Result<i64> {
    let mut client = local.access()?.client().await?;
    let mut counts = Vec::new();
    for prefix in ["before/", "after/"] {
        let options = etcd_client::GetOptions::new().with_prefix().with_count_only();
        counts.push(client.get(prefix, Some(options)).await?.count());
    }
    ensure!(counts == [100, 0], "{counts:?} keys from before and after the backup");
    let revision = revision(local).await?;
    ensure!(
        revision > last_revision,
        "revision {revision}, before the loss {last_revision}"
    );
    local.access()?.check_equal_hashes().await?;
    Ok(revision)
}

async fn from_backup(programs: &Programs) -> anyhow::Result<String> {
    let (local, backup_revision) = create_with_backup(programs, "replicas: 3").await?;
    let before = local.status().context("no status")?;
    let last_revision = revision(&local).await?;
    delete_all_members(&local)?;
    local
        .wait_until("noticed", TIMEOUT, |status| !status.is("Available"))
        .await?;
    let monitor = monitor_availability(&local);
    let plan = wait_for_plan(&local).await?;
    ensure!(
        plan.plan.contains("backup kept")
            && plan.loss_bound.contains(&format!("revision {backup_revision}"))
            && plan.loss_bound.contains(" UTC"),
        "the plan lacks the backup's name, revision {backup_revision} or time: {plan:?}"
    );
    check_waits(&local, &plan, Duration::from_secs(5)).await?;
    local.write_spec("replicas: 3\nrecovery:\n  acknowledge: \"0123456789abcdef\"")?;
    check_waits(&local, &plan, Duration::from_secs(3)).await?;
    let statuses = monitor.stop().await.check()?.times.len();
    local.write_spec(&format!("replicas: 3\nrecovery:\n  acknowledge: {:?}", plan.hash))?;
    let recovered = wait_recovered(&local, &before).await?;
    let new_revision = check_restored(&local, last_revision).await?;
    check_events(&local, &["from backup kept", "promote", "retire"])?;
    let names: BTreeSet<String> = before.members.iter().map(|member| member.name.clone()).collect();
    let reused = local
        .status()
        .context("no status")?
        .members
        .into_iter()
        .any(|m| names.contains(&m.name));
    ensure!(!reused, "a member name was reused");
    Ok(format!(
        "never available in {statuses} statuses; 3 members {:.1} s after the approval; revision {last_revision} -> \
         {new_revision}; loss bound: {}",
        recovered.as_secs_f64(),
        plan.loss_bound
    ))
}

async fn automatic_from_manifest(programs: &Programs) -> anyhow::Result<String> {
    let spec = "replicas: 3\nrecovery:\n  fromBackup: Automatic";
    let (mut local, _) = create_with_backup(programs, spec).await?;
    let before = local.status().context("no status")?;
    let last_revision = revision(&local).await?;
    // The operator's records of backups are lost, too. Only the store is left.
    local.kill_operator().await?;
    delete_all_members(&local)?;
    std::fs::remove_dir_all(local.cluster().join("backups"))?;
    local.start_operator()?;
    let recovered = wait_recovered(&local, &before).await?;
    let new_revision = check_restored(&local, last_revision).await?;
    let event = local.wait_for_log("BackupFound", TIMEOUT).await?;
    Ok(format!(
        "recovered within {:.1} s; revision {last_revision} -> {new_revision}; {}",
        recovered.as_secs_f64(),
        event.split("BackupFound").nth(1).unwrap_or_default().trim()
    ))
}

async fn restore_from_store(programs: &Programs) -> anyhow::Result<String> {
    let (mut local, _) = create_with_backup(programs, "replicas: 3").await?;
    let last_revision = revision(&local).await?;
    let mut results = Vec::new();
    // By then the store has backups of two clusters.
    let original = local.status().context("no status")?.cluster_id;
    let by_location = format!("clusterID: {original:?}\n    source:\n      directory:\n        path: backups");
    for (source, restore) in [
        ("backupRef", "backupRef:\n      name: kept"),
        ("source", by_location.as_str()),
    ] {
        local.kill_operator().await?;
        delete_all_members(&local)?;
        std::fs::remove_dir_all(local.root())?;
        local.write_spec(&format!("replicas: 3\nbootstrap:\n  restore:\n    {restore}"))?;
        local.start_operator()?;
        let start = Instant::now();
        local.wait_settled(3, TIMEOUT).await.context(source)?;
        let revision = check_restored(&local, last_revision).await.context(source)?;
        results.push(format!(
            "{source}: {:.1} s, revision {last_revision} -> {revision}",
            start.elapsed().as_secs_f64()
        ));
        // The new cluster must not overwrite the only backup, so its own gets another key.
        local.wait_for_log("/backups/db/kept-", TIMEOUT).await?;
    }
    Ok(results.join("; "))
}

//! Members whose data directory, port or disk is not usable.

use super::{TIMEOUT, check_contains, files, single_line};
use crate::harness::local::{LocalCluster, Status};
use crate::harness::process::Programs;
use crate::harness::tmpfs::Tmpfs;
use anyhow::{Context, ensure};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

/// Enough for two log segments of 64 MiB and the database.
const DISK_MIB: u32 = 192;

/// A member finds the data directory of another cluster.
pub async fn foreign_data(programs: &Programs) -> anyhow::Result<String> {
    let mut other = LocalCluster::create(programs, "replicas: 1", 1).await?;
    other.interrupt().await?;
    let other_member = other.member_names().first().context("no member")?.clone();
    let foreign = other.member_directory(&other_member).join("data");

    let mut local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    local.access()?.client().await?.put("kept", "value", None).await?;
    let before = local.status().context("no status")?;
    local.interrupt().await?;
    let victim = local.member_names().first().context("no member")?.clone();
    let (data, own_data) = (local.member_directory(&victim).join("data"), local.scratch("own-data"));
    std::fs::rename(&data, &own_data)?;
    copy(&foreign, &data)?;
    local.start_operator()?;
    let is_reported = |status: &Status| {
        let blocked_by = blocked_by(status);
        blocked_by.contains(&victim) && blocked_by.contains("holds the data of member") && status.ready_replicas == 2
    };
    local
        .wait_until("the foreign data is reported", TIMEOUT, is_reported)
        .await?;
    let blocked_by = blocked_by(&local.status().context("no status")?);
    // The others keep serving, and the foreign data is not modified.
    local.access()?.client().await?.put("kept", "still", None).await?;
    ensure!(
        files(&data)?.len() == files(&foreign)?.len(),
        "the foreign data was modified"
    );
    local.interrupt().await?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&own_data, &data)?;
    local.start_operator()?;
    local
        .wait_settled(3, TIMEOUT)
        .await
        .context("after its own data was put back")?;
    let after = local.status().context("no status")?;
    ensure!(after.cluster_id == before.cluster_id, "a new cluster was bootstrapped");
    Ok(format!("{}; 3 members with its own data", single_line(&blocked_by)))
}

fn blocked_by(status: &Status) -> String {
    let plan = status.plan.as_ref();
    plan.and_then(|plan| plan.blocked_by.clone()).unwrap_or_default()
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?
        } else {
            std::fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Another program listens on a member's port.
pub async fn busy_port(programs: &Programs) -> anyhow::Result<String> {
    let mut local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    let port: u16 = local
        .access()?
        .endpoints
        .first()
        .and_then(|url| url.rsplit(':').next())
        .context("no endpoint")?
        .parse()?;
    local.interrupt().await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    local.start_operator()?;
    let line = local.wait_for_log(&format!("port {port}"), TIMEOUT).await?;
    local
        .wait_until("served by the others", TIMEOUT, |status| status.ready_replicas == 2)
        .await?;
    local.access()?.client().await?.put("kept", "value", None).await?;
    drop(listener);
    let elapsed = local
        .wait_settled(3, TIMEOUT)
        .await
        .context("after the port was free")?;
    Ok(format!(
        "{}; 2 members serve; 3 members {:.1} s after the port was free",
        check_contains(&line, &["is in use by another process", "stop that process"])?,
        elapsed.as_secs_f64()
    ))
}

/// Moves a member's data to a small file system.
async fn move_to_tmpfs(data: &Path, scratch: &Path) -> anyhow::Result<Tmpfs> {
    std::fs::rename(data, scratch)?;
    let disk = Tmpfs::mount(data, DISK_MIB).await?;
    copy(scratch, data)?;
    std::fs::remove_dir_all(scratch)?;
    Ok(disk)
}

/// The disks of `count` of three members are full.
pub async fn full_disks(programs: &Programs, count: usize) -> anyhow::Result<String> {
    let mut local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    let before = local.status().context("no status")?;
    local.interrupt().await?;
    let mut disks = Vec::new();
    let full: Vec<String> = local.member_names().into_iter().take(count).collect();
    for name in &full {
        let (data, scratch) = (
            local.member_directory(name).join("data"),
            local.scratch(&format!("data-{name}")),
        );
        disks.push(move_to_tmpfs(&data, &scratch).await?);
    }
    local.start_operator()?;
    local.wait_settled(3, TIMEOUT).await?;
    let load = local.start_load("load/", Duration::from_millis(20))?;
    load.wait_for_write(TIMEOUT).await?;
    for disk in &disks {
        disk.fill()?;
    }
    let start = Instant::now();
    let line = write_until_full(&local, &full).await?;
    let noticed = start.elapsed();
    local
        .wait_until("the status reports the full disk", TIMEOUT, |status| {
            status.is("DiskFull")
        })
        .await?;
    if count == 1 {
        load.reset();
        load.wait_for_write(TIMEOUT).await.context("while one disk is full")?;
    }
    let status = local.status().context("no status")?;
    let next_action = status.plan.map(|plan| plan.next_action).unwrap_or_default();
    for disk in &disks {
        disk.free()?;
    }
    let recovered = local.wait_settled(3, TIMEOUT).await.context("after space was freed")?;
    let after = local.status().context("no status")?;
    ensure!(after.cluster_id == before.cluster_id, "a new cluster was bootstrapped");
    load.reset();
    load.wait_for_write(TIMEOUT).await?;
    let writes = load.stop().await.check(&local.access()?).await?;
    let hash = local.access()?.check_equal_hashes().await?;
    Ok(format!(
        "noticed after {:.1} s: {}; status: {}; 3 members {:.1} s after space was freed; {writes}; hash {hash}",
        noticed.as_secs_f64(),
        single_line(&line),
        single_line(&next_action),
        recovered.as_secs_f64()
    ))
}

/// Writes large values until all these members report a full disk. Returns the last report.
async fn write_until_full(local: &LocalCluster, members: &[String]) -> anyhow::Result<String> {
    let end = Instant::now() + TIMEOUT;
    let value = vec![b'v'; 256 << 10];
    let mut written = 0;
    let report = |member: &String| {
        let log = std::fs::read_to_string(local.member_directory(member).join("log")).unwrap_or_default();
        let line = log.lines().rfind(|line| line.contains("the disk is full"));
        line.map(str::to_owned)
    };
    loop {
        let reports: Option<Vec<String>> = members.iter().map(report).collect();
        if let Some(last) = reports.and_then(|mut reports| reports.pop()) {
            return Ok(last);
        }
        ensure!(
            Instant::now() < end,
            "no full disk was reported after {written} writes of 256 KiB\n{}",
            local.log_tail()
        );
        let put = async {
            let mut client = local.access()?.client().await?;
            anyhow::Ok(client.put(format!("big/{}", written % 40), value.clone(), None).await?)
        };
        match tokio::time::timeout(Duration::from_secs(3), put).await {
            Ok(Ok(_)) => written += 1,
            Ok(Err(_)) | Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}

//! Repairs by the operator: lost directories, a lost quorum, scaling, an exceeded quota, and crashes of the operator.

use crate::harness::load::Load;
use crate::harness::local::{LocalCluster, Status};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// A member's directory is deleted
    Directory,
    /// Two of three directories are deleted
    Quorum,
    /// 3, 5 and 3 members; 4 are rejected
    Scale,
    /// The quota is exceeded
    Space,
    /// The operator is killed at random moments
    Operator,
}

pub const ALL: &[Part] = &[Part::Directory, Part::Quorum, Part::Scale, Part::Space, Part::Operator];

pub async fn suite(programs: &Programs, parts: &[Part]) -> anyhow::Result<bool> {
    let mut report = Report::new("repair");
    for part in parts {
        let start = Instant::now();
        match part {
            Part::Directory => {
                let result = directory(programs).await;
                report.check("a member without its directory is replaced", result);
            }
            Part::Quorum => {
                let result = quorum(programs).await;
                report.check("a cluster without two of three directories is recovered", result);
            }
            Part::Scale => {
                scale(programs, &mut report).await;
            }
            Part::Space => {
                let result = space(programs).await;
                report.check("a cluster with NOSPACE becomes writable", result);
            }
            Part::Operator => {
                let result = operator(programs).await;
                report.check("3 -> 5 -> 3 with the operator killed at random", result);
            }
        }
        report.figure(
            &format!("time of part {part:?}"),
            format!("{:.1} s", start.elapsed().as_secs_f64()),
        );
    }
    Ok(report.finish())
}

fn start_load(local: &LocalCluster) -> anyhow::Result<Load> {
    local.start_load("load/", Duration::from_millis(20))
}

fn member_ids(status: &Status) -> BTreeSet<String> {
    status.members.iter().filter_map(|member| member.id.clone()).collect()
}

async fn directory(programs: &Programs) -> anyhow::Result<String> {
    let local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    let load = start_load(&local)?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = local.status().context("no status")?;
    let victim = before
        .members
        .get(rand::random_range(0..before.members.len()))
        .context("no members")?
        .clone();
    let old = victim.id.clone().context("a member without an id")?;
    let leads = before.leader.as_deref() == Some(victim.name.as_str());
    local.delete_member_directory(&victim.name)?;
    let start = Instant::now();
    let detected = local
        .wait_until("detected", Duration::from_secs(60), |status| {
            let seen = status.members.iter().find(|member| member.name == victim.name);
            seen.is_none_or(|member| member.health != "Healthy") || status.phase != "Running"
        })
        .await?;
    local
        .wait_until("replaced", Duration::from_secs(120), |status| {
            !member_ids(status).contains(&old)
                && status.phase == "Running"
                && status.ready_replicas == 3
                && status.members.len() == 3
        })
        .await?;
    let replaced = start.elapsed();
    local.wait_settled(3, Duration::from_secs(30)).await?;
    let after = local.status().context("no status")?;
    ensure!(
        after.cluster_id == before.cluster_id,
        "a new cluster was bootstrapped: {} is now {}",
        before.cluster_id,
        after.cluster_id
    );
    ensure!(
        member_ids(&after).difference(&member_ids(&before)).count() == 1,
        "not exactly one new member id: {before:?}, then {after:?}"
    );
    ensure!(
        after.members.iter().all(|member| member.name != victim.name),
        "the name {} was reused",
        victim.name
    );
    let summary = load.stop().await;
    let writes = summary.check(&local.access()?).await?;
    Ok(format!(
        "{}: detected after {:.1} s, replaced after {:.1} s; {writes}",
        if leads { "leader" } else { "follower" },
        detected.as_secs_f64(),
        replaced.as_secs_f64(),
    ))
}

async fn quorum(programs: &Programs) -> anyhow::Result<String> {
    let local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    let load = start_load(&local)?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let summary = load.stop().await;
    let before = local.status().context("no status")?;
    let revision = local.access()?.revision().await?;
    let leader = before.leader.clone().context("no leader")?;
    for member in before.members.iter().filter(|member| member.name != leader) {
        // A running process would keep its open files, and vote.
        local.signal(&member.name, Signal::SIGKILL);
        local.delete_member_directory(&member.name)?;
    }
    let start = Instant::now();
    local
        .wait_until("a recovery plan", Duration::from_secs(60), |status| {
            status.recovery.is_some()
                || (status.phase == "Running" && member_ids(status).is_disjoint(&lost_ids(&before, &leader)))
        })
        .await?;
    let published = start.elapsed();
    let plan = local.status().and_then(|status| status.recovery);
    // A proven loss is recovered automatically. Otherwise the plan must be acknowledged.
    let mut acknowledged = false;
    let end = Instant::now() + Duration::from_secs(120);
    loop {
        let status = local.status().unwrap_or_default();
        if status.phase == "Running"
            && status.ready_replicas == 3
            && status.members.len() == 3
            && member_ids(&status).is_disjoint(&lost_ids(&before, &leader))
        {
            break;
        }
        if let Some(recovery) = &status.recovery
            && !recovery.acting
            && !acknowledged
            && start.elapsed() > published + Duration::from_secs(10)
        {
            local.write_spec(&format!("replicas: 3\nrecovery:\n  acknowledge: {:?}", recovery.hash))?;
            acknowledged = true;
        }
        if Instant::now() > end {
            bail!(
                "not recovered after {:?}; status {status:?}\n{}",
                start.elapsed(),
                local.log_tail()
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let recovered = start.elapsed();
    local.wait_settled(3, Duration::from_secs(30)).await?;
    let access = local.access()?;
    let now = access.put("after", "recovery").await?;
    ensure!(now > revision, "revision {now} after the recovery, {revision} before");
    // The leader survived, and with it all acknowledged writes. The history may be compacted, so compare current values.
    let kept = summary.check_latest_values(&access).await?;
    let hash = access.check_equal_hashes().await?;
    Ok(format!(
        "plan after {:.1} s, {}, recovered after {:.1} s; {kept} keys kept; revision {revision} -> {now}; {}; hash {hash}",
        published.as_secs_f64(),
        if acknowledged { "acknowledged" } else { "automatic" },
        recovered.as_secs_f64(),
        plan.map(|plan| format!("loss bound: {}", plan.loss_bound))
            .unwrap_or_default()
    ))
}

/// Ids of all members but the survivor.
fn lost_ids(before: &Status, survivor: &str) -> BTreeSet<String> {
    let others = before.members.iter().filter(|member| member.name != survivor);
    others.filter_map(|member| member.id.clone()).collect()
}

async fn scale(programs: &Programs, report: &mut Report) {
    let result = async {
        let local = LocalCluster::create(programs, "replicas: 3", 3).await?;
        let load = start_load(&local)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = local.status().context("no status")?;
        local.write_spec("replicas: 5")?;
        let mut learner_seen = false;
        let start = Instant::now();
        while !local
            .status()
            .is_some_and(|status| status.phase == "Running" && status.ready_replicas == 5)
        {
            let status = local.status().unwrap_or_default();
            let learners = status.members.iter().filter(|member| member.role == "Learner").count();
            learner_seen |= learners > 0;
            ensure!(learners < 2, "two learners at once: {status:?}");
            if start.elapsed() > Duration::from_secs(120) {
                bail!("not 5 members after 120 s: {status:?}\n{}", local.log_tail());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let up = local.wait_settled(5, Duration::from_secs(30)).await? + start.elapsed();
        let grown = load.acked();
        local.write_spec("replicas: 3")?;
        let down = local.wait_settled(3, Duration::from_secs(120)).await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        let after = local.status().context("no status")?;
        ensure!(after.cluster_id == before.cluster_id, "a new cluster was bootstrapped");
        let summary = load.stop().await;
        let writes = summary.check(&local.access()?).await?;
        ensure!(
            grown > 0 && learner_seen,
            "{grown} writes while growing, learner seen: {learner_seen}"
        );
        report.check_that(
            "3 -> 5 -> 3: no call fails beyond one retry",
            summary.failed.is_empty(),
            format!(
                "{} retried, {} failed; {}",
                summary.retried,
                summary.failed.len(),
                summary.failed.first().cloned().unwrap_or_default()
            ),
        );
        let (up, down) = (up.as_secs_f64(), down.as_secs_f64());
        let details = format!("up {up:.1} s, down {down:.1} s, learners first; {writes}");
        Ok((local, details))
    }
    .await;
    let (local, result) = match result {
        Ok((local, details)) => (Some(local), Ok(details)),
        Err(error) => (None, Err(error)),
    };
    report.check("3 -> 5 -> 3 under load: no write is lost", result);
    let Some(local) = local else { return };
    let rejected = async {
        local.write_spec("replicas: 4")?;
        let message = local
            .wait_for_log("replicas: 4 is even", Duration::from_secs(60))
            .await?;
        let members = local.status().context("no status")?.members.len();
        ensure!(members == 3, "{members} members");
        local.access()?.client().await?.put("still", "there", None).await?;
        Ok(message)
    };
    report.check("replicas: 4 is rejected, and the cluster keeps serving", rejected.await);
}

/// These members keep their history and their free pages, as etcd does, so the operator frees the space.
async fn space(programs: &Programs) -> anyhow::Result<String> {
    let spec = "replicas: 3\nstorage:\n  size: 1Gi\noptions:\n  quotaBackendBytes: 16Mi\n  \
                autoCompactionMode: 'off'\nextraArgs: {auto-defrag: 'off'}\nmaintenance:\n  defrag:\n    settle: 1s";
    let local = LocalCluster::create(programs, spec, 3).await?;
    let mut client = local.access()?.client().await?;
    let value = vec![b'v'; 512 << 10];
    let mut written = 0;
    let error = loop {
        ensure!(written < 500, "500 writes of 512 KiB do not exceed a quota of 16 MiB");
        match client.put(format!("big/{}", written % 4), value.clone(), None).await {
            Ok(_) => written += 1,
            Err(error) => break error.to_string(),
        }
    };
    ensure!(error.contains("database space exceeded"), "unexpected error: {error}");
    let start = Instant::now();
    let write = async || local.access()?.put("small", "again").await;
    local.retry(Duration::from_secs(120), write).await?;
    let writable = start.elapsed();
    local.wait_settled(3, Duration::from_secs(60)).await?;
    let log = local.log().to_lowercase();
    let missing: Vec<&str> = ["compact", "defrag", "disarm"]
        .into_iter()
        .filter(|word| !log.contains(word))
        .collect();
    ensure!(
        missing.is_empty(),
        "no event contains {missing:?}\n{}",
        local.log_tail()
    );
    Ok(format!(
        "full after {written} writes, writable {:.1} s later",
        writable.as_secs_f64()
    ))
}

async fn operator(programs: &Programs) -> anyhow::Result<String> {
    let mut local = LocalCluster::create(programs, "replicas: 3", 3).await?;
    let before = local.status().context("no status")?;
    let load = start_load(&local)?;
    let mut killed = 0;
    for replicas in [5, 3] {
        local.write_spec(&format!("replicas: {replicas}"))?;
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(rand::random_range(50..2500))).await;
            local.kill_operator().await?;
            killed += 1;
            local.start_operator()?;
        }
        local.wait_settled(replicas, Duration::from_secs(120)).await?;
    }
    let after = local.status().context("no status")?;
    ensure!(after.cluster_id == before.cluster_id, "a new cluster was bootstrapped");
    let summary = load.stop().await;
    let writes = summary.check(&local.access()?).await?;
    let hash = local.access()?.check_equal_hashes().await?;
    local.interrupt().await?;
    ensure!(!local.has_processes(), "members are still running after Ctrl-C");
    Ok(format!(
        "killed {killed} times; {} retried, {} failed; {writes}; hash {hash}",
        summary.retried,
        summary.failed.len()
    ))
}

//! Real etcd that Quorate looks after, but does not run: three members with TLS, a small quota, and nobody who compacts.

use crate::harness::access::Access;
use crate::harness::load::{Load, Target};
use crate::harness::local::{LocalCluster, manifest, read_status};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::servers::{Servers, Tls};
use anyhow::{Context, ensure};
use etcd_client::GetOptions;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

const QUOTA: &str = "--quota-backend-bytes=50331648";
/// Size of the values that fill the database.
const VALUE_BYTES: usize = 500_000;
const TIMEOUT: Duration = Duration::from_secs(90);

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("external");
    if let Err(error) = run(programs, &mut report).await {
        report.check::<String>("care for a cluster that stays where it is", Err(error));
    }
    Ok(report.finish())
}

async fn run(programs: &Programs, report: &mut Report) -> anyhow::Result<()> {
    let etcd = programs.upstream("etcd")?;
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let tls = Tls::generate(&temp.path().join("tls"))?;
    let programs_of_members = [etcd.clone(), etcd.clone(), etcd];
    let mut servers = Servers::with_tls(temp.path(), &programs_of_members, &[QUOTA], Some(tls.clone()))?;
    servers.start_all().await?;
    let access = servers.access();

    let spec = format!(
        "external:\n  endpoints: [\"{}\"]\n  clientTLSSecretRef:\n    name: etcd-client\nmaintenance:\n  defrag:\n    settle: 1s",
        servers.members[0].client_url
    );
    let mut local = LocalCluster::prepare(programs, &spec)?;
    local.extra_documents = tls.secret("etcd-client")?;
    local.write_spec(&spec)?;
    local.start_operator()?;
    let found = local.wait_settled(3, TIMEOUT).await;
    report.check(
        "one endpoint is enough to find all members",
        found.map(|time| format!("{:.1} s", time.as_secs_f64())),
    );

    let load = Load::start(Target::Fixed(access.clone()), "load/", Duration::from_millis(5))?;
    report.check(
        "defragmentation under load: no call fails",
        defragment(&local, &load).await,
    );
    let summary = load.stop().await;
    report.check("every acknowledged write is there", summary.check(&access).await);
    report.check("NOSPACE: explained, cured and disarmed", fill(&local, &access).await);
    report.check(
        "a verified backup, restored elsewhere",
        back_up(&mut local, &spec, &tls).await,
    );
    report.check("doctor and top", inspect(&local).await);
    report.check("a failed member is left to its owner", fail(&local, &mut servers).await);
    report.check("its deletion leaves the cluster alone", delete(&local, &servers).await);
    servers.stop_all().await
}

async fn command(local: &LocalCluster, arguments: &[&str]) -> anyhow::Result<String> {
    let directory = local.root().display().to_string();
    let mut all = arguments.to_vec();
    all.extend(["--dir", &directory]);
    local.quorate(&all).await?.success()
}

async fn defragment(local: &LocalCluster, load: &Load) -> anyhow::Result<String> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    load.reset();
    command(local, &["defrag", "db"]).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    load.check_no_failures()?;
    let log = local.log();
    let defragmented = log.lines().filter(|line| line.contains("defragment m")).count();
    ensure!(defragmented >= 3, "{defragmented} members were defragmented:\n{log}");
    Ok(format!(
        "longest gap {:.2} s, p99 {:.0} ms",
        load.longest_gap().as_secs_f64(),
        load.p99().as_secs_f64() * 1000.0
    ))
}

/// Fills the quota with history of a few keys, until writes are refused, and waits until they are accepted again.
async fn fill(local: &LocalCluster, access: &Access) -> anyhow::Result<String> {
    let mut client = access.client().await?;
    let mut written = 0;
    let refused = loop {
        let value = vec![b'x'; VALUE_BYTES];
        match client.put(format!("junk/{}", written % 4), value, None).await {
            Ok(_) => written += 1,
            Err(error) => break error.to_string(),
        }
        ensure!(written < 1000, "{written} writes were accepted");
    };
    ensure!(refused.contains("space exceeded"), "{refused}");
    let start = Instant::now();
    local.retry(TIMEOUT, async || access.put("after", "x").await).await?;
    let cured = start.elapsed();
    let explained = local.wait_for_log("SpaceUsed", TIMEOUT).await?;
    ensure!(explained.contains("junk/ "), "{explained}");
    local
        .wait_until("no alarm", TIMEOUT, |status| {
            status.is("AlarmsClear") && status.is("StorageReady")
        })
        .await?;
    Ok(format!("writes accepted again after {:.1} s", cured.as_secs_f64()))
}

async fn back_up(local: &mut LocalCluster, spec: &str, tls: &Tls) -> anyhow::Result<String> {
    local.extra_documents = tls.secret("etcd-client")?
        + "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata:\n  name: kept\nspec:\n  clusterRef:\n    name: db\n  \
           verify: Restore\n  destination:\n    directory:\n      path: backups\n";
    local.write_spec(spec)?;
    local.wait_for_log("read back and verified", TIMEOUT).await?;
    let restored = manifest("replicas: 1\nbootstrap:\n  restore:\n    backupRef:\n      name: kept")
        .replace("name: db", "name: copy");
    local.extra_documents += &format!("---\n{restored}");
    local.write_spec(spec)?;
    let status = local.root().join("copy/status.yaml");
    let end = Instant::now() + TIMEOUT;
    while read_status(&status).is_none_or(|status| status.phase != "Running") {
        ensure!(Instant::now() < end, "not restored:\n{}", local.log_tail());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let copy = Access::from_client_env(&local.root().join("copy/client.env"))?;
    let mut counts = Vec::new();
    for access in [local.access()?, copy] {
        let mut client = access.client().await?;
        let options = GetOptions::new().with_prefix().with_count_only();
        counts.push(client.get("load/", Some(options)).await?.count());
    }
    ensure!(counts[0] > 0 && counts[0] == counts[1], "{counts:?} keys");
    Ok(format!("{} keys", counts[1]))
}

async fn inspect(local: &LocalCluster) -> anyhow::Result<String> {
    let top = command(local, &["top", "db"]).await?;
    ensure!(top.contains("junk/"), "{top}");
    let directory = local.root().display().to_string();
    let arguments = ["doctor", "db", "--dir", &directory];
    let doctor = local.quorate(&arguments).await?.stdout;
    // Quorate did not start the members, so the remedies are flags.
    ensure!(
        doctor.contains("3 voters") && doctor.contains("--quota-backend-bytes=8589934592"),
        "{doctor}"
    );
    let plan = local.manifest_path().display().to_string();
    let plan = local
        .quorate(&["plan", "-f", &plan, "--dir", &directory])
        .await?
        .success()?;
    ensure!(plan.contains("EtcdCluster db (Running): up to date"), "{plan}");
    Ok(doctor.lines().last().unwrap_or_default().to_owned())
}

async fn fail(local: &LocalCluster, servers: &mut Servers) -> anyhow::Result<String> {
    servers.stop(2, Signal::SIGKILL).await?;
    let is_reported = |status: &crate::harness::local::Status| {
        let plan = status.plan.as_ref();
        status.ready_replicas == 2
            && plan.is_some_and(|plan| plan.next_action.contains("repair or replace it where it runs"))
    };
    local.wait_until("m2 is reported", TIMEOUT, is_reported).await?;
    servers.start(2)?;
    let back = local.wait_settled(3, TIMEOUT).await?;
    Ok(format!("healthy again after {:.1} s", back.as_secs_f64()))
}

async fn delete(local: &LocalCluster, servers: &Servers) -> anyhow::Result<String> {
    let directory = local.root().display().to_string();
    local
        .quorate(&["local", "delete", "db", "--dir", &directory])
        .await?
        .success()?;
    let leader = servers.access().wait_for_leader(3, TIMEOUT).await?;
    let mut client = servers.access().client().await?;
    client
        .put("after", "deletion", None)
        .await
        .context("a write afterwards")?;
    Ok(format!("{} leads", leader.name))
}

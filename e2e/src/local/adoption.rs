//! Real etcd that Quorate takes over under load, and gives back. Every acknowledged write is checked.

mod authorities;
mod harm;
mod old_cluster;
mod older_versions;

use crate::harness::load::Load;
use crate::harness::local::{LocalCluster, Status};
use crate::harness::process::{BackgroundProcess, Programs};
use crate::harness::report::Report;
use crate::harness::servers::{Servers, Tls};
use anyhow::{Context, anyhow, bail, ensure};
use nix::sys::signal::Signal;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use test_support::ReservedPort;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Between two writes.
const INTERVAL: Duration = Duration::from_millis(5);

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("adoption");
    for with_tls in [false, true] {
        if let Err(error) = move_there_and_back(programs, &mut report, with_tls).await {
            let title = if with_tls { "with TLS" } else { "without TLS" };
            report.check::<String>(title, Err(error));
        }
    }
    // These cases have small clusters, and wait most of the time.
    let (quota, owner, old_lost, new_lost, new_killed, separate) = tokio::join!(
        Box::pin(harm::quota(programs)),
        Box::pin(harm::owner(programs)),
        Box::pin(harm::old_side_lost(programs)),
        Box::pin(harm::new_side_lost(programs)),
        Box::pin(harm::new_members_killed(programs)),
        Box::pin(authorities::separate(programs))
    );
    report.check(
        "a small quota stops no writes for good, and nothing is compacted",
        quota,
    );
    report.check("an owner that removes a new member stops the adoption", owner);
    report.check("the old side is lost, and the new one is recovered", old_lost);
    report.check("the new side is lost, and the old one continues", new_lost);
    report.check("the old members accept writes without the new ones", new_killed);
    report.check("separate CAs with PKCS#1 keys are adopted, and not rotated", separate);
    report.check(
        "the runbook fits the files of kubeadm",
        authorities::kubeadm(programs).await,
    );
    report.check(
        "etcd 3.5 is adopted and upgraded",
        older_versions::adopt(programs).await,
    );
    report.check(
        "v2 keys block an adoption until they are deleted",
        older_versions::v2_keys(programs).await,
    );
    report.check(
        "the quota of an external etcd 3.5 is read",
        older_versions::quota(programs).await,
    );
    Ok(report.finish())
}

/// The manifest of the cluster. `goal` is that of the adoption.
fn spec(servers: &Servers, with_tls: bool, goal: &str) -> String {
    let secrets = if with_tls {
        "    clientTLSSecretRef:\n      name: etcd-client\n    caSecretRef:\n      name: etcd-ca\n"
    } else {
        ""
    };
    let tls = if with_tls { "" } else { "tls:\n  insecure: true\n" };
    format!(
        "replicas: 3\n{tls}bootstrap:\n  adopt:\n    endpoints: [\"{}\"]\n{secrets}    goal: {goal}",
        servers.members[0].client_url
    )
}

async fn move_there_and_back(programs: &Programs, report: &mut Report, with_tls: bool) -> anyhow::Result<()> {
    let etcd = programs.upstream("etcd")?;
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let tls = if with_tls {
        Some(Tls::generate(&temp.path().join("tls"))?)
    } else {
        None
    };
    let mut servers = Servers::with_tls(temp.path(), &[etcd.clone(), etcd.clone(), etcd], &[], tls.clone())?;
    servers.start_all().await?;
    let named = |what: &str| format!("{what}{}", if with_tls { ", with TLS" } else { "" });

    let mut local = LocalCluster::prepare(programs, "replicas: 3")?;
    if let Some(tls) = &tls {
        local.extra_documents = tls.secret("etcd-client")? + &tls.ca_secret("etcd-ca")?;
    }
    local.write_spec(&spec(&servers, with_tls, "Join"))?;
    report.check(
        &named("the plan tells all steps before anything starts"),
        plan(&local).await,
    );

    servers.stop(2, Signal::SIGTERM).await?;
    local.start_operator()?;
    report.check(
        &named("nothing joins while an old member is down"),
        refuse(&local, &mut servers).await,
    );
    report.check(&named("new members join"), wait(&local, "Joined", 5).await);

    let load = Load::start(local.target(), "load/", INTERVAL)?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let steps = [("undone", "Leave", "Left", 3), ("joined again", "Join", "Joined", 5)];
    for (title, goal, stage, voters) in steps {
        load.reset();
        local.write_spec(&spec(&servers, with_tls, goal))?;
        let done = wait(&local, stage, voters).await;
        report.check(&named(title), done.and_then(|text| quiet(&load, text)));
    }
    load.reset();
    local.write_spec(&spec(&servers, with_tls, "Replace"))?;
    let done = replaced(&local, &mut servers).await;
    report.check(
        &named("the old members are replaced"),
        done.and_then(|text| quiet(&load, text)),
    );

    load.reset();
    let successors = hand_over(programs, &local, temp.path().join("new"), with_tls).await;
    let outcome = match &successors {
        Ok(successors) => quiet(&load, format!("{} members", successors.len())),
        Err(error) => Err(anyhow!("{error:#}")),
    };
    report.check(&named("given back to real etcd"), outcome);
    let summary = load.stop().await;
    report.check(
        &named("every acknowledged write is there"),
        summary.check(&local.access()?).await,
    );
    servers.stop_all().await
}

/// What writers noticed since the last reset. Upstream etcd drops writes that it forwards during a transfer of the leadership, so on a slow
/// machine a call can fail twice without a defect.
fn quiet(load: &Load, text: String) -> anyhow::Result<String> {
    let failures = load.check_no_failures().err();
    Ok(format!(
        "{text}; longest gap {:.2} s, p99 {:.0} ms{}",
        load.longest_gap().as_secs_f64(),
        load.p99().as_secs_f64() * 1000.0,
        failures.map_or(String::new(), |failures| format!("; {failures}"))
    ))
}

fn stage(status: &Status) -> &str {
    status
        .migration
        .as_ref()
        .map_or("", |migration| migration.stage.as_str())
}

async fn wait(local: &LocalCluster, wanted: &str, voters: usize) -> anyhow::Result<String> {
    let is_done = |status: &Status| {
        let healthy = status
            .members
            .iter()
            .filter(|m| m.role == "Voter" && m.health == "Healthy");
        stage(status) == wanted && healthy.count() == voters && status.phase == "Running"
    };
    let time = local.wait_until(wanted, TIMEOUT, is_done).await?;
    Ok(format!("{:.1} s", time.as_secs_f64()))
}

async fn plan(local: &LocalCluster) -> anyhow::Result<String> {
    let (manifest, directory) = (local.manifest_path(), local.root());
    let (manifest, directory) = (manifest.display().to_string(), directory.display().to_string());
    let plan = local
        .quorate(&["plan", "-f", &manifest, "--dir", &directory])
        .await?
        .success()?;
    let promoted = plan.matches("promote").count();
    let removed = plan.lines().filter(|line| line.contains("remove m")).count();
    ensure!((promoted, removed) == (3, 3), "{plan}");
    Ok(plan.lines().next().unwrap_or_default().to_owned())
}

/// The first check fails until the third member runs.
async fn refuse(local: &LocalCluster, servers: &mut Servers) -> anyhow::Result<String> {
    let is_reported = |status: &Status| {
        let failed = status
            .migration
            .iter()
            .flat_map(|m| &m.checks)
            .filter(|check| !check.passed && !check.unchecked);
        stage(status) == "Checking" && failed.count() > 0
    };
    local.wait_until("a failed check", TIMEOUT, is_reported).await?;
    ensure!(
        local.member_names().is_empty(),
        "members were created: {:?}",
        local.member_names()
    );
    let status = local.status().context("no status")?;
    servers.start(2)?;
    let checks = status.migration.map(|migration| migration.checks).unwrap_or_default();
    let failed = checks.into_iter().find(|check| !check.passed && !check.unchecked);
    Ok(failed.map(|check| check.message).unwrap_or_default())
}

async fn replaced(local: &LocalCluster, servers: &mut Servers) -> anyhow::Result<String> {
    let time = local.wait_settled(3, TIMEOUT).await?;
    for n in 0..3 {
        // etcd exits when it is removed.
        servers.wait_for_exit(n, TIMEOUT).await?;
    }
    Ok(format!("{:.1} s", time.as_secs_f64()))
}

/// A member that `kubectl quorate handover` told how to start.
struct Successor {
    _process: BackgroundProcess,
    _ports: [ReservedPort; 2],
}

/// etcd refuses a new member until all voters have been connected for five seconds (`HealthInterval` of its server).
async fn add_member(local: &LocalCluster, arguments: &[&str]) -> anyhow::Result<String> {
    let started = Instant::now();
    loop {
        let output = local.etcdctl(arguments).await?;
        if !output.stderr.contains("unhealthy cluster") || started.elapsed() > TIMEOUT {
            return output.success();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Follows the commands of `kubectl quorate handover`.
async fn hand_over(
    programs: &Programs,
    local: &LocalCluster,
    root: PathBuf,
    with_tls: bool,
) -> anyhow::Result<Vec<Successor>> {
    let directory = local.root().display().to_string();
    let handover = async |arguments: &[&str]| -> anyhow::Result<String> {
        let mut all = vec!["handover", "db", "--dir", &directory];
        all.extend(arguments);
        local.quorate(&all).await?.success()
    };
    handover(&["--join"]).await?;
    let scheme = if with_tls { "https" } else { "http" };
    let mut successors = Vec::new();
    for n in 0..3 {
        let ports = [ReservedPort::new(), ReservedPort::new()];
        let [peer, client] = [&ports[0], &ports[1]].map(|port| format!("{scheme}://127.0.0.1:{}", port.number()));
        let (name, home) = (format!("new{n}"), root.join(format!("new{n}")));
        std::fs::create_dir_all(&home)?;
        let certificates = home.join("tls").display().to_string();
        let mut arguments = vec![
            "--member",
            &name,
            "--peer-url",
            &peer,
            "--client-url",
            &client,
            "-o",
            "json",
        ];
        if with_tls {
            arguments.extend(["--certificates", &certificates]);
        }
        let shown: serde_json::Value = serde_json::from_str(&handover(&arguments).await?)?;
        let commands = shown["steps"][2]["commands"].as_array().context("no commands")?;
        let commands: Vec<&str> = commands.iter().filter_map(|command| command.as_str()).collect();
        let [add, start] = commands[..] else {
            bail!("{commands:?}");
        };
        let words: Vec<&str> = add.split(' ').skip(1).collect();
        add_member(local, &words).await?;
        let mut command = Command::new(programs.upstream("etcd")?);
        command
            .args(start.split(' ').skip(1))
            .arg("--log-level=warn")
            .current_dir(&home);
        successors.push(Successor {
            _process: BackgroundProcess::start(command, &home.join("log"))?,
            _ports: ports,
        });
        let has_joined = |status: &Status| {
            let mut members = status.members.iter();
            members.any(|m| m.name == name && m.role == "Voter" && m.health == "Healthy")
        };
        local.wait_until(&format!("{name} joins"), TIMEOUT, has_joined).await?;
        let preview = handover(&["--leave", "--dry-run"]).await?;
        let warns = preview.contains("the cluster shrinks");
        ensure!(warns == (n < 2), "after {name} has joined: {preview}");
    }
    let replace = ["replace", "db", "--member", "new0", "--dir", &directory];
    let refusal = local.quorate(&replace).await?.stderr;
    ensure!(refusal.contains("is external"), "replacing new0: {refusal}");
    handover(&["--leave"]).await?;
    wait(local, "Left", 3).await?;
    let cancel = ["handover", "db", "--cancel", "--dir", &directory];
    let refusal = local.quorate(&cancel).await?.stderr;
    ensure!(refusal.contains("have left"), "cancelling too late: {refusal}");
    local.access()?.wait_for_leader(3, TIMEOUT).await?;
    Ok(successors)
}

//! Rotation of certificates and CAs under load, without restarts and failed calls. Only a revocation ends the old client credentials.

use crate::harness::generator::{Background, Pace};
use crate::harness::local::{LocalCluster, Status};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

/// Values of `spec.tls.*.rotation`.
struct Rotation {
    validity: &'static str,
    renew_before: &'static str,
    ca_validity: &'static str,
    ca_renew_before: &'static str,
}

/// Nothing is due for renewal.
const BEFORE: Rotation = Rotation {
    validity: "1h",
    renew_before: "30m",
    ca_validity: "2h",
    ca_renew_before: "1h",
};
/// Everything issued with [`BEFORE`] is due, but nothing that is issued now.
const AFTER: Rotation = Rotation {
    validity: "50h",
    renew_before: "90m",
    ca_validity: "100h",
    ca_renew_before: "3h",
};
/// A stage ends when every member has reloaded its files.
const STAGE_TIMEOUT: Duration = Duration::from_secs(240);

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("rotation");
    if let Err(error) = rotate(programs, &mut report).await {
        report.check::<String>("rotation of both CAs and all certificates", Err(error));
    }
    Ok(report.finish())
}

fn spec(rotation: &Rotation) -> String {
    let Rotation {
        validity,
        renew_before,
        ca_validity,
        ca_renew_before,
    } = rotation;
    let side = |side: &str| {
        format!(
            "\n  {side}:\n    selfSigned: {{}}\n    rotation:\n      validity: {validity}\n      \
             renewBefore: {renew_before}\n      caValidity: {ca_validity}\n      caRenewBefore: {ca_renew_before}"
        )
    };
    format!(
        "replicas: 3\nupdateStrategy: {{minReadySeconds: 1}}\ntls:{}{}",
        side("client"),
        side("peer")
    )
}

async fn rotate(programs: &Programs, report: &mut Report) -> anyhow::Result<()> {
    let local = Arc::new(LocalCluster::create(programs, &spec(&BEFORE), 3).await?);
    let old = local.scratch("old-tls");
    std::fs::create_dir(&old)?;
    for file in ["ca.crt", "client.crt", "client.key"] {
        std::fs::copy(local.cluster().join("tls").join(file), old.join(file))?;
    }
    let names = local.member_names();
    let pids: BTreeMap<String, Option<i32>> = names.iter().map(|name| (name.clone(), local.pid(name))).collect();
    let certificates = read_certificates(&local, &names)?;

    // One load keeps its connections. The other one, etcdctl, reads all files and connects for every call.
    let load = local.start_load("load/", Duration::from_millis(20))?;
    let (pace, own) = (Pace::Callers(1, Duration::from_millis(300)), Arc::clone(&local));
    let reconnecting = Background::start(pace, move |n| put_with_etcdctl(Arc::clone(&own), n));
    tokio::time::sleep(Duration::from_secs(2)).await;
    local.write_spec(&spec(&AFTER))?;
    for stage in [
        "client CA: the new CA signs for clients",
        "peer CA: the old CA is no longer trusted",
    ] {
        report.check(stage, local.wait_for_log(stage, STAGE_TIMEOUT).await);
    }
    let current = local.cluster().join("tls");
    report.check(
        "a client that has not reloaded its files is served",
        health(&local, &old, &old).await,
    );

    let summary = load.stop().await;
    let writes = summary.check(&local.access()?).await?;
    report.check_that(
        "no call fails on existing connections",
        summary.failed.is_empty() && summary.retried == 0,
        format!(
            "{} retried, {} failed; {writes}; {}",
            summary.retried,
            summary.failed.len(),
            summary.failed.first().cloned().unwrap_or_default()
        ),
    );
    let calls = reconnecting.stop().await;
    report.check_that(
        "no call fails on new connections (etcdctl)",
        calls.failed.is_empty() && calls.times.len() > 20,
        format!("{calls}; {:?}", calls.errors),
    );
    let current_pids: BTreeMap<String, Option<i32>> =
        names.iter().map(|name| (name.clone(), local.pid(name))).collect();
    report.check_that(
        "no member was restarted",
        current_pids == pids,
        format!("{current_pids:?}"),
    );
    let renewed = read_certificates(&local, &names)?
        .iter()
        .zip(&certificates)
        .filter(|(new, old)| new != old)
        .count();
    report.check_that(
        "all certificates of members are new",
        renewed == certificates.len(),
        format!("{renewed} of {}", certificates.len()),
    );
    report.check(
        "the new client certificate and CA are accepted",
        health(&local, &current, &current).await,
    );
    local
        .quorate_within(
            &["revoke", "--yes", "--dir", &local.root().to_string_lossy()],
            STAGE_TIMEOUT,
        )
        .await?
        .success()?;
    local.wait_settled(3, STAGE_TIMEOUT).await?;
    for (what, ca, identity) in [("CA", &old, &current), ("certificate", &current, &old)] {
        let rejected = match health(&local, ca, identity).await {
            Ok(output) => Err(anyhow::anyhow!("accepted: {output}")),
            Err(error) => Ok(handshake_error(&format!("{error:#}"))),
        };
        report.check(&format!("after a revocation, the old {what} does not work"), rejected);
    }

    // A restarted member connects to its peers with the new certificates.
    let victim = names.first().context("no members")?;
    let before = local.pid(victim);
    local.signal(victim, Signal::SIGKILL);
    // The status may never show that it was down.
    let restarted = |_: &Status| local.pid(victim).is_some_and(|pid| Some(pid) != before);
    let elapsed = local
        .wait_until("restarted", Duration::from_secs(30), restarted)
        .await?
        + local.wait_settled(3, Duration::from_secs(60)).await?;
    report.check(
        "a killed member rejoins with the new certificates",
        Ok(format!("{:.1} s", elapsed.as_secs_f64())),
    );
    Ok(())
}

/// The TLS error in the output of etcdctl.
fn handshake_error(output: &str) -> String {
    let start = ["remote error: tls", "x509:", "tls:"]
        .iter()
        .find_map(|prefix| output.find(prefix));
    let error = start.and_then(|start| output.get(start..)).unwrap_or(output);
    error
        .chars()
        .take_while(|c| !matches!(c, '"' | '\\' | '\n'))
        .take(120)
        .collect()
}

fn read_certificates(local: &LocalCluster, names: &[String]) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut certificates = Vec::new();
    for name in names {
        for file in ["server.crt", "peer.crt"] {
            let path = local.member_directory(name).join("tls").join(file);
            certificates.push(std::fs::read(&path).with_context(|| path.display().to_string())?);
        }
    }
    Ok(certificates)
}

/// Runs `etcdctl endpoint health` with the CA and the client certificate of two directories.
async fn health(local: &LocalCluster, ca: &Path, identity: &Path) -> anyhow::Result<String> {
    let endpoints = local.access()?.endpoints.join(",");
    let mut command = Command::new(local.upstream("etcdctl")?);
    command
        .arg(format!("--endpoints={endpoints}"))
        .arg(format!("--cacert={}", ca.join("ca.crt").display()))
        .arg(format!("--cert={}", identity.join("client.crt").display()))
        .arg(format!("--key={}", identity.join("client.key").display()))
        .args(["endpoint", "health", "--command-timeout=3s"]);
    let output = crate::harness::process::run(command, Duration::from_secs(30)).await?;
    let text = format!("{}{}", output.stdout, output.stderr);
    ensure!(output.code == Some(0), "{}", text.trim());
    Ok(format!("{} endpoints healthy", text.matches("is healthy").count()))
}

async fn put_with_etcdctl(local: Arc<LocalCluster>, n: usize) -> anyhow::Result<()> {
    let put = ["put", "etcdctl", &n.to_string()];
    let mut output = local.etcdctl(&put).await?;
    // Both files can be replaced after etcdctl has read the certificate and before it reads the key.
    if output.stderr.contains("private key does not match") {
        output = local.etcdctl(&put).await?;
    }
    output.success().map(drop)
}

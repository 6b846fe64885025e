//! `kubectl quorate` as a kubectl plugin, which reaches members through port-forwards of the API server.

use super::cluster::Cluster;
use super::inspection;
use super::kubernetes::Kubernetes;
use crate::harness::load::Load;
use crate::harness::process::{CommandOutput, run};
use crate::local::doctor::is_timing;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::process::Command;

/// A defragmentation takes longest, because it pauses between members.
const TIMEOUT: Duration = Duration::from_secs(150);

pub struct Plugin<'a> {
    cluster: &'a Cluster,
    path: String,
    _directory: tempfile::TempDir,
}

impl Plugin<'_> {
    pub fn new(cluster: &Cluster) -> anyhow::Result<Plugin<'_>> {
        let program = std::env::current_exe()?.with_file_name("quorate");
        ensure!(program.is_file(), "{} is missing: run make release", program.display());
        // kubectl finds the plugin in PATH.
        let directory = tempfile::tempdir()?;
        std::os::unix::fs::symlink(&program, directory.path().join("kubectl-quorate"))?;
        let mut path: Vec<PathBuf> = vec![directory.path().to_owned()];
        path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
        Ok(Plugin {
            cluster,
            path: std::env::join_paths(path)?.to_string_lossy().into_owned(),
            _directory: directory,
        })
    }

    /// Runs `kubectl quorate`.
    pub async fn run(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        let mut command = Command::new(self.cluster.k8s.program("kubectl")?);
        command
            .arg("quorate")
            .args(["-n", &self.cluster.namespace])
            .args(arguments)
            .env("PATH", &self.path)
            .env("KUBECONFIG", self.cluster.k8s.kubeconfig());
        run(command, TIMEOUT).await
    }

    /// Runs `kubectl quorate -o json`.
    pub async fn run_json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut all = vec!["-o", "json"];
        all.extend(arguments);
        let output = self.run(&all).await?;
        let command = || format!("kubectl quorate {}", arguments.join(" "));
        let stdout = output.success().with_context(command)?;
        serde_json::from_str(&stdout).with_context(|| format!("{} printed {stdout}", command()))
    }
}

/// Number of port-forwards in the API server's metrics.
async fn count_port_forwards(k8s: &Kubernetes) -> anyhow::Result<u64> {
    let metrics = k8s.kubectl(&["get", "--raw", "/metrics"]).await?;
    let mut count = 0.0;
    for line in metrics.lines() {
        if line.starts_with("apiserver_request_total{") && line.contains("subresource=\"portforward\"") {
            let (_, value) = line.rsplit_once(' ').context("a metric without a value")?;
            count += value.parse::<f64>()?;
        }
    }
    Ok(count as u64)
}

/// status, explain, doctor, top, plan, report, defrag and move-leader under load.
pub async fn commands(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    let pods = cluster.wait_settled(3, TIMEOUT).await?;
    let plugin = Plugin::new(cluster)?;
    let before = count_port_forwards(&cluster.k8s).await?;
    load.reset();
    let name = cluster.name.as_str();

    let status = plugin.run_json(&["status", name]).await?;
    let members = status[0]["status"]["members"]
        .as_array()
        .context("status has no members")?;
    let names: BTreeSet<&str> = members.iter().filter_map(|member| member["name"].as_str()).collect();
    if names != pods.iter().map(|pod| pod.name.as_str()).collect() {
        bail!("status has the members {names:?}, the pods are {pods:?}");
    }
    let table = plugin.run(&["status"]).await?.success()?;
    if !names.iter().all(|member| table.contains(member)) || table.contains('\u{1b}') {
        bail!("the table lacks a member, or has colors in a pipe: {table}");
    }
    plugin.run(&["explain", name]).await?.success()?;

    let doctor = plugin.run(&["-o", "json", "doctor", name]).await?;
    let report: Value =
        serde_json::from_str(&doctor.stdout).with_context(|| format!("the doctor printed {doctor:?}"))?;
    let findings = report["findings"].as_array().context("no findings")?;
    let with_verdict = |verdict: &str| -> Vec<String> {
        let findings = findings.iter().filter(|finding| finding["verdict"] == verdict);
        findings
            .map(|finding| {
                let text = |field: &str| finding[field].as_str().unwrap_or_default();
                format!("{}: {}", text("check"), text("seen"))
            })
            .collect()
    };
    // The cluster has no backup schedule, or a suspended one.
    let failed: Vec<String> = with_verdict("fail")
        .into_iter()
        .filter(|finding| !is_timing(finding) && !finding.starts_with("automated daily backups"))
        .collect();
    ensure!(failed.is_empty(), "the doctor found problems: {}", failed.join("; "));
    let top = plugin.run(&["top", name]).await?.success()?;
    if !top.contains("e2e/") {
        bail!("top does not show the writer's prefix e2e/: {top}");
    }
    let forwards = count_port_forwards(&cluster.k8s).await? - before;
    if forwards == 0 {
        bail!("the API server forwarded no port");
    }

    inspection::plan(cluster, &plugin).await?;
    inspection::report(cluster, &plugin).await?;
    inspection::status_page(cluster).await?;

    let defrag = plugin.run_json(&["defrag", name]).await?;
    let leader = cluster.object().await?["status"]["leader"].clone();
    let moved = plugin.run_json(&["move-leader", name]).await?;
    for (command, result) in [("defrag", &defrag), ("move-leader", &moved)] {
        ensure!(result["done"] == true, "{command} was not done: {result}");
    }
    if moved["leader"] == leader {
        bail!("{leader} is still the leader");
    }
    let missing = plugin.run(&["status", "missing"]).await?;
    if missing.code == Some(0) || !missing.stderr.contains("missing") {
        bail!("no error for a missing cluster: {missing:?}");
    }
    load.check_no_failures()?;
    Ok(format!(
        "{forwards} port-forwards; doctor: {} pass, {} unseen, warnings: {}; defrag and move-leader without a failed call",
        with_verdict("pass").len(),
        with_verdict("unseen").len(),
        with_verdict("warn").join("; "),
    ))
}

//! `kubectl quorate plan` and `report`, and the operator's status page.

use super::cluster::Cluster;
use super::install;
use super::plugin::Plugin;
use crate::harness::process::BackgroundProcess;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;

/// The chart's default.
const STATUS_PAGE_PORT: u16 = 8082;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A plan shows a change of the manifest, and changes nothing.
pub async fn plan(cluster: &Cluster, plugin: &Plugin<'_>) -> anyhow::Result<()> {
    let mut object = cluster.object().await?;
    let generation = object["metadata"]["generation"].clone();
    let file = tempfile::NamedTempFile::with_suffix(".json")?;
    let path = file.path().to_string_lossy().into_owned();
    let voters = object["spec"]["replicas"].as_i64().context("no replicas")?;
    for (replicas, promoted) in [(voters, 0), (voters + 2, 2)] {
        object["spec"]["replicas"] = replicas.into();
        std::fs::write(file.path(), serde_json::to_string(&object)?)?;
        let report = plugin.run_json(&["plan", "-f", &path]).await?;
        let plan = &report["clusters"][0];
        let steps = plan["steps"].as_array().context("no steps")?;
        let found = steps.iter().filter(|step| step["step"] == "Promote").count();
        if found != promoted || plan["end"] != "Settled" || plan["restarts"] != Value::Array(Vec::new()) {
            bail!("a plan for {replicas} instead of {voters} replicas: {plan}");
        }
    }
    if cluster.object().await?["metadata"]["generation"] != generation {
        bail!("a plan changed the cluster");
    }
    Ok(())
}

/// The archive has the logs of members and operator.
pub async fn report(cluster: &Cluster, plugin: &Plugin<'_>) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("report.tar.gz").to_string_lossy().into_owned();
    let written = plugin
        .run_json(&["report", &cluster.name, "--output-file", &file])
        .await?;
    if written["problems"] != Value::Array(Vec::new()) {
        bail!("the report is incomplete: {written}");
    }
    let mut list = Command::new("tar");
    list.args(["-tzf", &file]);
    let files = crate::harness::process::run(list, TIMEOUT).await?.success()?;
    for part in [
        "/plan.txt",
        "/events.txt",
        "/record.yaml",
        "/metrics.txt",
        "/etcd.log.txt",
        "/operator.log.txt",
    ] {
        ensure!(files.contains(part), "the report has no {part}: {files}");
    }
    Ok(())
}

/// The status page shows the cluster through a port-forward.
pub async fn status_page(cluster: &Cluster) -> anyhow::Result<()> {
    let k8s = &cluster.k8s;
    let directory = tempfile::tempdir()?;
    let log = directory.path().join("port-forward.log");
    let mut forward = Command::new(k8s.program("kubectl")?);
    forward.env("KUBECONFIG", k8s.kubeconfig());
    forward.args(["-n", install::NAMESPACE, "port-forward", "deployment/quorate"]);
    forward.arg(format!(":{STATUS_PAGE_PORT}"));
    let _forward = BackgroundProcess::start(forward, &log)?;
    let end = Instant::now() + TIMEOUT;
    let port: u16 = loop {
        let text = std::fs::read_to_string(&log)?;
        let port = text.split("127.0.0.1:").nth(1).and_then(|rest| rest.split(' ').next());
        if let Some(port) = port.and_then(|port| port.parse().ok()) {
            break port;
        }
        if Instant::now() > end {
            bail!("kubectl port-forward printed {text}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let request = format!("GET /status.json HTTP/1.1\r\nhost: localhost:{port}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await??;
    let (_, body) = response.split_once("\r\n\r\n").context("no body")?;
    let data: Value = serde_json::from_str(body).with_context(|| format!("the page answered {response}"))?;
    let clusters = data["clusters"].as_array().context("no clusters")?;
    let shown = clusters
        .iter()
        .find(|shown| shown["name"] == cluster.name.as_str() && shown["namespace"] == cluster.namespace.as_str());
    let shown = shown.with_context(|| format!("the page does not show the cluster: {data}"))?;
    if shown["members"].as_array().is_none_or(Vec::is_empty) || shown["events"].as_array().is_none_or(Vec::is_empty) {
        bail!("the page shows no members or events: {shown}");
    }
    Ok(())
}

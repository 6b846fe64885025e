//! The recipes of docs/consumers.md for Patroni and Kamaji, on one local cluster and through a rolling update.
//!
//! Invariant: the manifests come from config/samples and Patroni's configuration from the page, so the suite runs what
//! users read.

mod api_server;
mod kamaji;
mod patroni;
mod writer;

use crate::harness::local::{LocalCluster, Status};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use api_server::ApiServer;
use kamaji::Kamaji;
use patroni::Patroni;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(240);
/// Replaces the sample's retention, so that a compaction happens during the suite.
const RETENTION: &str = "20s";
const PAGE: &str = "docs/consumers.md";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Directory of kube-apiserver, built by e2e/tools/build.sh DIR kube
    #[arg(long, env = "QUORATE_KUBE_BIN_DIR")]
    kube_bin_dir: PathBuf,
    /// Patroni's virtual environment, DIR/patroni after e2e/tools/patroni.sh DIR
    #[arg(long)]
    patroni: PathBuf,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("consumers");
    if let Err(error) = run(programs, options, &mut report).await {
        report.check::<String>("the suite runs to its end", Err(error));
    }
    Ok(report.finish())
}

async fn run(programs: &Programs, options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let mut spec = combined_spec()?;
    let local = LocalCluster::start(programs, &spec.to_string())?;
    local.wait_settled(3, TIMEOUT).await?;
    local.wait_for_log("the cluster is ready", TIMEOUT).await?;

    let mut patroni = Patroni::start(&options.patroni, &secret(&local, "patroni").await?).await?;
    let leadership = patroni.leadership(&local).await?;
    report.check("Patroni runs a primary and a replica", Ok(&leadership));

    // New users invalidate the tokens that Patroni holds.
    let kamaji = Kamaji::connect(&local, &secret(&local, "tenants-etcd").await?).await?;
    let (first, second) = (kamaji.add_tenant("first").await?, kamaji.add_tenant("second").await?);
    let server = ApiServer::start(&options.kube_bin_dir, &first, &local.scratch("apiserver")).await?;
    report.check("a tenant's API server is ready", Ok(first.prefix()));

    let early_revision = local.access()?.revision().await?;
    let (sql_writer, api_writer) = (patroni.start_writer().await?, server.start_writer());
    spec["options"]["quotaBackendBytes"] = "1Gi".into();
    let elapsed = rolling_update(&local, &spec).await?;
    report.check("a rolling update restarts all members", Ok(format!("{elapsed:.0?}")));
    // A lease that Patroni no longer renews must have time to expire.
    tokio::time::sleep(patroni::LEASE_TTL + Duration::from_secs(5)).await;

    let (sql_writes, api_writes) = (sql_writer.stop().await, api_writer.stop().await);
    let current = patroni.leadership(&local).await?;
    report.check_that("Patroni does not fail over", current == leadership, current);
    report.check("SQL writes continue", patroni.check_writes(&sql_writes).await);
    report.check("API writes continue", server.check_writes(&api_writes).await);
    report.check(
        "a tenant cannot read another tenant's keys",
        second.check_isolated_from(&first).await,
    );
    report.check(
        "the history is compacted",
        first.wait_for_compaction(early_revision).await,
    );
    report.check("Kamaji deletes a tenant", kamaji.delete_tenant(&second).await);
    report.check("Patroni fails over when the primary stops", patroni.fail_over().await);
    Ok(())
}

/// Kamaji's sample, with the client of Patroni's sample.
fn combined_spec() -> anyhow::Result<Value> {
    let read_spec = |name: &str| -> anyhow::Result<Value> {
        let manifest: Value = serde_yaml::from_str(&read_source(&format!("config/samples/{name}.yaml"))?)?;
        Ok(manifest["spec"].clone())
    };
    let (mut spec, patroni) = (read_spec("kamaji")?, read_spec("patroni")?);
    for (field, value) in patroni.as_object().context("Patroni's sample has no spec")? {
        ensure!(
            field == "clients" || spec[field] == *value,
            "the samples for Kamaji and Patroni differ in spec.{field}, so they cannot share a cluster"
        );
    }
    let clients = [&spec, &patroni].map(|spec| spec["clients"].as_array().cloned().unwrap_or_default());
    spec["clients"] = clients.concat().into();
    spec["options"]["autoCompactionRetention"] = RETENTION.into();
    Ok(spec)
}

/// Reads a file of the repository.
fn read_source(path: &str) -> anyhow::Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// Waits for the directory that stands for a client's Secret.
async fn secret(local: &LocalCluster, name: &str) -> anyhow::Result<PathBuf> {
    let directory = local.cluster().join("clients").join(name);
    let exists = |_: &Status| directory.join("endpoints").exists();
    local.wait_until(&format!("the Secret {name}"), TIMEOUT, exists).await?;
    Ok(directory)
}

/// Applies the spec, and waits until every member serves from a new process.
async fn rolling_update(local: &LocalCluster, spec: &Value) -> anyhow::Result<Duration> {
    let names = local.member_names();
    let old_pids: Vec<i32> = names.iter().filter_map(|name| local.pid(name)).collect();
    ensure!(old_pids.len() == 3, "not all members run: {names:?}");
    local.write_spec(&spec.to_string())?;
    let is_restarted = |name: &String| local.pid(name).is_some_and(|pid| !old_pids.contains(&pid));
    let restarts = local.wait_until("all members are restarted", TIMEOUT, |_| names.iter().all(is_restarted));
    Ok(restarts.await? + local.wait_settled(3, TIMEOUT).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_shows_the_samples() {
        let page = read_source(PAGE).expect("the page exists");
        for name in ["kamaji", "patroni"] {
            let sample = read_source(&format!("config/samples/{name}.yaml")).expect("the sample exists");
            let manifest = &sample[sample.find("apiVersion:").expect("a manifest")..];
            assert!(page.contains(manifest), "{PAGE} differs from the sample {name}.yaml");
        }
        combined_spec().expect("the samples can share a cluster");
    }
}

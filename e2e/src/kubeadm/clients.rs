//! A writer and a watch on each node's API server.
//!
//! Invariants:
//! 1. No write is retried, so every interruption counts as a failed request.
//! 2. A watch only resumes and never lists, so it must receive every acknowledged write.

use super::machines::ALL;
use super::plane::{Plane, TIMEOUT};
use crate::harness::generator::{Calls, Pace, generate};
use crate::harness::lock;
use crate::harness::report::quantile;
use crate::server::kubernetes_store::watch::{WatchLog, follow, revision};
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, ResourceExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub const NAMESPACE: &str = "writes";
/// Between the starts of two writes of one writer.
const INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The revision of each ConfigMap.
pub type Objects = BTreeMap<String, u64>;

#[derive(Debug, Default)]
struct Record {
    acknowledged: Objects,
    statistics: Calls,
}

/// Running clients. They stop when this value is dropped.
pub struct Clients {
    api: Api<ConfigMap>,
    record: Arc<Mutex<Record>>,
    /// The object whose creation ends the watches.
    last: String,
    writers: JoinSet<()>,
    watches: JoinSet<anyhow::Result<WatchLog>>,
}

/// The ConfigMaps of the clients, through one node's API server.
pub async fn config_maps(plane: &Plane, node: usize) -> anyhow::Result<Api<ConfigMap>> {
    let kubeconfig = Kubeconfig::read_from(plane.api.kubeconfig())?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    config.cluster_url = format!("https://{}:6443", plane.machines.address(node)).parse()?;
    config.proxy_url = None;
    config.default_retry = false;
    Ok(Api::namespaced(Client::try_from(config)?, NAMESPACE))
}

pub async fn list(api: &Api<ConfigMap>) -> anyhow::Result<Objects> {
    let objects = api.list_metadata(&ListParams::default()).await?.into_iter();
    objects
        .map(|object| Ok((object.name_any(), revision(object.resource_version().as_deref())?)))
        .collect()
}

/// Returns the revision of the new object.
pub async fn create(api: &Api<ConfigMap>, name: &str) -> anyhow::Result<u64> {
    let mut object = ConfigMap::default();
    object.metadata.name = Some(name.to_owned());
    match tokio::time::timeout(REQUEST_TIMEOUT, api.create(&PostParams::default(), &object)).await {
        Ok(Ok(created)) => revision(created.resource_version().as_deref()),
        // The message of a refusal names the object.
        Ok(Err(kube::Error::Api(status))) if status.code < 500 => bail!("{} {}", status.code, status.reason),
        Ok(Err(kube::Error::Api(status))) => bail!("{} {}", status.code, status.message),
        Ok(Err(_)) => bail!("no connection"),
        Err(_) => bail!("no response within {REQUEST_TIMEOUT:?}"),
    }
}

/// Fails unless `found` has all of `expected`, with the same revisions.
pub fn check_contains(found: &Objects, expected: &Objects) -> anyhow::Result<()> {
    let missing = Vec::from_iter(expected.iter().filter(|(name, at)| found.get(*name) != Some(at)));
    match missing.first() {
        Some(first) => bail!("{} of {} are missing, such as {first:?}", missing.len(), expected.len()),
        None => Ok(()),
    }
}

async fn write_all(api: Api<ConfigMap>, prefix: String, record: Arc<Mutex<Record>>) {
    let write = |number| {
        let (api, record, name, start) = (&api, &record, format!("{prefix}-{number}"), Instant::now());
        async move {
            let (result, mut record) = (create(api, &name).await, lock(record));
            let error = result.as_ref().err().map(ToString::to_string);
            record.statistics.record(start.elapsed(), error);
            record.acknowledged.insert(name, result?);
            Ok(())
        }
    };
    generate(Pace::Callers(1, INTERVAL), std::future::pending::<()>(), write).await;
}

impl Clients {
    pub async fn start(plane: &Plane) -> anyhow::Result<Clients> {
        let start = plane.revision().await?;
        let mut clients = Clients {
            api: config_maps(plane, 1).await?,
            record: Arc::default(),
            last: format!("r{start}-last"),
            writers: JoinSet::new(),
            watches: JoinSet::new(),
        };
        for node in ALL {
            let (api, last) = (config_maps(plane, node).await?, clients.last.clone());
            let writer = write_all(api.clone(), format!("r{start}-n{node}"), Arc::clone(&clients.record));
            clients.writers.spawn(writer);
            clients.watches.spawn(async move {
                let log = follow(api, start, &last).await;
                log.with_context(|| format!("the watch on n{node}"))
            });
        }
        Ok(clients)
    }

    /// Describes the writes since the previous call.
    pub fn take_statistics(&self) -> String {
        let calls = std::mem::take(&mut lock(&self.record).statistics);
        let (failed, errors, all) = (calls.failed.len(), calls.errors, [calls.times, calls.failed].concat());
        let (sent, slowest) = (all.len(), quantile(&all, 1.0));
        format!("{failed} of {sent} failed, the slowest took {slowest:.0} ms; {errors:?}")
    }

    /// Stops the writers, and compares their record with a list and with the events of every watch.
    pub async fn finish(mut self) -> anyhow::Result<String> {
        self.writers.shutdown().await;
        let acknowledged = std::mem::take(&mut lock(&self.record).acknowledged);
        ensure!(!acknowledged.is_empty(), "no write was acknowledged");
        create(&self.api, &self.last).await.context("the last write")?;
        check_contains(&list(&self.api).await?, &acknowledged).context("stored objects")?;
        let logs = tokio::time::timeout(TIMEOUT, self.watches.join_all()).await;
        let logs = logs.context("a watch did not receive the last event")?;
        let logs: Vec<WatchLog> = logs.into_iter().collect::<anyhow::Result<_>>()?;
        for log in &logs {
            let events = log.events.iter().map(|event| (event.name.clone(), event.revision));
            check_contains(&events.collect(), &acknowledged).context("events")?;
            ensure!(log.events == logs[0].events, "two watches have different events");
        }
        let resumed: usize = logs.iter().map(|log| log.reconnects).sum();
        Ok(format!(
            "{} writes; 3 watches resumed {resumed} times",
            acknowledged.len()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_rewritten_object_is_a_lost_write() {
        let objects = |entries: &[(&str, u64)]| entries.iter().map(|(name, at)| (name.to_string(), *at)).collect();
        let expected = objects(&[("a", 1), ("b", 2)]);
        assert!(check_contains(&objects(&[("a", 1), ("b", 2), ("c", 3)]), &expected).is_ok());
        assert!(check_contains(&objects(&[("a", 1)]), &expected).is_err());
        assert!(check_contains(&objects(&[("a", 1), ("b", 3)]), &expected).is_err());
    }
}

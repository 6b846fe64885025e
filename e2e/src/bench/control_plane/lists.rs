//! Consistent lists: those without a `resourceVersion`, as `kubectl get` sends them. The API server holds such a list until its
//! cache has heard of the store's newest revision.
//!
//! Invariant: a list must reflect every write that was acknowledged before it began. Otherwise the benchmark fails.

use super::load::RENEWAL_INTERVAL;
use crate::harness::generator::{Calls, Pace, generate};
use crate::harness::lock;
use crate::server::kubernetes_store::watch::revision;
use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Lists come at random times, so that they do not keep step with the API server's timers.
const LISTS: Pace = Pace::Random(40, 40.0);
/// The callers are few, because each call in progress needs a TLS connection, whose handshake would delay the others.
const WRITES: Pace = Pace::Random(32, 100.0);
/// The number of ConfigMaps, which are listed, and of Secrets.
const OBJECTS: usize = 11;

/// What the API server has acknowledged.
#[derive(Clone, Default)]
struct Written {
    /// Of any object.
    revision: u64,
    config_maps: BTreeMap<String, u64>,
}

impl Written {
    fn check(&self, list_revision: u64, listed: &BTreeMap<String, u64>) -> anyhow::Result<()> {
        let newest = self.revision;
        ensure!(
            list_revision >= newest,
            "revision {list_revision} after a write at {newest}"
        );
        for (name, written) in &self.config_maps {
            let listed = listed.get(name);
            ensure!(
                listed >= Some(written),
                "{name} at {listed:?} after a write at {written}"
            );
        }
        Ok(())
    }
}

/// Lists ConfigMaps for some time, while one in `period` writes changes one of them. Returns the lists and the writes.
pub async fn run(client: &Client, time: Duration, period: usize) -> anyhow::Result<[Calls; 2]> {
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), "default");
    let secrets = Api::<Secret>::namespaced(client.clone(), "default");
    let (written, stale) = (Mutex::new(Written::default()), Mutex::new(Vec::new()));

    let write = async |n: usize| {
        let (name, is_listed) = (format!("object-{}", n % OBJECTS), n.is_multiple_of(period));
        let kind = if is_listed { "ConfigMap" } else { "Secret" };
        let metadata = json!({ "name": name, "labels": { "value": rand::random::<u32>().to_string() } });
        let patch = Patch::Apply(json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata }));
        let parameters = PatchParams::apply("bench");
        let stored = if is_listed {
            config_maps.patch(&name, &parameters, &patch).await?.metadata
        } else {
            secrets.patch(&name, &parameters, &patch).await?.metadata
        };
        let (revision, mut written) = (revision(stored.resource_version.as_deref())?, lock(&written));
        written.revision = written.revision.max(revision);
        if is_listed {
            let known = written.config_maps.entry(name).or_default();
            *known = revision.max(*known);
        }
        anyhow::Ok(())
    };
    let list = async || {
        let before = lock(&written).clone();
        let list = config_maps.list(&ListParams::default()).await?;
        let entry = |map: &ConfigMap| Ok((map.name_any(), revision(map.resource_version().as_deref())?));
        let listed = list.iter().map(entry).collect::<anyhow::Result<_>>()?;
        let checked = before.check(revision(list.metadata.resource_version.as_deref())?, &listed);
        lock(&stale).extend(checked.err());
        anyhow::Ok(())
    };
    let (lists, writes) = tokio::join!(
        generate(LISTS, sleep(time), async |_| timeout(RENEWAL_INTERVAL, list()).await?),
        generate(WRITES, sleep(time), async |n| timeout(RENEWAL_INTERVAL, write(n))
            .await?),
    );

    if let Some(error) = lock(&stale).pop() {
        return Err(error).context("a consistent list lacks an acknowledged write");
    }
    let has_checked = !lists.times.is_empty() && !lock(&written).config_maps.is_empty();
    ensure!(has_checked, "lists: {:?}; writes: {:?}", lists.errors, writes.errors);
    Ok([lists, writes])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_needs_the_newest_revision_and_every_write() {
        let (revision, config_maps) = (7, BTreeMap::from([("a".to_owned(), 5)]));
        let written = Written { revision, config_maps };
        let passes = |(at, name, version): (_, &str, _)| written.check(at, &[(name.into(), version)].into()).is_ok();
        let lists = [(7, "a", 5), (9, "a", 8), (6, "a", 5), (7, "a", 4), (7, "b", 5)];
        assert_eq!(lists.map(passes), [true, true, false, false, false]);
    }
}

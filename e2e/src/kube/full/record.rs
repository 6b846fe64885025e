//! Fills a cluster with values of mixed sizes, and keeps a record of them.

use super::TIMEOUT;
use crate::bench::api_load::Values;
use crate::harness::access::Access;
use crate::harness::wait::until;
use crate::kube::cluster::{Cluster, count_prefix};
use anyhow::Context;
use etcd_client::{Client, GetOptions, Txn, TxnOp};
use std::ops::Range;

const FULL_PERCENT: usize = 95;
const PREFIX: &str = "full/";
const VALUE_BYTES: [usize; 4] = [700, 6_000, 20_000, 60_000];
/// Keys in one write, and in one read.
const WRITE_KEYS: usize = 2;
const READ_KEYS: usize = 100;
/// The writes that are sent at once. They add about 700 kB.
const ROUND_WRITES: usize = 16;

pub(super) struct Record {
    quota_bytes: usize,
    values: Values,
    /// How often each key was rewritten.
    versions: Vec<usize>,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:08}")
}

/// kube-proxy may not know the current members yet.
pub(super) async fn connect(cluster: &Cluster) -> anyhow::Result<Client> {
    let connect = || async { cluster.access().await?.client().await };
    until(TIMEOUT, "a client connects", connect).await
}

impl Record {
    pub fn new(quota_bytes: usize) -> Record {
        Record {
            quota_bytes,
            values: Values::new(),
            versions: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.versions.len()
    }

    fn value(&self, number: usize) -> &[u8] {
        self.values
            .get(number + self.versions[number], VALUE_BYTES[number % VALUE_BYTES.len()])
    }

    /// Adds keys until the largest database has 95% of the quota. Returns its share in percent.
    pub async fn fill(&mut self, cluster: &Cluster) -> anyhow::Result<usize> {
        let (client, access) = (connect(cluster).await?, cluster.member_access().await?);
        let mut members = Vec::new();
        for endpoint in &access.endpoints {
            members.push(access.client_at(endpoint).await?);
        }

        loop {
            let mut percent = self.share(&members).await?;
            if percent >= FULL_PERCENT - 15 {
                // The size lacks what is not committed to the file yet, and the quota must not be exceeded.
                tokio::time::sleep(std::time::Duration::from_millis(200)).await;
                percent = self.share(&members).await?;
            }
            if percent >= FULL_PERCENT {
                return Ok(percent);
            }

            let added = self.len()..self.len() + ROUND_WRITES * WRITE_KEYS;
            self.versions.resize(added.end, 0);
            let writes = added
                .step_by(WRITE_KEYS)
                .map(|first| self.write(&client, first..first + WRITE_KEYS));
            futures_util::future::try_join_all(writes).await?;
        }
    }

    /// The size of the largest database, in percent of the quota.
    async fn share(&self, members: &[Client]) -> anyhow::Result<usize> {
        let largest = || async {
            let statuses = members.iter().map(async |member| member.clone().status().await);
            let statuses = futures_util::future::join_all(statuses).await;
            statuses
                .iter()
                .flatten()
                .map(|status| status.db_size())
                .max()
                .context("no member responds")
        };
        let bytes = until(TIMEOUT, "the size is read", largest).await?;
        Ok(usize::try_from(bytes)? * 100 / self.quota_bytes)
    }

    /// Gives the first keys new values. Returns the revision.
    pub async fn rewrite(&mut self, cluster: &Cluster, count: usize) -> anyhow::Result<i64> {
        self.versions[..count].iter_mut().for_each(|version| *version += 1);
        self.write(&connect(cluster).await?, 0..count).await
    }

    /// Deletes the last tenth of the keys.
    pub async fn shrink(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let kept = self.len() / 10 * 9;
        let range = etcd_client::DeleteOptions::new().with_range(key(self.len()));
        connect(cluster).await?.delete(key(kept), Some(range)).await?;
        self.versions.truncate(kept);
        Ok(())
    }

    async fn write(&self, client: &Client, numbers: Range<usize>) -> anyhow::Result<i64> {
        let write = || async {
            let puts = numbers
                .clone()
                .map(|number| TxnOp::put(key(number), self.value(number), None));
            let response = client.clone().txn(Txn::new().and_then(Vec::from_iter(puts))).await?;
            Ok(response.header().context("no header")?.revision())
        };
        until(TIMEOUT, "a write commits", write).await
    }

    /// Describes the first difference between the record and one of these members.
    pub async fn difference(&self, members: &Access) -> anyhow::Result<Option<String>> {
        for endpoint in &members.endpoints {
            let mut client = members.client_at(endpoint).await?;
            let count = client.get("", Some(count_prefix())).await?.count();
            if usize::try_from(count)? != self.len() {
                return Ok(Some(format!("{endpoint} has {count} keys instead of {}", self.len())));
            }

            for first in (0..self.len()).step_by(READ_KEYS) {
                let end = self.len().min(first + READ_KEYS);
                let page = client
                    .get(key(first), Some(GetOptions::new().with_range(key(end))))
                    .await?;
                let found = page.kvs().iter().map(|kv| (kv.key().to_vec(), kv.value()));
                if found.ne((first..end).map(|number| (key(number).into_bytes(), self.value(number)))) {
                    return Ok(Some(format!(
                        "{endpoint} differs between {} and {}",
                        key(first),
                        key(end)
                    )));
                }
            }
        }
        Ok(None)
    }
}

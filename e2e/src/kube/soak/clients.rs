//! The clients of one cluster during one round: a writer, a watcher, and the keeper of a lease.

use crate::harness::access::Access;
use crate::harness::load::{Load, Summary, Target};
use crate::kube::cluster::Cluster;
use anyhow::{Context, bail, ensure};
use etcd_client::WatchOptions;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// After this time, a client gives up its connection, whose member may be cut off.
const PATIENCE: Duration = Duration::from_secs(3);
const LEASE_SECONDS: u16 = 30;

pub struct Clients {
    namespace: String,
    access: Access,
    load: Load,
    watched: watch::Receiver<BTreeSet<i64>>,
    outages: watch::Receiver<Vec<Range<SystemTime>>>,
    /// A task ends only if it has found a fault.
    tasks: JoinSet<anyhow::Result<()>>,
}

pub struct Outcome {
    pub writes: Summary,
    /// The periods during which the lease could not be renewed: without a quorum, or while the Service led to a dead member.
    pub outages: Vec<Range<SystemTime>>,
}

impl Clients {
    pub async fn start(cluster: &Cluster, prefix: &str) -> anyhow::Result<Clients> {
        let access = cluster.access().await?;
        let mut client = access.client().await?;
        let lease = client.lease_grant(LEASE_SECONDS.into(), None).await?;
        let revision = lease.header().context("no header")?.revision();
        let (watched_sender, watched) = watch::channel(BTreeSet::new());
        let (outages_sender, outages) = watch::channel(Vec::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(follow(access.clone(), prefix.to_owned(), revision, watched_sender));
        tasks.spawn(keep(access.clone(), lease.id(), outages_sender));
        Ok(Clients {
            namespace: cluster.namespace.clone(),
            load: Load::with_timeout(Target::Fixed(access.clone()), prefix, WRITE_INTERVAL, PATIENCE)?,
            access,
            watched,
            outages,
            tasks,
        })
    }

    /// Stops the clients. Fails if the cluster or the watcher lacks an acknowledged write, or if the lease was lost.
    pub async fn check(mut self) -> anyhow::Result<Outcome> {
        // The keeper notes an outage only with its next renewal.
        sleep(2 * PATIENCE).await;
        let writes = self.load.stop().await;
        writes.check(&self.access).await.context(self.namespace.clone())?;
        let acknowledged: BTreeSet<i64> = writes.acknowledged_revisions().collect();
        let has_all = self.watched.wait_for(|watched| watched.is_superset(&acknowledged));
        let has_all = timeout(10 * PATIENCE, has_all).await.is_ok_and(|result| result.is_ok());
        if let Some(result) = self.tasks.try_join_next() {
            result?.context(self.namespace.clone())?;
        }
        ensure!(has_all, "the watcher of {} has missed a write", self.namespace);
        let outages = self.outages.borrow().clone();
        Ok(Outcome { writes, outages })
    }
}

/// Watches the prefix after `revision`, and resumes after every interruption.
async fn follow(
    access: Access,
    prefix: String,
    mut revision: i64,
    watched: watch::Sender<BTreeSet<i64>>,
) -> anyhow::Result<()> {
    loop {
        sleep(WRITE_INTERVAL).await;
        let options = WatchOptions::new().with_prefix().with_start_revision(revision + 1);
        let open = async { anyhow::Ok(access.client().await?.watch(prefix.as_str(), Some(options)).await?) };
        let Ok(Ok(mut stream)) = timeout(PATIENCE, open).await else {
            continue;
        };
        while let Ok(Ok(Some(response))) = timeout(PATIENCE, stream.message()).await {
            for kv in response.events().iter().filter_map(|event| event.kv()) {
                let next = kv.mod_revision();
                ensure!(next > revision, "the watcher got revision {next} after {revision}");
                revision = next;
                watched.send_modify(|watched| {
                    watched.insert(next);
                });
            }
        }
    }
}

/// Renews the lease twice a second. It may expire only if no renewal has succeeded for its whole time to live.
async fn keep(access: Access, mut lease: i64, outages: watch::Sender<Vec<Range<SystemTime>>>) -> anyhow::Result<()> {
    let (mut renewed, mut has_failed) = (Instant::now(), false);
    loop {
        sleep(Duration::from_millis(500)).await;
        let sent = Instant::now();
        let Ok(Ok(exists)) = timeout(PATIENCE, renew(&access, lease)).await else {
            has_failed = true;
            continue;
        };
        let pause = renewed.elapsed();
        if !exists {
            if pause < Duration::from_secs(LEASE_SECONDS.into()) {
                bail!("a lease of {LEASE_SECONDS} s has expired {pause:.0?} after its renewal");
            }
            let grant = async { anyhow::Ok(access.client().await?.lease_grant(LEASE_SECONDS.into(), None).await?) };
            let Ok(granted) = grant.await else { continue };
            lease = granted.id();
        }
        if has_failed {
            let now = SystemTime::now();
            outages.send_modify(|outages| outages.push(now - pause..now));
        }
        (renewed, has_failed) = (sent, false);
    }
}

/// Returns whether the lease still exists.
async fn renew(access: &Access, lease: i64) -> anyhow::Result<bool> {
    // The call renews once, and reports a missing lease with an error of its own.
    match access.client().await?.lease_keep_alive(lease).await {
        Ok(_) => Ok(true),
        Err(etcd_client::Error::LeaseKeepAliveError(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

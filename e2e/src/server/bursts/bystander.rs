//! Ordinary clients during a burst: they write, read, watch and renew a lease.

use crate::harness::access::Access;
use anyhow::{Context, ensure};
use etcd_client::{GetOptions, PutOptions};
use futures_util::future::try_join_all;
use std::fmt;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const LEASE_SECONDS: i64 = 10;
/// A round without an end counts as a failed request.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub struct Rounds {
    count: usize,
    pub slowest: Duration,
}

impl fmt::Display for Rounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} rounds of small requests, the slowest in {:.0?}",
            self.count, self.slowest
        )
    }
}

/// Runs one client for each member until `burst` ends.
pub async fn during(access: &Access, burst: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Rounds> {
    let (access, (stop, running)) = (access.clone(), oneshot::channel::<()>());

    // They have a thread of their own, so that the clients of the burst do not delay them in this process.
    let clients = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(try_join_all(
            access.endpoints.iter().map(|endpoint| run(&access, endpoint, &stop)),
        ))
    });
    let served = burst.await;
    drop(running);

    let rounds = clients.await?.context("a small request")?.concat();
    served?;
    Ok(Rounds {
        count: rounds.len(),
        slowest: rounds.into_iter().max().context("no small request was made")?,
    })
}

async fn run(access: &Access, endpoint: &str, stop: &oneshot::Sender<()>) -> anyhow::Result<Vec<Duration>> {
    let mut client = access.client_at(endpoint).await?;
    let lease = client.lease_grant(LEASE_SECONDS, None).await?.id();
    let key = format!("small/{lease}/");
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    let mut events = client.watch(&*key, None).await?;
    ensure!(
        events.message().await?.is_some_and(|response| response.created()),
        "the watch was not created"
    );

    let mut round = async |value: String| {
        keeper.keep_alive().await?;
        ensure!(
            renewals.message().await?.is_some_and(|renewal| renewal.ttl() > 0),
            "the lease was lost"
        );

        client
            .put(&*key, &*value, Some(PutOptions::new().with_lease(lease)))
            .await?;
        let read = client.get(&*key, Some(GetOptions::new().with_prefix())).await?;
        let seen = events.message().await?.context("the watch has ended")?;
        let kvs = read
            .kvs()
            .iter()
            .chain(seen.events().iter().filter_map(|event| event.kv()));
        ensure!(
            kvs.map(|kv| kv.value()).eq([value.as_bytes(); 2]),
            "a read or an event is wrong"
        );
        Ok(())
    };

    let mut durations = Vec::new();
    while durations.is_empty() || !stop.is_closed() {
        let started = Instant::now();
        tokio::time::timeout(ROUND_TIMEOUT, round(durations.len().to_string())).await??;
        durations.push(started.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(durations)
}

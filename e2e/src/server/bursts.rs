//! Many clients make large requests at once, to members with a real memory limit.
//!
//! Invariants:
//! - Every client that reads gets the right response, also beside clients that read slowly or have stopped.
//! - Meanwhile no small request fails, no lease is lost, no member is killed, and the leader stays.

mod bystander;
mod data;
pub mod mixes;
mod requests;

pub use self::data::Data;
pub use self::requests::Request;

use crate::harness::access::Access;
use crate::harness::process::{Programs, own_memory_mib};
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use crate::harness::slow_link::{SlowLink, Speed};
use anyhow::{Context, ensure};
use clap::ValueEnum;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const BURST_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Memory limit of the member, in MiB
    #[arg(long, default_value_t = 192)]
    limit: u64,
    /// Size of the data, in MiB
    #[arg(long, default_value_t = 24)]
    data: usize,
    /// Sizes of the values, in bytes. Each gets a member of its own
    #[arg(long, value_delimiter = ',', default_value = "200,6000,1000000")]
    values: Vec<usize>,
    /// Clients that read their responses. Every eighth does so slowly
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Clients that stop reading
    #[arg(long, default_value_t = 16)]
    stalled: usize,
    /// The requests [default: all]
    #[arg(value_enum)]
    requests: Vec<Request>,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("bursts of large requests");
    let requests = if options.requests.is_empty() {
        Request::value_variants()
    } else {
        &options.requests
    };

    // In the first burst, all kinds of responses compete for the account.
    let mut mixed = requests.to_vec();
    mixed.retain(|request| *request != Request::Deletion);
    let mut bursts: Vec<_> = requests.chunks(1).collect();
    if mixed.len() > 1 {
        bursts.insert(0, &mixed);
    }

    for &value_bytes in &options.values {
        let mut servers = Servers::temporary(&programs.server, 1, &[], false)?;
        servers.mixes_thread_layouts = false;
        servers.add_memory_groups()?;
        servers.limit_memory(8 * options.limit)?;
        servers.start_all().await?;
        let data = Data::write(&servers.access(), options.data << 20, value_bytes).await?;

        // The member must follow a resize. It reads its limit every second.
        servers.limit_memory(options.limit)?;
        tokio::time::sleep(Duration::from_secs(2)).await;

        let refusal = requests::refused_write(&servers.access()).await;
        report.check("a write whose response cannot fit has no effect", refusal);
        for requests in &bursts {
            let result = measure(&servers, data, requests, options).await;
            let name = format!("{requests:?}, {} values of {value_bytes} bytes", data.keys);
            if !report.check(&name, result) {
                break;
            }
        }
    }
    Ok(report.finish())
}

async fn measure(servers: &Servers, data: Data, requests: &[Request], options: &Options) -> anyhow::Result<String> {
    let (access, mut peak) = (servers.access(), 0.0);
    let watch_memory = async {
        while let Some(used) = servers.pid(0).and_then(own_memory_mib) {
            peak = used.max(peak);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let result = tokio::select! {
        result = burst(&access, data, requests, options.clients, options.stalled) => result,
        () = watch_memory => Err(anyhow::anyhow!("the member has exited: {}", servers.log_tail())),
    };
    ensure!(servers.oom_kills()? == 0, "the member was killed at its memory limit");
    Ok(format!("{}; up to {peak:.0} MiB", result?))
}

/// Sends each request from this many clients to each member.
pub async fn burst(
    access: &Access,
    mut data: Data,
    requests: &[Request],
    clients: usize,
    stalled: usize,
) -> anyhow::Result<String> {
    let (mut readers, mut stalling, mut links) = (JoinSet::new(), JoinSet::new(), Vec::new());
    let (term, started) = (access.client().await?.status().await?.raft_term(), Instant::now());
    for request in requests {
        data = request.prepare(access, data).await?;
    }
    let repeated = |times| (0..times).flat_map(|n| requests.iter().map(move |request| (n, *request)));

    // The stalled clients come first, so that they hold memory when the others arrive.
    for endpoint in &access.endpoints {
        let stopped = SlowLink::open(endpoint, Speed::Stopped).await?;
        let slow = SlowLink::open(endpoint, Speed::Slow).await?;
        for (_, request) in repeated(stalled) {
            stalling.spawn(request.check(access.clone(), stopped.endpoint.clone(), data));
        }
        for (n, request) in repeated(clients) {
            let endpoint = if n % 8 == 7 { &slow.endpoint } else { endpoint };
            let check = request.check(access.clone(), endpoint.clone(), data);
            readers.spawn(async move {
                tokio::time::sleep(Duration::from_millis(500)).await;
                check.await
            });
        }
        links.extend([stopped, slow]);
    }

    let served = async {
        let results = tokio::time::timeout(BURST_TIMEOUT, readers.join_all()).await;
        results.context("clients are still waiting")?.into_iter().collect()
    };
    let small = bystander::during(access, served).await?;
    ensure!(
        access.client().await?.status().await?.raft_term() == term,
        "the leader has changed"
    );
    Ok(format!("all served in {:.1?}; {small}", started.elapsed()))
}

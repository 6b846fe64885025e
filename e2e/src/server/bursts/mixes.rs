//! Seeded mixes of fast, slow and stopped clients read, write, watch and delete at the leader, while a follower pauses.
//!
//! Invariants:
//! - With ample memory, no request fails, none waits for memory, and nobody is disconnected.
//! - Under a tight limit, large requests may be refused or time out.
//! - In both cases, small requests succeed, no member is killed, and the follower catches up.
//!
//! The module `costs` runs seeded sequences of such work on a single member, and compares it with other servers.

mod client;
pub mod costs;
mod model;
mod session;
mod watchers;
mod workload;

use super::data::Data;
use super::{BURST_TIMEOUT, Request, bystander};
use crate::harness::access::{Access, kv};
use crate::harness::process::{Programs, own_memory_mib, raise_file_limit};
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use crate::harness::slow_link::{SlowLink, Speed};
use anyhow::{Context, ensure};
use etcd_client::{DeleteOptions, WatchOptions};
use futures_util::future::{join_all, try_join_all};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const AMPLE_MIB: u64 = 4096;
const TIGHT_MIB: u64 = 192;
const DATA_BYTES: usize = 12 << 20;
const LARGE_VALUE_BYTES: usize = 500_000;
/// The requests that one connection sends at once.
const PIPELINED: usize = 80;
/// Longer than a member lets a client stall while memory is short.
const DURATION_MIN: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 4)]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
}

/// What one client does.
#[derive(Debug, Clone, Copy)]
enum Work {
    Read(Request),
    LargeGets,
    LargePuts,
    /// Writes a prefix, deletes it, and watches that with the previous values.
    Deletion,
    /// So many clients connect, watch and read a large value.
    Agents(usize),
}

#[derive(Debug)]
struct Mix {
    value_bytes: usize,
    /// Without a speed, the client connects directly.
    clients: Vec<(Option<Speed>, Work)>,
}

impl Mix {
    fn generate(seed: u64) -> Mix {
        let random = &mut StdRng::seed_from_u64(seed);
        let reads = [
            Request::List,
            Request::KeysOnly,
            Request::Pages,
            Request::Watch,
            Request::JsonList,
        ];
        let reads: Vec<_> = reads.map(Work::Read).into_iter().chain([Work::LargeGets]).collect();

        let mut clients = Vec::new();
        for speed in [Some(Speed::Stopped), Some(Speed::Crawling), None] {
            let count = random.random_range(2..6);
            clients.extend((0..count).filter_map(|_| Some((speed, *reads.choose(random)?))));
            clients.push((speed, Work::LargeGets));
        }
        clients.push((None, Work::Deletion));
        clients.extend(vec![(None, Work::LargePuts); random.random_range(1..5)]);
        clients.push((None, Work::Agents(if seed.is_multiple_of(2) { 2000 } else { 5 })));
        Mix {
            value_bytes: [200, 6000, 100_000][random.random_range(0..3)],
            clients,
        }
    }
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("mixes of clients");
    raise_file_limit()?;

    for seed in options.from..options.from + options.seeds {
        let mix = Mix::generate(seed);
        for limit in [AMPLE_MIB, TIGHT_MIB] {
            let result = run(programs, &mix, limit).await.with_context(|| format!("{mix:?}"));
            report.check(&format!("seed {seed} with {limit} MiB"), result);
        }
    }
    Ok(report.finish())
}

async fn run(programs: &Programs, mix: &Mix, limit: u64) -> anyhow::Result<String> {
    // The clients compete with the members for the processor.
    let flags = ["--election-timeout=5000"];
    let mut servers = Servers::temporary(&programs.server, 3, &flags, false)?;
    servers.add_memory_groups()?;
    servers.limit_memory(limit)?;
    servers.start_all().await?;

    let (all, leader) = (servers.access(), servers.leader(BURST_TIMEOUT).await?);
    let access = Access::plain(vec![all.endpoints[leader].clone()]);
    let data = Data::write(&access, DATA_BYTES, mix.value_bytes).await?;
    access.put("large", vec![1; LARGE_VALUE_BYTES]).await?;

    let follower = Pid::from_raw(servers.pid((leader + 1) % 3).context("no follower")?);
    kill(follower, Signal::SIGSTOP)?;
    let (mut failed, mut peak) = (0, 0.0);
    let served = async {
        failed = serve(&access, data, mix, limit == TIGHT_MIB).await?;
        Ok(())
    };
    let result = tokio::select! {
        small = bystander::during(&access, served) => small.map(|rounds| rounds.to_string()),
        result = observe(&servers, leader, limit, &mut peak) => result.map(|()| String::new()),
    };
    kill(follower, Signal::SIGCONT)?;

    ensure!(servers.oom_kills()? == 0, "a member was killed at its memory limit");
    let small = result?;
    all.check_equal_hashes()
        .await
        .context("the follower has not caught up")?;
    Ok(format!(
        "{failed} fast clients were refused; {small}; up to {peak:.0} MiB"
    ))
}

/// Records the leader's highest memory. Returns only if it has ended, or has made somebody wait in ample memory.
async fn observe(servers: &Servers, leader: usize, limit: u64, peak: &mut f64) -> anyhow::Result<()> {
    loop {
        let used = servers.pid(leader).and_then(own_memory_mib);
        *peak = used.context("the leader has exited")?.max(*peak);
        if limit == AMPLE_MIB {
            let metrics = servers.members[leader].metrics().await?;
            for name in ["responses_waiting", "stalled_clients_disconnected_total"] {
                let zero = format!("quorate_server_{name} 0");
                ensure!(metrics.lines().any(|line| line == zero), "{name} is above 0");
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns once the fast clients have ended, with the number of those that were refused.
async fn serve(access: &Access, data: Data, mix: &Mix, may_refuse: bool) -> anyhow::Result<usize> {
    let (started, direct) = (Instant::now(), &access.endpoints[0]);
    let (mut fast, mut slow, mut links) = (JoinSet::new(), JoinSet::new(), Vec::new());
    for &(speed, work) in &mix.clients {
        if let Some(speed) = speed {
            let link = SlowLink::open(direct, speed).await?;
            slow.spawn(work.run(access.clone(), link.endpoint.clone(), data));
            links.push(link);
        } else {
            let work = work.run(access.clone(), direct.clone(), data);
            // The slow clients come first, so that they hold memory when the others arrive.
            fast.spawn(async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                work.await
            });
        }
    }

    let results = tokio::time::timeout(BURST_TIMEOUT, fast.join_all()).await;
    let mut refused = 0;
    for result in results.context("fast clients are still waiting")? {
        match result {
            Err(error) if may_refuse && is_overload(&error) => refused += 1,
            result => result.context("a fast client")?,
        }
    }

    tokio::time::sleep(DURATION_MIN.saturating_sub(started.elapsed())).await;
    while !may_refuse && let Some(result) = slow.try_join_next() {
        result?.context("a slow client")?;
    }
    Ok(refused)
}

fn is_overload(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}");
    text.contains("too many requests") || text.contains("request timed out")
}

impl Work {
    async fn run(self, access: Access, endpoint: String, data: Data) -> anyhow::Result<()> {
        let connect = || access.client_for(std::slice::from_ref(&endpoint), BURST_TIMEOUT);
        let get_large = async |client: &etcd_client::Client| {
            let response = kv(client).get("large", None).await?;
            ensure!(response.kvs().iter().map(|kv| kv.value().len()).eq([LARGE_VALUE_BYTES]));
            Ok(())
        };

        match self {
            Work::Read(request) => request.check(access.clone(), endpoint.clone(), data).await,
            Work::LargeGets => {
                let client = connect().await?;
                try_join_all((0..PIPELINED).map(|_| get_large(&client))).await.map(drop)
            }
            Work::LargePuts => {
                let client = connect().await?;
                let put = async |n| {
                    kv(&client)
                        .put(format!("put/{n}"), vec![2; LARGE_VALUE_BYTES], None)
                        .await
                };
                let results = join_all((0..PIPELINED).map(put)).await;
                results.into_iter().try_for_each(|result| Ok(result.map(drop)?))
            }
            Work::Deletion => delete_and_watch(connect().await?).await,
            Work::Agents(count) => {
                let mut agents = Vec::new();
                for _ in 0..count {
                    let mut client = connect().await?;
                    agents.push((client.watch("large", None).await?, client));
                }
                try_join_all(agents.iter().map(|(_, client)| get_large(client)))
                    .await
                    .map(drop)
            }
        }
    }
}

async fn delete_and_watch(mut client: etcd_client::Client) -> anyhow::Result<()> {
    const KEYS: usize = 40;
    for n in 0..KEYS {
        client.put(format!("job/{n}"), vec![3; LARGE_VALUE_BYTES], None).await?;
    }
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut watches = client.watch_client().max_decoding_message_size(usize::MAX);
    let mut responses = watches.watch("job/", Some(options)).await?;
    responses.message().await?.context("the watch was not created")?;

    client.delete("job/", Some(DeleteOptions::new().with_prefix())).await?;
    let response = responses.message().await?.context("the watch has ended")?;
    let previous = response.events().iter().filter_map(|event| event.prev_kv());
    ensure!(
        previous.map(|kv| kv.value().len()).eq([LARGE_VALUE_BYTES; KEYS]),
        "the deletion is not one response with all previous values"
    );
    Ok(())
}

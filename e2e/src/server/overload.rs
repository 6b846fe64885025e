//! More requests than three members can serve, and idle connections: excess load fails with errors instead of using up
//! memory, and other clients are still served.
//!
//! Invariants:
//! - Times are printed, never asserted. Asserted are a bound on memory, and that all members run, agree and serve afterwards.
//! - All requests go to members of this suite on the loopback address, bounded in number and time.

use crate::harness::access::Access;
use crate::harness::generator::{Calls, Pace, generate};
use crate::harness::process::{Programs, rss_mib};
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use anyhow::{Context, anyhow, ensure};
use etcd_client::{Client, GetOptions, SortOrder, SortTarget};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of idle connections
    #[arg(long, default_value_t = 1_500)]
    pub idle: usize,
    /// Duration of each part in seconds
    #[arg(long, default_value_t = 8)]
    pub seconds: u64,
    /// Load as a multiple of the members' capacity
    #[arg(long, default_value_t = 4)]
    pub factor: usize,
    /// Run real etcd instead of our server, for comparison
    #[arg(long)]
    pub etcd: bool,
}

/// Concurrent callers when the capacity is measured.
const BASELINE_CALLERS: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Additional memory that a member may use under overload.
const MAX_EXTRA_MIB: f64 = 768.0;
const VALUE_BYTES: usize = 8 << 10;
/// Number of keys that an expensive read sorts.
const SORTED_KEYS: usize = 20_000;

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("overload");
    let program = if options.etcd {
        programs.upstream("etcd")?
    } else {
        programs.server.clone()
    };
    let mut members = Servers::temporary(&program, 3, &[], true)?;
    members.start_all().await?;
    let access = members.access();
    let duration = Duration::from_secs(options.seconds);

    let results = run_normal_clients(&access, duration).await;
    report.figure("normal clients without load", results);

    for (name, kind) in [
        ("idle connections", IdleConnection::Silent),
        ("incomplete TLS handshakes", IdleConnection::PartialHandshake),
        ("slow TLS handshakes", IdleConnection::SlowHandshake),
    ] {
        let stop = Arc::new(AtomicBool::new(false));
        let idle = open_idle(&access, kind, options.idle, Arc::clone(&stop)).await;
        let results = run_normal_clients(&access, duration).await;
        stop.store(true, Ordering::Relaxed);
        let opened = idle.await?;
        let failed = results.failed.len();
        let details = format!("{opened} opened in total; normal clients: {results}");
        report.check_that(&format!("{} {name}", options.idle), failed == 0, details);
    }

    let factor = options.factor;
    let result = overload(&access, &members, Request::Put, factor, duration).await;
    report.check(
        &format!("{factor}x overload with writes of {VALUE_BYTES} bytes"),
        result,
    );
    report.check("recovery", check_recovery(&access, duration).await);
    write_sorted_keys(&access).await?;
    let result = overload(&access, &members, Request::Sort, factor, duration).await;
    report.check(
        &format!("{factor}x overload with reads that sort {SORTED_KEYS} keys"),
        result,
    );
    report.check("recovery", check_recovery(&access, duration).await);
    report.check("all members have the same hash", access.check_equal_hashes().await);
    Ok(report.finish())
}

/// Eight clients that send twenty requests a second each, and reconnect every second.
async fn run_normal_clients(access: &Access, duration: Duration) -> Calls {
    const CLIENTS: usize = 8;
    let clients: [tokio::sync::Mutex<Option<Client>>; CLIENTS] = Default::default();
    let call = async |n: usize| {
        let (caller, turn) = (n % CLIENTS, n / CLIENTS);
        let mut client = clients[caller].lock().await;
        if turn.is_multiple_of(20) {
            let endpoint = &access.endpoints[caller % access.endpoints.len()];
            *client = access.client_at(endpoint).await.ok();
        }
        call(client.as_mut().context("no connection")?, Request::Small, turn).await
    };
    generate(Pace::Callers(CLIENTS, Duration::from_millis(50)), sleep(duration), call).await
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    /// A get or a put of a small value.
    Small,
    Put,
    /// A range request that sorts all keys.
    Sort,
}

async fn call(client: &mut Client, request: Request, n: usize) -> anyhow::Result<()> {
    let key = format!("overload/{}", n % 1000);
    let response = async {
        match request {
            Request::Small if n.is_multiple_of(2) => client.get("small", None).await.map(drop),
            Request::Small => client.put("small", "value", None).await.map(drop),
            Request::Put => client.put(key, vec![7; VALUE_BYTES], None).await.map(drop),
            Request::Sort => {
                let options = GetOptions::new()
                    .with_prefix()
                    .with_sort(SortTarget::Value, SortOrder::Descend)
                    .with_limit(1);
                client.get("sorted/", Some(options)).await.map(drop)
            }
        }
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
        Err(_) => Err(anyhow!("client timeout")),
        Ok(Ok(())) => Ok(()),
        Ok(Err(etcd_client::Error::GRpcStatus(status))) => Err(anyhow!("{:?}: {}", status.code(), status.message())),
        Ok(Err(error)) => Err(error.into()),
    }
}

#[derive(Debug, Clone, Copy)]
enum IdleConnection {
    Silent,
    PartialHandshake,
    /// One byte every 500 ms.
    SlowHandshake,
}

/// The first bytes of a TLS record of 512 bytes.
const CLIENT_HELLO: &[u8] = &[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3, 1, 2, 3, 4, 5, 6, 7, 8, 9];

/// Keeps `count` idle connections open until `stop` is set. Returns how many were opened, including replacements of those
/// that the server closed.
async fn open_idle(
    access: &Access,
    kind: IdleConnection,
    count: usize,
    stop: Arc<AtomicBool>,
) -> tokio::task::JoinHandle<usize> {
    let addresses: Vec<String> = access
        .endpoints
        .iter()
        .map(|url| url.trim_start_matches("https://").to_owned())
        .collect();
    let opened = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for n in 0..count {
        let (address, stop, opened) = (
            addresses[n % addresses.len()].clone(),
            Arc::clone(&stop),
            Arc::clone(&opened),
        );
        tasks.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let Ok(mut stream) = TcpStream::connect(&address).await else {
                    sleep(Duration::from_millis(200)).await;
                    continue;
                };
                opened.fetch_add(1, Ordering::Relaxed);
                if matches!(kind, IdleConnection::PartialHandshake) && stream.write_all(CLIENT_HELLO).await.is_err() {
                    continue;
                }
                let mut sent = 0;
                let mut buffer = [0; 64];
                while !stop.load(Ordering::Relaxed) {
                    let readable = tokio::time::timeout(Duration::from_millis(500), stream.readable()).await;
                    if readable.is_ok() && matches!(stream.try_read(&mut buffer), Ok(0) | Err(_)) {
                        break;
                    }
                    if matches!(kind, IdleConnection::SlowHandshake) {
                        let Some(byte) = CLIENT_HELLO.get(sent) else { continue };
                        sent += 1;
                        if stream.write_all(&[*byte]).await.is_err() {
                            break;
                        }
                    }
                }
            }
        });
    }
    let start = Instant::now();
    while opened.load(Ordering::Relaxed) < count && start.elapsed() < Duration::from_secs(10) {
        sleep(Duration::from_millis(50)).await;
    }
    tokio::spawn(async move {
        tasks.join_all().await;
        opened.load(Ordering::Relaxed)
    })
}

/// Runs concurrent callers, each of which sends its next request when the last one was answered.
async fn run_callers(access: &Access, request: Request, callers: usize, duration: Duration) -> anyhow::Result<Calls> {
    // They share a few connections.
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.extend(access.clients(Duration::from_secs(60)).await?);
    }
    let call = move |n: usize| {
        let mut client = clients[n % callers % clients.len()].clone();
        async move {
            let result = call(&mut client, request, n).await;
            if result.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
            result
        }
    };
    // In a task of their own, they do not delay the normal clients in this process.
    Ok(tokio::spawn(generate(Pace::Callers(callers, Duration::ZERO), sleep(duration), call)).await?)
}

/// Memory of the largest member.
fn max_rss_mib(pids: &[i32]) -> f64 {
    pids.iter().copied().filter_map(rss_mib).fold(0.0, f64::max)
}

/// Measures the members' capacity, then runs `factor` times as many callers as they could serve within the request timeout.
async fn overload(
    access: &Access,
    members: &Servers,
    request: Request,
    factor: usize,
    duration: Duration,
) -> anyhow::Result<String> {
    let baseline = run_callers(access, request, BASELINE_CALLERS, duration).await?;
    let capacity = baseline.times.len() as f64 / duration.as_secs_f64();
    let before = max_rss_mib(&members.pids());
    let callers = (capacity * REQUEST_TIMEOUT.as_secs_f64()) as usize * factor;
    let callers = callers.clamp(BASELINE_CALLERS * factor, 40_000);
    let mut peak = before;
    let watch_memory = async {
        let pids = members.pids();
        loop {
            peak = peak.max(max_rss_mib(&pids));
            sleep(Duration::from_millis(100)).await;
        }
    };
    let run = async {
        tokio::join!(
            run_callers(access, request, callers, duration),
            run_normal_clients(access, duration)
        )
    };
    let (overloaded, normal) = tokio::select! {
        results = run => results,
        () = watch_memory => unreachable!("it never ends"),
    };
    let overloaded = overloaded?;
    for (error, count) in overloaded.errors.iter().take(6) {
        println!("        {count} times {error}");
    }
    // A process that exited has no memory.
    let running = members.pids().into_iter().filter_map(rss_mib).count();
    ensure!(running == 3, "a member exited: {}", members.log_tail());
    ensure!(
        peak - before < MAX_EXTRA_MIB,
        "a member used {peak:.0} MiB with {callers} callers, {before:.0} MiB before"
    );
    Ok(format!(
        "{capacity:.0} requests/s with {BASELINE_CALLERS} callers; with {callers}: {:.0}/s answered, {:.0}/s failed; memory \
         {before:.0} -> {peak:.0} MiB; normal clients: {normal}",
        overloaded.times.len() as f64 / duration.as_secs_f64(),
        overloaded.failed.len() as f64 / duration.as_secs_f64(),
    ))
}

async fn write_sorted_keys(access: &Access) -> anyhow::Result<()> {
    let mut client = access.client().await?;
    for first in (0..SORTED_KEYS).step_by(100) {
        let puts = (first..first + 100).map(|n| {
            let value = format!("{:08x}", (n as u32).wrapping_mul(2_654_435_761));
            etcd_client::TxnOp::put(format!("sorted/{n:06}"), value.repeat(16), None)
        });
        let txn = etcd_client::Txn::new().and_then(puts.collect::<Vec<_>>());
        client.txn(txn).await.context("writing sorted keys")?;
    }
    Ok(())
}

/// Checks that normal clients are served without errors after an overload.
async fn check_recovery(access: &Access, duration: Duration) -> anyhow::Result<Calls> {
    access.wait_for_leader(3, Duration::from_secs(60)).await?;
    run_normal_clients(access, duration).await.check()
}

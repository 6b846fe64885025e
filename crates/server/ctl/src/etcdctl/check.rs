//! The commands `check perf` and `check datascale`, which measure the cluster under load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use proto::etcdserverpb as pb;
use proto::range::prefix_end;
use tokio::task::JoinSet;

use super::client::{CallError, Client, Policy};
use super::session::{put_key, range, revision};
use super::{BAD_FEATURE, ERROR, Exit, INVALID_INPUT, Session, connect};
use crate::gotext::quote;

/// Duration of `check perf`.
const PERF_SECONDS: u64 = 60;
/// Size of the keys and values written by `check perf`.
const PERF_KEY: usize = 256;
const PERF_VALUE: usize = 1024;
/// Size of the keys and of the values written by `check datascale`.
const SCALE_BYTES: usize = 512;

/// Parses `--load` into an index for the tables below.
fn load(run: &Session) -> Result<usize, Exit> {
    match run.call.text("load").as_str() {
        "s" | "small" => Ok(0),
        "m" | "medium" => Ok(1),
        "l" | "large" => Ok(2),
        "xl" | "xLarge" => Ok(3),
        other => Err(Exit::new(BAD_FEATURE, format!("unknown load option {other}"))),
    }
}

/// The latencies and errors of the requests.
#[derive(Default)]
struct Report {
    seconds: Vec<f64>,
    errors: BTreeMap<String, u64>,
}

impl Report {
    fn add(&mut self, other: Report) {
        self.seconds.extend(other.seconds);
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }

    fn slowest(&self) -> f64 {
        self.seconds.iter().copied().fold(0.0, f64::max)
    }

    fn deviation(&self) -> f64 {
        let count = self.seconds.len().max(1) as f64;
        let mean = self.seconds.iter().sum::<f64>() / count;
        let squares: f64 = self.seconds.iter().map(|seconds| (seconds - mean).powi(2)).sum();
        (squares / count).sqrt()
    }

    fn show_errors(&self) {
        if !self.errors.is_empty() {
            print_line("FAIL: too many errors");
        }
        for (error, count) in &self.errors {
            print_line(&format!("FAIL: ERROR({error}) -> {count}"));
        }
    }
}

fn print_line(line: &str) {
    crate::write_out(format!("{line}\n"));
}

/// Returns a unique key for each number.
fn key(prefix: &str, number: u64, length: usize) -> Vec<u8> {
    // Distribute the keys like random ones. Multiplying by an odd number is a bijection, so they are unique.
    let spread = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut key = prefix.as_bytes().to_vec();
    key.extend_from_slice(&spread.to_be_bytes());
    key.resize(prefix.len() + length, 0);
    key
}

async fn put(client: &Client, key: Vec<u8>, value: &[u8], report: &mut Report) {
    let request = put_key(&key, value, 0);
    let start = Instant::now();
    let response: Result<pb::PutResponse, CallError> =
        client.call("/etcdserverpb.KV/Put", Policy::Once, &request, None).await;
    match response {
        Ok(_) => report.seconds.push(start.elapsed().as_secs_f64()),
        Err(failure) => *report.errors.entry(failure.to_string()).or_default() += 1,
    }
}

async fn check_prefix_is_empty(client: &Client, prefix: &str, hint: &str) -> Result<(), Exit> {
    let request = pb::RangeRequest {
        key: prefix.as_bytes().to_vec().into(),
        range_end: prefix_end(prefix.as_bytes()).into(),
        limit: 1,
        ..Default::default()
    };
    if range(client, &request).await?.kvs.is_empty() {
        Ok(())
    } else {
        let prefix = quote(prefix.as_bytes());
        Err(Exit::new(INVALID_INPUT, format!("prefix {prefix} has keys. {hint}")))
    }
}

/// Deletes the keys written by the check, and compacts their history if requested.
async fn clean_up(run: &Session, client: &Client, prefix: &str) -> Result<(), CallError> {
    let deadline = || Some(Instant::now() + Duration::from_secs(30));
    let request = pb::DeleteRangeRequest {
        key: prefix.as_bytes().to_vec().into(),
        range_end: prefix_end(prefix.as_bytes()).into(),
        ..Default::default()
    };
    let method = "/etcdserverpb.KV/DeleteRange";
    let deleted: pb::DeleteRangeResponse = client.call(method, Policy::Once, &request, deadline()).await?;
    if run.call.bool("auto-compact") {
        let revision = revision(deleted.header.as_ref());
        print_line(&format!("Compacting with revision {revision}"));
        let request = pb::CompactionRequest {
            revision,
            physical: true,
        };
        let method = "/etcdserverpb.KV/Compact";
        let _done: pb::CompactionResponse = client.call(method, Policy::Once, &request, deadline()).await?;
        print_line(&format!("Compacted with revision {revision}"));
    }
    Ok(())
}

async fn defragment(run: &mut Session) -> Result<(), Exit> {
    if !run.call.bool("auto-defrag") {
        return Ok(());
    }
    let (config, _) = run.config()?;
    for endpoint in config.endpoints.clone() {
        let name = quote(endpoint.as_bytes());
        print_line(&format!("Defragmenting {name}"));
        let mut one = config.clone();
        one.endpoints = vec![endpoint];
        let client = connect(one).await?;
        let deadline = Some(Instant::now() + Duration::from_secs(30));
        let method = "/etcdserverpb.Maintenance/Defragment";
        let request = pb::DefragmentRequest {};
        let _done: pb::DefragmentResponse = client.call(method, Policy::Once, &request, deadline).await?;
        print_line(&format!("Defragmented {name}"));
    }
    Ok(())
}

pub(super) async fn perf(run: &mut Session) -> Result<(), Exit> {
    let load = load(run)?;
    // These are etcdctl's workloads for `--load` s, m, l and xl.
    let rate: u64 = [150, 1000, 8000, 15000][load];
    let clients = [50, 200, 500, 1000][load];
    let prefix = run.call.text("prefix");

    // The cleanup deletes the whole prefix, so it must not contain the user's keys.
    let (config, _) = run.config()?;
    let first = connect(config.clone()).await?;
    check_prefix_is_empty(
        &first,
        &prefix,
        &format!("Delete with 'etcdctl del --prefix {prefix}' first"),
    )
    .await?;

    let start = Instant::now();
    let end = start + Duration::from_secs(PERF_SECONDS);
    let number = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..clients {
        let (number, prefix) = (number.clone(), prefix.clone());
        let client = connect(config.clone()).await?;
        writers.spawn(async move {
            let mut report = Report::default();
            let value = vec![0; PERF_VALUE];
            loop {
                // Each request has a scheduled time. Late clients send the next one immediately.
                let number = number.fetch_add(1, Ordering::Relaxed);
                let due = start + Duration::from_secs_f64(number as f64 / rate as f64);
                if due >= end {
                    return report;
                }
                tokio::time::sleep_until(due.into()).await;
                put(&client, key(&prefix, number, PERF_KEY), &value, &mut report).await;
            }
        });
    }

    let mut report = Report::default();
    let interrupted = loop {
        tokio::select! {
            next = writers.join_next() => match next {
                Some(Ok(part)) => report.add(part),
                // A writer fails only if it panics. Failed requests are part of its report.
                Some(Err(_)) => {}
                None => break false,
            },
            _ = tokio::signal::ctrl_c() => break true,
        }
    };
    let elapsed = start.elapsed().as_secs_f64();
    if interrupted {
        writers.abort_all();
    }

    if let Err(failure) = clean_up(run, &first, &prefix).await {
        print_line(&format!("FAIL: Cleanup failed during key deletion: ERROR({failure})"));
    }
    if interrupted {
        return Err(Exit::new(ERROR, "interrupted"));
    }
    defragment(run).await?;

    judge_performance(&report, rate, elapsed)
}

/// Prints the verdicts of `check perf`, which has attempted `rate` writes per second for `elapsed` seconds.
/// The thresholds are etcdctl's.
fn judge_performance(report: &Report, rate: u64, elapsed: f64) -> Result<(), Exit> {
    report.show_errors();
    let mut good = report.errors.is_empty();
    let throughput = report.seconds.len() as f64 / elapsed;
    let mut check = |ok: bool, pass: String, fail: String| {
        print_line(if ok { &pass } else { &fail });
        good &= ok;
    };

    // etcdctl also adds 1, and so can report 151 writes/s at a rate of 150.
    let writes = throughput as u64 + 1;
    check(
        throughput / rate as f64 > 0.9,
        format!("PASS: Throughput is {writes} writes/s"),
        format!("FAIL: Throughput too low: {writes} writes/s"),
    );
    let slowest = report.slowest();
    check(
        slowest <= 0.5,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    );
    let deviation = report.deviation();
    check(
        deviation <= 0.1,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    );

    print_line(if good { "PASS" } else { "FAIL" });
    if good { Ok(()) } else { Err(Exit::silent(ERROR)) }
}

/// Returns the memory usage of the first endpoint's process in bytes.
async fn memory(client: &Client, when: &str) -> Result<f64, Exit> {
    const NAME: &str = "process_resident_memory_bytes";
    let failed = || {
        print_line(&format!("FAIL: Could not read {NAME} {when} the put operations."));
        Exit::silent(ERROR)
    };
    let page = client.fetch("/metrics").await.map_err(|reason| {
        print_line(&format!("fetch error: {reason}"));
        failed()
    })?;
    let value = page.lines().find_map(|line| line.strip_prefix(NAME));
    value.and_then(|value| value.trim().parse().ok()).ok_or_else(failed)
}

pub(super) async fn datascale(run: &mut Session) -> Result<(), Exit> {
    let load = load(run)?;
    // These are etcdctl's workloads for `--load` s, m, l and xl.
    let pairs: u64 = [10_000, 100_000, 1_000_000, 3_000_000][load];
    let clients = [50, 200, 500, 1000][load];
    let prefix = run.call.text("prefix");

    // The cleanup deletes the whole prefix, so it must not contain the user's keys.
    let (config, _) = run.config()?;
    let first = connect(config.clone()).await?;
    check_prefix_is_empty(
        &first,
        &prefix,
        &format!("Delete with etcdctl del --prefix {prefix} first"),
    )
    .await?;

    let before = memory(&first, "before").await?;
    print_line(&format!(
        "Start data scale check for work load [{pairs} key-value pairs, {} bytes per key-value, \
         {clients} concurrent clients].",
        2 * SCALE_BYTES
    ));

    let number = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..clients {
        let (number, prefix) = (number.clone(), prefix.clone());
        let client = connect(config.clone()).await?;
        writers.spawn(async move {
            let mut report = Report::default();
            let value = vec![0; SCALE_BYTES];
            loop {
                let number = number.fetch_add(1, Ordering::Relaxed);
                if number >= pairs {
                    return report;
                }
                put(&client, key(&prefix, number, SCALE_BYTES), &value, &mut report).await;
            }
        });
    }

    let mut report = Report::default();
    while let Some(part) = writers.join_next().await {
        // A writer fails only if it panics. Failed requests are part of its report.
        report.add(part.unwrap_or_default());
    }
    let after = memory(&first, "after").await?;

    clean_up(run, &first, &prefix).await?;
    defragment(run).await?;

    if !report.errors.is_empty() {
        report.show_errors();
        return Err(Exit::silent(ERROR));
    }
    let used = (after - before) / (1024.0 * 1024.0);
    print_line(&format!("PASS: Approximate system memory used : {used:.2} MB."));
    Ok(())
}

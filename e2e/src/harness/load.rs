//! A steady load of writes, which records the outcome of each.
//!
//! Invariants:
//! 1. Writes are sent at a fixed rate, whether or not earlier ones were answered.
//! 2. Every value is sent only once.
//! 3. The number of writes in flight is bounded. Writes beyond it are skipped, and counted.

use crate::harness::access::Access;
use crate::harness::generator::{Background, Pace};
use crate::harness::history::{Attempt, HistoryReport, Outcome, check_history};
use crate::harness::lock;
use crate::harness::report::quantile;
use crate::harness::wait::poll;
use anyhow::Context;
use etcd_client::{Client, KvClient};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::MissedTickBehavior;

const KEYS: usize = 64;
const MAX_IN_FLIGHT: usize = 1024;
/// Clients back off before a retry. One sent at once would meet the same transfer of the leadership.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// An etcd leader drops all proposals while it transfers the leadership, which may take an election timeout.
const TRANSFER_PAUSE: Duration = Duration::from_secs(1);

/// How the load reaches the cluster.
#[derive(Debug, Clone)]
pub enum Target {
    Fixed(Access),
    /// A client.env, which is read again while the load runs, because members change.
    ClientEnv(PathBuf),
    /// Updated by someone else, as a kubelet updates a mounted Secret.
    Shared(Arc<Mutex<Access>>),
}

impl Target {
    pub fn access(&self) -> anyhow::Result<Access> {
        match self {
            Target::Fixed(access) => Ok(access.clone()),
            Target::ClientEnv(path) => Access::from_client_env(path),
            Target::Shared(access) => Ok(lock(access).clone()),
        }
    }
}

/// A running load. It stops when this value is dropped.
pub struct Load {
    shared: Arc<Shared>,
    sender: Background,
}

struct Shared {
    prefix: String,
    target: Target,
    /// The last access from the target, and when it was read.
    access: Mutex<(Access, Instant)>,
    timeout: Duration,
    clients: Mutex<BTreeMap<String, KvClient>>,
    attempts: Mutex<Vec<Attempt>>,
    /// The highest revision in any response.
    known_revision: AtomicI64,
    in_flight: AtomicUsize,
    skipped: AtomicUsize,
    retried: AtomicUsize,
    /// Errors of calls that failed twice.
    failed: Mutex<Vec<String>>,
    measurement: Mutex<Measurement>,
}

/// What is measured between two calls of [`Load::reset`].
struct Measurement {
    start: Instant,
    /// Errors in [`Shared::failed`] from before.
    earlier_failures: usize,
    /// The first acknowledgement of a write that was sent after the start.
    first_ack: Option<Instant>,
    last_ack: Instant,
    longest_gap: Duration,
    /// The longest gap since the load began.
    longest_gap_ever: Duration,
    latencies: Vec<Duration>,
}

/// The outcome of a finished load.
#[derive(Debug)]
pub struct Summary {
    pub attempts: Vec<Attempt>,
    /// Errors of calls that failed twice.
    pub failed: Vec<String>,
    /// Calls that were sent a second time.
    pub retried: usize,
    /// Writes that were not sent because too many were in flight.
    pub skipped: usize,
    /// Between two acknowledgements.
    pub longest_gap: Duration,
    prefix: String,
}

impl Load {
    /// A load with the usual timeout.
    pub fn start(target: Target, prefix: &str, interval: Duration) -> anyhow::Result<Load> {
        Load::with_timeout(target, prefix, interval, Duration::from_secs(3))
    }

    /// Sends a put every `interval`, each to the next endpoint. A put that fails, or takes longer than `timeout`, is retried
    /// once at another endpoint, after a pause.
    pub fn with_timeout(target: Target, prefix: &str, interval: Duration, timeout: Duration) -> anyhow::Result<Load> {
        let now = Instant::now();
        let shared = Arc::new(Shared {
            access: Mutex::new((target.access()?, now)),
            prefix: prefix.to_owned(),
            target,
            timeout,
            clients: Mutex::default(),
            attempts: Mutex::default(),
            known_revision: AtomicI64::new(0),
            in_flight: AtomicUsize::new(0),
            skipped: AtomicUsize::new(0),
            retried: AtomicUsize::new(0),
            failed: Mutex::default(),
            measurement: Mutex::new(Measurement {
                start: now,
                earlier_failures: 0,
                first_ack: None,
                last_ack: now,
                longest_gap: Duration::ZERO,
                longest_gap_ever: Duration::ZERO,
                latencies: Vec::new(),
            }),
        });
        let (pace, own) = (Pace::Every(interval, MissedTickBehavior::Delay), Arc::clone(&shared));
        let sender = Background::start(pace, move |n| Arc::clone(&own).write(n));
        Ok(Load { shared, sender })
    }

    /// Starts a new measurement of gaps, latencies, failures and the next write.
    pub fn reset(&self) {
        let failures = lock(&self.shared.failed).len();
        let mut measurement = lock(&self.shared.measurement);
        measurement.start = Instant::now();
        measurement.earlier_failures = failures;
        measurement.first_ack = None;
        measurement.longest_gap = Duration::ZERO;
        measurement.latencies.clear();
    }

    /// Waits until a write that was sent after the reset is acknowledged. Returns the time since the reset.
    pub async fn wait_for_write(&self, timeout: Duration) -> anyhow::Result<Duration> {
        let acknowledged = async || {
            let measurement = lock(&self.shared.measurement);
            Ok(measurement.first_ack.context("no write was acknowledged")? - measurement.start)
        };
        poll(Duration::from_millis(5), timeout, acknowledged).await
    }

    /// The longest time without an acknowledgement since the reset.
    pub fn longest_gap(&self) -> Duration {
        let measurement = lock(&self.shared.measurement);
        measurement.longest_gap.max(measurement.last_ack.elapsed())
    }

    /// 99th percentile of the latency of writes since the reset.
    pub fn p99(&self) -> Duration {
        Duration::from_secs_f64(quantile(&lock(&self.shared.measurement).latencies, 0.99) / 1e3)
    }

    /// Fails if a call since the reset failed twice, which no planned operation may cause.
    pub fn check_no_failures(&self) -> anyhow::Result<()> {
        let earlier = lock(&self.shared.measurement).earlier_failures;
        let failed = lock(&self.shared.failed);
        match failed.get(earlier) {
            None => Ok(()),
            Some(first) => anyhow::bail!("{} calls failed twice; the first: {first}", failed.len() - earlier),
        }
    }

    /// Number of attempts with an outcome. They come first in [`Summary::attempts`].
    pub fn finished_attempts(&self) -> usize {
        lock(&self.shared.attempts).len()
    }

    pub fn acked(&self) -> usize {
        lock(&self.shared.attempts)
            .iter()
            .filter(|attempt| attempt.outcome != Outcome::Unknown)
            .count()
    }

    /// Stops the load and waits for the writes in flight.
    pub async fn stop(self) -> Summary {
        self.sender.stop().await;
        Summary {
            attempts: std::mem::take(&mut *lock(&self.shared.attempts)),
            failed: std::mem::take(&mut *lock(&self.shared.failed)),
            retried: self.shared.retried.load(Ordering::Relaxed),
            skipped: self.shared.skipped.load(Ordering::Relaxed),
            longest_gap: lock(&self.shared.measurement).longest_gap_ever,
            prefix: self.shared.prefix.clone(),
        }
    }
}

impl Summary {
    pub fn acknowledged_revisions(&self) -> impl Iterator<Item = i64> {
        self.attempts.iter().filter_map(|attempt| match attempt.outcome {
            Outcome::Acked(revision) => Some(revision),
            Outcome::Unknown => None,
        })
    }

    /// Compares the writes with the cluster's history.
    pub async fn history_report(&self, access: &Access) -> anyhow::Result<HistoryReport> {
        let (history, compacted) = access.history(&self.prefix).await?;
        Ok(check_history(&self.attempts, &history, compacted))
    }

    /// Fails if an acknowledged write is missing from the cluster's history.
    pub async fn check(&self, access: &Access) -> anyhow::Result<String> {
        let report = self.history_report(access).await?;
        anyhow::ensure!(report.acked > 0, "no write was acknowledged");
        anyhow::ensure!(report.passed(), "{}", report.summary());
        Ok(report.summary())
    }

    /// Checks that every key has its last acknowledged value or a later one, for a cluster whose history was lost in a
    /// recovery. Returns the number of keys.
    pub async fn check_latest_values(&self, access: &Access) -> anyhow::Result<usize> {
        let mut latest: BTreeMap<&str, (i64, &str)> = BTreeMap::new();
        for attempt in &self.attempts {
            if let Outcome::Acked(revision) = attempt.outcome {
                let entry = latest.entry(&attempt.key).or_insert((revision, &attempt.value));
                if revision > entry.0 {
                    *entry = (revision, &attempt.value);
                }
            }
        }
        let mut client = access.client().await?;
        for (key, (revision, value)) in &latest {
            let response = client.get(*key, None).await?;
            let kv = response.kvs().first();
            let kv = kv.with_context(|| format!("{key}, acknowledged at revision {revision}, is missing"))?;
            anyhow::ensure!(
                kv.mod_revision() > *revision || kv.value() == value.as_bytes(),
                "{key} = {value}, acknowledged at revision {revision}, is {:?} of revision {}",
                kv.value_str(),
                kv.mod_revision()
            );
        }
        Ok(latest.len())
    }
}

impl Shared {
    fn access(&self) -> Access {
        let (access, updated) = &mut *lock(&self.access);
        // Keep the old one while the file is being replaced.
        if updated.elapsed() > Duration::from_millis(250)
            && let Ok(current) = self.target.access()
        {
            (*access, *updated) = (current, Instant::now());
        }
        access.clone()
    }

    async fn write(self: Arc<Self>, n: usize) -> anyhow::Result<()> {
        if self.in_flight.load(Ordering::Relaxed) >= MAX_IN_FLIGHT {
            self.skipped.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let (access, key) = (self.access(), format!("{}{:02}", self.prefix, n % KEYS));
        let endpoints = access.endpoints.iter().cycle().skip(n % access.endpoints.len().max(1));
        let mut errors: Vec<String> = Vec::new();
        for (attempt, endpoint) in endpoints.take(2).enumerate() {
            if let Some(error) = errors.first() {
                self.retried.fetch_add(1, Ordering::Relaxed);
                let was_dropped = error.contains("raft proposal dropped");
                tokio::time::sleep(if was_dropped { TRANSFER_PAUSE } else { RETRY_PAUSE }).await;
            }
            match self.put(&access, endpoint, &key, format!("{n}.{attempt}")).await {
                Ok(()) => break,
                Err(error) => errors.push(format!("{endpoint}: {error:#}")),
            }
        }
        if errors.len() == 2 {
            lock(&self.failed).push(errors.join(", then "));
        }
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        Ok(())
    }

    async fn put(&self, access: &Access, endpoint: &str, key: &str, value: String) -> anyhow::Result<()> {
        let known_revision = self.known_revision.load(Ordering::SeqCst);
        let sent = Instant::now();
        let response = tokio::time::timeout(self.timeout, async {
            let mut client = self.client(access, endpoint).await?;
            anyhow::Ok(client.put(key, value.clone(), None).await?)
        })
        .await
        .context("timed out")
        .flatten();
        let revision = response.and_then(|response| Ok(response.header().context("no header")?.revision()));
        let (outcome, result) = match revision {
            Ok(revision) => {
                self.known_revision.fetch_max(revision, Ordering::SeqCst);
                lock(&self.measurement).acknowledged(sent);
                (Outcome::Acked(revision), Ok(()))
            }
            Err(error) => {
                // The member may be gone for good: connect again for the next call.
                lock(&self.clients).remove(endpoint);
                (Outcome::Unknown, Err(error))
            }
        };
        lock(&self.attempts).push(Attempt {
            key: key.to_owned(),
            value,
            known_revision,
            outcome,
        });
        result
    }

    async fn client(&self, access: &Access, endpoint: &str) -> anyhow::Result<KvClient> {
        if let Some(client) = lock(&self.clients).get(endpoint) {
            return Ok(client.clone());
        }
        let client: Client = access.client_for(&[endpoint.to_owned()], self.timeout).await?;
        let client = client.kv_client();
        lock(&self.clients).insert(endpoint.to_owned(), client.clone());
        Ok(client)
    }
}

impl Measurement {
    fn acknowledged(&mut self, sent: Instant) {
        let now = Instant::now();
        if sent >= self.start {
            self.first_ack.get_or_insert(now);
        }
        let gap = now - self.last_ack;
        self.longest_gap = self.longest_gap.max(gap);
        self.longest_gap_ever = self.longest_gap_ever.max(gap);
        self.last_ack = now;
        self.latencies.push(now - sent);
    }
}

//! A client that writes continuously and records every acknowledged write.
//!
//! Every key is written once, and its value follows from its name. A failed write may still have been applied, so only
//! acknowledged writes are required to exist.
//!
//! Invariant: an acknowledged write is recorded with its revision before the next write starts.

use super::stage::{access, endpoints};
use crate::etcd_client::connect;
use crate::operator::runtime::local::records::Layout;
use anyhow::{Context, bail, ensure};
use etcd_client::{Client, GetOptions};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const PREFIX: &str = "demo/";
/// Pause between two writes: a load that slow machines can sustain.
const PAUSE: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct History {
    /// Revisions of the acknowledged writes.
    acknowledged: BTreeMap<u64, i64>,
    attempted: u64,
    last: Option<Instant>,
    longest_gap: Duration,
    regression: Option<(i64, i64)>,
}

/// Stopped when dropped.
pub struct Writer {
    layout: Layout,
    history: Arc<Mutex<History>>,
    paused: Arc<AtomicBool>,
    idle: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Writer {
    pub fn start(layout: Layout) -> Writer {
        let history = Arc::new(Mutex::new(History::default()));
        let (paused, idle) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let task = tokio::spawn(write(
            layout.clone(),
            Arc::clone(&history),
            Arc::clone(&paused),
            Arc::clone(&idle),
        ));
        Writer {
            layout,
            history,
            paused,
            idle,
            task,
        }
    }

    fn history(&self) -> parking_lot::MutexGuard<'_, History> {
        self.history.lock()
    }

    pub fn acknowledged(&self) -> usize {
        self.history().acknowledged.len()
    }

    /// Waits until `count` more writes are acknowledged. `timeout` applies to each of them.
    pub async fn wait_for_writes(&mut self, count: usize, timeout: Duration) -> anyhow::Result<()> {
        let (mut end, mut seen) = (Instant::now() + timeout, self.acknowledged());
        let goal = seen + count;
        while self.acknowledged() < goal {
            if self.acknowledged() > seen {
                (end, seen) = (Instant::now() + timeout, self.acknowledged());
            }
            ensure!(
                Instant::now() < end,
                "timed out after {} s waiting for {count} writes, {} missing",
                timeout.as_secs(),
                goal - self.acknowledged()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    pub fn reset_gap(&mut self) {
        self.history().longest_gap = Duration::ZERO;
    }

    /// The longest time without an acknowledged write since [`Self::reset_gap`].
    pub fn longest_gap(&self) -> Duration {
        self.history().longest_gap
    }

    /// Returns when the current write has finished.
    pub async fn pause(&mut self) {
        self.paused.store(true, Ordering::SeqCst);
        while !self.idle.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub fn resume(&mut self) {
        self.history().last = None;
        self.paused.store(false, Ordering::SeqCst);
    }

    /// Reads all keys and compares them with the acknowledged writes.
    pub async fn check(&mut self, what: &str) -> anyhow::Result<String> {
        let (acknowledged, attempted) = {
            let history = self.history();
            if let Some((before, after)) = history.regression {
                bail!("the revision decreased from {before} to {after}");
            }
            (history.acknowledged.clone(), history.attempted)
        };
        let (found, _) = read_all(&self.layout).await?;
        for number in acknowledged.keys() {
            ensure!(found.contains_key(number), "acknowledged write {number} is missing");
        }
        ensure!(attempted > 0, "nothing was written");
        Ok(format!("{what}: {} of {}", acknowledged.len(), acknowledged.len()))
    }

    /// Checks that a cluster restored from a backup at `revision` has exactly the writes up to that revision.
    pub async fn compare_restored(&mut self, restored: &Layout, revision: i64) -> anyhow::Result<String> {
        let (acknowledged, attempted) = {
            let history = self.history();
            (history.acknowledged.clone(), history.attempted)
        };
        let (found, now) = read_all(restored).await?;

        let expected: Vec<u64> = acknowledged
            .iter()
            .filter(|(_, written_at)| **written_at <= revision)
            .map(|(number, _)| *number)
            .collect();
        for number in &expected {
            ensure!(
                found.contains_key(number),
                "write {number} was acknowledged before the backup but is missing"
            );
        }

        for number in found.keys() {
            ensure!(*number <= attempted, "key {number} was never written");
            ensure!(
                acknowledged
                    .get(number)
                    .is_none_or(|written_at| *written_at <= revision),
                "write {number} is newer than the backup"
            );
        }

        ensure!(
            now > revision,
            "the restored cluster starts at revision {now}, not above the backup's {revision}"
        );
        Ok(format!(
            "the new cluster has the same {} keys and starts at a higher revision ({now} > {revision})",
            found.len()
        ))
    }
}

async fn client(layout: &Layout) -> anyhow::Result<(Client, Vec<String>)> {
    let endpoints = endpoints(layout)?;
    let list: Vec<&str> = endpoints.iter().map(String::as_str).collect();
    let client = connect(&list, Some(&access(layout)?)).await?;
    Ok((client, endpoints))
}

/// Writes one key after another. While `paused` is set, it sets `idle` to confirm that no write is in flight.
async fn write(layout: Layout, history: Arc<Mutex<History>>, paused: Arc<AtomicBool>, idle: Arc<AtomicBool>) {
    let mut connected: Option<(Client, Vec<String>)> = None;
    loop {
        if paused.load(Ordering::SeqCst) {
            idle.store(true, Ordering::SeqCst);
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        idle.store(false, Ordering::SeqCst);

        // Reconnect when the endpoints change or a write fails.
        if connected
            .as_ref()
            .is_some_and(|(_, known)| endpoints(&layout).is_ok_and(|now| now != *known))
        {
            connected = None;
        }
        if connected.is_none() {
            connected = client(&layout).await.ok();
        }
        let Some((client, _)) = &mut connected else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };

        let number = {
            let mut history = history.lock();
            history.attempted += 1;
            history.attempted
        };
        let put = tokio::time::timeout(TIMEOUT, client.put(key(number), value(number), None)).await;
        let revision = match &put {
            Ok(Ok(response)) => response.header().map(|header| header.revision()),
            _ => None,
        };
        match revision {
            Some(revision) => acknowledge(&mut history.lock(), number, revision),
            None => {
                connected = None;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn acknowledge(history: &mut History, number: u64, revision: i64) {
    if let Some((_, before)) = history.acknowledged.last_key_value()
        && revision <= *before
    {
        history.regression.get_or_insert((*before, revision));
    }
    let now = Instant::now();
    if let Some(last) = history.last {
        history.longest_gap = history.longest_gap.max(now - last);
    }
    history.last = Some(now);
    history.acknowledged.insert(number, revision);
}

/// Reads all keys and checks their values. Returns their revisions and the current revision.
async fn read_all(layout: &Layout) -> anyhow::Result<(BTreeMap<u64, i64>, i64)> {
    let end = Instant::now() + Duration::from_secs(15);
    let response = loop {
        let (mut client, _) = client(layout).await?;
        let options = GetOptions::new().with_prefix();
        match tokio::time::timeout(Duration::from_secs(5), client.get(PREFIX, Some(options))).await {
            Ok(Ok(response)) => break response,
            Ok(Err(error)) if Instant::now() > end => return Err(error).context("cannot read all keys"),
            Err(_) if Instant::now() > end => bail!("timed out reading all keys"),
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    let mut found = BTreeMap::new();
    for pair in response.kvs() {
        let number: u64 = pair
            .key_str()?
            .trim_start_matches(PREFIX)
            .parse()
            .context("a key that was never written")?;
        ensure!(
            pair.value() == value(number).as_bytes(),
            "key {number} has the wrong value"
        );
        found.insert(number, pair.mod_revision());
    }
    Ok((found, response.header().map_or(0, |header| header.revision())))
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:08}")
}

fn value(number: u64) -> String {
    format!("value {number} of the demo")
}

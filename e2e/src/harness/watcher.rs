//! A client that watches keys through restarts of the members, as kube-apiserver does: it resumes after the last revision that
//! it has seen.

use crate::harness::access::Access;
use crate::harness::history::Event;
use crate::harness::load::Target;
use anyhow::{Context, bail};
use etcd_client::WatchOptions;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A running watch. It stops when this value is dropped.
#[derive(Debug)]
pub struct Watcher {
    events: Arc<Mutex<Vec<Event>>>,
    task: tokio::task::JoinHandle<()>,
    prefix: String,
}

impl Watcher {
    /// Watches keys with a prefix from the first revision on.
    pub fn start(target: Target, prefix: &str) -> Watcher {
        let events = Arc::<Mutex<Vec<Event>>>::default();
        let (seen, watched) = (Arc::clone(&events), prefix.to_owned());
        let task = tokio::spawn(async move {
            for turn in 0.. {
                // The stream ends whenever its member restarts; the next one continues with another member.
                if let Ok(access) = target.access() {
                    let _ = watch(&access, turn, &watched, &seen).await;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        Watcher {
            events,
            task,
            prefix: prefix.to_owned(),
        }
    }

    /// Checks that the watch has seen every event of the history once and in order. Returns their number.
    pub async fn check(&self, access: &Access) -> anyhow::Result<usize> {
        let (history, compacted) = access.history(&self.prefix).await?;
        anyhow::ensure!(compacted == 0, "the history was compacted at {compacted}");
        let last = history.last().map_or(0, |event| event.revision);
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            let seen = self.events.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if seen.last().is_some_and(|event| event.revision >= last) {
                if let Some((seen, event)) = seen.iter().zip(&history).find(|(seen, event)| seen != event) {
                    bail!("the watch returned {seen:?} where the history has {event:?}");
                }
                anyhow::ensure!(
                    seen.len() == history.len(),
                    "the watch returned {} events, the history has {}",
                    seen.len(),
                    history.len()
                );
                return Ok(seen.len());
            }
            anyhow::ensure!(
                Instant::now() < end,
                "the watch has not reached revision {last}: {:?}",
                seen.last()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn watch(access: &Access, turn: usize, prefix: &str, events: &Mutex<Vec<Event>>) -> anyhow::Result<()> {
    let endpoint = access
        .endpoints
        .iter()
        .cycle()
        .nth(turn % access.endpoints.len().max(1));
    let mut client = access.client_at(endpoint.context("no endpoints")?).await?;
    let last = events
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .last()
        .map_or(0, |event| event.revision);
    let options = WatchOptions::new().with_prefix().with_start_revision(last + 1);
    let mut stream = client.watch(prefix, Some(options)).await?;
    while let Some(response) = stream.message().await? {
        let mut events = events.lock().unwrap_or_else(PoisonError::into_inner);
        for kv in response.events().iter().filter_map(|event| event.kv()) {
            events.push(Event {
                revision: kv.mod_revision(),
                key: kv.key_str()?.to_owned(),
                value: kv.value_str()?.to_owned(),
            });
        }
    }
    Ok(())
}

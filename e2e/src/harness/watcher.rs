//! Clients that watch keys: on one stream, or through restarts of the members.

use crate::harness::access::Access;
use crate::harness::history::Event;
use crate::harness::load::Target;
use crate::harness::lock;
use crate::harness::wait::retry;
use anyhow::{Context, bail, ensure};
use etcd_client::{Client, WatchOptions, WatchResponse, WatchStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A watch that resumes after the last revision that it has seen, as kube-apiserver does. It stops when this value is dropped.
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
        ensure!(compacted == 0, "the history was compacted at {compacted}");
        let last = history.last().map_or(0, |event| event.revision);
        let caught_up = async || {
            let seen = lock(&self.events).clone();
            let reached = seen.last().map(|event| event.revision);
            ensure!(
                reached >= Some(last),
                "the watch is at revision {reached:?}, not at {last}"
            );
            Ok(seen)
        };
        let seen = retry(Duration::from_secs(30), caught_up).await?;
        if let Some((seen, event)) = seen.iter().zip(&history).find(|(seen, event)| seen != event) {
            bail!("the watch returned {seen:?} where the history has {event:?}");
        }
        let (seen, all) = (seen.len(), history.len());
        ensure!(seen == all, "the watch returned {seen} events, the history has {all}");
        Ok(seen)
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
    let last = lock(events).last().map_or(0, |event| event.revision);
    let options = WatchOptions::new().with_prefix().with_start_revision(last + 1);
    let mut stream = client.watch(prefix, Some(options)).await?;
    while let Some(response) = stream.message().await? {
        let mut events = lock(events);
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

/// A watch stream that counts its events. Its methods wait for the server's confirmation.
pub struct Stream {
    inner: WatchStream,
    /// Events that have arrived, but that [`Stream::receive`] has not counted yet.
    events: usize,
}

impl Stream {
    pub async fn open(client: &Client, key: &str, options: WatchOptions) -> anyhow::Result<Stream> {
        let mut client = client.watch_client().max_decoding_message_size(usize::MAX);
        let inner = client.watch(key, Some(options)).await?;
        let mut stream = Stream { inner, events: 0 };
        while !stream.next().await?.created() {}
        Ok(stream)
    }

    pub async fn add(&mut self, key: &str, options: WatchOptions) -> anyhow::Result<()> {
        self.inner.watch(key, Some(options)).await?;
        while !self.next().await?.created() {}
        Ok(())
    }

    pub async fn cancel(&mut self, id: usize) -> anyhow::Result<()> {
        self.inner.cancel(id as i64).await?;
        while !self.inner.message().await?.context("the watch has ended")?.canceled() {}
        Ok(())
    }

    pub async fn request_progress(&mut self) -> anyhow::Result<()> {
        self.inner.request_progress().await?;
        self.next().await.map(drop)
    }

    pub async fn next(&mut self) -> anyhow::Result<WatchResponse> {
        let response = self.inner.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled(), "cancelled: {}", response.cancel_reason());
        self.events += response.events().len();
        Ok(response)
    }

    /// Waits for exactly this many further events.
    pub async fn receive(&mut self, events: usize) -> anyhow::Result<()> {
        while self.events < events {
            self.next().await?;
        }
        let received = std::mem::take(&mut self.events);
        ensure!(received == events, "{received} events instead of {events}");
        Ok(())
    }
}

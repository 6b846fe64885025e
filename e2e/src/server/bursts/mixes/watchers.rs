//! The watchers of one operation. They read all the time, and count their events.

use super::super::BURST_TIMEOUT;
use super::client::{encoded_key, key};
use super::workload::{Protocol, Watch};
use crate::harness::access::Access;
use crate::harness::gateway::JsonClient;
use anyhow::{Context, bail, ensure};
use etcd_client::{WatchFilterType, WatchOptions};
use http_body_util::BodyExt;
use memchr::memmem;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Precedes the key and value of an event in JSON. Base64 has no quotes.
const EVENT_MARK: &[u8] = br#""kv":"#;

pub struct Watchers {
    streams: JoinSet<anyhow::Result<()>>,
    counts: watch::Receiver<Counts>,
    cancel: watch::Sender<()>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    created: usize,
    events: usize,
}

/// One stream, with some of the watchers.
struct Stream {
    access: Access,
    watch: Watch,
    watchers: Vec<usize>,
    start_revision: i64,
    counts: watch::Sender<Counts>,
    cancel: watch::Receiver<()>,
}

impl Watchers {
    /// Returns once all watchers have been created.
    pub async fn start(
        access: &Access,
        protocol: Protocol,
        watch: &Watch,
        start_revision: i64,
    ) -> anyhow::Result<Self> {
        let (counts, cancel) = (watch::Sender::default(), watch::Sender::new(()));
        let stream_count = match protocol {
            Protocol::Grpc => watch.streams,
            Protocol::Json => watch.watchers,
        };

        let mut streams = JoinSet::new();
        for first in 0..stream_count {
            let stream = Stream {
                access: access.clone(),
                watch: watch.clone(),
                watchers: (first..watch.watchers).step_by(stream_count).collect(),
                start_revision,
                counts: counts.clone(),
                cancel: cancel.subscribe(),
            };
            match protocol {
                Protocol::Grpc => streams.spawn(stream.read_grpc()),
                Protocol::Json => streams.spawn(stream.read_json()),
            };
        }

        let mut watchers = Watchers {
            streams,
            counts: counts.subscribe(),
            cancel,
        };
        watchers.wait_for(|counts| counts.created == watch.watchers).await?;
        Ok(watchers)
    }

    /// Waits until the watchers together have received this many events.
    pub async fn receive(&mut self, events: usize) -> anyhow::Result<()> {
        let received = self.wait_for(|counts| counts.events >= events).await?.events;
        ensure!(
            received == events,
            "{received} events were received instead of {events}"
        );
        Ok(())
    }

    async fn wait_for(&mut self, condition: impl Fn(&Counts) -> bool) -> anyhow::Result<Counts> {
        tokio::select! {
            biased;
            Some(ended) = self.streams.join_next() => {
                ended??;
                bail!("a watch has ended")
            }
            counts = self.counts.wait_for(condition) => Ok(*counts?),
        }
    }

    pub async fn cancel(self) -> anyhow::Result<()> {
        self.cancel.send_replace(());
        self.streams.join_all().await.into_iter().collect()
    }
}

impl Stream {
    fn options(&self, watcher: usize) -> (String, Option<WatchOptions>) {
        let keys = self.watch.keys_of(watcher);
        let mut options = WatchOptions::new().with_start_revision(self.start_revision);
        if keys.len() > 1 {
            options = options.with_range(key(keys.end));
        }
        if self.watch.prev_kv {
            options = options.with_prev_key();
        }
        if self.watch.only_deletions {
            options = options.with_filters([WatchFilterType::NoPut]);
        }
        if self.watch.fragment {
            options = options.with_fragment();
        }
        (key(keys.start), Some(options))
    }

    /// Creates and cancels the watchers one after the other, as etcd's client does.
    async fn read_grpc(mut self) -> anyhow::Result<()> {
        let client = self.access.client_for(&self.access.endpoints, BURST_TIMEOUT).await?;
        let mut client = client.watch_client().max_decoding_message_size(usize::MAX);
        let (key, options) = self.options(self.watchers[0]);
        let (mut requests, mut responses) = client.watch(key, options).await?.split();

        let mut ids = Vec::new();
        loop {
            let response = tokio::select! {
                response = responses.message() => response?.context("the watch has ended")?,
                _ = self.cancel.changed() => break,
            };
            ensure!(
                !response.canceled(),
                "a watcher was cancelled: {}",
                response.cancel_reason()
            );
            self.count(usize::from(response.created()), response.events().len());
            if response.created() {
                ids.push(response.watch_id());
                if let Some(next) = self.watchers.get(ids.len()) {
                    let (key, options) = self.options(*next);
                    requests.watch(key, options).await?;
                }
            }
        }

        requests.request_progress().await?;
        for id in ids {
            requests.cancel(id).await?;
            while !responses.message().await?.context("the watch has ended")?.canceled() {}
        }
        Ok(())
    }

    async fn read_json(mut self) -> anyhow::Result<()> {
        let (watch, keys) = (&self.watch, self.watch.keys_of(self.watchers[0]));
        let request = json!({"create_request": {
            "key": encoded_key(keys.start),
            "range_end": (keys.len() > 1).then(|| encoded_key(keys.end)),
            "start_revision": self.start_revision,
            "prev_kv": watch.prev_kv,
            "filters": Vec::from_iter(watch.only_deletions.then_some("NOPUT")),
            "fragment": watch.fragment,
        }});
        let mut body = JsonClient::new(&self.access).open("watch", request.to_string()).await?;

        // The first response confirms the watcher. A mark may span two frames.
        let (mut created, mut text) = (1, Vec::new());
        loop {
            let frame = tokio::select! {
                frame = body.frame() => frame.context("the watch has ended")??,
                _ = self.cancel.changed() => return Ok(()),
            };
            text.extend_from_slice(&frame.into_data().unwrap_or_default());
            self.count(
                std::mem::take(&mut created),
                memmem::find_iter(&text, EVENT_MARK).count(),
            );
            text = text.split_off(text.len().saturating_sub(EVENT_MARK.len() - 1));
        }
    }

    fn count(&self, created: usize, events: usize) {
        self.counts.send_if_modified(|counts| {
            counts.created += created;
            counts.events += events;
            created + events > 0
        });
    }
}

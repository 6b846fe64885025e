//! What a link's tasks share: the peer's URLs, whether it is reachable, and reports to raft.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use proto::raftpb::Message;
use replica::Input;

use super::Shared;
use crate::peer::statistics::Statistics;

/// A peer that cannot be reached is reported after this time, because others start at the same time.
const REPORT_AFTER: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The time since a peer could last be reached, or since the first attempt.
struct Outage {
    since: Instant,
    next_report: Instant,
}

impl Outage {
    fn new(now: Instant) -> Outage {
        Outage {
            since: now,
            next_report: now + REPORT_AFTER,
        }
    }

    /// Returns how long the outage lasts if it is time to report it.
    fn due(&mut self, now: Instant) -> Option<Duration> {
        if now < self.next_report {
            return None;
        }
        self.next_report = now + REPORT_INTERVAL;
        Some(now - self.since)
    }
}

pub(super) struct LinkState {
    pub shared: Arc<Shared>,
    pub peer_id: u64,
    pub statistics: Arc<Statistics>,
    urls: RwLock<Arc<[String]>>,
    /// Index of the URL in use; incremented when a request fails.
    url_index: AtomicUsize,
    active_since: Mutex<Option<Instant>>,
    outage: Mutex<Option<Outage>>,
}

impl LinkState {
    pub fn new(shared: Arc<Shared>, peer_id: u64, urls: Vec<String>) -> LinkState {
        LinkState {
            shared,
            peer_id,
            statistics: Arc::new(Statistics::new(peer_id)),
            urls: RwLock::new(urls.into()),
            url_index: AtomicUsize::new(0),
            active_since: Mutex::new(None),
            outage: Mutex::new(None),
        }
    }

    pub fn url(&self) -> Option<String> {
        let urls = self.urls.read();
        let index = self.url_index.load(Ordering::Relaxed);
        (!urls.is_empty()).then(|| urls[index % urls.len()].clone())
    }

    pub fn use_next_url(&self) {
        self.url_index.fetch_add(1, Ordering::Relaxed);
    }

    pub fn urls(&self) -> Vec<String> {
        self.urls.read().to_vec()
    }

    pub fn set_urls(&self, urls: Vec<String>) {
        let mut current = self.urls.write();
        if current.as_ref() != urls.as_slice() {
            *current = urls.into();
        }
    }

    pub fn active_since(&self) -> Option<Instant> {
        *self.active_since.lock()
    }

    pub fn set_active(&self) {
        *self.outage.lock() = None;
        let mut since = self.active_since.lock();
        if since.is_none() {
            tracing::info!(peer = format!("{:x}", self.peer_id), "peer became active");
            *since = Some(Instant::now());
        }
    }

    /// Records a failed request, and switches to the peer's next URL.
    pub fn set_inactive(&self, error: &io::Error) {
        let error = ::tls::describe(error);
        let url = self.url();
        self.use_next_url();
        self.report_outage(url.as_deref(), &error);
        let since = self.active_since.lock().take();
        if since.is_some() {
            tracing::warn!(peer = format!("{:x}", self.peer_id), error, "peer became inactive");
            self.statistics.disconnected();
        }
    }

    /// Logs why the peer cannot be reached, but not every attempt.
    fn report_outage(&self, url: Option<&str>, error: &str) {
        let now = Instant::now();
        let mut outage = self.outage.lock();
        let due = outage.get_or_insert_with(|| Outage::new(now)).due(now);
        drop(outage);
        if let Some(unreachable_for) = due {
            let peer = format!("{:x}", self.peer_id);
            tracing::warn!(peer, url, error, ?unreachable_for, "cannot reach a peer");
        }
    }

    pub fn without_cancelled(&self, message: Message) -> Option<Message> {
        match self.shared.handle.get() {
            Some(handle) => handle.without_cancelled(message),
            None => Some(message),
        }
    }

    pub fn report_unreachable(&self) {
        if let Some(handle) = self.shared.handle.get() {
            handle.report(Input::Unreachable(self.peer_id));
        }
    }

    pub fn report_snapshot(&self, ok: bool) {
        if let (Some(handle), member_id) = (self.shared.handle.get(), self.peer_id) {
            handle.report(Input::SnapshotSent { member_id, ok });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_an_outage_at_intervals() {
        let start = Instant::now();
        let mut outage = Outage::new(start);
        let reports = (0..400).filter_map(|tenth| outage.due(start + Duration::from_millis(100 * tenth)));
        let seconds: Vec<_> = reports.map(|lasted| lasted.as_secs()).collect();
        assert_eq!(seconds, [2, 17, 32]);
    }
}

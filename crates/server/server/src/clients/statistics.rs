//! The recent load by client and by key prefix.
//!
//! Invariant: memory is bounded by two windows of three [`Table`]s, and one entry for each open watch stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use load_tables::Table;
use parking_lot::{Mutex, MutexGuard};
use proto::quoratepb::{Counts, StatisticsResponse};

use super::ClientName;

const WINDOW: Duration = Duration::from_secs(10);
/// A watcher is slow if its client has not taken all events at any time within this period.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Responses of this size count as large lists.
pub const LARGE_LIST_BYTES: u64 = 1 << 20;
const RESPONSE_ROWS_MAX: usize = 256;

#[derive(Debug)]
pub struct Statistics {
    windows: Mutex<Windows>,
    /// Watch streams that have events waiting.
    behind: Mutex<HashMap<u64, Behind>>,
    next_stream: std::sync::atomic::AtomicU64,
}

#[derive(Debug)]
struct Windows {
    started: Instant,
    current: Tables,
    /// `None` during the first window.
    previous: Option<Tables>,
}

#[derive(Debug, Clone, Default)]
struct Tables {
    clients: Table,
    writes: Table,
    reads: Table,
}

#[derive(Debug)]
struct Behind {
    client: ClientName,
    key: Bytes,
    since: Instant,
}

impl Default for Statistics {
    fn default() -> Statistics {
        Statistics {
            windows: Mutex::new(Windows {
                started: Instant::now(),
                current: Tables::default(),
                previous: None,
            }),
            behind: Mutex::default(),
            next_stream: 0.into(),
        }
    }
}

impl Tables {
    fn count(&mut self, client: &ClientName, key: &[u8], counts: &Counts) {
        let client = client.as_str().as_bytes();
        self.clients.count(client, counts, key, b"");
        if !key.is_empty() {
            let table = if counts.writes > 0 {
                &mut self.writes
            } else {
                &mut self.reads
            };
            table.count(load_tables::prefix_of(key, load_tables::DEPTH), counts, key, client);
        }
    }
}

impl Statistics {
    /// Counts a request or events. `key` is empty if there is none.
    pub fn count(&self, now: Instant, client: &ClientName, key: &[u8], counts: &Counts) {
        self.windows(now).current.count(client, key, counts);
    }

    pub fn report(&self, now: Instant) -> StatisticsResponse {
        let windows = self.windows(now);
        let (mut all, previous) = (windows.current.clone(), windows.previous.clone());
        let mut period = now.saturating_duration_since(windows.started);
        drop(windows);

        if let Some(previous) = previous {
            period += WINDOW;
            let pairs = [
                (&mut all.clients, previous.clients),
                (&mut all.writes, previous.writes),
                (&mut all.reads, previous.reads),
            ];
            for (table, earlier) in pairs {
                earlier.into_rows(usize::MAX).iter().for_each(|row| table.merge(row));
            }
        }

        let slow = Counts {
            slow_watchers: 1,
            ..Counts::default()
        };
        for stream in self.behind.lock().values() {
            if now.saturating_duration_since(stream.since) >= SLOW_AFTER {
                all.count(&stream.client, &stream.key, &slow);
            }
        }

        StatisticsResponse {
            milliseconds: period.as_millis() as u64,
            clients: all.clients.into_rows(RESPONSE_ROWS_MAX),
            writes: all.writes.into_rows(RESPONSE_ROWS_MAX),
            reads: all.reads.into_rows(RESPONSE_ROWS_MAX),
        }
    }

    fn windows(&self, now: Instant) -> MutexGuard<'_, Windows> {
        let mut windows = self.windows.lock();
        if now >= windows.started + WINDOW {
            let passed = ((now - windows.started).as_secs() / WINDOW.as_secs()) as u32;
            let ended = std::mem::take(&mut windows.current);
            windows.previous = Some(if passed == 1 { ended } else { Tables::default() });
            windows.started += WINDOW * passed;
        }
        windows
    }
}

/// Notices a watch stream whose client does not keep up.
#[derive(Debug)]
pub struct WatchLag {
    statistics: Arc<Statistics>,
    stream: u64,
    is_behind: bool,
}

impl WatchLag {
    pub fn new(statistics: Arc<Statistics>) -> WatchLag {
        WatchLag {
            stream: statistics
                .next_stream
                .fetch_add(1, std::sync::atomic::Ordering::Relaxed),
            statistics,
            is_behind: false,
        }
    }

    /// Events were passed to the connection, which may have no room for them.
    pub fn sent(&mut self, now: Instant, client: &ClientName, key: &[u8], bytes: u64) {
        let counts = Counts {
            read_bytes: bytes,
            ..Counts::default()
        };
        self.statistics.count(now, client, key, &counts);
        if !std::mem::replace(&mut self.is_behind, true) {
            let behind = Behind {
                client: client.clone(),
                key: Bytes::copy_from_slice(&key[..key.len().min(load_tables::NAME_BYTES_MAX)]),
                since: now,
            };
            self.statistics.behind.lock().insert(self.stream, behind);
        }
    }

    /// The connection has room, and no events are waiting.
    pub fn caught_up(&mut self) {
        if std::mem::take(&mut self.is_behind) {
            self.statistics.behind.lock().remove(&self.stream);
        }
    }
}

impl Drop for WatchLag {
    fn drop(&mut self) {
        self.caught_up();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_the_last_two_windows_and_forgets_earlier_ones() {
        let statistics = Arc::new(Statistics::default());
        let start = statistics.windows.lock().started;
        let at = |seconds| start + Duration::from_secs(seconds);
        let request = Counts {
            requests: 1,
            ..Counts::default()
        };
        for client in 0..10_000 {
            statistics.count(
                at(client / 500),
                &ClientName(client.to_string().into()),
                b"/a/b/c",
                &request,
            );
        }
        let mut lag = WatchLag::new(statistics.clone());
        lag.sent(at(19), &ClientName("slow".into()), b"/c/d/e", 1);
        let summary = |seconds| {
            let report = statistics.report(at(seconds));
            assert!(report.clients.len() <= RESPONSE_ROWS_MAX + 1);
            let counts = || report.clients.iter().map(|row| row.counts.unwrap());
            let slow = counts().next().map_or(0, |first| first.slow_watchers);
            (
                report.milliseconds,
                counts().map(|counts| counts.requests).sum::<u64>(),
                slow,
            )
        };
        assert_eq!(summary(19), (19_000, 10_000, 0));
        assert_eq!(summary(22), (12_000, 5000, 1));
        lag.caught_up();
        assert_eq!(summary(45), (15_000, 0, 0));
    }
}

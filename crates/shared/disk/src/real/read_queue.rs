//! Submits the upcoming reads of a scan in batches, for a file that shares its disk with the log.
//!
//! One read at a time would leave most of a cloud volume's operations unused. But a device serves its queue in order,
//! so the log waits for a whole batch.
//!
//! Invariants:
//! - Only ranges that the scan has named are loaded.
//! - A scan waits for the end of its batch. The size of the next one follows from how long that took.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::system;
use crate::{REQUEST_BYTES, Upcoming};

/// How long a batch should keep the disk busy beyond its latency.
const ALLOWANCE: Duration = Duration::from_millis(10);
const DEPTH_MIN: u64 = 2;
/// The limit of a disk can drop at any time, when its burst credits run out.
const DEPTH_MAX: u64 = 32;

#[derive(Debug)]
pub struct ReadQueue {
    /// The number of requests in the next batch.
    depth: AtomicU64,
}

impl ReadQueue {
    pub fn new() -> ReadQueue {
        ReadQueue {
            depth: AtomicU64::new(DEPTH_MIN),
        }
    }

    /// Loads one batch into the page cache. An error occurs again when the scan reads the range.
    pub fn load(&self, file: &File, upcoming: Upcoming<'_>) {
        let depth = self.depth.load(Ordering::Relaxed);
        let pending = submit(file, upcoming, depth);
        let [first, .., last] = pending[..] else { return };

        // Waiting for each request would touch its page twice, and Linux would then keep it in place of a hot one.
        file.read_at(&mut [0], first).ok();
        let started = Instant::now();
        file.read_at(&mut [0], last).ok();

        let next = next_depth(depth, pending.len() as u64, started.elapsed());
        self.depth.store(next, Ordering::Relaxed);
    }
}

/// Starts up to `depth` requests, and returns the offset of the last byte of each.
fn submit(file: &File, upcoming: Upcoming<'_>, depth: u64) -> Vec<u64> {
    let mut requests = upcoming.flat_map(|range| {
        let starts = range.clone().step_by(REQUEST_BYTES as usize);
        starts.map(move |start| (start, REQUEST_BYTES.min(range.end - start)))
    });

    let (mut pending, mut work) = (Vec::new(), 0);
    while work < depth * REQUEST_BYTES
        && let Some((start, len)) = requests.next()
    {
        system::load(file, start, len);
        // A probe that fails starts a read of its own, unless the page has been requested before.
        let last = start + len - 1;
        if system::read_cached(file, &mut [0], last).is_some() {
            // The longer the range, the more likely it is that another part of it needs the device.
            work += len;
        } else {
            work += REQUEST_BYTES;
            pending.push(last);
        }
    }
    pending
}

/// `busy` is the time from the end of the first of the `requests` to the end of the last.
fn next_depth(depth: u64, requests: u64, busy: Duration) -> u64 {
    let fitting = (1.0 + (requests - 1) as f64 * ALLOWANCE.div_duration_f64(busy)) as u64;
    // A short batch proves little about a much larger one: a volume saves up some unused operations.
    let proven = depth.max(requests + requests / 2);
    fitting.min(proven).clamp(DEPTH_MIN, DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, File as _, Open, RealDisk};

    #[test]
    fn depth_rises_gradually_and_falls_at_once() {
        let batch = |depth, iops| next_depth(depth, depth, Duration::from_secs(depth - 1) / iops);
        let settled = |iops| (0..20).fold(DEPTH_MIN, |depth, _| batch(depth, iops));
        assert_eq!([20, 120, 1050, 100_000].map(settled), [2, 2, 11, DEPTH_MAX]);
        assert_eq!(batch(DEPTH_MAX, 120), 2);
        assert_eq!(next_depth(4, 4, Duration::ZERO), 6);
        assert_eq!(next_depth(8, 2, Duration::ZERO), 8);
    }

    #[test]
    fn scans_take_one_batch_and_end_with_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = RealDisk.open(&dir.path().join("f"), Open::CreateNew).unwrap();
        let content: Vec<u8> = (0..900_000).map(|n| (n % 251) as u8).collect();
        file.write_all_at(&content, 0).unwrap();
        file.sync_data().unwrap();
        file.limit_read_ahead();
        for (offset, len) in [
            (0, 4096),
            (262_000, 300),
            (100, 800_000),
            (700_000, 400_000),
            (900_000, 1),
        ] {
            file.evict(0, content.len() as u64);
            let mut buf = vec![0; len];
            let mut upcoming = (0..100).map(|block| block * REQUEST_BYTES..(block + 1) * REQUEST_BYTES);
            let read = file.scan_at(&mut buf, offset as u64, &mut upcoming).unwrap();
            assert!(upcoming.count() as u64 >= 100 - DEPTH_MAX);
            assert!(
                buf[..read] == content[offset..content.len().min(offset + len)],
                "{offset}"
            );
        }
    }
}

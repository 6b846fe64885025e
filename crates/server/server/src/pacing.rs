//! Keeps background writes from queueing at the disk ahead of the log.
//!
//! A writer syncs whenever it has written a *window* of data. The window follows the duration of these syncs, so that
//! each keeps the disk busy for about an *allowance*. On a fast disk, a whole commit fits into the window.
//!
//! Invariants:
//! - A writer pauses after its syncs and reads only while nothing waits for the database. Otherwise it has the whole disk while
//!   the log is idle.
//! - The allowance grows with the changes that wait for the database, so they do not pile up.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use replica::pace::{self, BACKLOG_STEP_BYTES, BURST_OPERATIONS, DELAY, DELAY_MAX, OPERATION_BYTES, SAVED_OPERATIONS};

#[derive(Debug)]
pub struct DiskPacer(Mutex<Window>);

#[derive(Debug)]
struct Window {
    size: u64,
    allowance: Duration,
    can_wait: bool,
    /// The sum of all pauses.
    paused: Duration,
    /// The duration of a sync with a single write. No window can be faster, however small.
    latency: Option<Duration>,
    unsynced: u64,
    next_offset: u64,
    /// When the last write ended, or the last read started.
    waits_since: Instant,
    /// When the last three syncs ended by [`DiskPacer::now`], oldest first.
    synced_at: [Instant; 3],
}

impl DiskPacer {
    /// For a writer beside a log that has little to write.
    pub fn generous() -> DiskPacer {
        let now = Instant::now();
        DiskPacer(Mutex::new(Window {
            size: SAVED_OPERATIONS * OPERATION_BYTES,
            allowance: DELAY_MAX,
            can_wait: false,
            paused: Duration::ZERO,
            latency: None,
            unsynced: 0,
            next_offset: 0,
            waits_since: now,
            synced_at: [now; 3],
        }))
    }

    /// Sets the allowance from the memory of the changes that wait for the next commit.
    pub fn set_backlog(&self, bytes: usize) {
        let factor = 2_u32.saturating_pow(u32::try_from(bytes / BACKLOG_STEP_BYTES).unwrap_or(u32::MAX));
        self.0.lock().allowance = DELAY.saturating_mul(factor).min(DELAY_MAX);
    }

    /// Lets the writer pause after each sync and read, as long as its backlog is small.
    pub fn set_can_wait(&self, can_wait: bool) {
        self.0.lock().can_wait = can_wait;
    }

    /// A clock that stands still during pauses, so that they do not count as latency of the disk.
    pub fn now(&self) -> Instant {
        Instant::now() - self.0.lock().paused
    }

    /// When the commit that has just ended began to write its last window. That part has two syncs, as etcd's commits
    /// do.
    pub fn last_window_start(&self, commit_start: Instant) -> Instant {
        self.0.lock().synced_at[0].max(commit_start)
    }

    fn pause_after(&self, wait: Duration) {
        let pause = self.0.lock().pause_after(wait);
        if !pause.is_zero() {
            std::thread::sleep(pause);
            self.0.lock().paused += pause;
        }
    }
}

impl Window {
    fn is_unhurried(&self) -> bool {
        self.can_wait && self.allowance == DELAY
    }

    fn limit(&self) -> u64 {
        if self.is_unhurried() {
            (self.size / u64::from(pace::SHARE)).max(SAVED_OPERATIONS * OPERATION_BYTES)
        } else {
            self.size
        }
    }

    fn pause_after(&self, wait: Duration) -> Duration {
        if self.is_unhurried() {
            pace::pause_after(wait)
        } else {
            Duration::ZERO
        }
    }

    fn add(&mut self, offset: u64, len: u64) -> bool {
        let is_adjacent = self.unsynced > 0 && offset == self.next_offset;
        self.unsynced += if is_adjacent { len } else { len.max(OPERATION_BYTES) };
        self.next_offset = offset + len;
        self.unsynced >= self.limit()
    }

    fn adapt(&mut self, sync: Duration) {
        let work = std::mem::take(&mut self.unsynced);
        if work <= OPERATION_BYTES {
            // It rises slowly, because the sync may have waited for the log.
            self.latency = Some(self.latency.map_or(sync, |latency| sync.min(latency + latency / 8)));
            return;
        }
        let target = self.latency.unwrap_or_default() + self.allowance;
        let fitting = (work as f64 * target.div_duration_f64(sync)) as u64;
        // A short sync proves little about a much larger one: a volume saves up some unused operations.
        let size = if sync > target {
            fitting.min(self.size)
        } else {
            fitting.min(2 * work).max(self.size)
        };
        // Smaller windows would spend most of a slow disk's time on the journal commits of their syncs.
        self.size = size.clamp(SAVED_OPERATIONS * OPERATION_BYTES, BURST_OPERATIONS * OPERATION_BYTES);
    }
}

impl disk::Pacer for DiskPacer {
    fn written(&self, offset: u64, len: u64) -> bool {
        let mut window = self.0.lock();
        window.waits_since = Instant::now();
        window.add(offset, len)
    }

    fn synced(&self) {
        let (mut window, now) = (self.0.lock(), Instant::now());
        let sync = now - window.waits_since;
        window.adapt(sync);
        window.synced_at = [window.synced_at[1], window.synced_at[2], now - window.paused];
        drop(window);
        self.pause_after(sync);
    }

    fn start_read(&self) -> usize {
        let mut window = self.0.lock();
        window.waits_since = Instant::now();
        if window.is_unhurried() {
            (window.limit() / OPERATION_BYTES) as usize
        } else {
            usize::MAX
        }
    }

    fn finish_read(&self) {
        let wait = self.0.lock().waits_since.elapsed();
        self.pause_after(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Commits 1,000 scattered pages to a disk, and returns the largest number of writes under one sync.
    fn commit(pacer: &DiskPacer, latency: Duration, iops: u32) -> u32 {
        let (mut window, mut writes, mut most) = (pacer.0.lock(), 0, 0);
        for page in 1..=1000 {
            writes += 1;
            if window.add(page * 8192, 4096) || page == 1000 {
                most = most.max(writes);
                window.adapt(latency + 1000 * MS * std::mem::take(&mut writes) / iops);
            }
        }
        window.add(0, 4096);
        window.adapt(latency + 1000 * MS / iops);
        most
    }

    fn settled(backlog: usize, latency: Duration, iops: u32) -> u32 {
        let pacer = DiskPacer::generous();
        pacer.set_backlog(backlog);
        commit(&pacer, latency, iops);
        commit(&pacer, latency, iops)
    }

    #[test]
    fn window_follows_the_operations_of_the_disk() {
        assert!((2..=3).contains(&settled(0, 2 * MS, 120)));
        assert!((25..=35).contains(&settled(0, MS, 3000)));
        assert_eq!(settled(0, MS, 100_000), 64);
    }

    #[test]
    fn latency_alone_does_not_shrink_the_window() {
        assert!((25..=35).contains(&settled(0, 30 * MS, 3000)));
    }

    #[test]
    fn backlog_gives_the_database_more_of_the_disk() {
        assert!((4..=7).contains(&settled(2 * BACKLOG_STEP_BYTES, 2 * MS, 120)));
        assert!((25..=35).contains(&settled(usize::MAX, 2 * MS, 120)));
    }

    #[test]
    fn writer_pauses_only_while_nothing_waits() {
        let pace = |can_wait, backlog| {
            let pacer = DiskPacer::generous();
            pacer.set_can_wait(can_wait);
            pacer.set_backlog(backlog);
            commit(&pacer, MS, 100_000);
            let writes = commit(&pacer, MS, 100_000);
            (writes, pacer.0.lock().pause_after(2 * MS))
        };
        let (writes, pause) = pace(true, 0);
        assert!(writes <= 16 && pause == 100 * MS, "{writes} writes, {pause:?}");
        assert_eq!(pace(false, 0), (64, Duration::ZERO));
        assert_eq!(pace(true, BACKLOG_STEP_BYTES), (64, Duration::ZERO));
    }

    #[test]
    fn window_shrinks_when_burst_credits_end() {
        let pacer = DiskPacer::generous();
        pacer.set_backlog(0);
        commit(&pacer, 2 * MS, 3500);
        assert!(commit(&pacer, 2 * MS, 120) > 10);
        assert!(commit(&pacer, 2 * MS, 120) <= 3);
    }
}

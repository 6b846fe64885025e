//! How fast background work may go, and what a slow disk is (docs/decisions/0031). All thresholds of pacing are here.
//!
//! A small cloud volume saves up a few operations while it is idle. Short pieces of work with rests between them
//! therefore hardly delay the log, whereas continuous work makes every write wait in a queue.

use std::time::Duration;

use state_machine::Uptime;

/// Cloud volumes count a separate read or write as one operation, and this much as well.
pub const OPERATION_BYTES: u64 = 256 << 10;
/// The operations that a small volume saves up, and serves at once. They are the smallest piece of work.
pub const SAVED_OPERATIONS: u64 = 2;
/// The most operations that are left to a disk that seems fast, because its burst credits can run out at any time.
pub const BURST_OPERATIONS: u64 = 64;
/// For how long a piece of work may delay the log.
pub const DELAY: Duration = Duration::from_millis(10);
/// The same for work that falls behind. `DELAY` doubles for each [`BACKLOG_STEP_BYTES`] of changes that wait.
pub const DELAY_MAX: Duration = Duration::from_millis(250);
pub const BACKLOG_STEP_BYTES: usize = 3 << 20;
/// A disk is slow if a piece takes longer to read. The margin over `DELAY` is for a busy CPU, which delays reads too.
const SLOW_READ: Duration = Duration::from_millis(12);
/// Work that can wait gets one part in so many: of a piece, and of a slow disk's time.
pub const SHARE: u32 = 5;
/// A link is slow if it carries less than a follower applies. It is judged once the sender has waited this long.
pub const SLOW_LINK_BYTES_PER_SECOND: f64 = 32e6;
pub const LINK_WAIT_MIN: Duration = Duration::from_secs(2);
/// What a compaction reads beside writes: about a tenth of a core. It reads every record, because members compare its hash.
pub(crate) const COMPACTION_BYTES_PER_SECOND: f64 = 128e6;

const _: () = assert!(
    DELAY_MAX.as_millis() <= 250,
    "a leader yields if its log waits for an election timeout of 1 s"
);
const _: () = assert!(
    SAVED_OPERATIONS > 1,
    "a sync of one operation measures only the latency"
);

/// Whether reads of this size and duration show a slow disk.
pub fn is_slow(bytes: u64, time: Duration) -> bool {
    let pieces = bytes as f64 / (SAVED_OPERATIONS * OPERATION_BYTES) as f64;
    time > SLOW_READ.mul_f64(pieces.max(1.0))
}

/// The pause of a writer that leaves the disk to the log. A volume serves its saved operations at once, so a wait
/// understates their cost, and one as long as a slow disk's single operation earns the longest pause.
pub fn pause_after(wait: Duration) -> Duration {
    DELAY_MAX.mul_f64((wait.div_duration_f64(DELAY) * SAVED_OPERATIONS as f64).min(1.0))
}

/// Judges the disk of the log by the reads for followers.
#[derive(Debug, Default)]
pub(crate) struct LogDisk {
    /// Some followers need entries from it.
    pub is_needed: bool,
    /// The start and the size of the last read.
    read: (Uptime, u64),
    was_last_read_slow: bool,
    /// How many of the last reads were quick.
    quick_reads: u64,
    is_slow: bool,
    /// Until then, the reads so far have used up their share.
    until: Uptime,
    /// The bytes that clients had written when the last read started, and when they were last seen to write.
    written_bytes: u64,
    written_at: Uptime,
}

impl LogDisk {
    /// Whether a read of this size starts now. It rests only while clients write: after an election timeout without a
    /// write, nobody needs the disk, or the quorum needs the follower. And reads stay about twice as fast as the writes,
    /// or the follower would never catch up.
    pub fn starts_read(&mut self, bytes: u64, written_bytes: u64, election_timeout: Duration, now: Uptime) -> bool {
        let written_since = written_bytes.saturating_sub(self.written_bytes);
        if written_since > 0 {
            self.written_at = now;
        }
        let can_wait = now < self.written_at + election_timeout && written_since < bytes / 2;
        // A rest may last until the next tick, so short ones add up first.
        let soon = now + 2 * DELAY;
        if can_wait && self.is_slow && self.until > soon {
            return false;
        }
        // A read that could not wait is no reason to rest for longer afterwards.
        (self.read, self.written_bytes, self.until) = ((now, bytes), written_bytes, self.until.clamp(now, soon));
        true
    }

    pub fn finish_read(&mut self, now: Uptime) {
        let time = now.saturating_sub(self.read.0);
        self.until += time * SHARE;

        // A single slow read may just have waited for a commit. Rests make most reads of a slow disk quick, so it takes
        // a whole burst to show that it is fast again.
        let is_slow = is_slow(self.read.1, time);
        self.quick_reads = if is_slow { 0 } else { self.quick_reads + 1 };
        self.is_slow = (self.is_slow && self.quick_reads < BURST_OPERATIONS) || (is_slow && self.was_last_read_slow);
        self.was_last_read_slow = is_slow;
    }

    /// Whether the last reads have shown that the disk needs no rests.
    pub fn is_fast(&self) -> bool {
        !self.is_slow && self.quick_reads > SAVED_OPERATIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The judgement after reads of so many KiB, which take these milliseconds.
    fn judge(kibibytes: u64, millis: &[&[u64]]) -> &'static str {
        let (mut disk, mut now) = (LogDisk::default(), Uptime::ZERO);
        for millis in millis.concat() {
            assert!(disk.starts_read(kibibytes << 10, 0, Duration::ZERO, now));
            now += Duration::from_millis(millis);
            disk.finish_read(now);
        }
        let rests = !disk.starts_read(kibibytes << 10, 1, Duration::from_secs(1), now);
        match (rests, disk.is_fast()) {
            (true, _) => "rests",
            (false, true) => "fast",
            (false, false) => "unknown",
        }
    }

    #[test]
    fn only_a_disk_that_keeps_being_slow_rests() {
        let cases: &[(u64, &[&[u64]], &str)] = &[
            (512, &[&[1, 1]], "unknown"),
            (512, &[&[1, 1, 1]], "fast"),
            (512, &[&[200, 1, 6, 7, 10, 8, 7, 30, 2]], "unknown"),
            (512, &[&[11, 11, 11]], "fast"),
            (512, &[&[20, 20]], "rests"),
            (10, &[&[20, 20]], "rests"),
            (2048, &[&[20, 20, 20]], "fast"),
            (512, &[&[20, 20], &[5; 40], &[20], &[5; 40]], "rests"),
            (512, &[&[20; 70], &[5; 70]], "fast"),
        ];
        for (kibibytes, millis, expected) in cases {
            assert_eq!(judge(*kibibytes, millis), *expected, "{kibibytes} KiB in {millis:?}");
        }
    }
}

//! Measures the memory of the data, which is everything in this process that is not charged to the account, and decides
//! when freed memory is returned to the kernel.
//!
//! Invariants:
//! - Freed memory counts as data until the kernel has it back. It is charged to the limit until then, and a large
//!   buffer may not fit its gaps.
//! - Trimming the heap delays allocations, so a busy member does it only if memory is scarce, and no member spends more
//!   than a small share of its time on it.

use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use super::{Fraction, Memory, cgroup};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A burst may follow another one, whose freed memory must be known by then.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// A member is idle while it uses less than this share of one core.
const IDLE_CPU: Fraction = Fraction(1, 10);
/// Memory is scarce above this share of the limit.
const SCARCE_FROM: Fraction = Fraction(1, 2);
/// The pause after a trim as a multiple of its duration: while work waits for memory, and otherwise.
const URGENT_PAUSE_FACTOR: u32 = 25;
const PAUSE_FACTOR: u32 = 100;
/// Each trim that releases less than this doubles the pause of an idle member, up to this many times.
const USEFUL_TRIM_BYTES: u64 = 1 << 20;
const DOUBLINGS_MAX: u32 = 4;
/// The estimate of the data would reach its lower bound in this time, if it kept its initial pace.
const DATA_DECAY_TIME: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy)]
pub struct Gauges {
    pub limit: Option<u64>,
    /// What the kernel cannot reclaim.
    pub anonymous: u64,
}

#[derive(Debug)]
pub struct Meter {
    data: u64,
    measured_at: Instant,
    /// When the load was last determined, and the CPU time of the process until then.
    load_sample: (Instant, Duration),
    is_idle: bool,
    is_scarce: bool,
    is_short: bool,
    has_limit: bool,
    /// When the last trim has ended, and how long it took.
    last_trim: (Instant, Duration),
    /// The trims in a row that have released next to nothing, since the member was last busy.
    useless_trims: u32,
}

#[derive(Debug, Clone, Copy)]
pub struct Trim {
    /// The time in which other processes ran is no cost of it.
    cpu_time: Duration,
    released_bytes: u64,
}

impl Meter {
    pub fn new(now: Instant) -> Meter {
        Meter {
            data: 0,
            measured_at: now,
            load_sample: (now, cpu_time()),
            is_idle: false,
            is_scarce: false,
            is_short: false,
            has_limit: false,
            last_trim: (now, Duration::ZERO),
            useless_trims: 0,
        }
    }

    /// Resizes the account. This reads files.
    pub fn measure(&mut self, memory: &Memory, now: Instant) -> Gauges {
        let (limit, anonymous) = (cgroup::limit(), cgroup::anonymous_bytes().unwrap_or(0));
        memory.resize(limit, self.update_data(anonymous, memory.account.used(), now));

        self.update_load(cpu_time(), now);
        self.has_limit = limit.is_some();
        self.is_scarce = limit.is_some_and(|limit| anonymous > SCARCE_FROM.of(limit));
        self.is_short = self.has_limit && memory.account.is_short();
        Gauges { limit, anonymous }
    }

    /// The time until the next measurement.
    pub fn interval(&self) -> Duration {
        if self.has_limit && !self.is_idle {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    pub fn should_trim(&self, now: Instant) -> bool {
        let (ended, took) = self.last_trim;
        let pause = if self.is_short {
            URGENT_PAUSE_FACTOR * took
        } else if self.is_idle {
            (PAUSE_FACTOR * took).max(IDLE_INTERVAL) * (1 << self.useless_trims.min(DOUBLINGS_MAX))
        } else if self.is_scarce {
            PAUSE_FACTOR * took
        } else {
            return false;
        };
        now >= ended + pause
    }

    pub fn trimmed(&mut self, trim: Trim, now: Instant) {
        self.last_trim = (now, trim.cpu_time);
        let is_useless = trim.released_bytes < USEFUL_TRIM_BYTES;
        self.useless_trims = if is_useless {
            self.useless_trims.saturating_add(1)
        } else {
            0
        };
    }

    fn update_load(&mut self, cpu_time: Duration, now: Instant) {
        let (sampled_at, cpu_time_before) = self.load_sample;
        let elapsed = now.saturating_duration_since(sampled_at);
        // A shorter pause between two requests does not make a member idle.
        if elapsed >= IDLE_INTERVAL {
            let used = cpu_time.saturating_sub(cpu_time_before);
            self.is_idle = (used.as_micros() as u64) < IDLE_CPU.of(elapsed.as_micros() as u64);
            self.load_sample = (now, cpu_time);
        }
        if !self.is_idle {
            self.useless_trims = 0;
        }
    }

    /// Reserved memory may not be in use yet, so the data lies between `occupied - charged` and `occupied`. The
    /// estimate falls only slowly within that range, or a burst of reservations would make room for more of them.
    fn update_data(&mut self, occupied: u64, charged: u64, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.measured_at, now));
        let decay = elapsed.min(IDLE_INTERVAL).div_duration_f64(DATA_DECAY_TIME);
        let least = occupied.saturating_sub(charged);
        let previous = self.data.clamp(least, occupied);
        self.data = previous - ((previous - least) as f64 * decay) as u64;
        self.data
    }
}

/// Returns the free pages of the heap to the kernel. This may take many milliseconds.
pub fn trim() -> Trim {
    #[cfg(target_os = "linux")]
    let time = || usage(UsageWho::RUSAGE_THREAD);
    #[cfg(not(target_os = "linux"))]
    let time = cpu_time;

    let anonymous = || cgroup::anonymous_bytes().unwrap_or(0);
    let (bytes_before, time_before) = (anonymous(), time());
    heap::trim();
    Trim {
        cpu_time: time().saturating_sub(time_before),
        released_bytes: bytes_before.saturating_sub(anonymous()),
    }
}

fn cpu_time() -> Duration {
    usage(UsageWho::RUSAGE_SELF)
}

fn usage(who: UsageWho) -> Duration {
    let micros = getrusage(who).map_or(0, |usage| (usage.user_time() + usage.system_time()).num_microseconds());
    Duration::from_micros(micros as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn reservations_that_are_not_in_use_yet_do_not_hide_the_data() {
        let start = Instant::now();
        let mut meter = Meter::new(start);
        assert_eq!(meter.update_data(800, 0, start), 800);
        assert_eq!(meter.update_data(800, 2000, start + 1000 * MS), 700);
        assert_eq!(meter.update_data(800, 2000, start + 1100 * MS), 692);
        assert_eq!(meter.update_data(2800, 2000, start + 2000 * MS), 800);
        assert_eq!(meter.update_data(300, 0, start + 3000 * MS), 300);
    }

    #[test]
    fn busy_member_trims_only_if_memory_is_scarce() {
        let start = Instant::now();
        let mut meter = Meter::new(start);
        meter.load_sample.1 = Duration::ZERO;
        meter.update_load(500 * MS, start + 1000 * MS);
        meter.update_load(500 * MS, start + 1500 * MS);
        assert!(!meter.should_trim(start + 1500 * MS));

        let idle = start + 2000 * MS;
        meter.update_load(550 * MS, idle);
        assert!(meter.should_trim(idle));

        let trim = |released_bytes| Trim {
            cpu_time: 20 * MS,
            released_bytes,
        };
        meter.trimmed(trim(USEFUL_TRIM_BYTES), idle);
        let due = |meter: &Meter| [499, 500, 2000, 4000].map(|pause| meter.should_trim(idle + pause * MS));
        assert_eq!(due(&meter), [false, false, true, true]);
        meter.trimmed(trim(0), idle);
        assert_eq!(due(&meter), [false, false, false, true]);

        (meter.is_idle, meter.is_scarce) = (false, true);
        assert_eq!(due(&meter), [false, false, true, true]);
        meter.is_short = true;
        assert_eq!(due(&meter), [false, true, true, true]);
    }
}

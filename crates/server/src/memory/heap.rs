//! Measures the memory of the data, which is everything in this process that is not charged to the account.

use std::time::Instant;

use super::{Memory, cgroup};

/// The allocator stops the other threads while it counts its free memory, so that happens only when memory is
/// scarce, and gets a hundredth of the time.
const PAUSE_FACTOR: u32 = 100;

#[derive(Debug, Clone, Copy)]
pub struct Gauges {
    pub limit: Option<u64>,
    /// What the kernel cannot reclaim.
    pub anonymous: u64,
}

#[derive(Debug, Default)]
pub struct Meter {
    data: u64,
    /// The freed heap, and when it may be counted again.
    freed: Option<(u64, Instant)>,
}

impl Meter {
    /// Resizes the account. This reads files, and may take milliseconds.
    pub fn measure(&mut self, memory: &Memory) -> Gauges {
        let (limit, anonymous) = (cgroup::limit(), cgroup::anonymous_bytes().unwrap_or(0));
        let is_significant = limit.is_some_and(|limit| anonymous > limit / 2 || memory.account.is_short());
        let freed = if is_significant { self.freed(anonymous) } else { 0 };

        // Some of the freed heap lies in gaps that are too small for a buffer.
        let occupied = anonymous.saturating_sub(freed / 4 * 3);
        memory.resize(limit, self.update_data(occupied, memory.account.used()));
        Gauges { limit, anonymous }
    }

    fn freed(&mut self, anonymous: u64) -> u64 {
        let started = Instant::now();
        if let Some((freed, _)) = self.freed.filter(|(_, next)| started < *next) {
            return freed;
        }
        let freed = allocated_bytes().map_or(0, |allocated| anonymous.saturating_sub(allocated));
        self.freed = Some((freed, Instant::now() + PAUSE_FACTOR * started.elapsed()));
        freed
    }

    /// Reserved memory may not be in use yet, so the data lies between `occupied - charged` and `occupied`. The
    /// estimate falls only slowly within that range, or a burst of reservations would make room for more of them.
    pub(super) fn update_data(&mut self, occupied: u64, charged: u64) -> u64 {
        let least = occupied.saturating_sub(charged);
        let previous = self.data.clamp(least, occupied);
        self.data = previous - (previous - least) / 8;
        self.data
    }
}

/// The heap that is in use. glibc keeps most freed memory, and uses it again.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn allocated_bytes() -> Option<u64> {
    use malloc_info::info::{SystemType, TotalType};

    let info = malloc_info::malloc_info().ok()?;
    let total = |kind| {
        info.total
            .iter()
            .find(|total| total.r#type == kind)
            .map(|total| total.size)
    };
    let arenas = info.system.iter().find(|system| system.r#type == SystemType::Current)?;
    let free = total(TotalType::Fast)? + total(TotalType::Rest)?;
    Some((arenas.size + total(TotalType::Mmap)?).checked_sub(free)? as u64)
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn allocated_bytes() -> Option<u64> {
    None
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    #[test]
    fn the_allocator_reports_what_is_in_use() {
        let held = vec![vec![1u8; 1000]; 20_000];
        assert!(super::allocated_bytes().unwrap() > 1000 * held.len() as u64);
    }
}

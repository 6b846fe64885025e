//! Follows the memory limit and the size of the data, and returns freed memory to the kernel.

use std::sync::Arc;
use std::time::Instant;

use crate::member::Member;
use crate::memory::{self, Gauges, Meter};

pub(super) async fn monitor(member: Arc<Member>) {
    let (mut meter, metrics) = (Meter::new(Instant::now()), &member.metrics);
    loop {
        // Requests share this thread, and must not wait for a trim.
        if meter.should_trim(Instant::now())
            && let Ok(trim) = tokio::task::spawn_blocking(memory::trim).await
        {
            meter.trimmed(trim, Instant::now());
        }

        let Gauges { limit, anonymous } = meter.measure(&member.memory, Instant::now());
        metrics.memory_limit.set(limit.unwrap_or(0) as i64);
        metrics.memory_anonymous.set(anonymous as i64);
        metrics.stalled_clients.add(member.memory.take_stalled_clients());

        tokio::time::sleep(meter.interval()).await;
    }
}

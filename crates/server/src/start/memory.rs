//! Follows the memory limit and the size of the data.

use std::sync::Arc;
use std::time::Duration;

use crate::member::Member;
use crate::memory::{Gauges, Meter};

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn monitor(member: Arc<Member>) {
    let (mut meter, metrics) = (Meter::default(), &member.metrics);
    loop {
        let Gauges { limit, anonymous } = meter.measure(&member.memory);
        metrics.memory_limit.set(limit.unwrap_or(0) as i64);
        metrics.memory_anonymous.set(anonymous as i64);
        metrics.stalled_clients.add(member.memory.take_stalled_clients());

        tokio::time::sleep(INTERVAL).await;
    }
}

//! Measures the round trip time to a peer, averaged over the last probes as in etcd.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, StatusCode};
use tokio::time::sleep;

use super::state::LinkState;

/// etcd: the read timeout less a second.
const INTERVAL: Duration = Duration::from_secs(4);
const AVERAGED_PROBES: usize = 8;

pub(super) async fn run(state: Arc<LinkState>) {
    let mut recent: VecDeque<Duration> = VecDeque::new();
    loop {
        if let Some(url) = state.url() {
            let started = Instant::now();
            let client = &state.shared.client;
            let response = client
                .call_pooled(Method::GET, &url, "/raft/probing", &[], Bytes::new())
                .await;
            if response.is_ok_and(|response| response.status() == StatusCode::OK) {
                recent.push_back(started.elapsed());
                if recent.len() > AVERAGED_PROBES {
                    recent.pop_front();
                }
                let average = recent.iter().sum::<Duration>() / recent.len() as u32;
                state.statistics.observe_round_trip(average);
            }
        }
        sleep(INTERVAL).await;
    }
}

//! Limits how often a client may ping (google.golang.org/grpc internal/transport, handlePing).

use std::time::Duration;

/// Pings that may come too soon. As in etcd 3.7.3, four pings in a row are answered, and the fifth closes the
/// connection.
const STRIKES_MAX: u32 = 3;

#[derive(Debug)]
pub struct PingLimit {
    /// `None` disables the limit.
    interval_min: Option<Duration>,
    last_ping: Option<Duration>,
    strikes: u32,
    follows_response: bool,
}

impl PingLimit {
    pub fn new(interval_min: Option<Duration>) -> PingLimit {
        PingLimit {
            interval_min,
            last_ping: None,
            strikes: 0,
            follows_response: false,
        }
    }

    /// Whether headers or data were sent since the last ping.
    pub fn follows_response(&self) -> bool {
        self.follows_response
    }

    /// Returns whether the client pings too often.
    pub fn on_ping(&mut self, now: Duration) -> bool {
        self.follows_response = false;
        let Some(interval_min) = self.interval_min else {
            return false;
        };
        if self
            .last_ping
            .is_some_and(|last| now.saturating_sub(last) < interval_min)
        {
            self.strikes += 1;
        }
        self.last_ping = Some(now);
        self.strikes > STRIKES_MAX
    }

    /// Headers or data were sent: a client that uses the connection is never disconnected.
    pub fn on_response(&mut self) {
        self.follows_response = true;
        self.strikes = 0;
        self.last_ping = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL_MIN: Duration = Duration::from_secs(5);

    #[test]
    fn the_fifth_ping_in_a_row_is_too_much() {
        let mut limit = PingLimit::new(Some(INTERVAL_MIN));
        let pings = [(); 5].map(|()| limit.on_ping(Duration::from_secs(1)));
        assert_eq!(pings, [false, false, false, false, true]);
    }

    #[test]
    fn allows_pings_at_the_minimum_interval_and_between_responses() {
        let mut limit = PingLimit::new(Some(INTERVAL_MIN));
        assert!(!(0..20).any(|n| limit.on_ping(INTERVAL_MIN * n)));
        for _ in 0..100 {
            assert!(!limit.on_ping(INTERVAL_MIN) && !limit.on_ping(INTERVAL_MIN));
            limit.on_response();
        }
    }
}

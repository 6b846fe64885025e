//! The reports that members exchange, and what they show of each link.
//!
//! Of two members, the one with the lower ID sends a request in each period, and the other responds at once. Both
//! messages carry the sender's figures.
//!
//! Invariant: only the requester measures the round trip, so no clocks are compared.

use std::collections::BTreeSet;
use std::time::Duration;

use state_machine::Uptime;

use super::CONFIRMATIONS;
use super::gauge::Gauge;
use super::pauses::Handovers;
use super::table::{Link, Row};

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Report {
    /// When the request was sent, in microseconds of the requester's clock.
    #[prost(uint64, tag = "1")]
    pub requested_at: u64,
    /// Differs after each start of the sender.
    #[prost(fixed64, tag = "2")]
    pub start: u64,
    #[prost(message, required, tag = "3")]
    pub row: Row,
    #[prost(uint64, tag = "4")]
    pub committed: u64,
    #[prost(message, required, tag = "5")]
    pub handovers: Handovers,
    /// The sender's clients, unless the receiver has them.
    #[prost(message, optional, tag = "6")]
    pub clients: Option<Clients>,
    /// The version of the receiver's clients that the sender has.
    #[prost(fixed64, tag = "7")]
    pub known_clients: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Clients {
    #[prost(fixed64, tag = "1")]
    pub version: u64,
    #[prost(fixed64, repeated, tag = "2")]
    pub ids: Vec<u64>,
}

/// A member that has sent a report.
#[derive(Debug, Default)]
pub(super) struct Peer {
    start: u64,
    heard_at: Uptime,
    pub row: Row,
    pub clients: Clients,
    /// The version of this member's clients that it has.
    pub known_clients: u64,
    round_trips: Gauge,
    usual: Option<u64>,
    /// The last round trip that was long.
    late_at: Option<Uptime>,
    /// The first request since the last response.
    waits_since: Option<Uptime>,
}

impl Peer {
    pub fn receive(&mut self, report: Report, is_response: bool, period: Duration, now: Uptime) {
        // It may run somewhere else now.
        if report.start != self.start {
            *self = Peer::default();
        }
        (self.start, self.heard_at, self.known_clients) = (report.start, now, report.known_clients);
        self.row = report.row;
        if let Some(clients) = report.clients {
            self.clients = clients;
        }

        if is_response {
            let time = now.saturating_sub(Duration::from_micros(report.requested_at));
            self.round_trips.record(time);
            self.waits_since = None;
            if self.is_late(time, period) {
                self.late_at = Some(now);
            }
        }
    }

    pub fn note_request(&mut self, now: Uptime) {
        self.waits_since.get_or_insert(now);
    }

    fn is_late(&self, round_trip: Duration, period: Duration) -> bool {
        let link = Link {
            longest: round_trip.as_micros() as u64,
            usual: self.usual.unwrap_or(u64::MAX),
            ..Link::default()
        };
        link.is_bad(period)
    }

    /// Whether a response was late shortly before this time.
    fn was_late(&self, before: Uptime, period: Duration) -> bool {
        self.late_at.is_some_and(|at| before < at + CONFIRMATIONS * period)
    }

    pub fn is_heard(&self, period: Duration, now: Uptime) -> bool {
        // A report arrives just after a period starts. With half a period more, late ticks do not decide this.
        now < self.heard_at + CONFIRMATIONS * period + period / 2
    }

    /// Whether requests should be more frequent, because a single one in a period would miss most losses.
    pub fn is_suspect(&self, period: Duration, now: Uptime) -> bool {
        let has_slow_link = self.row.links.values().any(|link| !link.is_lost && link.is_bad(period));
        (has_slow_link || self.was_late(now, period)) && self.is_heard(period, now)
    }

    /// Ends a period, and returns the figures of the link. `own_id` finds them in the requester's row.
    pub fn link(&mut self, own_id: u64, is_requester: bool, period: Duration, now: Uptime) -> Option<Link> {
        // TCP stalls for seconds on a link that loses packets. Without this sample, the worst periods would have none.
        // It takes an earlier delay too, because a peer that freezes once says nothing about the link.
        let stalled_since = self.waits_since.filter(|since| self.was_late(*since, period));
        let waited = stalled_since.map(|since| now.saturating_sub(since));
        if let Some(waited) = waited.filter(|waited| self.is_late(*waited, period)) {
            self.round_trips.record(waited);
        }
        self.round_trips.start_period();

        if !self.is_heard(period, now) {
            let is_lost = true;
            return (!self.row.is_catching_up).then(|| Link {
                is_lost,
                ..Link::default()
            });
        }
        let link = if is_requester {
            self.measured_link()
        } else {
            self.row.links.get(&own_id).copied()
        };
        // Members notice a peer's end at different times. Those that notice it late must not seem to reach more members.
        let is_overdue = now > self.heard_at + period + period / 2;
        link.filter(|link| !is_overdue || link.is_bad(period))
    }

    fn measured_link(&mut self) -> Option<Link> {
        let (shortest, longest) = self.round_trips.typical()?;
        let usual = *self.usual.insert(longest.min(self.usual.unwrap_or(u64::MAX)));
        Some(Link {
            shortest,
            longest,
            usual,
            is_lost: false,
        })
    }
}

pub(super) fn clients_of<'a>(peers: impl Iterator<Item = &'a Peer>) -> BTreeSet<u64> {
    peers.flat_map(|peer| peer.clients.ids.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the link is bad after responses with these round trips in milliseconds, and two periods without any.
    fn is_bad_after(round_trips: &[u64]) -> bool {
        let (period, mut peer, mut now) = (Duration::from_secs(1), Peer::default(), Uptime::ZERO);
        let mut link = None;
        for round_trip in round_trips.iter().map(Some).chain([None; 2]) {
            peer.note_request(now);
            if let Some(millis) = round_trip {
                let report = Report {
                    requested_at: now.as_micros() as u64,
                    ..Report::default()
                };
                peer.receive(report, true, period, now + Duration::from_millis(*millis));
            }
            now += period;
            link = peer.link(1, true, period, now);
        }
        link.is_some_and(|link| link.is_bad(period))
    }

    #[test]
    fn stall_counts_only_after_another_delay() {
        assert!(is_bad_after(&[1, 1, 1, 1, 200]));
        assert!(!is_bad_after(&[1, 1, 1, 1, 1]));
    }
}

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
            let link = Link {
                longest: time.as_micros() as u64,
                usual: self.usual.unwrap_or(u64::MAX),
                ..Link::default()
            };
            if link.is_bad(period) {
                self.late_at = Some(now);
            }
        }
    }

    pub fn is_heard(&self, period: Duration, now: Uptime) -> bool {
        // A report arrives just after a period starts. With half a period more, late ticks do not decide this.
        now < self.heard_at + CONFIRMATIONS * period + period / 2
    }

    /// Whether requests should be more frequent, because a single one in a period would miss most losses.
    pub fn is_suspect(&self, period: Duration, now: Uptime) -> bool {
        let has_slow_link = self.row.links.values().any(|link| !link.is_lost && link.is_bad(period));
        let was_late = self.late_at.is_some_and(|at| now < at + CONFIRMATIONS * period);
        (has_slow_link || was_late) && self.is_heard(period, now)
    }

    /// Ends a period, and returns the figures of the link. `own_id` finds them in the requester's row.
    pub fn link(&mut self, own_id: u64, is_requester: bool, period: Duration, now: Uptime) -> Option<Link> {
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

//! `GET /metrics`: the counters of [`crate::metrics`], and the member's state at the moment of the scrape.

mod peers;
mod server;

use std::sync::Arc;

use crate::config::Config;
use crate::handle::{Membership, Status};
use crate::member::Member;
use crate::metrics::{Metrics, TextEncoder};
use crate::peer::statistics::Statistics;

struct Scrape<'a> {
    metrics: &'a Metrics,
    status: &'a Status,
    membership: &'a Membership,
    /// Each peer's counters, and whether it is connected.
    peers: &'a [(Arc<Statistics>, bool)],
    config: &'a Config,
}

/// The response body, with families sorted by name.
pub(super) fn scrape(member: &Member) -> String {
    let metrics = &member.metrics;
    metrics.keys.set(member.kv.live_keys() as i64);
    metrics.compact_revision.set(member.kv.compact_revision());
    metrics.update_totals(member.kv.counts(), member.leases.totals());
    metrics.auth_revision.set(member.auth.table.revision() as i64);
    metrics.response_budget.set(member.memory.account.size() as i64);
    metrics.response_reserved.set(member.memory.account.used() as i64);
    metrics.responses_waiting.set(member.memory.account.waiting() as i64);

    let watches = member.watches.stats();
    metrics.watch_streams.set(watches.streams as i64);
    metrics.watchers.set(watches.watchers as i64);
    metrics.slow_watchers.set(watches.slow_watchers as i64);
    metrics.pending_events.set(member.watches.pending_events() as i64);
    let peers = member.transport.statistics().into_iter().map(|peer| {
        let active = member.handle.active_since(peer.peer_id).is_some();
        (peer, active)
    });
    let status = Status {
        // The run loop publishes its status only after each round, so the revision there may be stale.
        revision: member.kv.current_revision(),
        ..member.handle.status()
    };
    render(&Scrape {
        metrics,
        status: &status,
        membership: &member.handle.membership(),
        peers: &peers.collect::<Vec<_>>(),
        config: &member.config,
    })
}

fn render(scrape: &Scrape<'_>) -> String {
    let mut text = TextEncoder::default();
    scrape.metrics.write(&mut text);
    server::write(&mut text, scrape);
    peers::write(&mut text, scrape);
    text.finish()
}

#[cfg(test)]
mod tests;

//! Writes that wait for room in the quota, and reports on what the replica does to make it.
//!
//! Invariants:
//! - The smallest write goes first, and writes of one size keep their order.
//! - Waiting writes take a limited share of the account. Beyond it, the largest fail.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use replica::state_machine::Error as Refusal;
use replica::{AutoDefrag, Fatal, Input, Room, SpaceEvent};
use tokio::sync::oneshot;

use super::RunLoop;
use super::cuts::RevisionTimes;
use crate::error::Error;
use crate::memory::{Charge, Fraction};

const WAITING_SHARE: Fraction = Fraction(1, 4);
/// The memory of a waiting call besides its request.
const CALL_BYTES: u64 = 1024;
/// A client in a loop can cause several compactions a second.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct WaitingWrites {
    /// By cost and arrival.
    writes: BTreeMap<(u64, u64), WaitingWrite>,
    arrived: u64,
    bytes: u64,
    cut_logged_at: Option<Instant>,
    revision_times: RevisionTimes,
}

struct WaitingWrite {
    until: Instant,
    reply: oneshot::Sender<Result<(), Error>>,
    charge: Charge,
}

impl RunLoop {
    pub(super) fn wait_for_room(
        &mut self,
        cost_bytes: u64,
        patience: Duration,
        reply: oneshot::Sender<Result<(), Error>>,
    ) {
        let smallest = self.waiting_writes.writes.keys().next();
        if smallest.is_none_or(|(smallest, _)| cost_bytes < *smallest)
            && let Some(result) = self.decide(cost_bytes)
        {
            reply.send(result).ok();
            return;
        }

        self.settings.metrics.quota_delayed_writes.inc();
        let account = self.replica.state().config().account.clone();
        let write = WaitingWrite {
            until: Instant::now() + patience,
            reply,
            charge: account.charge(cost_bytes + CALL_BYTES),
        };
        let waiting = &mut self.waiting_writes;
        waiting.arrived += 1;
        waiting.bytes += write.charge.bytes();
        waiting.writes.insert((cost_bytes, waiting.arrived), write);

        while self.waiting_writes.writes.len() > 1
            && self.waiting_writes.bytes > WAITING_SHARE.of(account.size())
            && let Some((_, largest)) = self.waiting_writes.writes.pop_last()
        {
            self.end_wait(largest, Err(Error::TooManyRequests));
        }
    }

    /// `None` if the write must wait.
    fn decide(&mut self, cost_bytes: u64) -> Option<Result<(), Error>> {
        match self.replica.admit(cost_bytes) {
            Room::Available => Some(Ok(())),
            Room::Pending => None,
            Room::Exhausted => Some(Err(Error::Refused(Refusal::NoSpace))),
        }
    }

    /// Runs after every round.
    pub(super) fn admit_waiting_writes(&mut self) {
        while let Some(&(cost_bytes, _)) = self.waiting_writes.writes.keys().next()
            && let Some(result) = self.decide(cost_bytes)
            && let Some((_, write)) = self.waiting_writes.writes.pop_first()
        {
            self.end_wait(write, result);
        }
    }

    fn end_wait(&mut self, write: WaitingWrite, result: Result<(), Error>) {
        self.waiting_writes.bytes -= write.charge.bytes();
        if result == Err(Error::TooManyRequests) {
            self.settings.metrics.quota_rejected_writes.inc();
        }
        write.reply.send(result).ok();
    }

    /// Runs on every tick.
    pub(super) fn tick_room(&mut self, now: Instant) -> Result<(), Fatal> {
        let is_over = |_: &_, write: &mut WaitingWrite| write.until <= now || write.reply.is_closed();
        let over: Vec<_> = self.waiting_writes.writes.extract_if(.., is_over).collect();
        for (_, write) in over {
            self.end_wait(write, Err(Error::TooManyRequests));
        }

        let (status, replica) = (&self.shared.status, &self.replica);
        let (needs_pinned_pages, evicts_readers) = (replica.needs_pinned_pages(), replica.evicts_readers());
        status.needs_pinned_pages.store(needs_pinned_pages, Ordering::Relaxed);
        status.evicts_readers.store(evicts_readers, Ordering::Relaxed);
        let frees_space = replica.compacts_for_room() && replica.config().auto_defrag != AutoDefrag::Off;
        self.settings.metrics.frees_space.set(frees_space.into());

        let revision = status.revision.load(Ordering::Relaxed);
        self.waiting_writes.revision_times.sample(now, revision);

        let is_disk_full = status.waiting_for_space.load(Ordering::Relaxed) > 0;
        self.feed(Input::DiskFull(is_disk_full))
    }

    fn publish_floods(&self, prefixes: &[Bytes]) {
        let status = &self.shared.status;
        let before = std::mem::replace(&mut *status.floods.lock(), prefixes.into());
        status.has_floods.store(!prefixes.is_empty(), Ordering::Relaxed);

        let started = prefixes.iter().filter(|prefix| !before.contains(prefix));
        for prefix in started.map(|prefix| String::from_utf8_lossy(prefix)) {
            self.settings.metrics.resource_refused.with(&[&prefix]).set(1);
            tracing::warn!(
                %prefix,
                "refusing new keys of a resource that fills the quota; delete some of its objects with kubectl, or raise \
                 --quota-backend-bytes"
            );
        }
        let ended = before.iter().filter(|prefix| !prefixes.contains(prefix));
        for prefix in ended.map(|prefix| String::from_utf8_lossy(prefix)) {
            self.settings.metrics.resource_refused.with(&[&prefix]).set(0);
            tracing::info!(%prefix, "accepting new keys of a resource again");
        }
    }

    pub(super) fn report_space_event(&mut self, event: SpaceEvent) {
        let (metrics, backend) = (&self.settings.metrics, self.replica.state().backend());
        let (current_db_size_bytes, current_db_size_in_use_bytes) = (backend.size(), backend.size_in_use());
        match event {
            SpaceEvent::HistoryCut { revision } => {
                metrics.quota_compactions.inc();
                let (now, keys) = (Instant::now(), self.replica.state().reader());
                let times = &self.waiting_writes.revision_times;
                let mut cut = times.describe(revision, keys.current_revision(), now, |range| {
                    keys.totals(range).history_bytes()
                });
                // A cut that closely follows another one may find too little history to tell its source.
                let mut last_cut = self.shared.status.last_cut.lock();
                if let Some((at, last)) = last_cut.take()
                    && cut.source.is_empty()
                    && now < at + LOG_INTERVAL
                {
                    cut.source = last.source;
                }
                let source = cut.source.clone();
                *last_cut = Some((now, cut));
                drop(last_cut);

                let logged_at = &mut self.waiting_writes.cut_logged_at;
                if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                    *logged_at = Some(now);
                    tracing::warn!(
                        compact_revision = revision,
                        most_history = %String::from_utf8_lossy(&source),
                        current_db_size_in_use_bytes,
                        "compacted the history early, because the database is near its quota; look for a client that \
                         writes in a loop, or raise --quota-backend-bytes"
                    );
                }
            }
            SpaceEvent::Refused(prefixes) => self.publish_floods(&prefixes),
            SpaceEvent::DefragmentationStarted => {
                metrics.background_defragmentations.inc();
                tracing::info!(
                    current_db_size_bytes,
                    current_db_size_in_use_bytes,
                    "starting background defragmentation"
                );
            }
            SpaceEvent::AlarmWithoutCause => tracing::warn!(
                current_db_size_bytes,
                "a NOSPACE alarm is raised, but this member's database has room; to accept writes again, run: etcdctl \
                 alarm disarm"
            ),
            SpaceEvent::DefragmentationEnded(Ok(())) => {
                tracing::info!(current_db_size_bytes, "finished background defragmentation");
            }
            SpaceEvent::DefragmentationEnded(Err(error)) => tracing::warn!(error, "background defragmentation failed"),
        }
    }
}

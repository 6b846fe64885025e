//! Writes that wait for room in the quota.
//!
//! Invariants:
//! - The smallest write goes first, and writes of one size keep their order.
//! - Waiting writes take a limited share of the account. Beyond it, the largest fail.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use replica::state_machine::Error as Refusal;
use replica::{AutoDefrag, Fatal, Input, Room};
use tokio::sync::oneshot;

use super::RunLoop;
use crate::error::Error;
use crate::memory::{Charge, Fraction};

const WAITING_SHARE: Fraction = Fraction(1, 4);
/// The memory of a waiting call besides its request.
const CALL_BYTES: u64 = 1024;

#[derive(Default)]
pub(super) struct WaitingWrites {
    /// By cost and arrival.
    writes: BTreeMap<(u64, u64), WaitingWrite>,
    arrived: u64,
    bytes: u64,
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

        let (status, pressure) = (&self.shared.status, self.replica.pressure());
        *status.pressure.lock() = pressure;
        self.settings.pacer.set_can_wait(pressure.leaves_disk_to_log);
        let frees_space = pressure.compacts_for_room && self.replica.config().auto_defrag != AutoDefrag::Off;
        self.settings.metrics.frees_space.set(frees_space.into());

        let revision = status.revision.load(Ordering::Relaxed);
        self.cuts.revision_times.sample(now, revision);

        let is_disk_full = status.waiting_for_space.load(Ordering::Relaxed) > 0;
        self.feed(Input::DiskFull(is_disk_full))
    }
}

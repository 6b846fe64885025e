//! The limits of one client, and what it has used of them. All its calls are admitted and charged here.
//!
//! Invariants:
//! - A request that is rejected or cancelled before its admission costs nothing.
//! - The bounds for entries, events, logins and watchers are derived from the configured limits, and apply to each
//!   member.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use proto::quoratepb::ClientLimits;
use tokio::sync::Notify;

use super::Store;
use super::demand::{Cost, Demand};
use super::storage::{Growth, Storage};
use super::throttle::{Reservation, Throttle};
use crate::error::Limit;

const ENTRIES_PER_SECOND_MIN: u64 = 10;
/// Events are cheaper than reads, because watchers share them.
const EVENT_BYTES_PER_READ_BYTE: u64 = 10;
const EVENT_BYTES_PER_SECOND_MIN: u64 = 10 << 20;
const LOGINS_PER_SECOND: u64 = 10;
const WATCHERS_MIN: u64 = 10_000;
const STORAGE_BYTES_PER_WATCHER: u64 = 1024;

#[derive(Debug, Default)]
pub struct ClientAccount {
    pub(super) writes: Arc<Throttle>,
    pub(super) reads: Arc<Throttle>,
    entries: Arc<Throttle>,
    events: Arc<Throttle>,
    logins: Arc<Throttle>,
    storage: Mutex<Storage>,
    watchers: AtomicUsize,
    /// Notified when there is consumption to share.
    used: Arc<Notify>,
}

/// What a request has turned out to cost.
#[derive(Debug, Clone, Copy, Default)]
pub struct Receipt {
    pub response_bytes: usize,
    /// It deleted a key or a lease. Its entry is free then, because their creation was charged.
    pub has_deleted: bool,
}

/// An admitted request. If it is dropped without a receipt, it costs what was expected.
#[derive(Debug)]
pub struct Charge {
    account: Arc<ClientAccount>,
    reservations: Vec<(Limit, Reservation)>,
    scanned_bytes: u64,
    growth: Growth,
    pub delayed_by: Option<Limit>,
}

/// The watchers of one stream, which count for their client until this is dropped.
#[derive(Debug)]
pub struct WatcherCount {
    account: Arc<ClientAccount>,
    count: usize,
}

impl ClientAccount {
    pub(super) fn new(used: Arc<Notify>) -> ClientAccount {
        ClientAccount {
            used,
            ..ClientAccount::default()
        }
    }

    pub(super) fn configure(&self, limits: &ClientLimits) {
        let (writes, reads) = (limits.writes_per_second, limits.read_bytes_per_second);
        let derived = |rate: u64, min: u64| if rate == 0 { 0 } else { rate.max(min) };
        self.writes.set_rate(writes);
        self.reads.set_rate(reads);
        self.entries.set_rate(derived(writes, ENTRIES_PER_SECOND_MIN));
        self.events.set_rate(derived(
            reads.saturating_mul(EVENT_BYTES_PER_READ_BYTE),
            EVENT_BYTES_PER_SECOND_MIN,
        ));
        self.logins.set_rate(if writes == 0 { 0 } else { LOGINS_PER_SECOND });
        self.storage().configure(limits);
    }

    pub(super) fn storage(&self) -> MutexGuard<'_, Storage> {
        self.storage.lock()
    }

    /// The rates that a request needs, and its amount of each. The order is fixed, so requests do not deadlock.
    fn rates(&self, cost: &Cost) -> impl Iterator<Item = (Limit, &Arc<Throttle>, u64)> {
        let all = [
            (Limit::Reads, &self.reads, cost.read_bytes),
            (Limit::Writes, &self.writes, cost.writes),
            (Limit::Entries, &self.entries, cost.entries),
            (Limit::Events, &self.events, cost.event_bytes),
            (Limit::Logins, &self.logins, cost.logins),
        ];
        all.into_iter().filter(|(_, _, amount)| *amount > 0)
    }

    /// Admits a request unless it must wait or is rejected.
    pub fn try_admit(self: &Arc<Self>, store: Store<'_>, demand: Demand<'_>) -> Option<Charge> {
        let cost = demand.cost(store);
        let reservations = self
            .rates(&cost)
            .map(|(limit, throttle, amount)| Some((limit, throttle.try_reserve(amount)?)));
        self.charge(store, &cost, reservations.collect::<Option<_>>()?).ok()
    }

    /// Admits a request. It waits up to `patience` for the read and write limits, and without a limit for the others.
    ///
    /// # Errors
    /// The limit that rejects it.
    pub async fn admit(
        self: &Arc<Self>,
        store: Store<'_>,
        demand: Demand<'_>,
        patience: Duration,
    ) -> Result<Charge, Limit> {
        let (cost, started) = (demand.cost(store), Instant::now());
        self.storage().check(store, cost.growth)?;
        let (mut reservations, mut delayed_by) = (Vec::new(), None);
        for (limit, throttle, amount) in Vec::from_iter(self.rates(&cost)) {
            let mut reservation = throttle.try_reserve(amount);
            if reservation.is_none() {
                let patience = match limit {
                    Limit::Reads | Limit::Writes => patience.saturating_sub(started.elapsed()),
                    _ => Duration::MAX,
                };
                reservation = throttle.reserve(amount, cost.request_bytes, patience).await;
                delayed_by = Some(limit);
            }
            reservations.push((limit, reservation.ok_or(limit)?));
        }
        // The keys may have changed during the wait.
        let mut charge = self.charge(store, &demand.cost(store), reservations)?;
        charge.delayed_by = delayed_by;
        Ok(charge)
    }

    fn charge(
        self: &Arc<Self>,
        store: Store<'_>,
        cost: &Cost,
        mut reservations: Vec<(Limit, Reservation)>,
    ) -> Result<Charge, Limit> {
        self.storage().reserve(store, cost.growth)?;
        // The receipt corrects reads and entries. The other amounts are final.
        reservations.retain_mut(|(limit, reservation)| {
            reservation.used = reservation.expected;
            matches!(limit, Limit::Reads | Limit::Entries)
        });
        Ok(Charge {
            account: self.clone(),
            reservations,
            scanned_bytes: cost.scanned_bytes,
            growth: cost.growth,
            delayed_by: None,
        })
    }

    pub fn count_watchers(self: &Arc<Self>, count: usize) -> WatcherCount {
        self.watchers.fetch_add(count, Ordering::Relaxed);
        WatcherCount {
            account: self.clone(),
            count,
        }
    }

    pub fn has_room_for_watcher(&self) -> bool {
        let (storage, watchers) = (self.storage().bytes_max, self.watchers.load(Ordering::Relaxed) as u64);
        storage == 0 || watchers < WATCHERS_MIN.max(storage / STORAGE_BYTES_PER_WATCHER)
    }
}

impl Charge {
    /// Replaces the expected cost with the real one. A request that failed has no receipt, and has read nothing.
    pub fn settle(mut self, receipt: Option<Receipt>) {
        let bytes = receipt.map_or(0, |receipt| receipt.response_bytes as u64 + self.scanned_bytes);
        self.account
            .reads
            .with_bucket(|bucket| bucket.take(Instant::now(), bytes));
        for (limit, reservation) in &mut self.reservations {
            if *limit == Limit::Reads || receipt.is_some_and(|receipt| receipt.has_deleted) {
                reservation.used = 0;
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.storage().release(self.growth);
        self.account.used.notify_one();
    }
}

impl WatcherCount {
    pub fn account(&self) -> &Arc<ClientAccount> {
        &self.account
    }
}

impl Drop for WatcherCount {
    fn drop(&mut self) {
        self.account.watchers.fetch_sub(self.count, Ordering::Relaxed);
    }
}

//! The queue of deliveries for one client.
//!
//! Invariants: events are accepted only while there is room. Control responses always are; the caller stops reading
//! requests while the queue is long. After an event was rejected, the driver is notified once there is room again.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::activity::Activity;
use super::delivery::{DELIVERY_BYTES, Delivery};
use crate::account::{Account, Fraction};
use crate::lease::Uptime;

/// One queue takes at most this share of the spare memory.
const QUEUE_SHARE: Fraction = Fraction(1, 4);
/// A queue with less than this accepts events, however full the account is.
const BYTES_MIN: usize = 64 << 10;
/// An unread delivery is small, but its revision is pinned or copied. A client that is behind by this many therefore
/// gets no more until it has read some.
pub(super) const LARGE_REVISIONS_MAX: usize = 4;
/// With this many deliveries in the queue, the client is behind. As in etcd, it then gets several revisions in one
/// response.
const MERGE_FROM: usize = 4;
/// The size up to which deliveries are merged.
const MERGED_BYTES_MAX: usize = 32 * 1024;

/// A callback that signals work. It must not block, and it may be called although there is none.
pub trait Notify: Send + Sync {
    fn notify(&self);
}

/// Settings of a watch stream.
#[derive(Debug, Clone)]
pub struct StreamOptions {
    /// Maximum number of queued deliveries. It exceeds the entries of one round, so that a burst leaves the watchers
    /// synced.
    pub deliveries_max: usize,
    /// Maximum size of the queued deliveries, while there is enough memory. A single delivery may exceed it.
    pub bytes_max: usize,
    /// Interval of progress notifications. Add jitter, so that not all streams send them at the same time.
    pub progress_interval: Uptime,
}

impl Default for StreamOptions {
    fn default() -> Self {
        StreamOptions {
            deliveries_max: 512,
            bytes_max: 64 << 20,
            progress_interval: Uptime::from_secs(600),
        }
    }
}

pub(super) struct Queue {
    options: StreamOptions,
    consumer: Arc<dyn Notify>,
    account: Arc<Account>,
    pub(super) activity: Arc<Activity>,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    /// The cost of the last delivery.
    last_bytes: usize,
    /// The number of unread deliveries of each large revision.
    large_revisions: BTreeMap<i64, usize>,
    /// The driver to notify once there is room again.
    blocked_driver: Option<Arc<dyn Notify>>,
}

impl Queue {
    pub(super) fn new(
        options: StreamOptions,
        consumer: Arc<dyn Notify>,
        account: Arc<Account>,
        activity: Activity,
    ) -> Self {
        Queue {
            options,
            consumer,
            account,
            activity: Arc::new(activity),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }

    fn bytes_max(&self) -> usize {
        let spare = usize::try_from(QUEUE_SHARE.of(self.account.spare())).unwrap_or(usize::MAX);
        self.options.bytes_max.min(spare.max(BYTES_MIN))
    }

    fn is_below_limits(&self, state: &QueueState) -> bool {
        state.deliveries.len() < self.options.deliveries_max
            && state.bytes < self.bytes_max()
            && state.large_revisions.len() < LARGE_REVISIONS_MAX
    }

    pub(super) fn progress_interval(&self) -> Uptime {
        self.options.progress_interval
    }

    pub(super) fn len(&self) -> usize {
        self.state().deliveries.len()
    }

    pub(super) fn pending_events(&self) -> usize {
        let events = |delivery: &Delivery| match delivery {
            Delivery::Events { events, .. } => events.len(),
            _ => 0,
        };
        self.state().deliveries.iter().map(events).sum()
    }

    /// Whether there is room for events. If not, `driver` is notified once there is.
    pub(super) fn has_room(&self, driver: &Arc<dyn Notify>) -> bool {
        let mut state = self.state();
        let room = self.is_below_limits(&state);
        if !room {
            state.blocked_driver = Some(driver.clone());
        }
        room
    }

    pub(super) fn wake_consumer(&self) {
        self.consumer.notify();
    }

    pub(super) fn retain(&self, mut keep: impl FnMut(&Delivery) -> bool) {
        let mut state = self.state();
        let mut deliveries = std::mem::take(&mut state.deliveries);
        deliveries.retain(|delivery| {
            let is_kept = keep(delivery);
            if !is_kept {
                state.forget(delivery);
            }
            is_kept
        });
        state.deliveries = deliveries;
    }

    /// Adds a control response.
    pub(super) fn push_control(&self, delivery: Delivery) {
        self.state().push(delivery);
        self.consumer.notify();
    }

    /// Adds a delivery if there is room. Otherwise returns `false` and notifies `driver` once there is.
    pub(super) fn push(&self, delivery: Delivery, driver: &Arc<dyn Notify>) -> bool {
        let mut state = self.state();
        if !self.is_below_limits(&state) {
            state.blocked_driver = Some(driver.clone());
            return false;
        }
        // The client has had nothing to read until now.
        if state.deliveries.is_empty() {
            self.activity.record();
        }
        state.push(delivery);
        drop(state);
        self.consumer.notify();
        true
    }

    /// Adds a progress notification if there is room. If the last delivery is one for the same watcher, it is updated
    /// instead.
    pub(super) fn push_progress(&self, watch_id: i64, revision: i64) -> bool {
        let mut state = self.state();
        if let Some(Delivery::Progress {
            watch_id: last,
            revision: old,
        }) = state.deliveries.back_mut()
            && *last == watch_id
        {
            *old = revision;
            return true;
        }
        if !self.is_below_limits(&state) {
            return false;
        }
        state.push(Delivery::Progress { watch_id, revision });
        drop(state);
        self.consumer.notify();
        true
    }

    pub(super) fn pop(&self) -> Option<Delivery> {
        let mut state = self.state();
        let delivery = state.deliveries.pop_front()?;
        state.forget(&delivery);
        self.activity.record();
        let half_empty =
            state.deliveries.len() <= self.options.deliveries_max / 2 && state.bytes <= self.bytes_max() / 2;
        let blocked_driver = if half_empty { state.blocked_driver.take() } else { None };
        drop(state);
        if let Some(driver) = blocked_driver {
            driver.notify();
        }
        Some(delivery)
    }
}

impl QueueState {
    /// Accounts for a delivery that has left the queue.
    fn forget(&mut self, delivery: &Delivery) {
        self.bytes -= delivery.cost();
        if let Some(revision) = delivery.large_revision()
            && let Some(count) = self.large_revisions.get_mut(&revision)
        {
            *count -= 1;
            self.large_revisions.retain(|_, count| *count > 0);
        }
    }

    fn push(&mut self, delivery: Delivery) {
        if let Some(revision) = delivery.large_revision() {
            *self.large_revisions.entry(revision).or_default() += 1;
        }

        let cost = delivery.cost();
        let may_merge = self.deliveries.len() >= MERGE_FROM && self.last_bytes + cost <= MERGED_BYTES_MAX;
        let rest = match self.deliveries.back_mut().filter(|_| may_merge) {
            Some(last) => last.append(delivery),
            None => Some(delivery),
        };
        let added = if rest.is_some() { cost } else { cost - DELIVERY_BYTES };
        self.bytes += added;
        self.last_bytes = if rest.is_some() { cost } else { self.last_bytes + added };
        self.deliveries.extend(rest);
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("options", &self.options)
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

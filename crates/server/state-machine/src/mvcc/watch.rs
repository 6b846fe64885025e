//! Watches (`etcd server/storage/mvcc/watchable_store.go`, `etcdserver/api/v3rpc/watch.go`).
//!
//! Invariants:
//! - A watcher receives its events in revision order, each once, with all events of a revision in one delivery. It
//!   never misses an event unless a compaction cancels it.
//! - Each stream has one queue, which preserves the order: "created" precedes the first event, and a progress
//!   notification with revision R means that no event ≤ R is outstanding.
//! - Queues are limited in length and size. A watcher whose queue is full becomes *unsynced*: it later reads the events
//!   it missed from the store. Slow clients therefore neither block the store nor use more memory.
//! - An event is charged to the account once, however many watchers share it. As the account fills, queues get shorter
//!   first. Then new watchers stop reading history, and watchers that were current stop last.
//! - A revision costs what it changes. A step does a bounded amount of work, so it never reads a large revision: the
//!   streams of its watchers do that together, and other watchers do not wait for them.
//! - `prev_kv` is read from the same view as the event. A compaction takes neither from a watcher that was current and
//!   has room in its queue. If the queue is full and its client keeps reading, that holds for a limited time.
//! - There are no threads or clocks: the caller runs [`WatchHub::step`] with the current time, and [`Notify`] signals
//!   that there is work.
//!
//! ```text
//! notify (each transaction)  -> synced watchers   -> queue of their stream -> WatchStream::pop
//! step (when notified)       -> the same, for transactions with many events or watchers
//!                            -> unsynced watchers -> the same, until they have caught up
//!                            -> a large revision  -> the same, unread     -> UnreadEvents::read
//! ```

mod activity;
mod catch_up;
mod delivery;
mod dispatch;
mod follow_ups;
mod large;
mod matcher;
mod piece;
mod queue;
mod unread;
mod watchers;
mod window;

use std::sync::Arc;

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::WatchCreateRequest;
use proto::mvccpb::KeyValue;

pub use catch_up::{CatchUpStatus, StepBudget};
pub use delivery::{Delivery, Event};
pub(super) use dispatch::{Backlog, notify};
pub use queue::{Notify, StreamOptions};
pub use unread::UnreadEvents;
pub use watchers::WatchStats;
pub(super) use watchers::Watchers;

use super::read::ReadView;
use super::store::Shared;
use crate::account::Account;
use crate::error::Error;
use crate::lease::Uptime;
use queue::Queue;

/// Interval of [`WatchHub::step`] if there is no other reason to call it. All work notifies the driver, so this is only
/// a safeguard.
const STEP_PERIOD: Uptime = Uptime::from_secs(1);
/// The progress notifications of many streams share a step.
const STEP_PERIOD_MIN: Uptime = Uptime::from_millis(10);

const PAGE_BYTES: usize = 4096;

/// Opens watch streams and lets unsynced watchers catch up. Cheap to clone; can be used from any thread.
#[derive(Debug)]
pub struct WatchHub<D: Disk> {
    shared: Arc<Shared<D>>,
}

impl<D: Disk> Clone for WatchHub<D> {
    fn clone(&self) -> Self {
        WatchHub {
            shared: self.shared.clone(),
        }
    }
}

impl<D: Disk> WatchHub<D> {
    pub(super) fn new(shared: Arc<Shared<D>>) -> Self {
        WatchHub { shared }
    }

    /// Sets the callback for work that should not wait for the next step.
    pub fn set_driver(&self, driver: Arc<dyn Notify>) {
        self.shared.backlog.set_driver(driver.clone());
        self.shared.watchers().set_driver(driver);
    }

    /// Lets the next step notify the consumers of all streams, so that they check their permissions again.
    pub(crate) fn wake_consumers(&self) {
        self.shared.backlog.wake_consumers();
    }

    /// While the member needs the pages that compactions free, they are not kept for watchers with full queues.
    pub fn set_needs_pages(&self, needs_pages: bool) {
        self.shared.backlog.set_needs_pages(needs_pages);
    }

    /// Opens a stream. `consumer` is notified when [`WatchStream::pop`] has a new delivery.
    pub fn open(&self, options: StreamOptions, consumer: Arc<dyn Notify>, now: Uptime) -> WatchStream<D> {
        let (id, queue) = self.shared.watchers().open(options, consumer, now);
        WatchStream {
            shared: self.shared.clone(),
            id,
            queue,
        }
    }

    /// Sends missed events to unsynced watchers, and progress notifications that are due. This reads the file, so do
    /// not call it on the thread that applies entries. Call it after [`WatchHub::time_to_step`], when the driver is
    /// notified, and again while it returns [`CatchUpStatus::More`].
    ///
    /// # Errors
    /// [`Error::Storage`]: the member must stop.
    pub fn step(&self, now: Uptime, budget: StepBudget) -> Result<CatchUpStatus, Error> {
        let mut watchers = self.shared.watchers();
        watchers.clock.set(now);
        watchers.send_progress(now);
        watchers.release_large_revisions(now);
        drop(watchers);

        let _one_at_a_time = self.shared.catching_up.lock();
        dispatch::drain(&self.shared);
        self.shared.watchers().send_follow_ups(now);
        let status = catch_up::step(&self.shared, budget)?;
        let is_copying = self.copy_large_revision();
        Ok(if self.shared.backlog.is_empty() && !is_copying {
            status
        } else {
            CatchUpStatus::More
        })
    }

    /// Reads one piece of a large revision that a slow watcher has not taken yet. Returns whether there was one.
    fn copy_large_revision(&self) -> bool {
        let Some((revision, piece)) = self.shared.watchers().large.next_to_copy() else {
            return false;
        };
        let next = revision.copy_piece(piece).then_some(piece + 1);
        self.shared.watchers().large.set_next_copied(&revision, next);
        true
    }

    /// The time until the next [`WatchHub::step`], unless the driver is notified sooner.
    pub fn time_to_step(&self, now: Uptime) -> Uptime {
        let watchers = self.shared.watchers();
        // The driver is not notified when events are freed.
        let period = match watchers.next_progress() {
            _ if watchers.waiting.is_some() => STEP_PERIOD_MIN,
            Some(due) => due.saturating_sub(now).clamp(STEP_PERIOD_MIN, STEP_PERIOD),
            None => STEP_PERIOD,
        };
        let follow_up = watchers.follow_ups.due_at();
        follow_up.map_or(period, |due| due.saturating_sub(now).min(period))
    }

    /// Sets the account for the events of streams that are opened from now on.
    pub(crate) fn set_account(&self, account: Arc<Account>) {
        self.shared.watchers().account = account;
    }

    pub fn stats(&self) -> WatchStats {
        self.shared.watchers().stats()
    }

    pub fn has_watchers(&self) -> bool {
        self.shared.watchers().has_watchers()
    }

    pub fn pending_events(&self) -> usize {
        self.shared.watchers().pending_events()
    }
}

/// A watch stream of a client. Dropping it cancels all its watchers.
#[derive(Debug)]
pub struct WatchStream<D: Disk> {
    shared: Arc<Shared<D>>,
    id: u64,
    queue: Arc<Queue>,
}

impl<D: Disk> WatchStream<D> {
    /// Adds a watcher. The response is queued: [`Delivery::Created`] or [`Delivery::Refused`].
    pub fn create(&self, request: &WatchCreateRequest) {
        // The revision is read under the lock, so that no later one has been dispatched.
        let mut watchers = self.shared.watchers();
        watchers.create(self.id, request, self.revision());
    }

    /// Rejects a watcher on behalf of the caller, for example if permissions are missing. Clients see `reason`.
    pub fn refuse(&self, reason: String) {
        self.shared.watchers().refuse(self.id, reason, self.revision());
    }

    /// Cancels a watcher. The response [`Delivery::Canceled`] is queued, unless the watcher does not exist.
    pub fn cancel(&self, watch_id: i64) {
        self.shared
            .watchers()
            .cancel(self.id, watch_id, String::new(), self.revision());
    }

    /// Cancels the watchers for whose key and range end `denial` returns a reason, and drops their queued events.
    pub fn revoke(&self, denial: impl Fn(&[u8], &[u8]) -> Option<String>) {
        self.shared.watchers().revoke(self.id, denial, self.revision());
    }

    /// The number of watchers.
    pub fn watchers(&self) -> usize {
        self.shared.watchers().count(self.id)
    }

    fn revision(&self) -> i64 {
        self.shared.with(|state| state.current)
    }

    /// Requests a progress notification for the whole stream. It is only sent if every watcher is synced; otherwise the
    /// client must retry. For a short time, watchers with `progress_notify` get later revisions too.
    pub fn request_progress(&self, now: Uptime) {
        let mut watchers = self.shared.watchers();
        let revision = self.revision();
        watchers.request_progress(self.id, revision);
        watchers.request_follow_ups(self.id, revision, now);
    }

    /// Returns the next delivery to send.
    pub fn pop(&self) -> Option<Delivery> {
        self.queue.pop()
    }

    /// The number of queued deliveries. Stop reading requests while it is large: responses to them are queued without a
    /// limit.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }
}

impl<D: Disk> Drop for WatchStream<D> {
    fn drop(&mut self) {
        self.shared.watchers().close(self.id);
    }
}

/// The previous version of a key; `None` if it did not exist or was compacted.
fn previous_of<D: Disk>(view: &ReadView<D>, key: &[u8], revision: i64) -> Result<Option<KeyValue>, Error> {
    if mutant::planted(Bug::ReturnCurrentKvAsPrevious) {
        return Ok(view.get(key)?.map(copy_of));
    }
    if revision - 1 < view.compact_revision() {
        Ok(None)
    } else {
        // A large value is most of its page.
        let own = |kv: KeyValue| if kv.value.len() < PAGE_BYTES { copy_of(kv) } else { kv };
        Ok(view.get_at(key, revision - 1)?.map(own))
    }
}

/// Copies key and value, so that a queued event does not keep a page of the file in memory.
fn copy_of(kv: KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&kv.key),
        value: Bytes::copy_from_slice(&kv.value),
        ..kv
    }
}

#[cfg(test)]
mod tests;

//! Passes the changes of transactions to synced watchers.
//!
//! Invariants:
//! - The writer does a bounded amount of work and never waits for the watchers' lock. It leaves other transactions in a
//!   backlog, which the driver dispatches in order.
//! - The driver holds the lock for bounded work, too. If a transaction needs more, its watchers become unsynced. That
//!   takes time in proportion to the sum of events and watchers, not to their product.
//! - The longer the backlog is, the less work a transaction gets, so the driver keeps up with the writer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use disk::Disk;
use parking_lot::Mutex;
use proto::mvccpb::KeyValue;

use super::super::cost;
use super::super::read::ReadView;
use super::super::store::Shared;
use super::super::write::Changes;
use super::delivery::{Event, has_previous};
use super::matcher::WatcherId;
use super::queue::Notify;
use super::watchers::{Due, Watchers};
use super::window::REVISION_BYTES_MAX;
use super::{WatchHub, WatchStream, previous_of};
use crate::lease::Uptime;
use crate::txn::Budget;

/// The changes and matches of one transaction that the writer handles itself.
const WRITER_WORK: usize = 256;
/// The same for the driver, while it holds the lock once.
const DRIVER_WORK: usize = 16_384;
/// Reading a previous value costs as much as this many matches, besides its size.
const PREVIOUS_WORK: usize = 4;

/// A transaction that needs more previous values from the disk is left to the catch-up, which reads them together.
const UNCACHED_READS_MAX: usize = 16;

/// What the writer has left to the driver.
pub(crate) struct Backlog<D: Disk> {
    queue: Mutex<Queue<D>>,
    wakes_consumers: AtomicBool,
    /// The users whose consumers are woken, even if the others are not.
    changed_users: Mutex<BTreeSet<String>>,
    /// See [`super::WatchHub::set_needs_pages`].
    needs_pages: AtomicBool,
    driver: Mutex<Option<Arc<dyn Notify>>>,
}

struct Queue<D: Disk> {
    sealed: Vec<Batch<D>>,
    /// The transactions after those. They get no view yet, because each view makes the next write copy index nodes.
    open: Vec<Changes>,
    /// The compactions that were accepted while watchers were behind, oldest first.
    overtaking: VecDeque<Overtaking<D>>,
}

#[derive(Clone)]
pub(super) struct Overtaking<D: Disk> {
    pub revision: i64,
    /// The store just before the compaction.
    pub view: ReadView<D>,
    /// The time of the first step after the compaction.
    pub since: Option<Uptime>,
    /// The size of the file at the compaction.
    pub file_bytes: u64,
}

struct Batch<D: Disk> {
    transactions: Vec<Changes>,
    /// Contains the transactions and the values that they have replaced.
    view: ReadView<D>,
}

impl<D: Disk> Backlog<D> {
    pub(super) fn set_driver(&self, driver: Arc<dyn Notify>) {
        *self.driver.lock() = Some(driver);
    }

    pub(super) fn wake_consumers(&self) {
        self.wakes_consumers.store(true, Ordering::Release);
        self.notify_driver();
    }

    pub(super) fn set_needs_pages(&self, needs_pages: bool) {
        if !self.needs_pages.swap(needs_pages, Ordering::Relaxed) && needs_pages {
            self.notify_driver();
        }
    }

    pub(super) fn needs_pages(&self) -> bool {
        self.needs_pages.load(Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self) -> bool {
        let queue = self.queue.lock();
        queue.sealed.is_empty() && queue.open.is_empty()
    }

    pub(crate) fn clear(&self) {
        let mut queue = self.queue.lock();
        queue.sealed.clear();
        queue.open.clear();
        queue.overtaking.clear();
    }

    /// Accepts a compaction, and keeps what it removes for the watchers that it overtakes.
    pub(crate) fn compact(&self, shared: &Shared<D>, revision: i64) {
        self.seal(shared);
        let is_behind = |watchers: &Watchers| {
            watchers.current < revision || watchers.unsynced.first().is_some_and(|(next, _)| *next <= revision)
        };
        let overtakes = shared.watchers.try_lock().is_none_or(|watchers| is_behind(&watchers));

        // The lock makes both changes at once, so the driver never sees the compaction without the earlier view.
        let mut queue = self.queue.lock();
        if overtakes {
            let view = ReadView::new(shared);
            queue.overtaking.push_back(Overtaking {
                revision,
                view,
                since: None,
                file_bytes: shared.with(|state| state.backend.size()),
            });
            self.notify_driver();
        }
        shared.with_mut(|state| state.compacted = revision);
    }

    /// The current view, and the oldest compactions in it that may have overtaken watchers, up to this many.
    pub(super) fn views(&self, shared: &Shared<D>, now: Uptime, limit: usize) -> (ReadView<D>, Vec<Overtaking<D>>) {
        let mut queue = self.queue.lock();
        let oldest = queue.overtaking.iter_mut().take(limit).map(|compaction| {
            compaction.since.get_or_insert(now);
            compaction.clone()
        });
        (ReadView::new(shared), oldest.collect())
    }

    /// No watcher needs the view before this compaction any longer.
    pub(super) fn forget_compaction(&self, revision: i64) {
        let forgotten = self
            .queue
            .lock()
            .overtaking
            .pop_front_if(|oldest| oldest.revision == revision);
        drop(forgotten);
    }

    /// Protects the waiting transactions from compactions that are accepted later.
    fn seal(&self, shared: &Shared<D>) {
        let mut queue = self.queue.lock();
        if !queue.open.is_empty() {
            let batch = Batch {
                transactions: std::mem::take(&mut queue.open),
                view: ReadView::new(shared),
            };
            queue.sealed.push(batch);
        }
    }

    fn push(&self, changes: Changes) {
        self.queue.lock().open.push(changes);
        self.notify_driver();
    }

    fn notify_driver(&self) {
        if let Some(driver) = &*self.driver.lock() {
            driver.notify();
        }
    }
}

impl<D: Disk> WatchHub<D> {
    /// Like [`WatchHub::wake_consumers`], for the streams of these users.
    pub(crate) fn wake_consumers_of(&self, users: Vec<String>) {
        if !users.is_empty() {
            self.shared.backlog.changed_users.lock().extend(users);
            self.shared.backlog.notify_driver();
        }
    }
}

impl<D: Disk> WatchStream<D> {
    /// From now on, the consumer is also notified if this user may have lost access. Check the permissions afterwards,
    /// because an earlier change has not notified it.
    pub fn set_user(&self, user: &str) {
        self.shared.watchers().set_user(self.id, user.into());
    }
}

/// Called by the writer after the store's revision has been updated.
pub(crate) fn notify<D: Disk>(shared: &Shared<D>, changes: Changes) {
    let mut view = None;
    if let Some(mut watchers) = shared.watchers.try_lock()
        && !watchers.is_paused
        && watchers.current + 1 == changes.revision
    {
        let previous = |key: &Bytes| {
            let view = view.get_or_insert_with(|| ReadView::new(shared));
            disk::without_waiting(|| previous_of(view, key, changes.revision))?.ok()
        };
        if try_deliver(&mut watchers, &changes, WRITER_WORK, previous) {
            return;
        }
    }
    shared.backlog.push(changes);
}

/// Dispatches the transactions that are in the backlog now.
pub(super) fn drain<D: Disk>(shared: &Shared<D>) {
    if shared.backlog.wakes_consumers.swap(false, Ordering::Acquire) {
        shared.watchers().wake_consumers();
    }
    let changed_users = std::mem::take(&mut *shared.backlog.changed_users.lock());
    for user in changed_users {
        shared.watchers().wake_consumers_of(user.into());
    }

    shared.backlog.seal(shared);
    let batches = std::mem::take(&mut shared.backlog.queue.lock().sealed);
    for Batch { transactions, view } in batches {
        let work = DRIVER_WORK / transactions.len();
        for changes in transactions {
            if deliver_from_disk(shared, &view, &changes, work) {
                continue;
            }
            if changes.is_complete {
                unsync_by_changes(shared, &changes);
            } else {
                unsync_by_index(shared, &view, changes.revision);
            }
        }
    }
}

/// Like [`try_deliver`]. Reads previous values that are not cached without the lock, which connections need too.
fn deliver_from_disk<D: Disk>(shared: &Shared<D>, view: &ReadView<D>, changes: &Changes, work: usize) -> bool {
    let mut loaded: BTreeMap<Bytes, Option<KeyValue>> = BTreeMap::new();
    while loaded.len() <= UNCACHED_READS_MAX {
        let mut missing = None;
        let previous = |key: &Bytes| {
            let read = || disk::without_waiting(|| previous_of(view, key, changes.revision))?.ok();
            let previous = loaded.get(key).cloned().or_else(read);
            missing = previous.is_none().then(|| key.clone());
            previous
        };
        if try_deliver(&mut shared.watchers(), changes, work, previous) {
            return true;
        }

        let Some(key) = missing else { break };
        let Ok(previous) = previous_of(view, &key, changes.revision) else {
            break;
        };
        loaded.insert(key, previous);
    }
    false
}

/// Delivers a transaction, or returns `false` and changes nothing.
fn try_deliver(
    watchers: &mut Watchers,
    changes: &Changes,
    work: usize,
    previous: impl FnMut(&Bytes) -> Option<Option<KeyValue>>,
) -> bool {
    let revision = changes.revision;
    // A snapshot may have overtaken the transaction.
    if watchers.current < revision && !watchers.synced.is_empty() {
        let Some(due) = match_events(watchers, changes, Budget::new(work), previous) else {
            return false;
        };
        for (id, events) in due {
            if !watchers.deliver(id, revision, Due::Read(events)) {
                watchers.mark_unsynced(id, revision);
            }
        }
    }
    watchers.dispatched(revision);
    true
}

/// The events for each watcher. `None` if the budget or the memory ends, or if a previous value cannot be read: the
/// watchers then read it again when they catch up, where an error can be returned.
fn match_events(
    watchers: &Watchers,
    changes: &Changes,
    mut budget: Budget,
    mut previous: impl FnMut(&Bytes) -> Option<Option<KeyValue>>,
) -> Option<BTreeMap<WatcherId, Vec<Arc<Event>>>> {
    let (mut due, mut matching) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    if !changes.is_complete {
        return None;
    }
    let mut previous_bytes = 0;
    budget.spend(changes.changes.len());
    for change in &changes.changes {
        let mut needs_previous = false;
        watchers.synced.visit(&change.kv.key, |id| {
            if let Some(watcher) = watchers.watcher(id)
                && watcher.wants(changes.revision, change.deleted)
            {
                matching.push(id);
                needs_previous |= watcher.prev_kv;
            }
            budget.spend(1);
            until_spent(&budget)
        });
        if budget.is_spent() {
            return None;
        }
        if matching.is_empty() {
            continue;
        }

        let reads_previous = needs_previous && has_previous(&change.kv, change.deleted);
        let previous = if reads_previous {
            previous(&change.kv.key)?
        } else {
            None
        };
        let event = Event::new(change.kv.clone(), change.deleted, previous, &watchers.account);
        if reads_previous {
            budget.spend(cost::work(PREVIOUS_WORK, event.cost() as u64));
            previous_bytes += event.cost();
            if previous_bytes > REVISION_BYTES_MAX {
                return None;
            }
        }
        for id in matching.drain(..) {
            due.entry(id).or_default().push(event.clone());
        }
    }
    Some(due)
}

/// Marks the watchers of all changed keys as unsynced. Watchers that are created meanwhile are synced only if they
/// start after this transaction.
fn unsync_by_changes<D: Disk>(shared: &Shared<D>, changes: &Changes) {
    let (mut rest, mut matching) = (changes.changes.as_slice(), Vec::new());
    while !rest.is_empty() {
        let (mut watchers, mut budget) = (shared.watchers(), Budget::new(DRIVER_WORK));
        if watchers.current >= changes.revision {
            return;
        }
        while !budget.is_spent()
            && let [change, later @ ..] = rest
        {
            watchers.synced.visit(&change.kv.key, |id| {
                matching.push(id);
                budget.spend(1);
                until_spent(&budget)
            });
            if !budget.is_spent() {
                rest = later;
            }
            budget.spend(1);
            for id in matching.drain(..) {
                watchers.mark_unsynced(id, changes.revision);
            }
        }
    }
    shared.watchers().dispatched(changes.revision);
}

/// The same for a transaction that has not kept its changes. The index shows which ranges it has changed.
fn unsync_by_index<D: Disk>(shared: &Shared<D>, view: &ReadView<D>, revision: i64) {
    let mut affected = shared.watchers().due_at(revision);
    affected.retain(|(_, keys)| view.index.may_have_changed(keys.range(), revision));

    let mut watchers = shared.watchers();
    for (id, _) in affected {
        // Meanwhile a snapshot may have overtaken the transaction, or a new watcher may have taken the id.
        if watchers.current < revision && watchers.watcher(id).is_some_and(|watcher| watcher.is_due_at(revision)) {
            watchers.mark_unsynced(id, revision);
        }
    }
    watchers.dispatched(revision);
}

fn until_spent(budget: &Budget) -> ControlFlow<()> {
    if budget.is_spent() {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

impl<D: Disk> Default for Backlog<D> {
    fn default() -> Self {
        Backlog {
            queue: Mutex::new(Queue {
                sealed: Vec::new(),
                open: Vec::new(),
                overtaking: VecDeque::new(),
            }),
            wakes_consumers: AtomicBool::new(false),
            changed_users: Mutex::default(),
            needs_pages: AtomicBool::new(false),
            driver: Mutex::default(),
        }
    }
}

impl<D: Disk> std::fmt::Debug for Backlog<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backlog").finish_non_exhaustive()
    }
}

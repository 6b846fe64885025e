//! Lets unsynced watchers catch up.
//!
//! Invariants:
//! - Each step reads one window of revisions for all watchers that need it, without blocking the store.
//! - If a window reaches the last dispatched revision, dispatching pauses until it is delivered. Watchers can therefore
//!   catch up with a busy store.
//! - Windows start at different watchers in turn, so a watcher that is far behind does not delay the others.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use disk::Disk;

use super::super::read::{KvReader, ReadView};
use super::super::store::Shared;
use super::dispatch::Overtaking;
use super::matcher::WatcherId;
use super::unread::UnreadEvents;
use super::watchers::{Due, Watcher, Watchers};
use super::window::Window;
use crate::error::Error;

/// The events that one step delivers to all its watchers together, so that the backlog does not wait long.
const STEP_EVENTS_MAX: usize = 1 << 20;
/// A larger window is still delivered this many times, because reading it again would cost more.
const DELIVERIES_MIN: usize = 16;

/// Limits of one step.
#[derive(Debug, Clone, Copy)]
pub struct StepBudget {
    /// Number of watchers that catch up together.
    pub watchers_max: usize,
    /// Number of revisions in one window, and therefore in one delivery.
    pub revisions_max: usize,
    /// Size of the records in one window, while there is enough memory.
    pub bytes_max: usize,
}

impl Default for StepBudget {
    /// etcd's limits; etcd has none for the size.
    fn default() -> Self {
        StepBudget {
            watchers_max: 512,
            revisions_max: 1000,
            bytes_max: 2 << 20,
        }
    }
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CatchUpStatus {
    /// All watchers are synced.
    Done,
    /// There is more to read: call the next step immediately.
    More,
    /// The queues of all unsynced watchers are full, or the memory is: wait for the next step.
    Blocked,
}

/// A copy of the watchers that catch up in one step.
type Group = Vec<(WatcherId, Watcher)>;

pub(super) fn step<D: Disk>(shared: &Arc<Shared<D>>, budget: StepBudget) -> Result<CatchUpStatus, Error> {
    let (group, revisions, view) = {
        let mut watchers = shared.watchers();
        let (view, overtaking) = shared.backlog.views(shared);
        if let Some(compaction) = overtaking {
            drop(watchers);
            return step_before_compaction(shared, &compaction, budget).map(|()| CatchUpStatus::More);
        }

        watchers.cancel_compacted(view.compact_revision());
        let Some(from) = next_window_start(&mut watchers, view.compact_revision()) else {
            return Ok(if watchers.unsynced.is_empty() {
                CatchUpStatus::Done
            } else {
                CatchUpStatus::Blocked
            });
        };
        watchers.is_paused = watchers.current - from < budget.revisions_max as i64;
        (choose(&watchers, from, budget), from..=watchers.current, view)
    };

    let result = read_and_deliver(shared, &view, &group, revisions, budget);
    let mut watchers = shared.watchers();
    watchers.is_paused = false;
    result?;
    Ok(if watchers.unsynced.is_empty() {
        CatchUpStatus::Done
    } else {
        CatchUpStatus::More
    })
}

/// Delivers one window from the view before a compaction. Watchers that were current and have room are not slow, so the
/// compaction must neither cancel them nor take their previous values.
fn step_before_compaction<D: Disk>(
    shared: &Arc<Shared<D>>,
    Overtaking { revision, view }: &Overtaking<D>,
    budget: StepBudget,
) -> Result<(), Error> {
    let watchers = shared.watchers();
    // The transactions up to the compaction are still in the backlog, so their watchers are not known yet.
    if watchers.current < *revision {
        return Ok(());
    }

    let overtaken = watchers.unsynced.range((view.compact_revision(), (0, i64::MIN))..);
    let group: Group = overtaken
        .take_while(|(next, _)| next <= revision)
        .filter_map(|(_, id)| Some((*id, watchers.watcher(*id)?)))
        .filter(|(id, watcher)| watcher.was_synced && watchers.has_room(id.0))
        .map(|(id, watcher)| (id, watcher.clone()))
        .take(budget.watchers_max)
        .collect();
    drop(watchers);

    let Some((_, first)) = group.first() else {
        shared.backlog.forget_compaction(*revision);
        return Ok(());
    };
    read_and_deliver(shared, view, &group, first.next..=*revision, budget)
}

/// Reads one window and delivers it to the group. If the events of the first revision do not fit in memory, their
/// watchers get them unread.
fn read_and_deliver<D: Disk>(
    shared: &Arc<Shared<D>>,
    view: &ReadView<D>,
    group: &[(WatcherId, Watcher)],
    revisions: RangeInclusive<i64>,
    budget: StepBudget,
) -> Result<(), Error> {
    let (account, from) = (shared.watchers().account.clone(), *revisions.start());
    if let Some(window) = Window::read(view, group, revisions, budget, &account)? {
        deliver(shared, group, &window);
        return Ok(());
    }

    // The first revision is too large for the whole group, but some watchers may need less. So retry with
    // those that need the same events as the first watcher. The others get their turn in the next steps.
    let Some((_, first)) = group.first() else { return Ok(()) };
    let is_alike = |other: &Watcher| (other.next, &other.keys, other.prev_kv) == (from, &first.keys, first.prev_kv);
    let alike: Group = group.iter().filter(|(_, other)| is_alike(other)).cloned().collect();
    if alike.len() < group.len() {
        return read_and_deliver(shared, view, &alike, from..=from, budget);
    }

    let mut watchers = shared.watchers();
    let source = watchers.pins.pin(view.clone(), KvReader::new(shared.clone()), account);
    let current = watchers.current;
    for (id, before) in group {
        let events = Box::new(UnreadEvents::new(source.clone(), before.clone()));
        if !has_changed(&watchers, *id, before) && watchers.deliver(*id, current, Due::Unread(events)) {
            watchers.advance(*id, from + 1);
        }
    }
    Ok(())
}

/// The lock is not held during a read, so a watcher may have moved on, or its id may belong to a new one.
fn has_changed(watchers: &Watchers, id: WatcherId, before: &Watcher) -> bool {
    watchers
        .watcher(id)
        .is_none_or(|now| now.serial != before.serial || now.next != before.next)
}

/// The first revision of the next window: the one needed by the next watcher with room in its queue.
fn next_window_start(watchers: &mut Watchers, compacted: i64) -> Option<i64> {
    let (is_full, is_exhausted) = (!watchers.account.has_room(0), watchers.account.is_exhausted());
    let (mut room, mut waits_for_memory) = (BTreeMap::new(), false);
    let mut free = |(next, id): &&(i64, WatcherId)| {
        // Watchers below the compacted revision are still waiting for room in their queue to be cancelled.
        let is_ready = *next >= compacted && *room.entry(id.0).or_insert_with(|| watchers.has_room(id.0));
        let lacks_memory =
            is_exhausted || (is_full && !watchers.watcher(*id).is_some_and(|watcher| watcher.was_synced));
        waits_for_memory |= is_ready && lacks_memory;
        is_ready && !lacks_memory
    };

    let after = (Bound::Excluded(watchers.last_start), Bound::Unbounded);
    let found = watchers
        .unsynced
        .range(after)
        .find(&mut free)
        .or_else(|| watchers.unsynced.iter().find(&mut free));
    watchers.waiting = waits_for_memory.then(|| watchers.account.wait());
    watchers.last_start = *found?;
    Some(watchers.last_start.0)
}

/// Selects the watchers with room whose next revision is `from` or follows closest.
fn choose(watchers: &Watchers, from: i64, budget: StepBudget) -> Group {
    let mut room = BTreeMap::new();
    let ids = watchers.unsynced.range((from, (0, i64::MIN))..).map(|(_, id)| *id);
    ids.filter(|id| *room.entry(id.0).or_insert_with(|| watchers.has_room(id.0)))
        .filter_map(|id| Some((id, watchers.watcher(id)?.clone())))
        .take(budget.watchers_max)
        .collect()
}

/// Delivers a window to its watchers, except to those that have changed since or have no room.
fn deliver<D: Disk>(shared: &Shared<D>, group: &[(WatcherId, Watcher)], window: &Window) {
    let mut events_left = STEP_EVENTS_MAX.max(DELIVERIES_MIN * window.len());
    let mut full_stream = None;
    for (id, before) in group {
        if events_left == 0 || full_stream == Some(id.0) {
            continue;
        }

        let (events, visited) = window.events_for(before);
        events_left = events_left.saturating_sub(visited);
        let mut watchers = shared.watchers();
        let current = watchers.current;
        // Watchers beyond this window do not need it, unless there is nothing left for them to read.
        let is_beyond = before.next > window.end && before.next <= current;
        if is_beyond || has_changed(&watchers, *id, before) {
            continue;
        }

        if events.is_empty() || watchers.deliver(*id, current, Due::Read(events)) {
            watchers.advance(*id, before.next.max(window.end + 1));
        } else {
            full_stream = Some(id.0);
        }
    }
}

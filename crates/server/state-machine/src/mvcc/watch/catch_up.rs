//! Lets unsynced watchers catch up.
//!
//! Invariants:
//! - Each step reads one window of revisions for all watchers that need it, without blocking the store.
//! - A large revision is not read here. Its watchers get it unread, and the others pass it.
//! - If a window reaches the last dispatched revision, dispatching pauses until it is delivered. Watchers can therefore
//!   catch up with a busy store.
//! - Windows start at different watchers in turn, so a watcher that is far behind does not delay the others.
//! - A watcher that was current continues in the view before a compaction that has overtaken it. If its queue is full,
//!   the view is kept while its client reads, for at most [`PINNED_TIME_MAX`], unless memory or pages are short.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use disk::Disk;

use super::super::read::ReadView;
use super::super::store::Shared;
use super::dispatch::Overtaking;
use super::large::PINNED_TIME_MAX;
use super::matcher::WatcherId;
use super::unread::UnreadEvents;
use super::watchers::{Due, Watcher, Watchers};
use super::window::Window;
use crate::error::Error;

/// The events that one step delivers to all its watchers together, so that the backlog does not wait long.
const STEP_EVENTS_MAX: usize = 1 << 20;
/// The most views before compactions that are kept for watchers with full queues.
const OVERTAKING_MAX: usize = 16;
/// While such a view pins its pages, the file may grow by half, or by this much. A volume can be smaller than the quota.
const GROWTH_BYTES_MIN: u64 = 64 << 20;

/// Limits of one step.
#[derive(Debug, Clone, Copy)]
pub struct StepBudget {
    /// Number of watchers that catch up together.
    pub watchers_max: usize,
    /// Number of revisions in one window, and therefore in one delivery.
    pub revisions_max: usize,
    /// Size of the records in one window, while there is enough memory.
    pub bytes_max: usize,
    /// Number of records that are read of one revision. One that needs more is large.
    pub records_max: usize,
    /// Size of the pieces in which watchers read a large revision.
    pub piece_bytes: usize,
}

impl Default for StepBudget {
    /// etcd's limits; etcd has none for sizes.
    fn default() -> Self {
        StepBudget {
            watchers_max: 512,
            revisions_max: 1000,
            bytes_max: 2 << 20,
            records_max: 1024,
            piece_bytes: 128 << 10,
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
        let (view, overtaking) = shared.backlog.views(shared, watchers.clock.now(), OVERTAKING_MAX + 1);
        let has_grown = |Overtaking { file_bytes, .. }: &Overtaking<D>| {
            shared.with(|state| state.backend.size()) > file_bytes + GROWTH_BYTES_MIN.max(file_bytes / 2)
        };
        let needs_pages = shared.backlog.needs_pages() || overtaking.first().is_some_and(has_grown);
        match plan_overtaken(&watchers, &overtaking, needs_pages, budget) {
            Overtaken::Waiting => {}
            Overtaken::Undispatched => return Ok(CatchUpStatus::More),
            Overtaken::Finished(revision) => {
                drop(watchers);
                shared.backlog.forget_compaction(revision);
                return Ok(CatchUpStatus::More);
            }
            Overtaken::Ready(compaction, group) => {
                drop(watchers);
                let revisions = group[0].1.next..=compaction.revision;
                read_and_deliver(shared, &compaction.view, &group, revisions, budget)?;
                return Ok(CatchUpStatus::More);
            }
        }

        // These watchers continue in the views before the compactions, even if their queues have room by now.
        let is_spared = |watcher: &Watcher| overtaking.iter().any(|compaction| is_overtaken(watcher, compaction));
        watchers.cancel_compacted(view.compact_revision(), is_spared);
        let Some(from) = next_window_start(&mut watchers, view.compact_revision(), is_spared) else {
            return Ok(if watchers.unsynced.is_empty() {
                CatchUpStatus::Done
            } else {
                CatchUpStatus::Blocked
            });
        };
        watchers.is_paused = watchers.current - from < budget.revisions_max as i64;
        (
            choose(&watchers, from, is_spared, budget),
            from..=watchers.current,
            view,
        )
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

/// What a step does for the watchers that compactions have overtaken.
enum Overtaken<'a, D: Disk> {
    /// There are none, or their clients are still reading earlier events. The step serves the other watchers.
    Waiting,
    /// The transactions up to a compaction are still in the backlog, so their watchers are not known yet.
    Undispatched,
    /// These watchers get a window from the view before this compaction. There is at least one.
    Ready(&'a Overtaking<D>, Group),
    /// The view before the oldest compaction, at this revision, is no longer kept.
    Finished(i64),
}

/// A watcher that was current is not slow if it has room, or if its client keeps reading. A compaction must neither
/// cancel it nor take its previous values.
fn plan_overtaken<'a, D: Disk>(
    watchers: &Watchers,
    compactions: &'a [Overtaking<D>],
    needs_pages: bool,
    budget: StepBudget,
) -> Overtaken<'a, D> {
    // A view pins pages of the file, and index nodes in memory.
    let has_memory = watchers.account.has_room(0) && !watchers.account.is_short();
    let may_wait = has_memory && !needs_pages && compactions.len() <= OVERTAKING_MAX;

    let mut from = compactions.first().map_or(0, |oldest| oldest.view.compact_revision());
    for (position, compaction) in compactions.iter().enumerate() {
        if watchers.current < compaction.revision {
            return Overtaken::Undispatched;
        }
        let overtaken = || {
            let behind = watchers.unsynced.range((from, (0, i64::MIN))..);
            behind
                .take_while(|(next, _)| *next <= compaction.revision)
                .filter_map(|(_, id)| Some((*id, watchers.watcher(*id)?)))
                .filter(|(_, watcher)| watcher.was_synced)
        };
        let ready = overtaken().filter(|(id, _)| watchers.has_room(id.0));
        let group: Group = ready
            .map(|(id, watcher)| (id, watcher.clone()))
            .take(budget.watchers_max)
            .collect();
        if !group.is_empty() {
            return Overtaken::Ready(compaction, group);
        }

        // The watchers that wait for the oldest view need the later ones next.
        let is_reading = |(id, _): (WatcherId, _)| watchers.activity(id.0).is_some_and(|client| client.is_recent());
        let is_overdue = |since| watchers.clock.now() >= since + PINNED_TIME_MAX;
        let is_awaited = || may_wait && !compaction.since.is_some_and(is_overdue) && overtaken().any(is_reading);
        if position == 0 && !is_awaited() {
            return Overtaken::Finished(compaction.revision);
        }
        from = compaction.revision + 1;
    }
    Overtaken::Waiting
}

fn is_overtaken<D: Disk>(watcher: &Watcher, compaction: &Overtaking<D>) -> bool {
    watcher.was_synced && (compaction.view.compact_revision()..=compaction.revision).contains(&watcher.next)
}

/// Reads one window and delivers it to the group, unless its first revision is large.
fn read_and_deliver<D: Disk>(
    shared: &Arc<Shared<D>>,
    view: &ReadView<D>,
    group: &[(WatcherId, Watcher)],
    revisions: RangeInclusive<i64>,
    budget: StepBudget,
) -> Result<(), Error> {
    let from = *revisions.start();
    let watchers = shared.watchers();
    let (account, is_large) = (watchers.account.clone(), watchers.large.contains(from));
    drop(watchers);

    if !is_large && let Some(window) = Window::read(view, group, revisions, budget, &account)? {
        deliver(shared, group, &window);
    } else {
        deliver_unread(shared, view, group, from, budget);
    }
    Ok(())
}

/// Moves the watchers that have reached a large revision past it. The others get their turn in the next steps.
fn deliver_unread<D: Disk>(
    shared: &Arc<Shared<D>>,
    view: &ReadView<D>,
    group: &[(WatcherId, Watcher)],
    revision: i64,
    budget: StepBudget,
) {
    let view = Arc::new(view.clone());
    for (id, before) in group.iter().filter(|(_, watcher)| watcher.next == revision) {
        let is_affected = view.index.may_have_changed(before.keys.range(), revision);
        let mut watchers = shared.watchers();
        if has_changed(&watchers, *id, before) {
            continue;
        }

        if is_affected && let Some(activity) = watchers.activity(id.0).cloned() {
            let (current, account) = (watchers.current, watchers.account.clone());
            let large = watchers
                .large
                .share(before, &view, shared, budget.piece_bytes, &account);
            let events = Box::new(UnreadEvents::new(large, before.clone(), activity));
            if !watchers.deliver(*id, current, Due::Unread(events)) {
                continue;
            }
        }
        watchers.advance(*id, revision + 1);
    }
}

/// The lock is not held during a read, so a watcher may have moved on, or its id may belong to a new one.
fn has_changed(watchers: &Watchers, id: WatcherId, before: &Watcher) -> bool {
    watchers
        .watcher(id)
        .is_none_or(|now| now.serial != before.serial || now.next != before.next)
}

/// The first revision of the next window: the one needed by the next watcher with room in its queue.
fn next_window_start(watchers: &mut Watchers, compacted: i64, is_spared: impl Fn(&Watcher) -> bool) -> Option<i64> {
    let (is_full, is_exhausted) = (!watchers.account.has_room(0), watchers.account.is_exhausted());
    let (mut room, mut waits_for_memory) = (BTreeMap::new(), false);
    let mut free = |(next, id): &&(i64, WatcherId)| {
        // Watchers below the compacted revision are still waiting for room in their queue to be cancelled.
        let is_ready = *next >= compacted
            && !watchers.watcher(*id).is_some_and(&is_spared)
            && *room.entry(id.0).or_insert_with(|| watchers.has_room(id.0));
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
fn choose(watchers: &Watchers, from: i64, is_spared: impl Fn(&Watcher) -> bool, budget: StepBudget) -> Group {
    let mut room = BTreeMap::new();
    let ids = watchers.unsynced.range((from, (0, i64::MIN))..).map(|(_, id)| *id);
    ids.filter(|id| *room.entry(id.0).or_insert_with(|| watchers.has_room(id.0)))
        .filter_map(|id| Some((id, watchers.watcher(id)?.clone())))
        .filter(|(_, watcher)| !is_spared(watcher))
        .take(budget.watchers_max)
        .collect()
}

/// Delivers a window to its watchers, except to those that have changed since or have no room.
fn deliver<D: Disk>(shared: &Shared<D>, group: &[(WatcherId, Watcher)], window: &Window) {
    let mut events_left = STEP_EVENTS_MAX;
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

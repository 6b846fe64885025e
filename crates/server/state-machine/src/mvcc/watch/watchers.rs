//! All streams and their watchers.
//!
//! Invariants:
//! - A watcher is either in `synced`, if all its events up to `current` are in its queue, or in `unsynced`, sorted by
//!   the next revision it needs.
//! - `current` is the revision of the last transaction that was dispatched. The store may be ahead of it, but clients
//!   do not notice: new watchers and progress requests refer to the store's revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use mutant::Bug;
use proto::etcdserverpb::WatchCreateRequest;
use proto::etcdserverpb::watch_create_request::FilterType;

use super::activity::{Activity, Clock};
use super::delivery::{Delivery, Event};
use super::follow_ups::{self, FollowUps};
use super::large::LargeRevisions;
use super::matcher::{Keys, Matcher, WatcherId};
use super::queue::{Notify, Queue, StreamOptions};
use super::unread::UnreadEvents;
use crate::account::{Account, Waiting};
use crate::error::Error;
use crate::lease::Uptime;

/// The watch id of a progress notification for a whole stream.
const WHOLE_STREAM: i64 = -1;

/// The number of streams and watchers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WatchStats {
    pub streams: usize,
    /// Watchers of all streams.
    pub watchers: usize,
    /// Unsynced watchers.
    pub slow_watchers: usize,
}

pub(crate) struct Watchers {
    pub(super) current: i64,
    /// The writer must leave its transactions in the backlog, because watchers are about to reach `current`.
    pub(super) is_paused: bool,
    /// The last step skipped a watcher for lack of memory.
    pub(super) waiting: Option<Waiting>,
    streams: BTreeMap<u64, Stream>,
    /// The streams of each user.
    by_user: BTreeSet<(Arc<str>, u64)>,
    next_stream: u64,
    next_serial: u64,
    pub(super) synced: Matcher,
    /// Sorted by the next revision that they need.
    pub(super) unsynced: BTreeSet<(i64, WatcherId)>,
    /// Where the last step started, so that all watchers get their turn.
    pub(super) last_start: (i64, WatcherId),
    /// The next progress notifications of the streams.
    timers: BTreeSet<(Uptime, u64)>,
    /// Streams that have requested progress, by the revision that must be dispatched first.
    progress_requests: BTreeSet<(i64, u64)>,
    pub(super) follow_ups: FollowUps,
    pub(super) driver: Arc<dyn Notify>,
    pub(super) account: Arc<Account>,
    pub(super) large: LargeRevisions,
    /// The time of the last step.
    pub(super) clock: Clock,
}

struct Stream {
    queue: Arc<Queue>,
    user: Option<Arc<str>>,
    watchers: BTreeMap<i64, Watcher>,
    /// Ids of watchers cancelled by a compaction. As in etcd, they cannot be reused until the client cancels them.
    compacted_ids: BTreeSet<i64>,
    next_id: i64,
    unsynced: usize,
    due: Uptime,
}

impl Stream {
    fn has(&self, watch_id: i64) -> bool {
        self.watchers.contains_key(&watch_id) || self.compacted_ids.contains(&watch_id)
    }

    /// The watchers that want progress notifications. None in a stream with so many that they would fill its queue.
    fn following(&self) -> impl Iterator<Item = (&i64, &Watcher)> {
        let has_room = self.watchers.len() + self.queue.len() <= follow_ups::WATCHERS_MAX;
        let watchers = self.watchers.iter().take_while(move |_| has_room);
        watchers.filter(|(_, watcher)| watcher.progress_notify)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Watcher {
    /// Distinguishes watchers that have had the same id.
    pub(super) serial: u64,
    pub(super) keys: Keys,
    start_revision: i64,
    /// The next revision to deliver.
    pub(super) next: i64,
    synced: bool,
    /// The watcher has been current, so it does not wait for those that read history.
    pub(super) was_synced: bool,
    puts: bool,
    deletes: bool,
    pub(super) prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// No events since the last progress notification was due.
    idle: bool,
}

impl Watcher {
    /// Whether a change at a revision matches the watcher's options.
    pub(super) fn wants(&self, revision: i64, deleted: bool) -> bool {
        (self.next <= revision || mutant::planted(Bug::SendPastEventsToFutureWatcher))
            && if deleted {
                self.deletes && !mutant::planted(Bug::DropDeleteEvents)
            } else {
                self.puts
            }
    }

    pub(super) fn is_due_at(&self, revision: i64) -> bool {
        self.synced && self.next <= revision
    }

    /// Whether progress may be reported at a revision: it is neither before the watcher's start nor before its
    /// creation.
    fn has_started(&self, revision: i64) -> bool {
        self.start_revision <= revision && self.next <= revision + 1
    }

    fn delivery(&self, watch_id: i64, revision: i64, events: Due) -> Delivery {
        let (prev_kv, fragment) = (self.prev_kv, self.fragment);
        match events {
            Due::Read(events) => Delivery::Events {
                watch_id,
                revision,
                events,
                prev_kv,
                fragment,
            },
            Due::Unread(events) => Delivery::Unread {
                watch_id,
                revision,
                events,
                prev_kv,
                fragment,
            },
        }
    }
}

/// The next events of a watcher.
pub(super) enum Due {
    Read(Vec<Arc<Event>>),
    Unread(Box<UnreadEvents>),
}

/// Used until a driver is set.
struct NoDriver;

impl Notify for NoDriver {
    fn notify(&self) {}
}

impl Watchers {
    pub(crate) fn new(current: i64) -> Self {
        Watchers {
            current,
            is_paused: false,
            waiting: None,
            streams: BTreeMap::new(),
            by_user: BTreeSet::new(),
            next_stream: 0,
            next_serial: 0,
            synced: Matcher::default(),
            unsynced: BTreeSet::new(),
            last_start: (0, (0, 0)),
            timers: BTreeSet::new(),
            progress_requests: BTreeSet::new(),
            follow_ups: FollowUps::default(),
            driver: Arc::new(NoDriver),
            account: Arc::default(),
            large: LargeRevisions::default(),
            clock: Clock::default(),
        }
    }

    pub(super) fn set_driver(&mut self, driver: Arc<dyn Notify>) {
        self.driver = driver;
    }

    pub(super) fn open(&mut self, options: StreamOptions, consumer: Arc<dyn Notify>, now: Uptime) -> (u64, Arc<Queue>) {
        let id = self.next_stream;
        self.next_stream += 1;
        let due = now + options.progress_interval;
        let activity = Activity::new(self.clock.clone());
        let queue = Arc::new(Queue::new(options, consumer, self.account.clone(), activity));
        if self.next_progress().is_none_or(|next| due < next) {
            self.driver.notify();
        }
        self.timers.insert((due, id));
        let stream = Stream {
            queue: queue.clone(),
            user: None,
            watchers: BTreeMap::new(),
            compacted_ids: BTreeSet::new(),
            next_id: 0,
            unsynced: 0,
            due,
        };
        self.streams.insert(id, stream);
        (id, queue)
    }

    pub(super) fn close(&mut self, stream: u64) {
        let Some(closed) = self.streams.remove(&stream) else {
            return;
        };
        self.timers.remove(&(closed.due, stream));
        if let Some(user) = closed.user {
            self.by_user.remove(&(user, stream));
        }
        if mutant::planted(Bug::LeakClosedWatchStreams) {
            return;
        }
        for (watch_id, watcher) in closed.watchers {
            self.unregister((stream, watch_id), &watcher);
        }
    }

    fn unregister(&mut self, id: WatcherId, watcher: &Watcher) {
        if watcher.synced {
            self.synced.remove(&watcher.keys, id)
        } else {
            self.unsynced.remove(&(watcher.next, id));
        }
    }

    pub(super) fn stats(&self) -> WatchStats {
        let watchers = self.streams.values().map(|stream| stream.watchers.len()).sum();
        WatchStats {
            streams: self.streams.len(),
            watchers,
            slow_watchers: self.unsynced.len(),
        }
    }

    pub(super) fn has_watchers(&self) -> bool {
        self.streams.values().any(|stream| !stream.watchers.is_empty())
    }

    pub(super) fn pending_events(&self) -> usize {
        self.streams.values().map(|stream| stream.queue.pending_events()).sum()
    }

    pub(super) fn refuse(&mut self, stream: u64, reason: String, revision: i64) {
        if let Some(stream) = self.streams.get(&stream) {
            stream.queue.push_control(Delivery::Refused { reason, revision });
        }
    }

    /// `current` is the store's revision.
    pub(super) fn create(&mut self, stream_id: u64, request: &WatchCreateRequest, current: i64) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        let refuse = |reason: &str| Delivery::Refused {
            reason: reason.into(),
            revision: current,
        };
        // Like etcd, report a negative revision as compacted.
        if request.start_revision < 0 {
            return stream.queue.push_control(refuse(&Error::Compacted.message()));
        }

        // An empty key stands for the smallest key.
        let key = if request.key.is_empty() {
            b"\0"
        } else {
            request.key.as_ref()
        };
        let keys = match request.range_end.as_ref() {
            [] => Keys::One(Bytes::copy_from_slice(key)),
            // In etcd's API, a single zero byte means that the range has no end.
            [0] => Keys::Range(Bytes::copy_from_slice(key), None),
            end if key >= end => return stream.queue.push_control(refuse("mvcc: watcher range is empty")),
            end => Keys::Range(Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(end))),
        };

        let watch_id = match request.watch_id {
            // The client leaves the choice to the server, but may have chosen the ids of other watchers itself.
            0 => {
                while stream.has(stream.next_id) {
                    stream.next_id += 1;
                }
                stream.next_id += 1;
                stream.next_id - 1
            }
            taken if stream.has(taken) => {
                let reason = "mvcc: duplicate watch ID provided on the WatchStream";
                return stream.queue.push_control(refuse(reason));
            }
            wanted => wanted,
        };

        let start = request.start_revision;
        // A watcher that starts now (revision 0) or in the future has no history to catch up on.
        let synced = start == 0 || start > current;
        let filtered = |filter: FilterType| request.filters.contains(&(filter as i32));
        self.next_serial += 1;
        let watcher = Watcher {
            serial: self.next_serial,
            keys,
            start_revision: start,
            next: if synced { start.max(current + 1) } else { start },
            synced,
            was_synced: synced,
            puts: !filtered(FilterType::Noput),
            deletes: !filtered(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            idle: true,
        };

        let id = (stream_id, watch_id);
        // Queue the response first, so that it precedes all events.
        stream.queue.push_control(Delivery::Created {
            watch_id,
            revision: current,
        });
        if synced {
            self.synced.insert(&watcher.keys, id);
        } else {
            self.unsynced.insert((watcher.next, id));
            stream.unsynced += 1;
            self.driver.notify();
        }
        stream.watchers.insert(watch_id, watcher);
    }

    pub(super) fn cancel(&mut self, stream_id: u64, watch_id: i64, reason: String, revision: i64) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        let watcher = stream.watchers.remove(&watch_id);
        if watcher.is_none() && !stream.compacted_ids.remove(&watch_id) {
            return;
        }
        stream.queue.push_control(Delivery::Canceled {
            watch_id,
            reason,
            revision,
        });
        let Some(watcher) = watcher else {
            return;
        };
        stream.unsynced -= usize::from(!watcher.synced);
        self.unregister((stream_id, watch_id), &watcher);
    }

    /// See [`super::WatchStream::revoke`].
    pub(super) fn revoke(&mut self, stream_id: u64, denial: impl Fn(&[u8], &[u8]) -> Option<String>, revision: i64) {
        let Some(stream) = self.streams.get(&stream_id) else {
            return;
        };
        let denied = stream.watchers.iter().filter_map(|(watch_id, watcher)| {
            let (key, range_end) = watcher.keys.bounds();
            Some((*watch_id, denial(key, range_end)?))
        });
        let denied: BTreeMap<i64, String> = denied.collect();

        let mut has_gap = false;
        stream.queue.retain(|delivery| match delivery {
            Delivery::Events { watch_id, events, .. } => {
                let is_denied = if stream.watchers.contains_key(watch_id) {
                    denied.contains_key(watch_id)
                } else {
                    // The watcher has ended and its range is no longer known, so its queued events are checked by key.
                    events.iter().any(|event| denial(&event.kv.key, b"").is_some())
                };
                has_gap |= is_denied;
                !is_denied
            }
            Delivery::Unread { events, .. } => {
                let (key, range_end) = events.keys().bounds();
                let is_denied = denial(key, range_end).is_some();
                has_gap |= is_denied;
                !is_denied
            }
            // A progress notification would claim that the removed events were delivered.
            Delivery::Progress { .. } => !has_gap,
            _ => true,
        });

        for (watch_id, reason) in denied {
            self.cancel(stream_id, watch_id, reason, revision);
        }
    }

    pub(super) fn count(&self, stream: u64) -> usize {
        self.streams.get(&stream).map_or(0, |stream| stream.watchers.len())
    }

    pub(super) fn wake_consumers(&self) {
        self.streams.values().for_each(|stream| stream.queue.wake_consumer());
    }

    pub(super) fn wake_consumers_of(&self, user: Arc<str>) {
        for (_, stream_id) in self.by_user.range((user.clone(), 0)..=(user, u64::MAX)) {
            self.streams[stream_id].queue.wake_consumer();
        }
    }

    pub(super) fn set_user(&mut self, stream_id: u64, user: Arc<str>) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        if let Some(previous) = stream.user.replace(user.clone()) {
            self.by_user.remove(&(previous, stream_id));
        }
        self.by_user.insert((user, stream_id));
    }

    /// Reports progress once `revision` is dispatched.
    pub(super) fn request_progress(&mut self, stream_id: u64, revision: i64) {
        if revision > self.current {
            self.progress_requests.insert((revision, stream_id));
            return;
        }
        let Some(stream) = self.streams.get(&stream_id) else {
            return;
        };

        let ready = !stream.watchers.is_empty()
            && (stream.unsynced == 0 || mutant::planted(Bug::ReportProgressBeforePendingEvents))
            && stream
                .watchers
                .values()
                .all(|watcher| watcher.has_started(self.current));
        if ready {
            stream.queue.push_progress(WHOLE_STREAM, self.current);
        }
    }

    pub(super) fn request_follow_ups(&mut self, stream_id: u64, revision: i64, now: Uptime) {
        if let Some(stream) = self.streams.get(&stream_id) {
            let watchers = stream.following().count();
            self.follow_ups.requested(stream_id, watchers, revision, now);
        }
    }

    /// Each watcher gets its own notification. Go's client would pass one for the whole stream to all its watchers,
    /// and buffer it for those that do not read.
    pub(super) fn send_follow_ups(&mut self, now: Uptime) {
        for stream_id in self.follow_ups.take_due(self.current, now) {
            let Some(stream) = self.streams.get(&stream_id) else {
                continue;
            };
            for (watch_id, watcher) in stream.following() {
                let is_synced = watcher.synced || mutant::planted(Bug::ReportProgressBeforePendingEvents);
                if is_synced && watcher.has_started(self.current) {
                    stream.queue.push_progress(*watch_id, self.current);
                }
            }
        }
    }

    pub(super) fn next_progress(&self) -> Option<Uptime> {
        self.timers.first().map(|(due, _)| *due)
    }

    pub(super) fn send_progress(&mut self, now: Uptime) {
        while let Some((due, stream_id)) = self.timers.first().copied()
            && due <= now
        {
            self.timers.pop_first();
            let Some(stream) = self.streams.get_mut(&stream_id) else {
                continue;
            };
            for (watch_id, watcher) in stream
                .watchers
                .iter_mut()
                .filter(|(_, watcher)| watcher.progress_notify)
            {
                if watcher.idle && watcher.synced && watcher.has_started(self.current) {
                    stream.queue.push_progress(*watch_id, self.current);
                }
                watcher.idle = true;
            }
            stream.due = now + stream.queue.progress_interval().max(Uptime::from_millis(1));
            self.timers.insert((stream.due, stream_id));
        }
    }

    /// Records that all synced watchers have the events up to `revision` in their queues.
    pub(super) fn dispatched(&mut self, revision: i64) {
        self.current = self.current.max(revision);
        if self.follow_ups.dispatched() {
            self.driver.notify();
        }
        while let Some((awaited, stream)) = self.progress_requests.first().copied()
            && awaited <= self.current
        {
            self.progress_requests.pop_first();
            self.request_progress(stream, awaited);
        }
    }

    pub(super) fn watcher(&self, (stream, watch_id): WatcherId) -> Option<&Watcher> {
        self.streams.get(&stream)?.watchers.get(&watch_id)
    }

    /// Whether the queue of a stream has room for events. If not, the driver is notified once it has.
    pub(super) fn has_room(&self, stream: u64) -> bool {
        self.streams
            .get(&stream)
            .is_some_and(|stream| stream.queue.has_room(&self.driver))
    }

    pub(super) fn activity(&self, stream: u64) -> Option<&Arc<Activity>> {
        Some(&self.streams.get(&stream)?.queue.activity)
    }

    /// Adds events to the queue of a watcher if there is room.
    pub(super) fn deliver(&mut self, (stream, watch_id): WatcherId, revision: i64, events: Due) -> bool {
        let driver = &self.driver;
        let Some(stream) = self.streams.get_mut(&stream) else {
            return true;
        };
        let Some(watcher) = stream.watchers.get_mut(&watch_id) else {
            return true;
        };
        let sent = stream.queue.push(watcher.delivery(watch_id, revision, events), driver);
        watcher.idle &= !sent;
        sent
    }

    /// Marks a synced watcher as unsynced because it missed `revision`.
    pub(super) fn mark_unsynced(&mut self, id: WatcherId, revision: i64) {
        let Some(stream) = self.streams.get_mut(&id.0) else {
            return;
        };
        let Some(watcher) = stream.watchers.get_mut(&id.1) else {
            return;
        };
        watcher.synced = false;
        watcher.next = watcher.next.max(revision);
        stream.unsynced += 1;
        self.synced.remove(&watcher.keys, id);
        self.unsynced.insert((watcher.next, id));
    }

    /// The synced watchers that need `revision` if it changes their keys.
    pub(super) fn due_at(&self, revision: i64) -> Vec<(WatcherId, Keys)> {
        let mut due = Vec::new();
        for (stream_id, stream) in &self.streams {
            let watchers = stream
                .watchers
                .iter()
                .filter(|(_, watcher)| watcher.is_due_at(revision));
            due.extend(watchers.map(|(watch_id, watcher)| ((*stream_id, *watch_id), watcher.keys.clone())));
        }
        due
    }

    /// See [`LargeRevisions::release`].
    pub(super) fn release_large_revisions(&mut self, now: Uptime) {
        let is_awaited = |revision| {
            let first = self.unsynced.range((revision, (0, i64::MIN))..).next();
            first.is_some_and(|(next, _)| *next == revision)
        };
        self.large.release(now, is_awaited);
    }

    /// Records that an unsynced watcher has received all events below `next`; it becomes synced if there are no more.
    pub(super) fn advance(&mut self, id: WatcherId, next: i64) {
        let current = self.current;
        let Some(stream) = self.streams.get_mut(&id.0) else {
            return;
        };
        let Some(watcher) = stream.watchers.get_mut(&id.1) else {
            return;
        };
        self.unsynced.remove(&(watcher.next, id));
        watcher.next = match (
            mutant::planted(Bug::RepeatCatchUpEvents),
            mutant::planted(Bug::SkipRevisionBetweenWatchBatches),
        ) {
            (true, _) => next - 1,
            (_, true) if next <= current => next + 1,
            _ => next,
        };
        if mutant::planted(Bug::SyncWatcherOneRevisionEarly) && next == current {
            watcher.next = next + 1;
        }

        let next = watcher.next;
        if next > current {
            (watcher.synced, watcher.was_synced) = (true, true);
            stream.unsynced -= 1;
            self.synced.insert(&watcher.keys, id);
        } else {
            self.unsynced.insert((next, id));
        }
    }

    /// Cancels watchers that need compacted revisions and are not spared, if their queues have room for the message.
    pub(super) fn cancel_compacted(&mut self, compacted: i64, is_spared: impl Fn(&Watcher) -> bool) {
        let lost: Vec<_> = self
            .unsynced
            .range(..(compacted, (0, i64::MIN)))
            .map(|(_, id)| *id)
            .filter(|id| !self.watcher(*id).is_some_and(&is_spared))
            .collect();
        for (stream_id, watch_id) in lost {
            if mutant::planted(Bug::SkipCompactedWatchEvents) {
                self.advance((stream_id, watch_id), compacted);
                continue;
            }
            let driver = self.driver.clone();
            let Some(stream) = self.streams.get_mut(&stream_id) else {
                continue;
            };
            if stream.queue.push(
                Delivery::Compacted {
                    watch_id,
                    compact_revision: compacted,
                },
                &driver,
            ) && let Some(watcher) = stream.watchers.remove(&watch_id)
            {
                stream.unsynced -= 1;
                stream.compacted_ids.insert(watch_id);
                self.unregister((stream_id, watch_id), &watcher);
            }
        }
    }

    /// Called when the store switches to another database. Synced watchers continue after the last revision they
    /// received.
    pub(crate) fn restore(&mut self, current: i64) {
        let seen = std::mem::replace(&mut self.current, current);
        for (stream_id, stream) in &mut self.streams {
            for (watch_id, watcher) in stream.watchers.iter_mut().filter(|(_, watcher)| watcher.synced) {
                watcher.next = watcher.next.max(seen + 1);
                if mutant::planted(Bug::ReplayWatchersAfterSnapshot) {
                    watcher.next = watcher.start_revision.max(1);
                }
                if mutant::planted(Bug::LoseWatchEventsOfSnapshot) {
                    watcher.next = current + 1;
                }
                if watcher.next <= current {
                    let id = (*stream_id, *watch_id);
                    watcher.synced = false;
                    stream.unsynced += 1;
                    self.synced.remove(&watcher.keys, id);
                    self.unsynced.insert((watcher.next, id));
                }
            }
        }
        if !self.unsynced.is_empty() {
            self.driver.notify();
        }
    }
}

impl fmt::Debug for Watchers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watchers")
            .field("current", &self.current)
            .field("stats", &self.stats())
            .finish_non_exhaustive()
    }
}

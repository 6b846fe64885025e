//! Watch clients: each has one stream with one watcher, resumes on another member when the stream breaks, and checks
//! all guarantees.
//!
//! Every response is compared with the changes of the model:
//! - *filter*, *ordered*, *unique*, *atomic*, *reliable*: the events are exactly the next ones that match, in whole
//!   revisions;
//! - *is create* and *prev_kv*: every event equals the model's, and its previous value too unless that was compacted;
//! - *bookmarkable*: no event at or below a progress notification follows it; *resumable*: a watcher continues on
//!   another member;
//! - "created" comes first, nothing follows a cancellation, and a compaction error means that the watcher needs a
//!   compacted revision.

use std::sync::Arc;

use bytes::Bytes;
use disk::MemoryDisk;
use proto::etcdserverpb::WatchCreateRequest;
use proto::etcdserverpb::watch_create_request::FilterType;
use replica::state_machine::mvcc::{Delivery, Notify, StreamOptions, WatchStream};

use crate::model::{Change, Model};
use crate::world::{Event, MS, ProcessId, SECOND, World, uptime};

/// Turns without an event after which a client tries another member.
const IDLE_TURNS_MAX: u64 = 200;

pub struct WatchClient {
    number: usize,
    stream: Option<(ProcessId, WatchStream<MemoryDisk>)>,
    key: Bytes,
    range_end: Bytes,
    puts: bool,
    deletes: bool,
    prev_kv: bool,
    /// The first revision that it has not received; 0 before the first stream.
    next: i64,
    created: bool,
    turns: u64,
    idle_turns: u64,
}

impl WatchClient {
    pub fn new(number: usize) -> WatchClient {
        WatchClient {
            number,
            stream: None,
            key: Bytes::new(),
            range_end: Bytes::new(),
            puts: true,
            deletes: true,
            prev_kv: false,
            next: 0,
            created: false,
            turns: 0,
            idle_turns: 0,
        }
    }

    fn matches(&self, change: &Change) -> bool {
        let key = &change.kv.key;
        let within = match self.range_end.as_ref() {
            [] => *key == self.key,
            end => *key >= self.key && key.as_ref() < end,
        };
        within && if change.deleted { self.deletes } else { self.puts }
    }

    /// The next revision with a matching change.
    fn next_match(&self, model: &Model) -> Option<i64> {
        let mut later = model.changes.range(self.next..);
        later
            .find(|(_, changes)| changes.iter().any(|change| self.matches(change)))
            .map(|(revision, _)| *revision)
    }

    /// Why the client is not up to date, if it is not.
    pub fn behind_reason(&self, model: &Model) -> Option<String> {
        if self.next == 0 {
            return Some(format!("watcher {} has not started", self.number));
        }
        let due = self.next_match(model)?;
        Some(format!("watcher {} has not received revision {due}", self.number))
    }
}

/// Watch clients poll their streams.
struct NoNotify;

impl Notify for NoNotify {
    fn notify(&self) {}
}

impl World {
    /// Opens a stream, reads from it or closes it.
    pub(crate) fn run_watch_client(&mut self, number: usize) {
        let fast = self.faults_over || self.random.chance(700);
        let pause = if fast {
            self.random.within(MS, 60 * MS)
        } else {
            self.random.within(100 * MS, 2 * SECOND)
        };
        self.schedule(pause, Event::WatchClient(number));

        let pid = self.watchers[number].stream.as_ref().map(|(pid, _)| *pid);
        if let Some(pid) = pid {
            let Some(member) = self.members.get(&pid.member) else {
                return;
            };
            if !self.is_running(pid) || member.process.is_none() {
                self.watchers[number].stream = None;
            } else if member.paused_until > self.now {
                // The client waits or tries another member.
                if self.random.chance(200) {
                    self.watchers[number].stream = None;
                }
                return;
            }
        }
        if self.watchers[number].stream.is_none() {
            return self.open_stream(number);
        }

        for _ in 0..self.random.within(1, 8) {
            let Some((_, stream)) = &self.watchers[number].stream else {
                return;
            };
            let Some(response) = stream.pop() else {
                break;
            };
            self.stats.watch_responses += 1;
            if let Err(reason) = self.check_response(number, response) {
                return self.fail(format!("watcher {number}: {reason}"));
            }
        }

        let close = !self.faults_over && self.random.chance(20);
        let now = self.now;
        let process = pid.and_then(|pid| self.process(pid.member));
        let uptime = process.map(|process| process.uptime(now)).unwrap_or_default();
        let watcher = &mut self.watchers[number];
        watcher.turns += 1;
        if let Some((_, stream)) = &watcher.stream {
            if watcher.turns.is_multiple_of(7) {
                stream.request_progress(uptime);
            }
            // An isolated member has no events to send.
            watcher.idle_turns += 1;
            if close || watcher.idle_turns > IDLE_TURNS_MAX {
                watcher.stream = None;
            }
        }
    }

    fn open_stream(&mut self, number: usize) {
        let running: Vec<u64> = self
            .serving_members()
            .iter()
            .map(|member| member.id)
            .filter(|id| {
                let member = self.members.get(id);
                member.is_some_and(|member| member.process.is_some() && member.paused_until <= self.now)
            })
            .collect();
        if running.is_empty() {
            return;
        }
        let id = *self.random.pick(&running);
        let pid = self.process_id(id);
        let (now, buffer) = (self.now, self.config.watch_buffer);

        // Only the first stream chooses what to watch. Later streams resume the same watch.
        if self.watchers[number].next == 0 {
            let all_keys = self.random.chance(500);
            let key = format!("k{}", self.random.below(self.config.keys));
            let watcher = &mut self.watchers[number];
            (watcher.key, watcher.range_end) = if all_keys {
                (Bytes::from_static(b"k"), Bytes::from_static(b"l"))
            } else {
                (key.into(), Bytes::new())
            };
            let filter = self.random.below(5);
            watcher.puts = filter != 0;
            watcher.deletes = filter != 1;
            watcher.prev_kv = self.random.chance(500);
            let revision = self.oracle.model.revision;
            // The start revision may be in the past or in the future.
            let start = self.random.within(1, revision as u64 + 20) as i64;
            self.watchers[number].next = start;
        }

        let is_serving = self.serves_clients(id);
        let Some(process) = self.process(id).filter(|_| is_serving) else {
            return;
        };
        let options = StreamOptions {
            deliveries_max: buffer,
            progress_interval: uptime(700 * MS),
            ..StreamOptions::default()
        };
        let uptime = process.uptime(now);
        let stream = process.watch_hub.open(options, Arc::new(NoNotify), uptime);

        let watcher = &mut self.watchers[number];
        let mut filters = Vec::new();
        if !watcher.puts {
            filters.push(FilterType::Noput as i32);
        }
        if !watcher.deletes {
            filters.push(FilterType::Nodelete as i32);
        }
        stream.create(&WatchCreateRequest {
            key: watcher.key.clone(),
            range_end: watcher.range_end.clone(),
            start_revision: watcher.next,
            progress_notify: true,
            filters,
            prev_kv: watcher.prev_kv,
            ..WatchCreateRequest::default()
        });

        watcher.created = false;
        watcher.idle_turns = 0;
        watcher.stream = Some((pid, stream));
    }

    fn check_response(&mut self, number: usize, response: Delivery) -> Result<(), String> {
        let model = &self.oracle.model;
        let watcher = &mut self.watchers[number];
        if !watcher.created && !matches!(response, Delivery::Created { .. }) {
            return Err(format!("{response:?} came before \"created\""));
        }

        let response = match response.into_read() {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            // The server ends a stream whose events it cannot read.
            Err(_) => {
                watcher.stream = None;
                return Ok(());
            }
        };
        match response {
            Delivery::Created { .. } if watcher.created => Err("created twice".into()),
            Delivery::Created { revision, .. } => {
                watcher.created = true;
                if revision > model.revision {
                    return Err(format!("created at revision {revision}, which does not exist"));
                }
                Ok(())
            }
            Delivery::Refused { reason, .. } => Err(format!("refused: {reason}")),
            Delivery::Canceled { .. } => Err("canceled without a request".into()),
            Delivery::Compacted { compact_revision, .. } => {
                if !model.compactions.contains(&compact_revision) {
                    return Err(format!(
                        "canceled by a compaction at {compact_revision}, which does not exist"
                    ));
                }
                if watcher.next >= compact_revision {
                    return Err(format!(
                        "canceled by the compaction at {compact_revision}, but it needs only revisions from {}",
                        watcher.next
                    ));
                }
                watcher.next = compact_revision;
                watcher.stream = None;
                Ok(())
            }
            Delivery::Progress { revision, .. } => {
                if revision > model.revision {
                    return Err(format!(
                        "progress notification at revision {revision}, which does not exist"
                    ));
                }
                if let Some(due) = watcher.next_match(model).filter(|due| *due <= revision) {
                    return Err(format!(
                        "progress notification at revision {revision}, but revision {due} is missing"
                    ));
                }
                if revision + 1 < watcher.next {
                    return Err(format!(
                        "progress notification at revision {revision}, after revision {}",
                        watcher.next - 1
                    ));
                }
                watcher.next = watcher.next.max(revision + 1);
                Ok(())
            }
            Delivery::Unread { .. } => unreachable!("it has been read"),
            Delivery::Events {
                revision,
                events,
                prev_kv,
                ..
            } => {
                watcher.idle_turns = 0;
                let mut events = events.iter().peekable();
                while let Some(first) = events.peek() {
                    let at = first.kv.mod_revision;
                    if at > revision || revision > model.revision {
                        return Err(format!(
                            "an event of revision {at} in a response at revision {revision} of {}",
                            model.revision
                        ));
                    }
                    if watcher.next_match(model) != Some(at) {
                        return Err(format!(
                            "events of revision {at}, expected {:?}",
                            watcher.next_match(model)
                        ));
                    }

                    let changes = model.changes.get(&at).map(Vec::as_slice).unwrap_or_default();
                    for change in changes.iter().filter(|change| watcher.matches(change)) {
                        let Some(event) = events.next() else {
                            return Err(format!("revision {at} is incomplete"));
                        };
                        let same = event.kv == change.kv && event.deleted == change.deleted;
                        if !same {
                            return Err(format!("{event:?}, expected {change:?}"));
                        }
                        // A compaction may have removed the previous value.
                        let compacted = model.compacted >= at;
                        if prev_kv && event.previous != change.previous && !(compacted && event.previous.is_none()) {
                            return Err(format!(
                                "revision {at}: the previous value is {:?}, expected {:?}",
                                event.previous, change.previous
                            ));
                        }
                    }
                    watcher.next = at + 1;
                }
                Ok(())
            }
        }
    }
}

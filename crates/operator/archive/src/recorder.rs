//! Turns the responses of a watch on all keys into segments.
//!
//! A watch carries no times, so a change gets the time of its arrival. A [`Probe`] proves how current the watch is: a
//! change that arrives long after the last probe without it has an unknown time, and its segment is [`Kind::Late`].
//!
//! Invariants:
//! - A revision is recorded completely or not at all, and no revision is skipped.
//! - No segment spans a jump of the clock, so a wrong clock affects only the segments that were recorded with it.
//! - A watch resumes at the last recorded revision, not after it. That shows whether the cluster still has the same
//!   history. It also keeps the first new revision from being the compaction revision, whose deletions older etcd
//!   versions drop.

use crate::segment::{Kind, Writer};
use crate::{Change, Error, Segment, TimelineId};
use planner::ClusterId;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::event::EventType;
use std::collections::VecDeque;

/// An idle cluster gets an empty segment this often, in milliseconds.
pub const HEARTBEAT: u64 = planner::continuous::SEGMENT_PAUSE_MAX.as_secs() * 1000;
/// A change is late if its commit may be more than this many milliseconds before its arrival.
pub const TOLERANCE: u64 = 5_000;
/// A smaller step of the clock is ignored, in milliseconds.
pub const CLOCK_STEP: u64 = 1_000;
/// A segment ends early at this compressed size.
const SEGMENT_BYTES: usize = 8 << 20;

/// The result of a linearizable read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// When the read started. Nothing above `revision` was committed by then.
    pub time: u64,
    pub revision: i64,
    /// See [`Segment::auth`]. It was read before `time`.
    pub auth: u64,
    pub compacted: i64,
}

/// Why a timeline cannot be continued.
#[derive(Debug, thiserror::Error)]
pub enum Break {
    #[error("the history was compacted up to revision {compacted} while the recorder was at {recorded}")]
    Compacted { compacted: i64, recorded: i64 },
    #[error("the watch skipped from revision {recorded} to {found}")]
    Skipped { recorded: i64, found: i64 },
    #[error("the cluster no longer has the recorded revision {0}: it was restored")]
    Restored(i64),
    #[error("a segment could not be written: {0}")]
    Failed(#[from] Error),
}

/// A finished segment and its file, before encryption.
#[derive(Clone, Debug)]
pub struct Cut {
    pub timeline: TimelineId,
    pub segment: Segment,
    pub file: Vec<u8>,
}

#[derive(Debug)]
pub struct Recorder {
    timeline: TimelineId,
    /// The segment that is being written.
    open: Segment,
    writer: Writer,
    anchor_after: u64,
    /// The last change of the open segment.
    newest: Option<Change>,
    /// The revision that is being received, and its last change so far.
    partial: (Writer, Option<Change>),
    /// Probes whose revisions have not arrived yet.
    probes: VecDeque<Probe>,
    /// Everything that was committed up to this time is recorded.
    confirmed: u64,
    /// When a segment with changes is due.
    due: u64,
    was_idle: bool,
    /// The next segment is written even if it is empty, because it starts the timeline or has new users.
    is_forced: bool,
    finished: Vec<Cut>,
}

impl Recorder {
    /// Starts a timeline at the current revision.
    pub fn start(cluster_id: ClusterId, probe: Probe) -> Recorder {
        let timeline = TimelineId {
            start: probe.time,
            cluster_id,
        };
        let start = Segment {
            last: probe.revision,
            to: probe.time,
            auth: probe.auth,
            compacted: probe.compacted,
            ..Segment::default()
        };
        Recorder {
            is_forced: true,
            ..Recorder::resume(timeline, &start, 0)
        }
    }

    /// Continues a timeline after its last segment.
    pub fn resume(timeline: TimelineId, tip: &Segment, anchor: u64) -> Recorder {
        Recorder {
            timeline,
            open: successor(tip),
            writer: Writer::default(),
            anchor_after: anchor,
            newest: None,
            partial: Default::default(),
            probes: VecDeque::new(),
            confirmed: tip.to,
            due: 0,
            was_idle: false,
            is_forced: false,
            finished: Vec::new(),
        }
    }

    pub fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// The last complete revision, and the last time at which the cluster is known to have had it.
    pub fn position(&self) -> (i64, u64) {
        (self.open.last, self.open.to)
    }

    /// Whether a probe has seen revisions that have not arrived.
    pub fn is_behind(&self) -> bool {
        !self.probes.is_empty()
    }

    /// Prepares for a new watch, and returns its start revision.
    pub fn connect(&mut self, probe: Probe) -> Result<i64, Break> {
        self.partial = Default::default();
        self.probes.clear();
        let recorded = self.open.last;
        if probe.revision < recorded {
            return Err(Break::Restored(recorded));
        }
        if probe.compacted > recorded {
            let compacted = probe.compacted;
            return Err(Break::Compacted { compacted, recorded });
        }
        // The previous recorder may have had another clock.
        if probe.time + CLOCK_STEP < self.open.to {
            self.set_clock(probe.time)?;
        }
        self.probe(probe)?;
        Ok(recorded)
    }

    /// Continues with a clock that has jumped to `now`. Call [`Recorder::connect`] next.
    pub fn set_clock(&mut self, now: u64) -> Result<(), Error> {
        self.flush()?;
        self.open.clock = self.open.clock.saturating_add(1);
        (self.open.from, self.open.to) = (now, now);
        (self.confirmed, self.due, self.was_idle) = (0, 0, false);
        Ok(())
    }

    pub fn probe(&mut self, probe: Probe) -> Result<(), Break> {
        self.probes.push_back(probe);
        Ok(self.confirm()?)
    }

    fn confirm(&mut self) -> Result<(), Error> {
        let last = self.open.last;
        while let Some(probe) = self.probes.pop_front_if(|probe| probe.revision <= last) {
            self.confirmed = self.confirmed.max(probe.time);
            self.open.to = self.open.to.max(probe.time);
            // A name holds one compaction.
            if probe.compacted > self.open.compacted {
                self.flush_changes()?;
                self.open.compacted = probe.compacted;
            }
            if probe.auth != self.open.auth {
                self.flush()?;
                (self.open.auth, self.is_forced) = (probe.auth, true);
            }
        }
        Ok(())
    }

    /// Records a response that arrived at `now`. `ttl` returns the TTL of a lease, or 0.
    pub fn receive(&mut self, response: WatchResponse, ttl: &dyn Fn(i64) -> i64, now: u64) -> Result<(), Break> {
        if response.compact_revision > 0 {
            let (compacted, recorded) = (response.compact_revision, self.open.last);
            return Err(Break::Compacted { compacted, recorded });
        }
        // A progress notification may arrive between two fragments.
        let is_complete = !response.fragment && !response.events.is_empty();
        for event in response.events {
            let deleted = event.r#type == EventType::Delete as i32;
            let mut change = Change::new(event.kv.unwrap_or_default(), deleted);
            match &self.partial.1 {
                Some(before) if before.revision == change.revision => change.sub = before.sub + 1,
                _ => self.complete(now)?,
            }
            change.time = now.max(self.open.to);
            change.ttl = if change.lease == 0 { 0 } else { ttl(change.lease) };
            self.partial.0.push(&change)?;
            self.partial.1 = Some(change);
        }
        if is_complete {
            self.complete(now)?;
        }
        Ok(())
    }

    /// Adds the revision that has been received to the open segment.
    fn complete(&mut self, now: u64) -> Result<(), Break> {
        // `partial` holds the encoded changes of that revision, and the last of them.
        let Some(change) = self.partial.1.take() else {
            return Ok(());
        };

        // A watch resumes at the last recorded revision. If that revision differs now, the cluster was restored, and
        // continuing would mix two histories.
        let recorded = self.open.last;
        if change.revision == recorded {
            self.partial.0 = Writer::default();
            // An anchor is the digest of a revision's last change. It is 0 if there is none to compare with yet.
            match self.anchor() {
                0 => self.anchor_after = change.anchor(),
                known if known != change.anchor() => return Err(Break::Restored(recorded)),
                _ => {}
            }
            return Ok(());
        }

        // A replay across a hole would silently lack the missing changes.
        if change.revision != recorded + 1 {
            let found = change.revision;
            return Err(Break::Skipped { recorded, found });
        }

        // Without a recent probe, the time of arrival says little about the commit. The change must not join a segment
        // whose times are exact.
        if now.saturating_sub(self.confirmed) > TOLERANCE && self.open.kind != Kind::Late {
            self.flush()?;
            self.open.kind = Kind::Late;
        }

        self.writer.append(&mut self.partial.0)?;
        (self.open.last, self.open.to) = (change.revision, self.open.to.max(change.time));
        self.newest = Some(change);
        self.confirm()?;
        if self.writer.compressed_bytes() >= SEGMENT_BYTES {
            self.cut()?;
        }
        Ok(())
    }

    fn anchor(&self) -> u64 {
        self.newest.as_ref().map_or(self.anchor_after, Change::anchor)
    }

    /// Whether the open segment has changes, and must end now.
    pub fn has_due_changes(&self, now: u64) -> bool {
        // A late segment ends as soon as the recorder has caught up, so that later times are exact.
        let has_caught_up = self.open.kind == Kind::Late && now.saturating_sub(self.confirmed) <= TOLERANCE / 2;
        self.newest.is_some() && (now >= self.due || self.was_idle || has_caught_up)
    }

    /// Ends the open segment if it is due. `interval` is in milliseconds.
    pub fn tick(&mut self, now: u64, interval: u64) -> Result<(), Error> {
        if self.newest.is_some() {
            if self.has_due_changes(now) {
                self.due = now + interval;
                return self.cut();
            }
        } else if self.is_forced || self.open.to - self.open.from >= if self.was_idle { HEARTBEAT } else { interval } {
            self.open.kind = Kind::Idle;
            return self.cut();
        }
        Ok(())
    }

    /// Ends the open segment now, unless it contains nothing new.
    pub fn flush(&mut self) -> Result<(), Error> {
        if self.newest.is_some() || self.open.to > self.open.from || self.is_forced {
            self.cut()
        } else {
            Ok(())
        }
    }

    /// Ends the open segment now if it has changes.
    pub fn flush_changes(&mut self) -> Result<(), Error> {
        match self.newest {
            Some(_) => self.cut(),
            None => Ok(()),
        }
    }

    fn cut(&mut self) -> Result<(), Error> {
        let anchors = (self.anchor_after, self.anchor());
        let file = std::mem::take(&mut self.writer).finish(self.timeline, &self.open, anchors)?;
        let next = successor(&self.open);
        let segment = std::mem::replace(&mut self.open, next);
        (self.anchor_after, self.newest) = (anchors.1, None);
        (self.was_idle, self.is_forced) = (segment.kind == Kind::Idle, false);
        let timeline = self.timeline;
        self.finished.push(Cut {
            timeline,
            segment,
            file,
        });
        Ok(())
    }

    /// The segments that have ended since the last call. They must be stored in this order.
    pub fn take_finished(&mut self) -> Vec<Cut> {
        std::mem::take(&mut self.finished)
    }
}

/// The empty segment that follows `before`.
fn successor(before: &Segment) -> Segment {
    Segment {
        after: before.last,
        clock: before.clock,
        from: before.to,
        last: before.last,
        to: before.to,
        auth: before.auth,
        compacted: before.compacted,
        ..Segment::default()
    }
}

//! One watcher's way through the pieces of a large revision.
//!
//! Invariant: a call reads about one piece from the store, so that many watchers can share a few threads.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::event::EventType;

use super::activity::Activity;
use super::delivery::Event;
use super::large::LargeRevision;
use super::matcher::Keys;
use super::piece::Need;
use super::watchers::Watcher;
use crate::error::Error;

/// The events of one watcher in a large revision. They can be measured once and read once.
///
/// # Errors
/// All reads wait for the disk. They fail with [`Error::Storage`] or [`Error::StorageCorrupt`], and with
/// [`Error::Compacted`] once the revision is no longer protected.
#[derive(Debug, Clone)]
pub struct UnreadEvents {
    shared: Arc<LargeRevision>,
    watcher: Watcher,
    /// A client can take longer for one revision than it may stall.
    activity: Arc<Activity>,
    /// The numbers of the next pieces.
    next_measured: usize,
    next_read: usize,
    changed_key: Option<Bytes>,
}

impl UnreadEvents {
    pub(super) fn new(shared: Arc<LargeRevision>, watcher: Watcher, activity: Arc<Activity>) -> UnreadEvents {
        UnreadEvents {
            shared,
            watcher,
            activity,
            next_measured: 0,
            next_read: 0,
            changed_key: None,
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.shared.revision()
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.watcher.keys
    }

    /// The key of one of the events that have been measured.
    pub fn changed_key(&self) -> &[u8] {
        self.changed_key.as_deref().unwrap_or_default()
    }

    /// Passes the encoded sizes of the next events to `add`. Returns whether all have been measured.
    pub fn measure(&mut self, mut add: impl FnMut(usize)) -> Result<bool, Error> {
        self.activity.record();
        let reads = self.shared.reads();
        while self.shared.reads() == reads {
            let Some(piece) = self.shared.piece(self.next_measured)? else {
                return Ok(true);
            };
            self.next_measured += 1;

            let need = piece.outline.need_of(&self.watcher);
            if need == Need::Nothing {
                continue;
            }
            if let Some(sizes) = piece.sizes().filter(|_| need == Need::All) {
                self.changed_key.get_or_insert_with(|| piece.outline.lowest_key.clone());
                sizes.iter().for_each(|size| add(*size as usize));
                continue;
            }
            for (key, place) in self.shared.load(&piece)?.select(&self.watcher, self.shared.revision()) {
                self.changed_key.get_or_insert_with(|| Bytes::copy_from_slice(key));
                add(place.len());
            }
        }
        Ok(false)
    }

    /// The next events as fields of a `WatchResponse`, which may be none; `None` at the end.
    pub fn read(&mut self) -> Result<Option<Vec<Bytes>>, Error> {
        self.activity.record();
        let reads = self.shared.reads();
        while self.shared.reads() == reads {
            let Some(piece) = self.shared.piece(self.next_read)? else {
                return Ok(None);
            };
            self.next_read += 1;

            let need = piece.outline.need_of(&self.watcher);
            if need == Need::Nothing {
                continue;
            }
            let encoded = self.shared.load(&piece)?;
            let bytes = encoded.clone().into_bytes();
            if need == Need::All {
                return Ok(Some(vec![bytes]));
            }

            let mut runs: Vec<Range<usize>> = Vec::new();
            for (_, place) in encoded.select(&self.watcher, self.shared.revision()) {
                match runs.last_mut() {
                    Some(run) if run.end == place.start => run.end = place.end,
                    _ => runs.push(place),
                }
            }
            return Ok(Some(runs.into_iter().map(|run| bytes.slice(run)).collect()));
        }
        Ok(Some(Vec::new()))
    }

    /// Like [`UnreadEvents::read`], for a caller that does not pass the events on to a client.
    pub fn read_decoded(&mut self) -> Result<Option<Vec<Arc<Event>>>, Error> {
        let Some(runs) = self.read()? else { return Ok(None) };
        let mut response = WatchResponse::default();
        for run in runs {
            let merged = response.merge(run);
            merged.map_err(|error| Error::StorageCorrupt(format!("cannot decode an event: {error}")))?;
        }

        // The events refer to their piece, which is charged already.
        let uncharged = Arc::default();
        let events = response.events.into_iter().map(|event| {
            let deleted = event.r#type() == EventType::Delete;
            Event::new(event.kv.unwrap_or_default(), deleted, event.prev_kv, &uncharged)
        });
        Ok(Some(events.collect()))
    }
}

impl PartialEq for UnreadEvents {
    fn eq(&self, other: &UnreadEvents) -> bool {
        let position = |events: &UnreadEvents| (events.watcher.serial, events.shared.revision(), events.next_read);
        position(self) == position(other)
    }
}

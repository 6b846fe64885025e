//! The events of a revision that is too large for the memory. Each watcher reads them while it sends them.
//!
//! Invariants:
//! - Every pass over the events returns the same ones, or fails.
//! - A compaction does not affect them for [`PINNED_TIME_MAX`]. The pinned pages would otherwise let the file grow up
//!   to the quota.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

use disk::Disk;
use parking_lot::Mutex;

use super::super::read::{KvReader, ReadView};
use super::super::revision::Revision;
use super::super::store::decode_record;
use super::delivery::Event;
use super::matcher::Keys;
use super::watchers::Watcher;
use super::window::read_event;
use crate::account::Account;
use crate::error::Error;
use crate::lease::Uptime;

/// The request timeout of Kubernetes.
const PINNED_TIME_MAX: Uptime = Uptime::from_secs(60);
/// The memory of the events that are read at a time.
const BATCH_BYTES: usize = 128 << 10;

/// A position in the events. Clone it to read them twice.
#[derive(Debug, Clone)]
pub struct UnreadEvents {
    source: Arc<dyn Source>,
    watcher: Watcher,
    next: Option<Revision>,
}

pub(super) trait Source: Debug + Send + Sync {
    /// Reads a batch, and returns where the next one starts.
    fn read(&self, watcher: &Watcher, from: Revision) -> Result<(Vec<Arc<Event>>, Option<Revision>), Error>;
    fn unpin(&self);
}

impl UnreadEvents {
    pub(super) fn new(source: Arc<dyn Source>, watcher: Watcher) -> UnreadEvents {
        UnreadEvents {
            source,
            next: Some(Revision::start_of(watcher.next)),
            watcher,
        }
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.watcher.keys
    }

    /// Reads the next events, which may be none; `None` at the end. This waits for the disk.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`], and [`Error::Compacted`] once the pages are no longer pinned.
    pub fn read(&mut self) -> Result<Option<Vec<Arc<Event>>>, Error> {
        let Some(from) = self.next else { return Ok(None) };
        let events;
        (events, self.next) = self.source.read(&self.watcher, from)?;
        Ok(Some(events))
    }
}

impl PartialEq for UnreadEvents {
    fn eq(&self, other: &UnreadEvents) -> bool {
        (self.watcher.serial, self.next) == (other.watcher.serial, other.next)
    }
}

#[derive(Debug)]
struct PinnedView<D: Disk> {
    view: Mutex<Option<ReadView<D>>>,
    /// The compacted revision of that view.
    compacted: i64,
    store: KvReader<D>,
    account: Arc<Account>,
}

impl<D: Disk> Source for PinnedView<D> {
    fn read(&self, watcher: &Watcher, from: Revision) -> Result<(Vec<Arc<Event>>, Option<Revision>), Error> {
        let pinned = self.view.lock().clone();
        let view = pinned.unwrap_or_else(|| self.store.view());
        // A later compaction at the revision itself takes the previous values, whose size was announced already.
        let oldest_needed = from.main - i64::from(watcher.prev_kv);
        if view.compact_revision() > oldest_needed.max(self.compacted) {
            return Err(Error::Compacted);
        }

        let (mut events, mut bytes, mut next) = (Vec::new(), 0, None);
        let end = Revision::start_of(from.main + 1).encode();
        view.records.for_each(&from.encode(), Some(&end), |key, record| {
            let (revision, deleted) = Revision::decode(&key)?;
            if bytes >= BATCH_BYTES {
                next = Some(revision);
                return Ok(ControlFlow::Break(()));
            }

            let record_bytes = record.len();
            let kv = decode_record(revision, record)?;
            if watcher.keys.range().contains(&kv.key) && watcher.wants(revision.main, deleted) {
                let event = read_event(&view, kv, revision.main, deleted, watcher.prev_kv, &self.account)?;
                bytes += event.cost();
                events.push(event);
            } else {
                bytes += record_bytes;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((events, next))
    }

    fn unpin(&self) {
        self.view.lock().take();
    }
}

/// The views of unread events, oldest first.
#[derive(Debug, Default)]
pub(super) struct Pins {
    views: VecDeque<(Uptime, Weak<dyn Source>)>,
    now: Uptime,
}

impl Pins {
    pub fn pin<D: Disk>(&mut self, view: ReadView<D>, store: KvReader<D>, account: Arc<Account>) -> Arc<dyn Source> {
        let source: Arc<dyn Source> = Arc::new(PinnedView {
            compacted: view.compact_revision(),
            view: Mutex::new(Some(view)),
            store,
            account,
        });
        self.views.push_back((self.now, Arc::downgrade(&source)));
        source
    }

    pub fn expire(&mut self, now: Uptime) {
        self.now = now;
        while let Some((_, source)) = self.views.pop_front_if(|(since, _)| *since + PINNED_TIME_MAX <= now) {
            source.upgrade().inspect(|source| source.unpin());
        }
    }
}

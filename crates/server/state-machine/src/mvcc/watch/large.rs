//! A revision with too many events for one step. Its watchers share its pieces, and read them while they send them.
//!
//! Invariants:
//! - A piece is read and encoded once for all watchers, whatever their ranges are. It is read again only if memory was
//!   too short to keep it until a slower watcher needed it.
//! - Every read of a piece returns the same events, or fails.
//! - A compaction does not affect a revision that fits in spare memory. It does not affect a larger one for
//!   [`PINNED_TIME_MAX`]; after that, the pinned pages would let the file grow up to the quota.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use disk::Disk;
use parking_lot::Mutex;

use super::super::read::ReadView;
use super::super::revision::Revision;
use super::super::store::Shared;
use super::piece::{Encoded, Outline, Source};
use super::watchers::Watcher;
use crate::account::{Account, Charge};
use crate::error::Error;
use crate::lease::Uptime;

/// The request timeout of Kubernetes.
pub(super) const PINNED_TIME_MAX: Uptime = Uptime::from_secs(60);
/// A revision that is still needed after this time is copied to memory if it fits, which releases its pages.
const COPY_AFTER: Uptime = Uptime::from_secs(5);
/// So many pieces are cached without spare memory, for the watchers that follow each other closely.
const CACHED_PIECES_MIN: usize = 4;

/// The forms of a revision's events. Each is shared separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Plain,
    WithPrevious,
    /// A compaction at the revision itself has taken its previous values, and the changes that it has replaced.
    Compacted,
}

#[derive(Debug)]
pub(super) struct LargeRevision {
    revision: i64,
    form: Form,
    piece_bytes: usize,
    account: Arc<Account>,
    pinned: Mutex<Option<Arc<dyn Source>>>,
    /// The current state of the store, for the time after that view.
    store: Arc<dyn Source>,
    /// The pieces that have been found so far.
    pieces: Mutex<Vec<Arc<Piece>>>,
    /// In the order in which they were read.
    cached: Mutex<VecDeque<Arc<Encoded>>>,
    /// All pieces are cached, and must stay so because the view is gone.
    is_copied: AtomicBool,
    reads: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct Piece {
    pub outline: Outline,
    /// Locked during a read, so that the other watchers wait for its result.
    content: Mutex<Content>,
}

#[derive(Debug, Default)]
struct Content {
    encoded: Weak<Encoded>,
    /// A response starts with its size, so the sizes of the events are kept when the events are not.
    sizes: Option<(Arc<[u32]>, Charge)>,
}

impl Piece {
    /// The encoded size of each event, once the piece has been read.
    pub fn sizes(&self) -> Option<Arc<[u32]>> {
        self.content.lock().sizes.as_ref().map(|(sizes, _)| sizes.clone())
    }
}

impl LargeRevision {
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// How often the store has been read for this revision.
    pub fn reads(&self) -> usize {
        self.reads.load(Relaxed)
    }

    fn source(&self) -> Arc<dyn Source> {
        self.reads.fetch_add(1, Relaxed);
        self.pinned.lock().as_ref().unwrap_or(&self.store).clone()
    }

    /// The piece with this number; `None` after the last one. This may wait for the disk.
    pub fn piece(&self, number: usize) -> Result<Option<Arc<Piece>>, Error> {
        let mut pieces = self.pieces.lock();
        while pieces.len() <= number {
            let start = Revision::start_of(self.revision);
            let Some(start) = pieces.last().map_or(Some(start), |last| last.outline.next) else {
                return Ok(None);
            };
            let with_previous = self.form == Form::WithPrevious;
            pieces.push(Arc::new(Piece {
                outline: self.source().outline(start, with_previous, self.piece_bytes)?,
                content: Mutex::default(),
            }));
        }
        Ok(Some(pieces[number].clone()))
    }

    /// The events of a piece. This may wait for the disk.
    pub fn load(&self, piece: &Piece) -> Result<Arc<Encoded>, Error> {
        let mut content = piece.content.lock();
        if let Some(encoded) = content.encoded.upgrade() {
            return Ok(encoded);
        }

        let encoded = Arc::new(self.source().encode(&piece.outline, &self.account)?);
        content.encoded = Arc::downgrade(&encoded);
        content.sizes.get_or_insert_with(|| {
            let sizes: Arc<[u32]> = encoded.sizes().collect();
            let charge = self.account.charge(size_of_val(&*sizes) as u64);
            (sizes, charge)
        });
        self.cached.lock().push_back(encoded.clone());
        drop(content);

        self.evict(CACHED_PIECES_MIN);
        Ok(encoded)
    }

    /// Drops the oldest pieces while there is no spare memory, down to this number.
    fn evict(&self, pieces_min: usize) {
        let mut cached = self.cached.lock();
        while cached.len() > pieces_min && self.account.spare() == 0 && !self.is_copied.load(Relaxed) {
            cached.pop_front();
        }
    }

    /// Reads one piece for the copy in memory, and releases the view after the last one. Returns whether to continue.
    pub fn copy_piece(&self, number: usize) -> bool {
        // Like any other user of spare memory, a copy leaves as much to the others as it takes.
        if (number * self.piece_bytes) as u64 >= self.account.spare() {
            return false;
        }
        // The watchers report an error when they make the same read.
        match self.piece(number) {
            Ok(Some(piece)) => return self.load(&piece).is_ok(),
            Ok(None) => {}
            Err(_) => return false,
        }

        let pieces = self.pieces.lock().clone();
        let all = pieces.iter().map(|piece| piece.content.lock().encoded.upgrade());
        if let Some(all) = all.collect() {
            let mut cached = self.cached.lock();
            *cached = all;
            self.is_copied.store(true, Relaxed);
            self.pinned.lock().take();
        }
        false
    }
}

/// The large revisions that watchers need.
#[derive(Debug, Default)]
pub(super) struct LargeRevisions {
    entries: BTreeMap<(i64, Form), Entry>,
    now: Uptime,
}

#[derive(Debug)]
struct Entry {
    shared: Arc<LargeRevision>,
    pinned_since: Uptime,
    /// The next piece for the copy in memory; `None` once that has succeeded or failed.
    next_copied: Option<usize>,
}

impl LargeRevisions {
    pub fn contains(&self, revision: i64) -> bool {
        let forms = (revision, Form::Plain)..=(revision, Form::Compacted);
        self.entries.range(forms).next().is_some()
    }

    /// The next revision of one more watcher. `view` protects it from compactions.
    pub fn share<D: Disk>(
        &mut self,
        watcher: &Watcher,
        view: &Arc<ReadView<D>>,
        store: &Arc<Shared<D>>,
        piece_bytes: usize,
        account: &Arc<Account>,
    ) -> Arc<LargeRevision> {
        let revision = watcher.next;
        let form = if revision <= view.compact_revision() {
            Form::Compacted
        } else if watcher.prev_kv {
            Form::WithPrevious
        } else {
            Form::Plain
        };
        let entry = self.entries.entry((revision, form)).or_insert_with(|| Entry {
            shared: Arc::new(LargeRevision {
                revision,
                form,
                piece_bytes,
                account: account.clone(),
                pinned: Mutex::default(),
                // A strong reference would be a cycle, because the store owns this table.
                store: Arc::new(Arc::downgrade(store)),
                pieces: Mutex::default(),
                cached: Mutex::default(),
                is_copied: false.into(),
                reads: 0.into(),
            }),
            pinned_since: self.now,
            next_copied: Some(0),
        });

        if !entry.shared.is_copied.load(Relaxed) {
            *entry.shared.pinned.lock() = Some(view.clone());
            entry.pinned_since = self.now;
        }
        entry.shared.clone()
    }

    /// Releases the revisions, views and cached pieces that are due. `is_awaited` returns whether a watcher is still
    /// to be given a revision.
    pub fn release(&mut self, now: Uptime, is_awaited: impl Fn(i64) -> bool) {
        self.now = now;
        self.entries.retain(|(revision, _), entry| {
            let is_overdue = entry.pinned_since + PINNED_TIME_MAX <= now;
            if is_overdue {
                entry.shared.pinned.lock().take();
            }
            let is_short = entry.shared.account.is_short();
            entry.shared.evict(if is_short { 0 } else { CACHED_PIECES_MIN });
            Arc::strong_count(&entry.shared) > 1 || (!is_overdue && is_awaited(*revision))
        });
    }

    /// A revision that should be copied to memory, and the piece to continue with.
    pub fn next_to_copy(&self) -> Option<(Arc<LargeRevision>, usize)> {
        let is_due = |entry: &&Entry| entry.pinned_since + COPY_AFTER <= self.now;
        let mut due = self.entries.values().filter(is_due);
        due.find_map(|entry| Some((entry.shared.clone(), entry.next_copied?)))
    }

    pub fn set_next_copied(&mut self, shared: &LargeRevision, number: Option<usize>) {
        if let Some(entry) = self.entries.get_mut(&(shared.revision, shared.form)) {
            entry.next_copied = number;
        }
    }
}

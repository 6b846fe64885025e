//! Finds the states of a database: the trees of its meta pages, and those of earlier commits in free pages.
//!
//! Invariant: only the newer of two valid meta pages proves that its pages were not reused. All other trees need
//! further evidence.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use bolt::salvage::{DamagedFile, Link, Pages, Record, Tree};
use bytes::Bytes;
use disk::{Disk, File, LockKind, Open, RealDisk, RealFile};
use prost::Message;
use proto::{authpb, leasepb};
use state_machine::backend::Pair;
use state_machine::lease::lease_key;
use state_machine::membership::member_key;
use state_machine::mvcc::Revision;
use state_machine::schema::{self, Bucket};

use super::records::{Change, REVISION_MAX};
use super::{Context, Error, Log, Progress, io_error};

/// A database file.
pub(super) struct Source {
    pub name: String,
    pub file: DamagedFile<RealFile>,
    /// The pages that start with a revision, used or free, sorted by that revision.
    pub key_pages: Vec<u64>,
    /// The pages that start with the name of the first bucket.
    root_pages: Vec<u64>,
}

impl Source {
    /// Opens the database, and those received from a leader that have not replaced it yet.
    pub fn open_all(snap_dir: &Path, progress: &Progress) -> Result<Vec<Source>, Error> {
        let names = match RealDisk.list(snap_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(io_error("list", snap_dir))?,
        };
        let databases = names.iter().filter(|name| *name == "db" || name.ends_with(".snap.db"));
        databases
            .rev()
            .map(|name| Source::open(&snap_dir.join(name), progress))
            .collect()
    }

    /// Opens a file, to read only what its meta pages refer to. Its lock keeps a member from starting meanwhile.
    pub fn open_unscanned(path: &Path) -> Result<Source, Error> {
        let file = RealDisk.open(path, Open::Read).map_err(io_error("open", path))?;
        if file
            .try_lock(LockKind::Flock)
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        {
            return Err(Error::Locked { path: path.to_owned() });
        }
        Ok(Source {
            name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            file: DamagedFile::new(file).map_err(io_error("read", path))?,
            key_pages: Vec::new(),
            root_pages: Vec::new(),
        })
    }

    /// Opens and scans a file.
    pub fn open(path: &Path, progress: &Progress) -> Result<Source, Error> {
        let Source { name, file, .. } = Source::open_unscanned(path)?;
        let (mut key_pages, mut root_pages) = (Vec::new(), Vec::new());
        file.scan(|page, offset, key| {
            progress.show(format_args!("scanning {name}: {} MiB", offset >> 20));
            if key == Bucket::Alarm.name() {
                root_pages.push(page);
            } else if let Ok((revision, _)) = Revision::decode(key) {
                key_pages.push((revision, page));
            }
        });
        key_pages.sort_unstable();
        Ok(Source {
            name,
            file,
            key_pages: key_pages.into_iter().map(|(_, page)| page).collect(),
            root_pages,
        })
    }

    /// The state of the last commit, if both meta pages and its root are readable.
    pub fn last_commit(&self) -> Option<Root<'_>> {
        match self.file.meta_roots()[..] {
            [page, _] => Root::read(self, page, true, "the current meta page"),
            _ => None,
        }
    }
}

/// Returns all states that may belong to this member, newest first.
pub(super) fn find<'a>(sources: &'a [Source], log: &Log) -> Vec<Root<'a>> {
    let mut roots = Vec::new();
    for source in sources {
        let metas = source.file.meta_roots();
        let current = source.last_commit();
        // A restored database still contains roots of the previous cluster, with indexes of another log. They are
        // recognized by an index that this member has not reached, or by their term. Without the last commit and the
        // end of the log, it is unknown how far the member got.
        let index_max = match &current {
            Some(root) => root.index,
            None if log.is_end_lost => u64::MAX,
            None => log.last_index().max(log.commit),
        };
        let has_current = current.is_some();
        roots.extend(current);

        let origin = ["the only valid meta page", "the older meta page"][usize::from(metas.len() == 2)];
        let older = metas.last().and_then(|page| Root::read(source, *page, false, origin));
        // Without a current root, this may be the last commit, so it is kept even if it is ahead of the log.
        roots.extend(older.filter(|root| !has_current || root.index <= index_max));

        let others = source
            .root_pages
            .iter()
            .filter(|page| metas.iter().all(|root| root.id != **page));
        let others = others.filter_map(|page| {
            Root::read(
                source,
                Link::unverified(*page),
                false,
                "a root page without a meta page",
            )
        });
        roots.extend(others.filter(|root| root.index <= index_max && root.has_term_of(log)));
    }

    // A compaction finishes without a new log entry, so of two roots with one index, the more compacted is newer.
    roots.sort_by_key(|root| std::cmp::Reverse((root.index, root.is_current, root.finished)));
    roots
}

/// The buckets of one commit.
pub(super) struct Root<'a> {
    pub source: &'a Source,
    /// Whether this is provably the last commit of its file.
    pub is_current: bool,
    origin: &'static str,
    /// Index and term of the last applied entry. The term is 0 if it is unknown.
    pub index: u64,
    pub term: u64,
    /// The revisions of the last accepted and the last finished compaction; 0 if there was none.
    pub compacted: i64,
    pub finished: i64,
    buckets: BTreeMap<Bytes, Tree>,
}

/// The readable records of a bucket other than `key`.
pub(super) struct Table {
    pub pairs: Vec<Pair>,
    pub is_intact: bool,
}

impl Table {
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.pairs.iter().find(|pair| pair.0 == key).map(|pair| &pair.1)
    }
}

/// One step of a walk through the `key` bucket.
pub(super) enum Step {
    Record(Revision, Change, Record),
    /// Records are lost here.
    Gap,
}

impl<'a> Root<'a> {
    /// Reads the root page of a commit. Returns `None` if its list of buckets or its metadata is damaged, because its
    /// place in the log is then unknown, or if it has no `key` bucket.
    fn read(source: &'a Source, page: Link, is_current: bool, origin: &'static str) -> Option<Root<'a>> {
        let mut root = Root {
            source,
            is_current,
            origin,
            index: 0,
            term: 0,
            compacted: 0,
            finished: 0,
            buckets: BTreeMap::new(),
        };

        let walked = source.file.walk(&Tree::Page(page), root.pages(), &mut |record| {
            let Some((tree, name)) = record.and_then(|record| Some((record.bucket()?, record.key))) else {
                return ControlFlow::Break(());
            };
            root.buckets.insert(name, tree);
            ControlFlow::Continue(())
        });

        let has = |bucket: Bucket| root.buckets.contains_key(bucket.name());
        let meta = root.table(Bucket::Meta);
        if walked.is_break() || !has(Bucket::Key) || !has(Bucket::Meta) || !meta.is_intact {
            return None;
        }

        // A missing field counts as 0. A huge value can only be damage, and would overflow later.
        let number = |key| {
            meta.get(key)
                .map_or(Some(0), |value| schema::decode_u64(value))
                .filter(|n| *n < 1 << 62)
        };
        let revision = |key| match meta.get(key) {
            Some(value) => Some(Revision::decode(value).ok()?.0.main).filter(|main| *main < REVISION_MAX),
            None => Some(0),
        };
        root.index = number(schema::CONSISTENT_INDEX)?;
        root.term = number(schema::TERM)?;
        root.finished = revision(schema::FINISHED_COMPACT)?;
        // A finished compaction was also scheduled, even if that field is missing.
        root.compacted = revision(schema::SCHEDULED_COMPACT)?.max(root.finished);
        Some(root)
    }

    fn pages(&self) -> Pages {
        if self.is_current {
            Pages::Live
        } else {
            Pages::MaybeFreed
        }
    }

    /// The description for the report.
    pub fn describe(&self) -> String {
        format!(
            "{}: the tree of {}, at log index {}",
            self.source.name, self.origin, self.index
        )
    }

    fn has_term_of(&self, log: &Log) -> bool {
        self.term == 0 || !log.is_committed(self.index) || log.term(self.index) == Some(self.term)
    }

    /// False if the log provably belongs to another member or another history.
    pub fn matches_log(&self, log: &Log, member_id: u64) -> bool {
        let may_list_member = |bucket| {
            let table = self.table(bucket);
            let is_unknown = !table.is_intact || (bucket == Bucket::Members && table.pairs.is_empty());
            is_unknown || table.get(&member_key(member_id)).is_some()
        };
        let is_member = member_id == 0
            || [Bucket::Members, Bucket::MembersRemoved]
                .into_iter()
                .any(may_list_member);
        is_member && self.has_term_of(log)
    }

    /// Reads a bucket other than `key`. A bucket that does not exist is empty.
    pub fn table(&self, bucket: Bucket) -> Table {
        let mut table = Table {
            pairs: Vec::new(),
            is_intact: true,
        };
        if let Some(tree) = self.buckets.get(bucket.name()) {
            let ControlFlow::Continue(()) = self.source.file.walk::<Infallible>(tree, self.pages(), &mut |record| {
                match record.filter(|record| record.is_intact() && belongs_to(bucket, record)) {
                    Some(record) => table.pairs.push((record.key, record.value)),
                    None => table.is_intact = false,
                }
                ControlFlow::Continue(())
            });
        }
        table
    }

    /// Visits the `key` bucket in order. Since the last compaction, revisions are consecutive: a missing one is a gap,
    /// too.
    pub fn walk_keys<B>(&self, context: &Context, mut visit: impl FnMut(Step) -> ControlFlow<B>) -> ControlFlow<B> {
        let floor = self.compacted.max(1);
        let mut previous = Revision::default();
        self.source
            .file
            .walk(&self.buckets[Bucket::Key.name()], self.pages(), &mut |record| {
                let Some(((revision, change), record)) =
                    record.and_then(|record| Some((context.verifier.read(&record)?, record)))
                else {
                    return visit(Step::Gap);
                };
                let Revision { main, sub } = revision;
                context
                    .progress
                    .show(format_args!("reading {}: revision {main}", self.source.name));
                let follows = (main, sub) == (previous.main.max(floor) + 1, 0)
                    || (main, sub) == (previous.main, previous.sub + 1);
                if main > floor && !follows {
                    visit(Step::Gap)?;
                }
                previous = revision;
                visit(Step::Record(revision, change, record))
            })
    }
}

/// Rejects the records of another bucket, which a reused page can contain.
fn belongs_to(bucket: Bucket, record: &Record) -> bool {
    let (key, value) = (&record.key, record.value.clone());
    match bucket {
        Bucket::Lease => leasepb::Lease::decode(value).is_ok_and(|lease| lease_key(lease.id) == key),
        Bucket::AuthUsers => authpb::User::decode(value).is_ok_and(|user| user.name == key),
        Bucket::AuthRoles => authpb::Role::decode(value).is_ok_and(|role| role.name == key),
        _ => Revision::decode(key).is_err() && record.bucket().is_none(),
    }
}

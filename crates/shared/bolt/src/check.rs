//! Consistency check of a snapshot, like bbolt's `Tx.Check`. Continues after the first corrupt page.

use std::fmt;
use std::ops::ControlFlow;

use bytes::Bytes;
use disk::Disk;

use crate::bucket::{BucketHeader, Root};
use crate::db::{Db, Shared};
use crate::error::{Error, lossy};
use crate::freelist::{Extent, Extents};
use crate::link::Link;
use crate::meta::{Meta, NO_FREELIST};
use crate::page::{Kind, Page};
use crate::reachable::PageSet;
use crate::read::{MAX_DEPTH, ReadTx};

/// Limit of reported problems, because one corrupt page near the root can cause thousands.
const MAX_PROBLEMS: usize = 1000;

/// A problem found on a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub page: u64,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "page {}: {}", self.page, self.message)
    }
}

/// The contents of the top-level buckets, in order.
#[derive(Debug)]
pub enum Item {
    /// The name of the bucket whose pairs follow.
    Bucket(Bytes),
    Pair(Bytes, Bytes),
}

type Visitor<'a> = &'a mut dyn FnMut(Item) -> ControlFlow<()>;

/// Checks a snapshot and returns all problems. Every tree page must be intact and referenced once, with keys in the
/// range given by its parent. If the freelist is stored, every page must be either reachable or free.
pub fn check<D: Disk>(tx: &ReadTx<D>) -> Vec<Problem> {
    check_and_visit(tx, &mut |_| ControlFlow::Continue(()))
}

/// Like [`check`], and passes on the contents of the pages that it reads. They are complete only if there is no
/// problem. If the visitor stops the check, the result has the problems up to that point.
pub fn check_and_visit<D: Disk>(tx: &ReadTx<D>, visit: &mut dyn FnMut(Item) -> ControlFlow<()>) -> Vec<Problem> {
    let stored = match tx.meta().freelist {
        NO_FREELIST => None,
        _ => Some(tx.shared().stored_freelist(tx.meta())),
    };
    let mut check = Check::new(tx.shared(), *tx.meta());
    check.visitor = Some(visit);
    match stored {
        None => check.check_trees(),
        Some(Ok((run, free))) => {
            check.mark(run);
            check.check_trees();
            check.check_free_pages(&free);
        }
        Some(Err(error)) => {
            check.report(tx.meta().freelist, &error);
            check.check_trees();
        }
    }
    check.problems
}

impl<D: Disk> Db<D> {
    /// Like [`check`], but for the newest snapshot and including the in-memory freelist. Blocks writers.
    pub fn check(&self) -> Vec<Problem> {
        let writer = self.shared.writer();
        let mut problems = check(&ReadTx::begin(&self.shared));
        let meta = self.shared.state().meta;
        let mut check = Check::new(&self.shared, meta);
        check.check_trees();
        if let Some(run) = writer.freelist_extent {
            check.mark(run);
        }
        let mut free = writer.freelist.free().clone();
        for extent in writer.freelist.pending() {
            if free.overlap(extent).is_some() {
                check.problem(extent.start, "the page is both free and pending".into());
            }
            free.insert(extent);
        }
        check.check_free_pages(&free);
        problems.extend(
            check
                .problems
                .into_iter()
                .filter(|problem| !problems.contains(problem))
                .collect::<Vec<_>>(),
        );
        problems
    }
}

struct Check<'a, D: Disk> {
    shared: &'a Shared<D>,
    meta: Meta,
    reachable: Option<PageSet>,
    problems: Vec<Problem>,
    visitor: Option<Visitor<'a>>,
    is_stopped: bool,
}

/// What a tree holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Bucket,
    NestedBucket,
}

/// The valid keys of a page: at least `from` and less than `to`.
struct Range<'a> {
    from: &'a [u8],
    to: Option<&'a [u8]>,
}

impl<'a, D: Disk> Check<'a, D> {
    fn new(shared: &'a Shared<D>, meta: Meta) -> Check<'a, D> {
        let mut check = Check {
            shared,
            meta,
            reachable: None,
            problems: Vec::new(),
            visitor: None,
            is_stopped: false,
        };
        match PageSet::new(&meta) {
            Ok(pages) => check.reachable = Some(pages),
            Err(error) => check.report(meta.slot(), &error),
        }
        check
    }

    fn problem(&mut self, page: u64, message: String) {
        let problem = Problem { page, message };
        if self.problems.len() < MAX_PROBLEMS && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    fn report(&mut self, page: u64, error: &Error) {
        match error {
            Error::Corrupt { page, reason } => self.problem(*page, reason.clone()),
            other => self.problem(page, other.to_string()),
        }
    }

    fn check_trees(&mut self) {
        if self.reachable.is_some() {
            self.check_tree(self.meta.root, Range { from: &[], to: None }, 0, Level::Root);
        }
    }

    /// Marks pages as reachable. Returns false and reports a problem if any of them was already marked.
    fn mark(&mut self, run: Extent) -> bool {
        let new = self.reachable.as_mut().is_some_and(|pages| pages.insert(run));
        if !new {
            self.problem(run.start, "the page has several references".into());
        }
        new
    }

    fn check_tree(&mut self, link: Link, range: Range<'_>, depth: usize, level: Level) {
        if self.is_stopped {
            return;
        }
        let id = link.id;
        let page = match self.shared.page(link, self.meta.high_water) {
            Ok(page) => page,
            Err(error) => return self.report(id, &error),
        };

        // Pages that were already visited are skipped, so cycles end here.
        if !self.mark(Extent {
            start: id,
            len: page.span(),
        }) {
            return;
        }
        if depth > MAX_DEPTH {
            return self.problem(id, "the tree is too deep".into());
        }
        if page.count() == 0 {
            if depth > 0 {
                self.problem(id, "empty page below a branch".into());
            }
            return;
        }

        // A lookup would miss a key outside the range that the parent gives this page.
        let (first, last) = (page.key(0), page.key(page.count() - 1));
        if first < range.from {
            let message = format!(
                "the first key {:?} is less than the key {:?} in its parent",
                lossy(first),
                lossy(range.from)
            );
            self.problem(id, message);
        }
        if let Some(to) = range.to
            && last >= to
        {
            let message = format!(
                "the last key {:?} is not less than the next key {:?} in its parent",
                lossy(last),
                lossy(to)
            );
            self.problem(id, message);
        }

        for index in 0..page.count() {
            match page.kind {
                Kind::Branch => {
                    let next: Option<Bytes> = (index + 1 < page.count()).then(|| page.key_bytes(index + 1));
                    let to = next.as_deref().or(range.to);
                    self.check_tree(
                        page.child(index),
                        Range {
                            from: page.key(index),
                            to,
                        },
                        depth + 1,
                        level,
                    );
                }
                Kind::Leaf if page.is_bucket(index) => self.check_bucket(&page, index, level),
                Kind::Leaf => self.visit_pair(&page, index, level),
            }
        }
    }

    /// Checks the bucket in an element of a leaf.
    fn check_bucket(&mut self, leaf: &Page, index: usize, parent: Level) {
        let level = match parent {
            Level::Root => {
                self.visit(Item::Bucket(leaf.key_bytes(index)));
                Level::Bucket
            }
            Level::Bucket | Level::NestedBucket => Level::NestedBucket,
        };
        match BucketHeader::read(leaf.id, &leaf.value_bytes(index)).map(|header| header.root) {
            Ok(Root::Page(root)) => self.check_tree(root, Range { from: &[], to: None }, 0, level),
            Ok(Root::Inline(page)) => (0..page.count()).for_each(|index| self.visit_pair(&page, index, level)),
            Err(error) => self.report(leaf.id, &error),
        }
    }

    fn visit_pair(&mut self, leaf: &Page, index: usize, level: Level) {
        if level == Level::Bucket && !leaf.is_bucket(index) {
            self.visit(Item::Pair(leaf.key_bytes(index), leaf.value_bytes(index)));
        }
    }

    fn visit(&mut self, item: Item) {
        if let Some(visitor) = &mut self.visitor {
            self.is_stopped = self.is_stopped || visitor(item).is_break();
        }
    }

    /// Checks that every page is either reachable or free.
    fn check_free_pages(&mut self, free: &Extents) {
        let Some(reachable) = self.reachable.take_if(|_| !self.is_stopped) else {
            return;
        };
        let mut problems = Vec::new();
        let mut extents = free.iter().peekable();
        for id in 2..self.meta.high_water {
            while extents.next_if(|extent| extent.end() <= id).is_some() {}
            let is_free = extents.peek().is_some_and(|extent| extent.start <= id);
            match (reachable.contains(id), is_free) {
                (true, true) => problems.push((id, "reachable but free")),
                (false, false) => problems.push((id, "neither reachable nor free")),
                (true, false) | (false, true) => {}
            }
            if problems.len() > MAX_PROBLEMS {
                break;
            }
        }
        if let Some(last) = free.last()
            && last.end() > self.meta.high_water
        {
            problems.push((last.start, "free pages beyond the high-water mark"));
        }
        self.reachable = Some(reachable);
        for (page, message) in problems {
            self.problem(page, message.into());
        }
    }
}

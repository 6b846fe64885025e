//! Online compaction: merges sparse leaves, moves pages from the end of the file to free space, and truncates the file.
//! If large values fit into none of the gaps, all pages slide towards the start of the file, which joins the gaps.
//!
//! Each step is an ordinary commit of limited size. Readers and writers can run between steps, and a crash loses
//! nothing. Merging and moving each visit the buckets in key order and remember their position, so
//! concurrent changes by other transactions do no harm.
//!
//! Invariants:
//! - Pages that an open snapshot can reach are never overwritten or truncated: only *free* pages are used or truncated,
//!   and pages used by a reader are pending, not free.
//! - The file is truncated only after the meta page with the lower high-water mark is durable.
//! - The trees of nested buckets are not moved (etcd has none).

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use disk::{Disk, File};

use crate::bucket::{BucketHeader, Root};
use crate::commit::CommitBuilder;
use crate::db::Db;
use crate::error::Error;
use crate::freelist::Freelist;
use crate::link::Link;
use crate::node::{MAX_PACKED_PAGES, MAX_SHARED_PAGES, Node, branch_item, leaf_item};
use crate::page::{BUCKET_FLAG, Kind, Page};
use crate::read::{self, MAX_DEPTH};
use crate::update::{Change, NewRoot, NodeEdit, Slot};
use crate::write::{WriteTx, header};

/// Fill percentage of merged leaves, the same as etcd's defragmentation.
const FILL: f64 = 0.9;
/// Maximum number of adjacent leaves to merge. Merging four leaves into three saves a quarter; smaller gains are not
/// worth the writes.
const MAX_MERGED_LEAVES: usize = 4;
/// Free pages to keep below the new end of the file, for copies made while moving pages. Small files keep fewer.
const SLACK_PAGES: u64 = 32;
const MIN_SLACK_PAGES: u64 = 3;

fn slack(high_water: u64) -> u64 {
    (high_water / 16).clamp(MIN_SLACK_PAGES, SLACK_PAGES)
}

/// In a file of up to this many pages, a few small pages can leave no gap for a large value at its end. While too much
/// is free, such a file gets more rounds, in which all of its pages move down.
const SMALL_FILE_PAGES: u64 = 256;
const SMALL_FILE_ROUNDS: u32 = 6;
/// Sliding rewrites most of the file, so it runs only if more than one page in so many is still free.
const FILE_PAGES_PER_GAP: u64 = 16;
/// The file slides in this many parts, from its start. Each part costs a walk over the branches.
const SLIDE_PARTS: u64 = 64;
/// A step ends after reading this many pages per page in its budget, even if it wrote little.
const READS_PER_WRITE: u64 = 16;
/// The most that one step truncates. While a file system frees and discards blocks, syncs of the log wait.
const RELEASE_BYTES: u64 = 1 << 20;

/// The result of a call to [`Db::compact_step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Pages that were moved or merged.
    pub moved_pages: u64,
    /// Bytes removed from the end of the file.
    pub released_bytes: u64,
    /// Whether the compaction is complete. The next call starts a new one.
    pub done: bool,
}

/// The position of a compaction in progress.
#[derive(Debug, Clone)]
pub(crate) struct Compaction {
    stage: Stage,
    /// How often pages were moved and the file was trimmed.
    rounds: u32,
    has_slid: bool,
    /// The bucket and key to continue with. The root tree comes last.
    bucket: Option<Bytes>,
    key: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Merge adjacent leaves that fit into fewer pages.
    Merge,
    /// Move pages with an id of at least `limit` below it.
    Move { limit: u64 },
    /// Move the `len` pages from `start` to the lowest gaps. They leave a longer gap for the part that follows.
    Slide { start: u64, len: u64 },
    /// Lower the high-water mark to the last page in use.
    Trim { high_water: u64 },
    /// Give the end of the file back to the file system.
    Release,
}

/// A partial walk over one tree, limited by the budget of a step.
struct TreeWalk {
    stage: Stage,
    from: Bytes,
    leaf_depth: usize,
    writes_left: u64,
    reads_left: u64,
    moved: u64,
    /// The key to continue from if the budget was used up.
    next_key: Option<Bytes>,
}

impl<D: Disk> Db<D> {
    /// Runs the next step of a compaction: one commit that rewrites about `budget_pages` pages, or truncates the file.
    /// Call this until [`Progress::done`]. Other write transactions wait during a step but can run between steps.
    ///
    /// Errors: the same as [`WriteTx::commit`]. After an error the next call starts a new compaction.
    pub fn compact_step(&self, budget_pages: u64) -> Result<Progress, Error> {
        let tx = WriteTx::begin(&self.shared)?;
        let (mut writer, base) = tx.into_parts();
        let compaction = writer.compaction.take().unwrap_or(Compaction::START);
        let mut progress = Progress {
            moved_pages: 0,
            released_bytes: 0,
            done: false,
        };

        let next = match compaction.stage {
            Stage::Merge | Stage::Move { .. } | Stage::Slide { .. } => {
                let commit = CommitBuilder::new(&self.shared, &mut writer, base);
                let remaining = commit.compact(&compaction, budget_pages.max(1), &mut progress)?;
                let new_high_water = self.shared.state().meta.high_water;
                remaining.or_else(|| {
                    // The walk is complete. `Trim` measures how far the file has shrunk from the mark before this
                    // commit, whereas the limit for further moves must include the pages just written.
                    let limit = move_limit(new_high_water, &writer.freelist);
                    Some(compaction.after_walk(base.high_water, limit))
                })
            }
            Stage::Trim { high_water } => {
                // The old pages of the previous step are free by now, so this commit lowers the high-water mark.
                CommitBuilder::new(&self.shared, &mut writer, base).force(base.root)?;
                let trimmed = self.shared.state().meta.high_water;
                Some(compaction.after_trim(high_water, trimmed, &writer.freelist))
            }
            Stage::Release => {
                // One step removes at most `RELEASE_BYTES`, so this stage may repeat.
                progress.released_bytes = self.truncate()?;
                let has_more = self.shared.file_len.load(Ordering::Relaxed) > self.shared.offset(base.high_water);
                has_more.then_some(compaction)
            }
        };

        progress.done = next.is_none();
        writer.compaction = next;
        Ok(progress)
    }

    /// Truncates the file towards the high-water mark and returns the number of removed bytes.
    fn truncate(&self) -> Result<u64, Error> {
        let shared = &self.shared;
        let used = shared.offset(shared.state().meta.high_water);
        let len = shared.file_len.load(Ordering::Relaxed);
        let new_len = used.max(len.saturating_sub(RELEASE_BYTES));
        if new_len >= len {
            return Ok(0);
        }
        shared.file_len.store(new_len, Ordering::Relaxed);
        shared.file.set_len(new_len).map_err(shared.io("truncate"))?;
        Ok(len - new_len)
    }
}

/// The size of a leaf, without reading it. A write transaction starts by adding missing digests.
fn span(link: &Link) -> u64 {
    link.digest.map_or(1, |digest| digest.span.into())
}

/// Where the file would end without its unused pages.
fn move_limit(high_water: u64, freelist: &Freelist) -> u64 {
    let unused = freelist.free().pages() + freelist.pending_pages();
    (high_water + slack(high_water)).saturating_sub(unused)
}

impl Compaction {
    const START: Compaction = Compaction {
        stage: Stage::Merge,
        rounds: 0,
        has_slid: false,
        bucket: None,
        key: Bytes::new(),
    };

    fn enter(self, stage: Stage) -> Compaction {
        Compaction {
            stage,
            rounds: self.rounds + u32::from(matches!(self.stage, Stage::Trim { .. })),
            has_slid: self.has_slid || matches!(stage, Stage::Slide { .. }),
            ..Compaction::START
        }
    }

    /// The stage that follows a walk over all buckets.
    fn after_walk(self, high_water: u64, limit: u64) -> Compaction {
        let stage = match self.stage {
            Stage::Slide { start, len } if start + len < limit => Stage::Slide {
                start: start + len,
                len,
            },
            Stage::Merge | Stage::Slide { .. } => Stage::Move { limit },
            Stage::Move { .. } | Stage::Trim { .. } | Stage::Release => Stage::Trim { high_water },
        };
        self.enter(stage)
    }

    /// Another round or the end, after a round that took the high-water mark from `before` to `after`.
    fn after_trim(self, before: u64, after: u64, freelist: &Freelist) -> Compaction {
        let free = freelist.free().pages();
        let has_gaps = free > after / FILE_PAGES_PER_GAP && free > 2 * slack(before);
        let has_shrunk = after < before - before / 64;

        let stage = if has_gaps && has_shrunk {
            // Large values may not have found space in the last round.
            let limit = move_limit(after, freelist);
            Stage::Move { limit }
        } else if after <= SMALL_FILE_PAGES && free >= slack(after) && self.rounds < SMALL_FILE_ROUNDS {
            Stage::Move { limit: 0 }
        } else if has_gaps && !self.has_slid && freelist.pending_pages() < free {
            // With many pending pages a reader is open, which would keep the gaps from joining.
            let len = after.div_ceil(SLIDE_PARTS);
            Stage::Slide { start: 0, len }
        } else {
            Stage::Release
        };
        self.enter(stage)
    }
}

impl<D: Disk> CommitBuilder<'_, D> {
    /// Runs one step over the buckets and commits it. Returns the position to continue from, or `None` at the end.
    fn compact(
        mut self,
        position: &Compaction,
        budget: u64,
        progress: &mut Progress,
    ) -> Result<Option<Compaction>, Error> {
        // Allocate the lowest free pages, so that the end of the file becomes free.
        self.lowest = true;
        let root = read::root(self.shared, &self.base);
        let names = root.buckets()?;
        let mut walk = TreeWalk {
            stage: position.stage,
            from: position.key.clone(),
            leaf_depth: 0,
            writes_left: budget,
            reads_left: budget * READS_PER_WRITE,
            moved: 0,
            next_key: None,
        };

        let mut headers = Vec::new();
        let mut remaining = None;
        for name in names {
            // Earlier steps have handled the buckets before the position. Its key applies only to its own bucket.
            if position.bucket.as_ref().is_some_and(|from| name < from) {
                continue;
            }
            if position.bucket.as_ref().is_some_and(|from| name > from) {
                walk.from = Bytes::new();
            }

            if let Some(stored) = root.stored_header(&name)? {
                let change = self.compact_bucket(&stored, &mut walk)?;
                headers.extend(change.map(|value| Change {
                    key: name.clone(),
                    flags: BUCKET_FLAG,
                    value: Some(value),
                }));
            }

            // The walk leaves a key if its budget ran out within this bucket.
            if let Some(key) = walk.next_key.take() {
                remaining = Some(Compaction {
                    bucket: Some(name),
                    key,
                    ..*position
                });
                break;
            }
        }
        progress.moved_pages = walk.moved;

        // The root tree holds the bucket headers, so storing a changed header moves its pages too. If no header has
        // changed, the last step of the walk compacts that tree. It is small and needs no budget.
        let fill = self.shared.options.fill_percent;
        let may_inline = false;
        let mut new_root = self.base.root;
        if let NewRoot::Page(link) = self.update(Some(&Root::Page(self.base.root)), &headers, fill, may_inline)? {
            new_root = link;
        } else if remaining.is_none() {
            (walk.from, walk.writes_left, walk.reads_left) = (Bytes::new(), u64::MAX, u64::MAX);
            if let Some(link) = self.compact_tree(self.base.root, &mut walk)? {
                new_root = link;
            }
        }
        self.finish(new_root)?;
        Ok(remaining)
    }

    fn compact_bucket(&mut self, stored: &BucketHeader, walk: &mut TreeWalk) -> Result<Option<Bytes>, Error> {
        let Some(root) = stored.link() else { return Ok(None) };
        let root = self.compact_tree(root, walk)?;
        Ok(root.and_then(|link| header(&NewRoot::Page(link), stored.sequence)))
    }

    /// Walks one tree and returns its new root page if it changed.
    fn compact_tree(&mut self, root: Link, walk: &mut TreeWalk) -> Result<Option<Link>, Error> {
        let page = self.page(root)?;
        walk.leaf_depth = self.leaf_depth(&page)?;
        let edit = match self.compact_page(&page, walk, 0)? {
            Some(edit) => edit.node,
            None if walk.moves(page.id) => {
                walk.count(&page);
                Node::of(&page)
            }
            None => return Ok(None),
        };
        self.free(&page);
        match self.write_root(edit, FILL, false)? {
            NewRoot::Page(link) => Ok(Some(link)),
            NewRoot::Unchanged | NewRoot::Inline(_) => Ok(None),
        }
    }

    /// The level of the leaves. All leaves are on the same level; otherwise some pages would merely not be moved.
    fn leaf_depth(&self, root: &Page) -> Result<usize, Error> {
        let (mut page, mut depth) = (root.clone(), 0);
        while page.kind == Kind::Branch {
            if depth > MAX_DEPTH {
                return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
            }
            page = self.page(page.child(0))?;
            depth += 1;
        }
        Ok(depth)
    }

    /// Returns the new contents of a branch if anything below it changed. The caller frees the page.
    fn compact_page(&mut self, page: &Page, walk: &mut TreeWalk, depth: usize) -> Result<Option<NodeEdit>, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
        }
        if page.kind == Kind::Leaf {
            return Ok(None);
        }

        // Earlier steps have handled the children before `start`.
        let start = page.search_child(&walk.from);
        let mut slots: Vec<Slot> = (0..start).map(|index| Slot::Clean(branch_item(page, index))).collect();
        let mut changed = false;
        let mut index = start;
        while index < page.count() {
            if walk.is_over(page, index).is_break() {
                slots.extend((index..page.count()).map(|index| Slot::Clean(branch_item(page, index))));
                break;
            }
            let (slot, replaced) = match (depth + 1 == walk.leaf_depth, walk.stage) {
                (false, _) => (self.compact_branch(page, index, walk, depth)?, 1),
                (true, Stage::Merge) => self.merge_leaves(page, index, walk)?,
                (true, _) => (self.move_leaf(page, index, walk)?, 1),
            };
            changed |= matches!(slot, Slot::Dirty { .. });
            slots.push(slot);
            index += replaced;
        }

        if !changed {
            return Ok(None);
        }
        let items = self.write_children(slots, FILL)?;
        let shrunk = items.len() < page.count();
        Ok(Some(NodeEdit {
            node: Node::Branch(items),
            shrunk,
        }))
    }

    fn compact_branch(&mut self, page: &Page, index: usize, walk: &mut TreeWalk, depth: usize) -> Result<Slot, Error> {
        let child = self.page_before(page.child(index), page.children_from(index + 1))?;
        let edit = match self.compact_page(&child, walk, depth + 1)? {
            Some(edit) => edit,
            None if walk.moves(child.id) => NodeEdit {
                node: Node::of(&child),
                shrunk: false,
            },
            None => return Ok(Slot::Clean(branch_item(page, index))),
        };
        walk.count(&child);
        self.free(&child);
        Ok(Slot::Dirty {
            node: edit.node,
            shrunk: edit.shrunk,
        })
    }

    fn move_leaf(&mut self, page: &Page, index: usize, walk: &mut TreeWalk) -> Result<Slot, Error> {
        let item = branch_item(page, index);
        if !walk.moves(item.child.id) {
            return Ok(Slot::Clean(item));
        }
        walk.reads_left = walk.reads_left.saturating_sub(1);

        // A large value may not fit below the limit. Then any lower position is fine, and the next round tries again.
        let fits = |link: &Link| self.writer.freelist.free().fits_below(span(link), link.id);
        if !fits(&item.child) {
            return Ok(Slot::Clean(item));
        }

        let following = page
            .children_from(index + 1)
            .filter(|link| walk.moves(link.id) && fits(link));
        let leaf = self.page_before(item.child, following)?;
        walk.count(&leaf);
        self.free(&leaf);
        Ok(Slot::Dirty {
            node: Node::of(&leaf),
            shrunk: false,
        })
    }

    /// Merges the leaf at `index` with the following ones if they fit into fewer pages. Returns the number of leaves
    /// replaced.
    fn merge_leaves(&mut self, page: &Page, index: usize, walk: &mut TreeWalk) -> Result<(Slot, usize), Error> {
        let mut leaves: Vec<Page> = Vec::new();
        let page_size = self.shared.page_size;
        let (mut used, mut pages) = (0, 0);
        for next in index..page.count().min(index + MAX_MERGED_LEAVES) {
            // At most two values share a leaf of more than `MAX_PACKED_PAGES`, so a third leaf would be read in vain.
            if leaves.len() >= 2 && pages > MAX_PACKED_PAGES {
                break;
            }

            walk.reads_left = walk.reads_left.saturating_sub(1);

            // A lookup reads a whole leaf. If larger leaves were merged, it would have to read a second large value,
            // which is not worth the saved page.
            let may_merge = |link: &Link| span(link) <= MAX_SHARED_PAGES;
            if !may_merge(&page.child(next)) {
                break;
            }
            let leaf = self.page_before(page.child(next), page.children_from(next + 1).filter(may_merge))?;
            // The walk assumes that all leaves are as deep as the first one, so in an uneven tree this may be a branch.
            if leaf.kind != Kind::Leaf {
                break;
            }
            used += leaf.used();
            pages += leaf.span();
            leaves.push(leaf);

            // A merge must save at least one page. The sizes rule out most merges without computing the split.
            if used > (pages as usize - 1) * page_size {
                continue;
            }
            let items = |leaf: &Page| {
                (0..leaf.count())
                    .map(|index| leaf_item(leaf, index))
                    .collect::<Vec<_>>()
            };
            let node = Node::Leaf(leaves.iter().flat_map(items).collect());
            if node.pages_after_split(page_size, FILL) < pages {
                for leaf in &leaves {
                    walk.count(leaf);
                    self.free(leaf);
                }
                return Ok((Slot::Dirty { node, shrunk: false }, leaves.len()));
            }
        }
        Ok((Slot::Clean(branch_item(page, index)), 1))
    }
}

impl TreeWalk {
    /// Whether the page is in the part of the file that is being emptied.
    fn moves(&self, id: u64) -> bool {
        match self.stage {
            Stage::Move { limit } => id >= limit,
            Stage::Slide { start, len } => (start..start + len).contains(&id),
            Stage::Merge | Stage::Trim { .. } | Stage::Release => false,
        }
    }

    fn count(&mut self, page: &Page) {
        self.moved += page.span();
        self.writes_left = self.writes_left.saturating_sub(page.span());
    }

    /// Stops before a child of a branch if the budget is used up.
    fn is_over(&mut self, page: &Page, index: usize) -> ControlFlow<()> {
        if self.next_key.is_some() {
            return ControlFlow::Break(());
        }
        if self.writes_left == 0 || self.reads_left == 0 {
            self.next_key = Some(page.key_bytes(index));
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }
}

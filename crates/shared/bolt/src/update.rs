//! Applies a sorted batch of changes to a tree. Only the pages on the path to a change are copied.
//!
//! The tree is traversed once per batch, not per key, so each affected page is read and written once. A leaf that
//! shrinks may be merged with its siblings, and a leaf that is larger than a page is split.

use std::cmp::Ordering;
use std::collections::HashSet;

use std::collections::VecDeque;

use bytes::Bytes;
use disk::Disk;

use crate::bucket::{BucketHeader, Root, link_at};
use crate::commit::CommitBuilder;
use crate::error::{Error, lossy};
use crate::link::Link;
use crate::node::{BranchItem, LeafItem, Node, branch_item, leaf_item};
use crate::page::{BUCKET_FLAG, Kind, Page};
use crate::read::MAX_DEPTH;

/// A change of a single key.
#[derive(Debug)]
pub(crate) struct Change {
    pub key: Bytes,
    /// Flags of the leaf item. An existing item must have the same flags.
    pub flags: u32,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

/// The root of a tree after applying a batch.
#[derive(Debug)]
pub(crate) enum NewRoot {
    Unchanged,
    Page(Link),
    /// The tree is a single small leaf that is stored in the bucket header.
    Inline(Node),
}

/// A child of a branch that is being updated.
#[derive(Debug)]
pub(crate) enum Slot {
    Clean(BranchItem),
    /// Contents that are not written yet. `shrunk` is set if they became smaller.
    Dirty {
        node: Node,
        shrunk: bool,
    },
}

/// The new contents of a page, and whether they became smaller.
pub(crate) struct NodeEdit {
    pub node: Node,
    pub shrunk: bool,
}

impl<D: Disk> CommitBuilder<'_, D> {
    /// Applies `changes` to a tree. They must be sorted and contain each key at most once.
    pub fn update(
        &mut self,
        root: Option<&Root>,
        changes: &[Change],
        fill: f64,
        inline: bool,
    ) -> Result<NewRoot, Error> {
        let node = match root {
            None => {
                let (node, _) = merge(std::iter::empty(), changes, 0)?;
                node.unwrap_or(Node::Leaf(Vec::new()))
            }
            Some(Root::Inline(page)) => match self.edit(page, changes, fill, 0)? {
                None => return Ok(NewRoot::Unchanged),
                Some(edited) => edited.node,
            },
            Some(Root::Page(link)) => {
                let page = self.page(*link)?;
                match self.edit(&page, changes, fill, 0)? {
                    None => return Ok(NewRoot::Unchanged),
                    Some(edited) => {
                        self.free(&page);
                        edited.node
                    }
                }
            }
        };
        self.write_root(node, fill, inline)
    }

    /// Writes a node as the root of a tree. Adds levels if it is too large, and removes them if it has a single child.
    pub fn write_root(&mut self, mut node: Node, fill: f64, inline: bool) -> Result<NewRoot, Error> {
        loop {
            match &node {
                Node::Branch(items) if items.is_empty() => node = Node::Leaf(Vec::new()),
                Node::Branch(items) if items.len() == 1 => return Ok(NewRoot::Page(items[0].child)),
                Node::Branch(_) | Node::Leaf(_) => {}
            }
            if inline && node.fits_inline(self.shared.page_size) {
                return Ok(NewRoot::Inline(node));
            }
            let mut items = self.write_split(node, fill)?;
            if items.len() == 1 {
                return Ok(NewRoot::Page(items.remove(0).child));
            }
            node = Node::Branch(items);
        }
    }

    /// Writes a node to one or more pages.
    pub fn write_split(&mut self, node: Node, fill: f64) -> Result<Vec<BranchItem>, Error> {
        let mut items = Vec::new();
        let mut pieces = VecDeque::from(node.split(self.shared.page_size, fill));
        while let Some(mut piece) = pieces.pop_front() {
            // Sharing a leaf saves at most a page for each item, which is no reason to exceed the limit.
            if self.would_exceed_limit(&piece)
                && let Node::Leaf(leaf) = &mut piece
                && leaf.len() > 1
            {
                pieces.push_front(Node::Leaf(leaf.split_off(1)));
            }
            let key = if piece.is_empty() {
                Bytes::new()
            } else {
                piece.first_key()
            };
            items.push(BranchItem {
                key,
                child: self.write(piece)?,
            });
        }
        Ok(items)
    }

    /// Returns the contents of a page after applying the changes, or `None` if nothing changed. The caller frees the
    /// page.
    fn edit(&mut self, page: &Page, changes: &[Change], fill: f64, depth: usize) -> Result<Option<NodeEdit>, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
        }
        if page.kind == Kind::Leaf {
            let (node, shrunk) = merge((0..page.count()).map(|index| leaf_item(page, index)), changes, page.id)?;
            return Ok(node.map(|node| NodeEdit { node, shrunk }));
        }

        let mut slots = Vec::with_capacity(page.count());
        let mut rest = changes;
        let (mut changed, mut any_shrunk) = (false, false);
        for index in 0..page.count() {
            // A child gets the changes below the next child's first key. The last child gets all that remain.
            let count = if index + 1 < page.count() {
                rest.partition_point(|change| change.key[..] < *page.key(index + 1))
            } else {
                rest.len()
            };
            let (own, later) = rest.split_at(count);
            rest = later;

            let edited = if own.is_empty() {
                None
            } else {
                let child = self.page(page.child(index))?;
                let edited = self.edit(&child, own, fill, depth + 1)?;
                if edited.is_some() {
                    self.free(&child);
                }
                edited
            };
            match edited {
                None => slots.push(Slot::Clean(branch_item(page, index))),
                Some(NodeEdit { node, shrunk }) => {
                    changed = true;
                    any_shrunk |= shrunk;
                    slots.push(Slot::Dirty { node, shrunk });
                }
            }
        }

        if !changed {
            return Ok(None);
        }
        let items = self.write_children(slots, fill)?;
        // A branch shrinks when children that shrank are merged or removed. Its parent may then merge it too.
        let shrunk = any_shrunk && items.len() < page.count();
        Ok(Some(NodeEdit {
            node: Node::Branch(items),
            shrunk,
        }))
    }

    /// Merges and splits the changed children of a branch, and writes them.
    pub fn write_children(&mut self, slots: Vec<Slot>, fill: f64) -> Result<Vec<BranchItem>, Error> {
        let merged = self.merge_siblings(slots, fill)?;
        let mut items = Vec::with_capacity(merged.len());
        for slot in merged {
            match slot {
                Slot::Clean(item) => items.push(item),
                Slot::Dirty { node, .. } => items.extend(self.write_split(node, fill)?),
            }
        }
        Ok(items)
    }

    /// Frees all pages of a bucket and its nested buckets.
    pub fn free_bucket(&mut self, header: &BucketHeader) -> Result<(), Error> {
        match header.link() {
            None => Ok(()),
            Some(root) => self.free_tree(root, 0, &mut HashSet::new()),
        }
    }

    fn free_tree(&mut self, link: Link, depth: usize, seen: &mut HashSet<u64>) -> Result<(), Error> {
        if depth > MAX_DEPTH || !seen.insert(link.id) {
            return Err(Error::corrupt(link.id, "the page has several references"));
        }
        let page = self.page(link)?;
        self.free(&page);
        for index in 0..page.count() {
            if let Some(child) = link_at(&page, index)? {
                self.free_tree(child, depth + 1, seen)?;
            }
        }
        Ok(())
    }
}

/// Applies changes to the items of a leaf. Returns the new node, or `None` if nothing changed, and whether it became
/// smaller.
fn merge(items: impl Iterator<Item = LeafItem>, changes: &[Change], page: u64) -> Result<(Option<Node>, bool), Error> {
    let mut items = items.peekable();
    let mut merged = Vec::with_capacity(items.size_hint().0 + changes.len());
    let (mut changed, mut shrunk) = (false, false);
    for change in changes {
        let mut old = None;
        while let Some(item) = items.peek() {
            match item.key.cmp(&change.key) {
                Ordering::Less => merged.extend(items.next()),
                Ordering::Equal => {
                    old = items.next();
                    break;
                }
                Ordering::Greater => break,
            }
        }

        // A value must not replace a bucket, nor a bucket a value.
        if let Some(old) = &old
            && (old.flags ^ change.flags) & BUCKET_FLAG != 0
        {
            let key = lossy(&change.key);
            return Err(match change.flags & BUCKET_FLAG {
                0 => Error::IsBucket { key },
                _ => Error::NotBucket { key },
            });
        }

        match (&old, &change.value) {
            (None, None) => continue,
            (Some(old), Some(value)) if old.value == value => {
                merged.push(old.clone());
                continue;
            }
            (Some(old), Some(value)) => shrunk |= value.len() < old.value.len(),
            (Some(_), None) => shrunk = true,
            (None, Some(_)) => {}
        }
        changed = true;
        if let Some(value) = &change.value {
            merged.push(LeafItem {
                flags: change.flags,
                key: change.key.clone(),
                value: value.clone(),
            });
        }
    }

    if !changed {
        return Ok((None, false));
    }
    merged.extend(items);
    debug_assert!(merged.is_sorted_by(|a, b| a.key < b.key), "page {page}");
    Ok((Some(Node::Leaf(merged)), shrunk))
}

//! Cursors over a tree, optionally with uncommitted changes.
//!
//! Invariant: keys are strictly ascending (or descending when moving backward) regardless of the file contents, so
//! every scan ends. A leaf that breaks the order is an error, and so is an empty one below a branch.

use std::ops::{Bound, Range};

use bytes::Bytes;
use disk::Disk;

use crate::bucket::{Overlay, Tree, change_after, change_before};
use crate::error::Error;
use crate::page::{Kind, Page};
use crate::read::MAX_DEPTH;
use crate::read_ahead::ReadAhead;

/// A cursor over the items of one tree, including nested buckets.
#[derive(Debug)]
pub(crate) struct TreeCursor<'tx, D: Disk> {
    tree: Tree<'tx, D>,
    /// The path from the root to the leaf. If it is not empty, the leaf index is that of an item.
    stack: Vec<(Page, usize)>,
    ahead: ReadAhead,
}

#[derive(Clone, Copy)]
enum Direction {
    Forward,
    Backward,
}

impl<'tx, D: Disk> TreeCursor<'tx, D> {
    pub fn new(tree: Tree<'tx, D>) -> Self {
        TreeCursor {
            tree,
            stack: Vec::new(),
            ahead: ReadAhead::default(),
        }
    }

    /// The current leaf and index. Only valid if the last move returned true.
    pub fn item(&self) -> (&Page, usize) {
        let (page, index) = self.stack.last().expect("the cursor is on an item");
        (page, *index)
    }

    fn push_root(&mut self) -> Result<(), Error> {
        self.stack.clear();
        self.ahead = ReadAhead::default();
        let page = self.tree.root_page()?;
        self.stack.push((page, 0));
        Ok(())
    }

    /// Descends from the branch on top of the stack to the first (or last) item below its index.
    fn descend(&mut self, direction: Direction) -> Result<(), Error> {
        while let Some((page, index)) = self.stack.last()
            && page.kind == Kind::Branch
        {
            if self.stack.len() > MAX_DEPTH {
                return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
            }
            let child = match direction {
                Direction::Forward => self.ahead.child(self.tree.shared, self.tree.high_water, page, *index)?,
                Direction::Backward => self.tree.page(page.child(*index))?,
            };
            if child.count() == 0 {
                return Err(Error::corrupt(child.id, "empty page below a branch"));
            }
            let index = match direction {
                Direction::Forward => 0,
                Direction::Backward => child.count() - 1,
            };
            self.stack.push((child, index));
        }
        Ok(())
    }

    fn end(&mut self) -> Result<bool, Error> {
        self.stack.clear();
        Ok(false)
    }

    /// Moves to the first item. Returns false if there is none.
    pub fn first(&mut self) -> Result<bool, Error> {
        self.push_root()?;
        self.descend(Direction::Forward)?;
        if self.item().0.count() == 0 {
            self.end()
        } else {
            Ok(true)
        }
    }

    /// Moves to the last item. Returns false if there is none.
    pub fn last(&mut self) -> Result<bool, Error> {
        self.push_root()?;
        let (root, index) = &mut self.stack[0];
        if root.count() == 0 {
            return self.end();
        }
        *index = root.count() - 1;
        self.descend(Direction::Backward)?;
        Ok(true)
    }

    /// Moves to the first item whose key is at least `key`. Returns false if there is none.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, Error> {
        self.push_root()?;
        loop {
            let depth = self.stack.len();
            let (page, index) = self.stack.last_mut().expect("the root is on the stack");
            if page.kind == Kind::Leaf {
                *index = page.search(key).0;
                break;
            }
            if depth > MAX_DEPTH {
                return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
            }

            *index = page.search_child(key);
            let child = self.tree.page(page.child(*index))?;
            if child.count() == 0 {
                return Err(Error::corrupt(child.id, "empty page below a branch"));
            }
            self.stack.push((child, 0));
        }

        let (page, index) = self.item();
        if index < page.count() {
            return Ok(true);
        }
        if page.count() == 0 {
            return self.end();
        }

        // All keys of this leaf are less than `key`: continue after its last one.
        self.stack.last_mut().expect("the leaf").1 -= 1;
        self.next()
    }

    /// Moves to the next item. Returns false if there is none.
    pub fn next(&mut self) -> Result<bool, Error> {
        self.step(Direction::Forward)
    }

    /// Moves to the previous item. Returns false if there is none.
    pub fn prev(&mut self) -> Result<bool, Error> {
        self.step(Direction::Backward)
    }

    fn step(&mut self, direction: Direction) -> Result<bool, Error> {
        let Some((leaf, from)) = self.stack.pop() else {
            return Ok(false);
        };
        match direction {
            Direction::Forward if from + 1 < leaf.count() => {
                self.stack.push((leaf, from + 1));
                return Ok(true);
            }
            Direction::Backward if from > 0 => {
                self.stack.push((leaf, from - 1));
                return Ok(true);
            }
            Direction::Forward | Direction::Backward => {}
        }

        // The leaf is exhausted: climb to the first branch with a further child.
        while let Some((page, index)) = self.stack.last_mut() {
            match direction {
                Direction::Forward if *index + 1 < page.count() => *index += 1,
                Direction::Backward if *index > 0 => *index -= 1,
                Direction::Forward | Direction::Backward => {
                    self.stack.pop();
                    continue;
                }
            }
            self.descend(direction)?;

            // Without this check, a scan of a corrupt tree might never end.
            let (page, index) = self.item();
            let in_order = match direction {
                Direction::Forward => page.key(index) > leaf.key(from),
                Direction::Backward => page.key(index) < leaf.key(from),
            };
            if !in_order {
                let reason = format!("its keys overlap with those of page {}", leaf.id);
                return Err(Error::corrupt(page.id, reason));
            }
            return Ok(true);
        }
        Ok(false)
    }
}

/// A cursor over the keys and values of a bucket in key order. It has no position before the first move, after a move
/// that returned `None`, and after an error. `next` and `prev` then return `None`.
#[derive(Debug)]
pub struct Cursor<'tx, D: Disk> {
    tree: Option<TreeCursor<'tx, D>>,
    overlay: Option<&'tx Overlay>,
    /// The current key, if there are uncommitted changes.
    position: Option<Bytes>,
}

impl<'tx, D: Disk> Cursor<'tx, D> {
    pub(crate) fn new(tree: Option<TreeCursor<'tx, D>>, overlay: Option<&'tx Overlay>) -> Self {
        let overlay = overlay.filter(|overlay| !overlay.is_empty());
        Cursor {
            tree,
            overlay,
            position: None,
        }
    }

    pub fn first(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        match self.overlay {
            None => self.stored(Direction::Forward, |tree| tree.first()),
            Some(overlay) => self.merged(overlay, Direction::Forward, Bound::Unbounded),
        }
    }

    pub fn last(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        match self.overlay {
            None => self.stored(Direction::Backward, |tree| tree.last()),
            Some(overlay) => self.merged(overlay, Direction::Backward, Bound::Unbounded),
        }
    }

    /// Moves to the first key that is at least `key`.
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        match self.overlay {
            None => self.stored(Direction::Forward, |tree| tree.seek(key)),
            Some(overlay) => self.merged(
                overlay,
                Direction::Forward,
                Bound::Included(Bytes::copy_from_slice(key)),
            ),
        }
    }

    #[allow(clippy::should_implement_trait)] // Unlike an iterator, it can move backward and fail.
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        match (self.overlay, self.position.take()) {
            (None, _) => self.stored(Direction::Forward, |tree| tree.next()),
            (Some(overlay), Some(position)) => self.merged(overlay, Direction::Forward, Bound::Excluded(position)),
            (Some(_), None) => Ok(None),
        }
    }

    pub fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        match (self.overlay, self.position.take()) {
            (None, _) => self.stored(Direction::Backward, |tree| tree.prev()),
            (Some(overlay), Some(position)) => self.merged(overlay, Direction::Backward, Bound::Excluded(position)),
            (Some(_), None) => Ok(None),
        }
    }

    /// The bytes of the file that hold the current leaf. `None` without a position, and in a bucket of only one leaf,
    /// which may be a part of another page.
    pub fn leaf_extent(&self) -> Option<Range<u64>> {
        let cursor = self.tree.as_ref()?;
        let [_, .., (leaf, _)] = cursor.stack.as_slice() else {
            return None;
        };
        let shared = cursor.tree.shared;
        Some(shared.offset(leaf.id)..shared.offset(leaf.id + leaf.span()))
    }

    fn stored(
        &mut self,
        direction: Direction,
        start: impl FnOnce(&mut TreeCursor<'tx, D>) -> Result<bool, Error>,
    ) -> Result<Option<(Bytes, Bytes)>, Error> {
        let Some(tree) = &mut self.tree else { return Ok(None) };
        let moved = start(tree);
        current_item(tree, direction, moved)
    }

    /// Returns the next item of the tree or the changes after a bound. Every step seeks again, because scans in write
    /// transactions are short.
    fn merged(
        &mut self,
        overlay: &Overlay,
        direction: Direction,
        from: Bound<Bytes>,
    ) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.position = None;
        let mut from = from;
        loop {
            let stored = match &mut self.tree {
                Some(tree) => {
                    let moved = seek_bound(tree, direction, &from);
                    current_item(tree, direction, moved)?
                }
                None => None,
            };
            let bound = from.as_ref().map(|key| &key[..]);
            let change = match direction {
                Direction::Forward => change_after(overlay, bound),
                Direction::Backward => change_before(overlay, bound),
            };

            // A change hides the stored value of the same key.
            let (key, value) = match (stored, change) {
                (None, None) => return Ok(None),
                (Some((key, value)), None) => (key, Some(value)),
                (None, Some((key, value))) => (key.clone(), value.clone()),
                (Some((stored, old)), Some((changed, new))) => {
                    let stored_first = match direction {
                        Direction::Forward => stored < *changed,
                        Direction::Backward => stored > *changed,
                    };
                    if stored_first {
                        (stored, Some(old))
                    } else {
                        (changed.clone(), new.clone())
                    }
                }
            };

            match value {
                Some(value) => {
                    self.position = Some(key.clone());
                    return Ok(Some((key, value)));
                }
                // The transaction has deleted this key.
                None => from = Bound::Excluded(key),
            }
        }
    }
}

/// Moves a tree cursor to the first item within the bound in the given direction.
fn seek_bound<D: Disk>(tree: &mut TreeCursor<'_, D>, direction: Direction, from: &Bound<Bytes>) -> Result<bool, Error> {
    let (key, inclusive) = match from {
        Bound::Unbounded => {
            return match direction {
                Direction::Forward => tree.first(),
                Direction::Backward => tree.last(),
            };
        }
        Bound::Included(key) => (key, true),
        Bound::Excluded(key) => (key, false),
    };
    let found = tree.seek(key)?;
    let equal = found && {
        let (page, index) = tree.item();
        page.key(index) == &key[..]
    };
    match direction {
        Direction::Forward if equal && !inclusive => tree.next(),
        Direction::Forward => Ok(found),
        Direction::Backward if equal && inclusive => Ok(true),
        Direction::Backward if found => tree.prev(),
        Direction::Backward => tree.last(),
    }
}

/// The current key and value of a tree cursor, skipping nested buckets.
fn current_item<D: Disk>(
    tree: &mut TreeCursor<'_, D>,
    direction: Direction,
    moved: Result<bool, Error>,
) -> Result<Option<(Bytes, Bytes)>, Error> {
    let mut moved = moved;
    loop {
        match moved {
            Ok(true) => {}
            Ok(false) => return Ok(None),
            Err(error) => {
                tree.stack.clear();
                return Err(error);
            }
        }
        let (page, index) = tree.item();
        if !page.is_bucket(index) {
            return Ok(Some((page.key_bytes(index), page.value_bytes(index))));
        }
        moved = tree.step(direction);
    }
}

//! Merges the children of a branch where deletions have left room.
//!
//! A compaction of the key history leaves a few records here and there, which may stay for years. They would each keep
//! a page that is mostly empty.
//!
//! Invariants:
//! - Merged leaves never need more pages than before, and an unchanged leaf is rewritten only if that saves a page.
//! - Only the direct neighbours of a deletion are read.

use disk::Disk;

use crate::commit::CommitBuilder;
use crate::error::Error;
use crate::node::Node;
use crate::page::Page;
use crate::update::Slot;

impl<D: Disk> CommitBuilder<'_, D> {
    /// Drops empty children, and merges those beside a deletion.
    pub fn merge_siblings(&mut self, slots: Vec<Slot>, fill: f64) -> Result<Vec<Slot>, Error> {
        let mut merged: Vec<Slot> = Vec::with_capacity(slots.len());
        let mut follows_dropped_leaf = false;
        for slot in slots {
            if let Slot::Dirty { node, .. } = &slot
                && node.is_empty()
            {
                follows_dropped_leaf = node.is_leaf();
                continue;
            }
            let has_room = std::mem::take(&mut follows_dropped_leaf) || self.has_gained_room(&slot);
            match merged.pop_if(|previous| has_room || self.has_gained_room(previous)) {
                Some(previous) => merged.extend(self.join(previous, slot, fill)?),
                None => merged.push(slot),
            }
        }
        Ok(merged)
    }

    /// Branches are a small part of the file, so they count only when they are almost empty.
    fn has_gained_room(&self, slot: &Slot) -> bool {
        let Slot::Dirty { node, shrunk: true } = slot else {
            return false;
        };
        node.is_leaf() || node.len() < 2 || node.size() < self.shared.page_size / 4
    }

    /// Returns what replaces two adjacent children, which may be the same two.
    fn join(&mut self, first: Slot, second: Slot, fill: f64) -> Result<Vec<Slot>, Error> {
        let page_size = self.shared.page_size;
        let mut unchanged = Vec::new();
        let (mut node, first_pages) = self.contents(&first, fill, &mut unchanged)?;
        let (next, second_pages) = self.contents(&second, fill, &mut unchanged)?;
        // Only a corrupt tree has leaves and branches on one level.
        if node.is_leaf() != next.is_leaf() {
            return Ok(vec![first, second]);
        }
        node.append(next);

        let pages_max = first_pages + second_pages - u64::from(!unchanged.is_empty());
        if node.is_leaf() && node.pages_after_split(page_size, fill) > pages_max {
            return Ok(vec![first, second]);
        }
        unchanged.iter().for_each(|page| self.free(page));

        // The last piece may merge with the next child too.
        let shrunk = !node.is_leaf() || self.has_gained_room(&second);
        let pieces = node.split(page_size, fill).into_iter();
        Ok(pieces.map(|node| Slot::Dirty { node, shrunk }).collect())
    }

    /// The items of a child, and the pages that it needs by itself. Adds the page of a clean child to `unchanged`.
    fn contents(&self, slot: &Slot, fill: f64, unchanged: &mut Vec<Page>) -> Result<(Node, u64), Error> {
        match slot {
            Slot::Dirty { node, .. } => Ok((node.clone(), node.pages_after_split(self.shared.page_size, fill))),
            Slot::Clean(item) => {
                let page = self.page(item.child)?;
                let contents = (Node::of(&page), page.span());
                unchanged.push(page);
                Ok(contents)
            }
        }
    }
}

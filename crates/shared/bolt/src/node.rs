//! Tree nodes in memory before they are written: contents, sizes, splitting and encoding (bbolt node.go).
//!
//! Invariant: items are sorted by key.

use bytes::Bytes;

use crate::link::{DIGEST, Digest, Link};
use crate::page::{BRANCH, BUCKET_FLAG, ELEMENT, HEADER, Header, Kind, LEAF, Page};

/// Two large items share a leaf of at most this many pages. Beyond that, the saved page is not worth reading both.
pub(crate) const MAX_SHARED_PAGES: u64 = 16;
/// The same limit for more than two items.
pub(crate) const MAX_PACKED_PAGES: u64 = 4;
/// So many items may fill a page beyond the fill percentage. bbolt does not split such a leaf either.
const FEW_ITEMS: usize = 4;

/// An item of a leaf.
#[derive(Debug, Clone)]
pub(crate) struct LeafItem {
    pub flags: u32,
    pub key: Bytes,
    pub value: Bytes,
}

/// An item of a branch: a child and its first key.
#[derive(Debug, Clone)]
pub(crate) struct BranchItem {
    pub key: Bytes,
    pub child: Link,
}

/// The contents of a leaf or branch, which may be larger than a page.
#[derive(Debug, Clone)]
pub(crate) enum Node {
    Leaf(Vec<LeafItem>),
    Branch(Vec<BranchItem>),
}

impl Node {
    /// Reads the contents of a page without copying keys and values.
    pub fn of(page: &Page) -> Node {
        match page.kind {
            Kind::Leaf => Node::Leaf((0..page.count()).map(|index| leaf_item(page, index)).collect()),
            Kind::Branch => Node::Branch((0..page.count()).map(|index| branch_item(page, index)).collect()),
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Node::Leaf(items) => items.len(),
            Node::Branch(items) => items.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The first key. The node must not be empty.
    pub fn first_key(&self) -> Bytes {
        match self {
            Node::Leaf(items) => items[0].key.clone(),
            Node::Branch(items) => items[0].key.clone(),
        }
    }

    fn item_size(&self, index: usize) -> usize {
        match self {
            Node::Leaf(items) => ELEMENT + items[index].key.len() + items[index].value.len(),
            Node::Branch(items) => ELEMENT + items[index].key.len() + DIGEST,
        }
    }

    /// Encoded size without padding.
    pub fn size(&self) -> usize {
        HEADER + (0..self.len()).map(|index| self.item_size(index)).sum::<usize>()
    }

    /// Appends the items of the next node on the same level.
    pub fn append(&mut self, next: Node) {
        match (self, next) {
            (Node::Leaf(items), Node::Leaf(next)) => items.extend(next),
            (Node::Branch(items), Node::Branch(next)) => items.extend(next),
            // Callers only merge nodes of the same kind.
            (Node::Leaf(_), Node::Branch(_)) | (Node::Branch(_), Node::Leaf(_)) => unreachable!("mixed level"),
        }
    }

    pub fn is_leaf(&self) -> bool {
        matches!(self, Node::Leaf(_))
    }

    /// Whether a bucket with only this node is stored inline: it is a small leaf without nested buckets.
    pub fn fits_inline(&self, page_size: usize) -> bool {
        !self.has_links() && self.size() <= page_size / 4
    }

    /// Whether the node may refer to other pages.
    pub fn has_links(&self) -> bool {
        match self {
            Node::Leaf(items) => items.iter().any(|item| item.flags & BUCKET_FLAG != 0),
            Node::Branch(_) => true,
        }
    }

    /// Number of pages that the node needs.
    pub fn pages(&self, page_size: usize) -> u64 {
        self.size().div_ceil(page_size) as u64
    }

    /// Splits a node that is larger than a page into nodes that fill about `fill` of a page. Branches keep at least two
    /// children. bbolt also keeps two items in every leaf; here, large items share a leaf only if that saves a page.
    pub fn split(self, page_size: usize, fill: f64) -> Vec<Node> {
        if self.size() <= page_size {
            return vec![self];
        }
        let (cuts, _) = self.plan_split(page_size, fill);
        match self {
            Node::Leaf(items) => pieces(items, &cuts).map(Node::Leaf).collect(),
            Node::Branch(items) => pieces(items, &cuts).map(Node::Branch).collect(),
        }
    }

    /// Number of pages that the results of [`Node::split`] need together.
    pub fn pages_after_split(&self, page_size: usize, fill: f64) -> u64 {
        if self.size() <= page_size {
            return 1;
        }
        self.plan_split(page_size, fill).1
    }

    /// Returns the indexes of the items that start another node, and the pages of all nodes.
    fn plan_split(&self, page_size: usize, fill: f64) -> (Vec<usize>, u64) {
        let threshold = (page_size as f64 * fill.clamp(0.1, 1.0)) as usize;
        let (mut cuts, mut pages) = (Vec::new(), 0);
        let (mut count, mut size) = (0, HEADER);
        for index in 0..self.len() {
            let item = self.item_size(index);
            let may_cut = || match self {
                Node::Leaf(_) => count > 0 && !shares_leaf(size, count, item, page_size),
                Node::Branch(_) => count >= 2 && self.len() - index >= 2,
            };
            if size + item > threshold && may_cut() {
                cuts.push(index);
                pages += size.div_ceil(page_size);
                (count, size) = (0, HEADER);
            }
            (count, size) = (count + 1, size + item);
        }
        (cuts, (pages + size.div_ceil(page_size)) as u64)
    }

    /// Appends the node as the page (run) `id` with `pages` pages. If `pages` is 0, it is an inline page without
    /// padding.
    pub fn encode(&self, id: u64, pages: u64, page_size: usize, out: &mut Vec<u8>) {
        let (start, len) = (out.len(), self.size().max(pages as usize * page_size));
        out.reserve(len);
        out.resize(start + HEADER + self.len() * ELEMENT, 0);

        let flags = if self.is_leaf() { LEAF } else { BRANCH };
        let overflow = pages.saturating_sub(1) as u32;
        Header {
            id,
            flags,
            count: self.len() as u16,
            overflow,
        }
        .write(&mut out[start..]);

        // The position of a key is relative to its own element.
        for index in 0..self.len() {
            let at = start + HEADER + index * ELEMENT;
            let pos = (out.len() - at) as u32;
            let element = &mut out[at..at + ELEMENT];
            let (key, value) = match self {
                Node::Leaf(items) => {
                    let item = &items[index];
                    element[0..4].copy_from_slice(&item.flags.to_le_bytes());
                    element[4..8].copy_from_slice(&pos.to_le_bytes());
                    element[8..12].copy_from_slice(&(item.key.len() as u32).to_le_bytes());
                    element[12..16].copy_from_slice(&(item.value.len() as u32).to_le_bytes());
                    (&item.key[..], &item.value[..])
                }
                Node::Branch(items) => {
                    let item = &items[index];
                    element[0..4].copy_from_slice(&pos.to_le_bytes());
                    element[4..8].copy_from_slice(&(item.key.len() as u32).to_le_bytes());
                    element[8..16].copy_from_slice(&item.child.id.to_le_bytes());
                    (&item.key[..], &[][..])
                }
            };
            out.extend_from_slice(key);
            out.extend_from_slice(value);
        }

        // The digests end the page, where bbolt does not read.
        if let Node::Branch(items) = self {
            out.resize(start + len - items.len() * DIGEST, 0);
            for item in items {
                out.extend_from_slice(&Digest::encode(item.child.digest));
            }
        }
        out.resize(start + len, 0);
    }
}

pub(crate) fn leaf_item(page: &Page, index: usize) -> LeafItem {
    LeafItem {
        flags: page.flags(index),
        key: page.key_bytes(index),
        value: page.value_bytes(index),
    }
}

pub(crate) fn branch_item(page: &Page, index: usize) -> BranchItem {
    BranchItem {
        key: page.key_bytes(index),
        child: page.child(index),
    }
}

/// Whether a leaf of `size` bytes with `count` items takes another item beyond the fill percentage, to save a page.
fn shares_leaf(size: usize, count: usize, item: usize, page_size: usize) -> bool {
    let pages = |size: usize| size.div_ceil(page_size) as u64;
    let shared = pages(size + item);
    let is_allowed = match (count, shared) {
        (1, _) => shared <= MAX_SHARED_PAGES,
        (_, 1) => count < FEW_ITEMS,
        _ => shared <= MAX_PACKED_PAGES,
    };
    is_allowed && shared < pages(size) + pages(HEADER + item)
}

fn pieces<T>(items: Vec<T>, cuts: &[usize]) -> impl Iterator<Item = Vec<T>> {
    let ends: Vec<usize> = cuts.iter().copied().chain([items.len()]).collect();
    let mut items = items.into_iter();
    let mut start = 0;
    ends.into_iter().map(move |end| {
        let piece = items.by_ref().take(end - start).collect();
        start = end;
        piece
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(values: &[usize]) -> Node {
        let item = |(index, len): (usize, &usize)| LeafItem {
            flags: 0,
            key: Bytes::from(format!("{index:04}")),
            value: Bytes::from(vec![b'v'; *len]),
        };
        Node::Leaf(values.iter().enumerate().map(item).collect())
    }

    fn lens(nodes: &[Node]) -> Vec<usize> {
        nodes.iter().map(Node::len).collect()
    }

    #[test]
    fn does_not_split_small_nodes() {
        assert_eq!(lens(&leaf(&[100; 34]).split(4096, 0.5)), [34]);
    }

    #[test]
    fn fills_pages_up_to_the_threshold() {
        let nodes = leaf(&[100; 100]).split(4096, 0.9);
        assert_eq!(lens(&nodes), [30, 30, 30, 10]);
        assert!(nodes.iter().all(|node| node.size() <= 3686));
    }

    #[test]
    fn splits_around_large_values() {
        assert_eq!(lens(&leaf(&[10, 10, 1_500_000, 10, 10]).split(4096, 0.5)), [2, 1, 2]);
    }

    #[test]
    fn leaves_need_at_most_7_percent_more_pages_than_in_bbolt() {
        for len in (200..100_000).step_by(97) {
            let item = ELEMENT + 4 + len;
            let per_leaf = ((3686 - HEADER) / item).max(2);
            let bbolt = 3 * (HEADER + per_leaf * item).div_ceil(4096) as u64;
            let nodes = leaf(&vec![len; 3 * per_leaf]).split(4096, 0.9);
            let pages: u64 = nodes.iter().map(|node| node.pages(4096)).sum();
            assert!(
                pages * 100 <= bbolt * 107,
                "values of {len} bytes: {pages} pages instead of {bbolt}"
            );
        }
    }

    #[test]
    fn large_values_share_a_leaf_only_to_save_a_page() {
        assert_eq!(lens(&leaf(&[9000; 4]).split(4096, 0.9)), [2, 2]);
        assert_eq!(lens(&leaf(&[3000; 4]).split(4096, 0.9)), [1, 1, 1, 1]);
    }

    #[test]
    fn small_values_fill_the_last_page_of_a_larger_one() {
        let node = leaf(&[800, 5000, 800, 800, 800]);
        assert_eq!(node.pages_after_split(4096, 0.9), 3);
        assert_eq!(lens(&node.split(4096, 0.9)), [4, 1]);
    }

    #[test]
    fn branches_keep_at_least_two_children() {
        let item = |index: u64| BranchItem {
            key: Bytes::from(vec![index as u8; 3000]),
            child: Link::unverified(index + 2),
        };
        let nodes = Node::Branch((0..5).map(item).collect()).split(4096, 0.5);
        assert_eq!(lens(&nodes), [2, 3]);
    }

    #[test]
    fn encoded_node_round_trips() {
        let node = leaf(&[0, 5000, 3]);
        let pages = node.size().div_ceil(4096) as u64;
        let mut data = b"earlier pages".to_vec();
        node.encode(9, pages, 4096, &mut data);
        let page = Page::parse(Link::unverified(9), Bytes::from(data).slice(13..)).unwrap();
        assert_eq!(page.len(), 2 * 4096);
        let Node::Leaf(items) = Node::of(&page) else {
            panic!("a leaf")
        };
        let Node::Leaf(expected) = node else { panic!("a leaf") };
        assert_eq!(page.span(), pages);
        for (item, expected) in items.iter().zip(&expected) {
            assert_eq!(
                (item.flags, &item.key, &item.value),
                (expected.flags, &expected.key, &expected.value)
            );
        }
    }
}

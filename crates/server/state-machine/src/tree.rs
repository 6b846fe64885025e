//! An ordered map with cheap clones: a B-tree of reference-counted nodes.
//!
//! Invariants:
//! - A clone is a snapshot. The writer copies nodes that a snapshot shares and changes all others in place
//!   (`Arc::make_mut`), so readers and the writer never block each other.
//! - Every branch stores a [`Summary`] of each subtree, so that counting and filtering can skip subtrees.
//! - `first` of a child is a lower bound of its keys; every key is less than `first` of the next child.
//!
//! The key index and the uncommitted tables of the backend are built on it.

mod sorted;

use std::fmt::Debug;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use self::sorted::{Keyed, Sorted};

/// Maximum number of entries in a leaf or children in a branch.
const NODE_MAX: usize = 64;
/// Smaller nodes are merged with a neighbour if both fit into one.
const NODE_MIN: usize = 16;

/// Aggregated information about a subtree.
pub(crate) trait Summary: Clone + Debug + Default {
    /// The type of the values in the tree.
    type Value: Clone + Debug;
    fn of(value: &Self::Value) -> Self;
    /// Adds the summary of another subtree.
    fn add(&mut self, other: &Self);
    /// Updates the summary after an entry changed from `old` to `new`; the default value means that the entry does not
    /// exist. Returns `false` if this is not possible, so that the summary must be computed from the nodes below.
    fn replace(&mut self, old: &Self, new: &Self) -> bool;
}

#[derive(Debug, Clone)]
pub(crate) struct Tree<S: Summary> {
    root: Arc<Node<S>>,
    summary: S,
}

#[derive(Debug, Clone)]
enum Node<S: Summary> {
    Leaf(Sorted<(Bytes, S::Value)>),
    Branch(Sorted<Child<S>>),
}

#[derive(Debug, Clone)]
struct Child<S: Summary> {
    first: Bytes,
    summary: S,
    node: Arc<Node<S>>,
}

impl<V> Keyed for (Bytes, V) {
    fn key(&self) -> &Bytes {
        &self.0
    }
}

impl<S: Summary> Keyed for Child<S> {
    fn key(&self) -> &Bytes {
        &self.first
    }
}

/// Visits a range of keys in order; see [`Tree::walk`].
pub(crate) trait Visitor<S: Summary> {
    /// Called for a subtree that lies entirely in the range. Returns `true` if the summary is sufficient, to skip the
    /// entries.
    fn subtree(&mut self, summary: &S) -> bool;
    fn entry(&mut self, key: &Bytes, value: &S::Value) -> ControlFlow<()>;
}

/// The result of an upsert, passed up to the parent node.
struct UpsertResult<S: Summary> {
    old: S,
    new: S,
    split: Option<Child<S>>,
}

impl<S: Summary> Default for Tree<S> {
    fn default() -> Self {
        Tree {
            root: Arc::new(Node::Leaf(Sorted::default())),
            summary: S::default(),
        }
    }
}

impl<S: Summary> Tree<S> {
    pub(crate) fn summary(&self) -> &S {
        &self.summary
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&S::Value> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(entries) => return Some(&entries.items()[entries.find(key)?].1),
                Node::Branch(children) => node = &children.items()[child_for(children, key)].node,
            }
        }
    }

    /// Changes the value of a key, or inserts the entry that `change` returns if it gets no value.
    pub(crate) fn upsert<K: AsRef<[u8]>>(
        &mut self,
        key: K,
        change: impl FnOnce(K, Option<&mut S::Value>) -> Option<(Bytes, S::Value)>,
    ) {
        let changed = upsert_in(&mut self.root, key, change);
        if !self.summary.replace(&changed.old, &changed.new) {
            self.summary = self.root.summarize();
        }
        if let Some(right) = changed.split {
            let left = std::mem::take(&mut self.root);
            let first = left.first().cloned().unwrap_or_default();
            let left = Child {
                first,
                summary: left.summarize(),
                node: left,
            };
            self.root = Arc::new(Node::Branch(Sorted::new(vec![left, right])));
        }
    }

    /// Changes the value of an existing key, and removes the key if `change` returns `false`. Returns whether the key
    /// existed.
    pub(crate) fn update(&mut self, key: &[u8], change: impl FnOnce(&mut S::Value) -> bool) -> bool {
        let Some((old, new, _)) = update_in(&mut self.root, key, change) else {
            return false;
        };
        if !self.summary.replace(&old, &new) {
            self.summary = self.root.summarize();
        }
        loop {
            let next = match &*self.root {
                Node::Branch(children) => match children.items() {
                    [] => Arc::default(),
                    [only] => only.node.clone(),
                    _ => return true,
                },
                Node::Leaf(_) => return true,
            };
            self.root = next;
        }
    }

    /// Visits the keys in `[from, to)` in order. Without `to`, the range has no end.
    pub(crate) fn walk(&self, from: &[u8], to: Option<&[u8]>, visitor: &mut impl Visitor<S>) {
        if to.is_some_and(|to| to <= from) {
            return;
        }
        let _ = walk_in(&self.root, Some(from), to, visitor);
    }

    /// Iterates over the entries, starting at key `from`.
    pub(crate) fn iter_from(&self, from: &[u8]) -> Iter<'_, S> {
        let mut stack = Vec::new();
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    let (Ok(at) | Err(at)) = entries.position(from);
                    stack.push((node, at));
                    return Iter { stack };
                }
                Node::Branch(children) => {
                    let at = child_for(children, from);
                    stack.push((node, at + 1));
                    node = &children.items()[at].node;
                }
            }
        }
    }
}

/// See [`Tree::iter_from`].
#[derive(Debug)]
pub(crate) struct Iter<'a, S: Summary> {
    /// The path from the root, with the position of the next entry or child in each node.
    stack: Vec<(&'a Node<S>, usize)>,
}

impl<'a, S: Summary> Iterator for Iter<'a, S> {
    type Item = (&'a Bytes, &'a S::Value);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (node, at) = self.stack.last_mut()?;
            let here = *at;
            *at += 1;
            match *node {
                Node::Leaf(entries) => match entries.items().get(here) {
                    Some((key, value)) => return Some((key, value)),
                    None => drop(self.stack.pop()),
                },
                Node::Branch(children) => match children.items().get(here) {
                    Some(child) => self.stack.push((&child.node, 0)),
                    None => drop(self.stack.pop()),
                },
            }
        }
    }
}

impl<S: Summary> Default for Node<S> {
    fn default() -> Node<S> {
        Node::Leaf(Sorted::default())
    }
}

impl<S: Summary> Node<S> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Branch(children) => children.len(),
        }
    }

    fn first(&self) -> Option<&Bytes> {
        match self {
            Node::Leaf(entries) => entries.items().first().map(Keyed::key),
            Node::Branch(children) => children.items().first().map(Keyed::key),
        }
    }

    fn summarize(&self) -> S {
        let mut all = S::default();
        match self {
            Node::Leaf(entries) => entries.items().iter().for_each(|(_, value)| all.add(&S::of(value))),
            Node::Branch(children) => children.items().iter().for_each(|child| all.add(&child.summary)),
        }
        all
    }

    /// Splits a node that is too large. When keys are appended (`appended`), as revisions are, the left node stays
    /// full.
    fn split(&mut self, appended: bool) -> Option<Child<S>> {
        if self.len() <= NODE_MAX {
            return None;
        }
        let at = if appended { NODE_MAX } else { self.len() / 2 };
        let right = match self {
            Node::Leaf(entries) => Node::Leaf(entries.split_off(at)),
            Node::Branch(children) => Node::Branch(children.split_off(at)),
        };
        let first = right.first().cloned().unwrap_or_default();
        Some(Child {
            first,
            summary: right.summarize(),
            node: Arc::new(right),
        })
    }
}

impl<S: Summary> Child<S> {
    /// Updates the summary after an entry changed.
    fn update_summary(&mut self, old: &S, new: &S) {
        if !self.summary.replace(old, new) {
            self.summary = self.node.summarize();
        }
    }
}

/// The position of the child that a key belongs to. A branch is never empty.
fn child_for<S: Summary>(children: &Sorted<Child<S>>, key: &[u8]) -> usize {
    children
        .position(key)
        .unwrap_or_else(|next: usize| next.saturating_sub(1))
}

/// If the key exists, `change` edits its value in place and its result is ignored. Otherwise it returns the entry to
/// insert, if any. The caller must add the new right sibling of a node that was split.
fn upsert_in<S: Summary, K: AsRef<[u8]>>(
    node: &mut Arc<Node<S>>,
    key: K,
    change: impl FnOnce(K, Option<&mut S::Value>) -> Option<(Bytes, S::Value)>,
) -> UpsertResult<S> {
    let node = Arc::make_mut(node);
    match node {
        Node::Leaf(entries) => {
            if let Some(at) = entries.find(key.as_ref()) {
                let value = &mut entries.get_mut(at).1;
                let old = S::of(value);
                change(key, Some(&mut *value));
                return UpsertResult {
                    old,
                    new: S::of(value),
                    split: None,
                };
            }

            let mut result = UpsertResult {
                old: S::default(),
                new: S::default(),
                split: None,
            };
            let (Ok(at) | Err(at)) = entries.position(key.as_ref());
            if let Some(entry) = change(key, None) {
                result.new = S::of(&entry.1);
                entries.insert(at, entry);
                // A split after an append leaves the left node full, because ascending keys would never refill it.
                let appended = at + 1 == entries.len();
                result.split = node.split(appended);
            }
            result
        }
        Node::Branch(children) => {
            let at = child_for(children, key.as_ref());
            // Only the leftmost child can get a smaller key.
            let is_smallest = at == 0 && key.as_ref() < children.items()[at].first.as_ref();
            let mut changed = upsert_in(&mut children.get_mut(at).node, key, change);
            if is_smallest {
                children.change_key(at, |child| {
                    child.first = child.node.first().cloned().unwrap_or_default();
                });
            }

            let child = children.get_mut(at);
            child.update_summary(&changed.old, &changed.new);
            if let Some(right) = changed.split.take() {
                child.summary = child.node.summarize();
                let appended = at + 1 == children.len();
                children.insert(at + 1, right);
                changed.split = node.split(appended);
            }
            changed
        }
    }
}

/// Removes the key if `change` returns `false`. Returns the entry's old and new summary and whether it was removed, or
/// `None` if the key does not exist.
fn update_in<S: Summary>(
    node: &mut Arc<Node<S>>,
    key: &[u8],
    change: impl FnOnce(&mut S::Value) -> bool,
) -> Option<(S, S, bool)> {
    // Check first, so that a missing key does not copy a shared leaf.
    match &**node {
        Node::Leaf(entries) => {
            entries.find(key)?;
        }
        Node::Branch(children) if children.len() == 0 => return None,
        Node::Branch(_) => {}
    }

    match Arc::make_mut(node) {
        Node::Leaf(entries) => {
            let at = entries.find(key)?;
            let value = &mut entries.get_mut(at).1;
            let old = S::of(value);
            if change(value) {
                return Some((old, S::of(value), false));
            }
            entries.remove(at);
            Some((old, S::default(), true))
        }
        Node::Branch(children) => {
            let at = child_for(children, key);
            let child = children.get_mut(at);
            let (old, new, removed) = update_in(&mut child.node, key, change)?;
            child.update_summary(&old, &new);
            if removed {
                merge_sparse(children, at);
            }
            Some((old, new, removed))
        }
    }
}

/// Removes child `at` if it is empty, or merges it with a neighbour if it is small.
fn merge_sparse<S: Summary>(children: &mut Sorted<Child<S>>, at: usize) {
    let len = children.items()[at].node.len();
    if len == 0 {
        children.remove(at);
        return;
    }
    if len >= NODE_MIN {
        return;
    }
    let nodes = children.items();
    let fits = |left: usize| {
        let right = nodes.get(left + 1);
        right.is_some_and(|right| nodes[left].node.len() + right.node.len() <= NODE_MAX * 3 / 4)
    };
    let left = match at.checked_sub(1) {
        Some(before) if fits(before) => before,
        _ if fits(at) => at,
        _ => return,
    };
    let right = children.remove(left + 1);
    let into = children.get_mut(left);
    into.summary.add(&right.summary);
    match (Arc::make_mut(&mut into.node), Arc::unwrap_or_clone(right.node)) {
        (Node::Leaf(entries), Node::Leaf(more)) => entries.append(more),
        (Node::Branch(children), Node::Branch(more)) => children.append(more),
        // All leaves have the same depth: the tree grows and shrinks at its root.
        _ => unreachable!("siblings have different heights"),
    }
}

/// `from` must be less than `to`.
fn walk_in<S: Summary>(
    node: &Node<S>,
    from: Option<&[u8]>,
    to: Option<&[u8]>,
    visitor: &mut impl Visitor<S>,
) -> ControlFlow<()> {
    match node {
        Node::Leaf(entries) => {
            let (Ok(start) | Err(start)) = from.map_or(Ok(0), |from| entries.position(from));
            let (Ok(end) | Err(end)) = to.map_or(Ok(entries.len()), |to| entries.position(to));
            for (key, value) in &entries.items()[start..end] {
                visitor.entry(key, value)?;
            }
        }
        Node::Branch(children) => {
            let start = from.map_or(0, |from| child_for(children, from));
            let children = children.items();
            for (i, child) in children.iter().enumerate().skip(start) {
                if to.is_some_and(|to| child.first.as_ref() >= to) {
                    return ControlFlow::Break(());
                }

                // A bound is dropped if it excludes no key of this child. Each comparison follows a pointer to a key.
                let from = from.filter(|from| i == start && *from > child.first.as_ref());
                let to = to.filter(|to| children.get(i + 1).is_none_or(|next| next.first.as_ref() > *to));
                let is_summary_enough = from.is_none() && to.is_none() && visitor.subtree(&child.summary);
                if is_summary_enough {
                    continue;
                }
                walk_in(&child.node, from, to, visitor)?;
            }
        }
    }
    ControlFlow::Continue(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The number of entries and the sum of their values.
    #[derive(Debug, Clone, Default, PartialEq)]
    struct Sum {
        count: usize,
        sum: u64,
    }

    impl Summary for Sum {
        type Value = u64;
        fn of(value: &u64) -> Self {
            Sum { count: 1, sum: *value }
        }
        fn add(&mut self, other: &Self) {
            self.count += other.count;
            self.sum += other.sum;
        }
        fn replace(&mut self, old: &Self, new: &Self) -> bool {
            self.count = self.count + new.count - old.count;
            self.sum = self.sum + new.sum - old.sum;
            true
        }
    }

    fn set(tree: &mut Tree<Sum>, key: &[u8], value: u64) {
        tree.upsert(key, |key, found| match found {
            Some(found) => {
                *found = value;
                None
            }
            None => Some((Bytes::copy_from_slice(key), value)),
        });
    }

    struct Adder {
        total: Sum,
        entries: usize,
    }

    impl Visitor<Sum> for Adder {
        fn subtree(&mut self, summary: &Sum) -> bool {
            self.total.add(summary);
            true
        }
        fn entry(&mut self, _: &Bytes, value: &u64) -> ControlFlow<()> {
            self.total.add(&Sum::of(value));
            self.entries += 1;
            ControlFlow::Continue(())
        }
    }

    fn sum_of(tree: &Tree<Sum>, from: &[u8], to: Option<&[u8]>) -> (Sum, usize) {
        let mut adder = Adder {
            total: Sum::default(),
            entries: 0,
        };
        tree.walk(from, to, &mut adder);
        (adder.total, adder.entries)
    }

    /// A deterministic xorshift generator.
    fn next(state: &mut u64) -> u64 {
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        *state
    }

    #[test]
    fn matches_a_map_and_snapshots_stay_unchanged() {
        let mut state = 0x9E37_79B9_7F4A_7C15;
        let mut tree = Tree::<Sum>::default();
        let mut model = BTreeMap::new();
        let mut snapshots = Vec::new();
        for round in 0..30_000u64 {
            // The tree grows, then shrinks until it is empty, so nodes split and merge at all heights.
            let shrinking = round > 18_000;
            let key = format!("{:05}", next(&mut state) % 6_000).into_bytes();
            if next(&mut state) % 10 < if shrinking { 9 } else { 2 } {
                assert_eq!(tree.update(&key, |_| false), model.remove(&key).is_some());
            } else {
                let value = next(&mut state) % 1000;
                set(&mut tree, &key, value);
                model.insert(key.clone(), value);
            }
            if round % 1000 == 7 {
                snapshots.push((tree.clone(), model.clone()));
            }
        }
        for key in model.keys().cloned().collect::<Vec<_>>() {
            if key[4] % 2 == 0 {
                assert!(tree.update(&key, |_| false));
                model.remove(&key);
            }
        }
        snapshots.push((tree, model));
        for (tree, model) in &snapshots {
            assert_eq!(tree.iter_from(b"").count(), model.len());
            assert_eq!(tree.summary().sum, model.values().sum::<u64>());
            let all: Vec<_> = tree.iter_from(b"").map(|(k, v)| (k.to_vec(), *v)).collect();
            assert_eq!(all, model.iter().map(|(k, v)| (k.clone(), *v)).collect::<Vec<_>>());
            for _ in 0..50 {
                let from = format!("{:05}", next(&mut state) % 6_500).into_bytes();
                let to = format!("{:05}", next(&mut state) % 6_500).into_bytes();
                assert_eq!(tree.get(&from), model.get(&from));
                let rest: Vec<_> = tree.iter_from(&from).map(|(k, _)| k.to_vec()).collect();
                assert_eq!(
                    rest,
                    model.range(from.clone()..).map(|(k, _)| k.clone()).collect::<Vec<_>>()
                );
                let (sum, _) = sum_of(tree, &from, None);
                assert_eq!(sum.count, rest.len());
                let (sum, visited) = sum_of(tree, &from, Some(&to));
                let expected: Vec<u64> = if from < to {
                    model.range(from..to).map(|(_, v)| *v).collect()
                } else {
                    vec![]
                };
                assert_eq!(
                    sum,
                    Sum {
                        count: expected.len(),
                        sum: expected.iter().sum()
                    }
                );
                assert!(visited <= 2 * NODE_MAX, "visited {visited} entries for a count");
            }
        }
    }

    #[test]
    fn appending_fills_nodes() {
        let mut tree = Tree::<Sum>::default();
        for i in 0..100_000u64 {
            set(&mut tree, &i.to_be_bytes(), i);
        }
        assert_eq!(tree.iter_from(b"").count(), 100_000);
        let Node::Branch(children) = &*tree.root else {
            panic!("the root must be a branch")
        };
        assert!(
            children.len() <= 100_000 / NODE_MAX / NODE_MAX + 1,
            "{} children",
            children.len()
        );
    }
}

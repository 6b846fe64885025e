//! The permission for a range whose end is not after its start, exactly as etcd decides it.
//!
//! Such a range has no keys, but a transaction that contains one is applied or denied as a whole, so all members must
//! agree. etcd keeps a user's permissions in an interval tree (its pkg/adt), whose search assumes proper ranges and may
//! skip the permission that contains the start. The result therefore depends on the shape of that tree: a red-black
//! tree as in Cormen et al., filled in the order of the user's roles and their permissions.

use super::permissions::{KeyBound, Range};

const LEFT: usize = 0;
const RIGHT: usize = 1;

#[derive(Debug, Clone)]
struct Node {
    range: Range,
    children: [Option<usize>; 2],
    is_red: bool,
    /// The greatest end in this subtree.
    end_max: KeyBound,
}

/// Nodes are named by their positions.
#[derive(Debug, Clone, Default)]
pub(super) struct IntervalTree {
    nodes: Vec<Node>,
    root: Option<usize>,
}

impl IntervalTree {
    pub fn new(ranges: &[Range]) -> IntervalTree {
        let mut tree = IntervalTree::default();
        for range in ranges {
            let root = tree.insert(tree.root, range);
            tree.nodes[root].is_red = false;
            tree.root = Some(root);
        }
        tree
    }

    /// Whether etcd permits a range whose end is not after its start.
    pub fn permits(&self, empty: &Range) -> bool {
        self.finds(self.root, empty)
    }

    fn finds(&self, node: Option<usize>, empty: &Range) -> bool {
        let Some(node) = node.map(|node| &self.nodes[node]) else {
            return false;
        };
        if empty.begin < node.range.begin {
            return self.finds(node.children[LEFT], empty);
        }
        if empty.begin < node.range.end {
            return true;
        }
        let is_searched = node.range.begin < empty.end && empty.begin < node.end_max;
        is_searched && node.children.iter().any(|child| self.finds(*child, empty))
    }

    /// Adds a range to a subtree, after equal ones. Returns the new root of the subtree.
    fn insert(&mut self, subtree: Option<usize>, range: &Range) -> usize {
        let Some(node) = subtree else {
            self.nodes.push(Node {
                range: range.clone(),
                children: [None; 2],
                is_red: true,
                end_max: range.end.clone(),
            });
            return self.nodes.len() - 1;
        };
        let side = if *range < self.nodes[node].range { LEFT } else { RIGHT };
        let child = self.insert(self.nodes[node].children[side], range);
        self.set_child(node, side, Some(child));
        self.balance(node, side, child)
    }

    /// Restores the colors if a child and one of its children are red. Returns the new root of the subtree.
    fn balance(&mut self, node: usize, side: usize, child: usize) -> usize {
        let other = 1 - side;
        let is_red = |node: Option<usize>| node.is_some_and(|node| self.nodes[node].is_red);
        let grandchildren = self.nodes[child].children;
        if !self.nodes[child].is_red || !grandchildren.into_iter().any(is_red) {
            return node;
        }
        let (is_sibling_red, is_inner_red) = (is_red(self.nodes[node].children[other]), is_red(grandchildren[other]));
        self.nodes[node].is_red = true;
        if is_sibling_red {
            for child in self.nodes[node].children.into_iter().flatten() {
                self.nodes[child].is_red = false;
            }
            return node;
        }
        if is_inner_red {
            let inner = self.lift_child(child, other);
            self.set_child(node, side, Some(inner));
        }
        let root = self.lift_child(node, side);
        self.nodes[root].is_red = false;
        root
    }

    /// Rotates a subtree, so that the child on this side becomes its root. Returns that child.
    fn lift_child(&mut self, node: usize, side: usize) -> usize {
        let Some(child) = self.nodes[node].children[side] else {
            return node;
        };
        self.set_child(node, side, self.nodes[child].children[1 - side]);
        self.set_child(child, 1 - side, Some(node));
        child
    }

    fn set_child(&mut self, node: usize, side: usize, child: Option<usize>) {
        self.nodes[node].children[side] = child;
        let Node { range, children, .. } = &self.nodes[node];
        let ends = children.iter().flatten().map(|child| &self.nodes[*child].end_max);
        self.nodes[node].end_max = ends.fold(&range.end, Ord::max).clone();
    }
}

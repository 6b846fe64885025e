//! Joins the branches of all stores, and says which of them belong to a cluster.
//!
//! Every restore and every recovery gives a cluster a new id, and so starts a *branch*. The branches of one EtcdCluster
//! are an *incarnation*. Each continues above the revisions of the one before, so revisions order them. Incarnations
//! that parent links connect are a *lineage*.
//!
//! Invariant: a name or a time can only prevent a choice, by showing that two clusters may have run at once.

use super::inventory::{Branch, Identity};
use super::margin;
use crate::backups::backup::Parent;
use crate::prelude::*;
use crate::{ClusterId, LineageLabel, Timestamp};
use alloc::collections::{BTreeMap, BTreeSet};

/// One branch, as all stores and the cluster's record describe it.
#[derive(Debug, Default)]
pub struct Node<'a> {
    pub id: ClusterId,
    pub uid: Option<&'a str>,
    pub parent: Option<&'a Parent>,
    /// The first and the last time at which the branch is known to have existed.
    pub span: Option<(Timestamp, Timestamp)>,
    pub last_revision: i64,
    pub verified_revision: i64,
    /// What each source holds of it, with the index of the source.
    pub entries: Vec<(usize, &'a Branch)>,
    /// The cluster's record names it.
    is_recorded: bool,
    is_current: bool,
    incarnation: usize,
    /// The previous branch of its incarnation.
    previous: Option<ClusterId>,
}

impl Node<'_> {
    /// The highest revision that the branch is known to have had.
    pub fn rank(&self) -> i64 {
        self.last_revision.max(self.start())
    }

    /// It continued at or above this revision after its restore.
    pub fn start(&self) -> i64 {
        self.parent.map_or(0, |parent| parent.start)
    }

    /// Whether it has had writes of its own when it had this revision.
    pub fn has_writes_by(&self, revision: i64) -> bool {
        match self.parent {
            Some(parent) => margin::has_writes(parent.start, revision),
            None => revision > 0,
        }
    }

    /// What each store holds of it.
    pub fn branches(&self) -> impl Iterator<Item = &Branch> {
        self.entries.iter().map(|(_, branch)| *branch)
    }

    pub fn end_time(&self) -> Timestamp {
        self.span.map(|(_, to)| to).unwrap_or_default()
    }

    pub fn has_snapshots(&self) -> bool {
        self.entries.iter().any(|(_, branch)| branch.has_snapshots)
    }

    /// The name of the directory that has it, if a store does.
    pub fn directory(&self) -> Option<&str> {
        let mut names = self.entries.iter().map(|(_, branch)| branch.cluster.as_str());
        names.find(|name| !name.is_empty())
    }

    pub fn namespace(&self) -> Option<&str> {
        self.entries.iter().find_map(|(_, branch)| branch.namespace.as_deref())
    }

    /// Whether only segments are stored of it, which do not say what it belongs to.
    pub fn is_orphan(&self) -> bool {
        self.uid.is_none() && self.parent.is_none() && !self.has_snapshots()
    }

    /// The labels that a lineage may have if it starts with this branch.
    fn own_labels(&self) -> impl Iterator<Item = LineageLabel> {
        let of_object = self.uid.map(LineageLabel::of_object);
        of_object.into_iter().chain([LineageLabel::of_cluster(self.id)])
    }

    /// Branches that share a label belong to one lineage.
    fn labels(&self) -> Vec<LineageLabel> {
        let mut labels = Vec::from_iter(self.own_labels());
        if let Some(parent) = self.parent {
            labels.push(parent.lineage.clone());
            labels.extend(parent.cluster_id.map(LineageLabel::of_cluster));
        }
        let unknown = LineageLabel::of_cluster(ClusterId::UNKNOWN);
        labels.retain(|label| *label != unknown);
        labels
    }
}

fn widen(span: Option<(Timestamp, Timestamp)>, (from, to): (Timestamp, Timestamp)) -> Option<(Timestamp, Timestamp)> {
    Some(span.map_or((from, to), |(start, end)| (start.min(from), end.max(to))))
}

#[derive(Debug, Default)]
struct Incarnation {
    /// Oldest first, and never empty.
    branches: Vec<ClusterId>,
    span: Option<(Timestamp, Timestamp)>,
    lineage: usize,
}

/// A branch on the way from a cluster back to its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ancestor {
    pub id: ClusterId,
    pub cut: Cut,
}

/// Where the next branch of a line has left an ancestor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// It is the newest branch of the line.
    None,
    At(i64),
    /// Earlier releases did not record every link.
    Unknown,
}

impl Cut {
    pub fn limit(self) -> i64 {
        match self {
            Cut::At(revision) => revision,
            Cut::None | Cut::Unknown => i64::MAX,
        }
    }
}

/// The part of a branch that belongs to a cluster. An earlier incarnation may have continued beside it, as the origin
/// of a drill does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    pub id: ClusterId,
    pub last_revision: i64,
    /// Later times are those of the next incarnation.
    pub until: Timestamp,
}

impl Share {
    pub fn contains(&self, id: ClusterId, revision: i64) -> bool {
        self.id == id && revision <= self.last_revision
    }
}

#[derive(Debug, Default)]
pub struct Graph<'a> {
    nodes: BTreeMap<ClusterId, Node<'a>>,
    incarnations: Vec<Incarnation>,
    /// The incarnations of each lineage.
    lineages: Vec<Vec<usize>>,
}

impl<'a> Graph<'a> {
    /// Builds one node for each branch, from the cluster's record (`identity`) and from what the stores report. The
    /// record takes precedence. Each of `branches` comes with the index of its store.
    pub fn new(branches: impl IntoIterator<Item = (usize, &'a Branch)>, identity: Option<&'a Identity>) -> Graph<'a> {
        let mut nodes: BTreeMap<ClusterId, Node<'a>> = BTreeMap::new();
        if let Some(identity) = identity {
            for link in &identity.links {
                let node = nodes.entry(link.cluster_id).or_default();
                node.uid = identity.uid.as_deref();
                node.is_recorded = true;
                node.parent = Some(&link.parent);
                node.span = link.at.map(|at| (at, at));
            }
            let current = nodes.entry(identity.cluster_id).or_default();
            current.uid = identity.uid.as_deref();
            current.is_recorded = true;
            current.is_current = true;
        }

        for (source, branch) in branches {
            let node = nodes.entry(branch.id).or_default();
            node.uid = node.uid.or(branch.uid.as_deref());
            node.parent = node.parent.or(branch.parent.as_ref());
            node.span = widen(node.span, (branch.from, branch.to));
            node.last_revision = node.last_revision.max(branch.last_revision);
            node.verified_revision = node.verified_revision.max(branch.verified_revision);
            node.entries.push((source, branch));
        }
        for (id, node) in &mut nodes {
            node.id = *id;
        }

        let mut graph = Graph {
            nodes,
            ..Graph::default()
        };
        graph.group_incarnations();
        graph.group_lineages();
        graph
    }

    fn group_incarnations(&mut self) {
        let mut ordered: Vec<&mut Node<'a>> = self.nodes.values_mut().collect();
        ordered.sort_by_key(|node| (node.is_current, node.rank()));
        let mut by_uid: BTreeMap<&str, usize> = BTreeMap::new();
        for node in ordered {
            let new = self.incarnations.len();
            // The record of an adopted cluster joins its branches, which have no UID.
            let uid = node.uid.or(node.is_recorded.then_some(""));
            node.incarnation = uid.map_or(new, |uid| *by_uid.entry(uid).or_insert(new));
            if node.incarnation == new {
                self.incarnations.push(Incarnation::default());
            }
            let incarnation = &mut self.incarnations[node.incarnation];
            node.previous = incarnation.branches.last().copied();
            incarnation.branches.push(node.id);
            if let Some(span) = node.span {
                incarnation.span = widen(incarnation.span, span);
            }
        }
    }

    fn group_lineages(&mut self) {
        fn root(links: &mut [usize], mut index: usize) -> usize {
            while links[index] != index {
                links[index] = links[links[index]];
                index = links[index];
            }
            index
        }
        let mut links: Vec<usize> = (0..self.incarnations.len()).collect();
        let mut owners: BTreeMap<LineageLabel, usize> = BTreeMap::new();
        for node in self.nodes.values() {
            for label in node.labels() {
                let owner = *owners.entry(label).or_insert(node.incarnation);
                let (first, second) = (root(&mut links, owner), root(&mut links, node.incarnation));
                links[first] = second;
            }
        }
        let mut numbers: BTreeMap<usize, usize> = BTreeMap::new();
        for (index, incarnation) in self.incarnations.iter_mut().enumerate() {
            let new = self.lineages.len();
            incarnation.lineage = *numbers.entry(root(&mut links, index)).or_insert(new);
            if incarnation.lineage == new {
                self.lineages.push(Vec::new());
            }
            self.lineages[incarnation.lineage].push(index);
        }
    }

    pub fn node(&self, id: ClusterId) -> Option<&Node<'a>> {
        self.nodes.get(&id)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Node<'a>> {
        self.nodes.values()
    }

    fn branches(&self, incarnation: usize) -> impl DoubleEndedIterator<Item = &Node<'a>> {
        self.incarnations[incarnation].branches.iter().map(|id| &self.nodes[id])
    }

    fn first(&self, incarnation: usize) -> &Node<'a> {
        &self.nodes[&self.incarnations[incarnation].branches[0]]
    }

    fn last(&self, incarnation: usize) -> &Node<'a> {
        let branches = &self.incarnations[incarnation].branches;
        &self.nodes[&branches[branches.len() - 1]]
    }

    fn relatives(&self, incarnation: usize) -> &[usize] {
        &self.lineages[self.incarnations[incarnation].lineage]
    }

    /// The newest branch of the same incarnation.
    pub fn head(&self, node: &Node<'a>) -> &Node<'a> {
        self.last(node.incarnation)
    }

    /// The oldest branch of the same incarnation.
    pub fn origin(&self, node: &Node<'a>) -> &Node<'a> {
        self.first(node.incarnation)
    }

    /// The branches of the same incarnation, oldest first.
    pub fn incarnation(&self, node: &Node<'a>) -> impl DoubleEndedIterator<Item = &Node<'a>> {
        self.branches(node.incarnation)
    }

    /// The newest branch of the same incarnation that has an archive.
    pub fn last_archived(&self, node: &Node<'a>) -> Option<&Node<'a>> {
        let has_archive = |node: &&Node<'a>| node.branches().any(|branch| branch.archive_end.is_some());
        self.incarnation(node).rfind(has_archive)
    }

    /// The branches of the same lineage, by their revisions.
    pub fn lineage(&self, node: &Node<'a>) -> Vec<&Node<'a>> {
        let incarnations = self.relatives(node.incarnation).iter();
        let mut all: Vec<&Node<'a>> = incarnations.flat_map(|index| self.branches(*index)).collect();
        all.sort_by_key(|node| (node.rank(), node.id));
        all
    }

    /// The namespaces that the branches of a lineage name, oldest first. The last one is the lineage's namespace.
    pub fn namespaces(&self, node: &Node<'a>) -> Vec<&str> {
        self.lineage(node).into_iter().filter_map(Node::namespace).collect()
    }

    /// Whether a lineage is known to have been only in other namespaces than this one.
    pub fn is_elsewhere(&self, node: &Node<'a>, namespace: &str) -> bool {
        let namespaces = self.namespaces(node);
        !namespaces.is_empty() && !namespaces.contains(&namespace)
    }

    /// One branch of each lineage.
    pub fn lineages(&self) -> impl Iterator<Item = &Node<'a>> {
        self.lineages.iter().map(|incarnations| self.first(incarnations[0]))
    }

    pub fn are_related(&self, first: &Node<'a>, second: &Node<'a>) -> bool {
        self.incarnations[first.incarnation].lineage == self.incarnations[second.incarnation].lineage
    }

    /// The label that the descendants of a branch record.
    pub fn label(&self, node: &Node<'a>) -> LineageLabel {
        let lineage = self.lineage(node);
        if let Some(parent) = lineage.iter().find_map(|node| node.parent) {
            return parent.lineage.clone();
        }
        match lineage[0].uid {
            Some(uid) => LineageLabel::of_object(uid),
            None => LineageLabel::of_cluster(lineage[0].id),
        }
    }

    /// The link of a branch. Earlier releases repeated the previous link after a recovery from a survivor, and such a
    /// link is ignored.
    pub fn link(&self, node: &Node<'a>) -> Option<&'a Parent> {
        let parent = node.parent?;
        let is_repeated = node.previous.is_some_and(|id| self.nodes[&id].rank() >= parent.start);
        (!is_repeated).then_some(parent)
    }

    /// Returns the branch itself, then its parent, and so on, as far as the links are known. Each ancestor comes with
    /// its cut, which is the revision that its child was restored from.
    pub fn line(&self, head: &Node<'a>) -> Vec<Ancestor> {
        let mut line = vec![Ancestor {
            id: head.id,
            cut: Cut::None,
        }];
        let (mut node, mut seen) = (head, BTreeSet::from([head.id]));
        loop {
            let ancestor = match (self.link(node), node.previous) {
                (
                    Some(&Parent {
                        cluster_id: Some(id),
                        revision,
                        ..
                    }),
                    _,
                ) => Ancestor {
                    id,
                    cut: Cut::At(revision),
                },
                // Earlier releases did not record every link, so the incarnation's previous branch stands in.
                (_, Some(id)) => Ancestor { id, cut: Cut::Unknown },
                (_, None) => return line,
            };

            // Links that form a cycle must not cause an endless loop.
            if !seen.insert(ancestor.id) {
                return line;
            }
            line.push(ancestor);
            match self.nodes.get(&ancestor.id) {
                Some(parent) => node = parent,
                None => return line,
            }
        }
    }

    /// The incarnation that a link leads to. If its branch has expired, that is the one from which the whole lineage
    /// descends.
    fn parent_incarnation(&self, node: &Node<'a>, parent: &Parent) -> Option<usize> {
        if let Some(known) = parent.cluster_id.and_then(|id| self.nodes.get(&id)) {
            return Some(known.incarnation);
        }
        self.root_incarnation(node, parent)
    }

    fn root_incarnation(&self, node: &Node<'a>, parent: &Parent) -> Option<usize> {
        let is_root = |other: &Node<'a>| other.own_labels().any(|label| label == parent.lineage);
        let mut relatives = self.relatives(node.incarnation).iter().copied();
        relatives.find(|index| self.branches(*index).any(is_root))
    }

    /// Everything that belongs to the cluster of a branch, oldest first: its own branches, including those that a
    /// rollback has discarded, and what the incarnations that it descends from had written when it was restored.
    pub fn shares(&self, head: &Node<'a>) -> Vec<Share> {
        self.shares_by(head, |earlier, parent, start| {
            // If it has kept running, some of its revisions below the known one may be from after the restore.
            // If it ends exactly there, it has written nothing since, whatever the clocks say.
            let has_continued = self.last(earlier).rank() != parent.known_revision()
                && self.incarnations[earlier].span.is_some_and(|(_, end)| end > start);
            if has_continued {
                parent.revision
            } else {
                parent.known_revision()
            }
        })
    }

    /// [`Graph::shares`], and the revisions that only clocks exclude from them. Stores may disagree about those.
    pub fn possible_shares(&self, head: &Node<'a>) -> Vec<Share> {
        self.shares_by(head, |_, parent, _| parent.known_revision())
    }

    /// Returns the branches that belong to the past of `head`, each with the revision and time up to which it does (its
    /// *share*). An earlier incarnation may have kept running after a restore from it, and those writes do not count.
    ///
    /// `inherited` gives the last shared revision of an earlier incarnation, from the link to it and the time of the
    /// restore.
    fn shares_by(&self, head: &Node<'a>, inherited: impl Fn(usize, &Parent, Timestamp) -> i64) -> Vec<Share> {
        // Follow the parent links. Each incarnation gets the last revision and time that it shares with `head`.
        let mut limits = BTreeMap::from([(head.incarnation, (i64::MAX, Timestamp(u64::MAX)))]);
        let mut open = vec![head.incarnation];
        while let Some(incarnation) = open.pop() {
            let (limit, until) = limits[&incarnation];
            let start = self.incarnations[incarnation]
                .span
                .map_or(until, |(from, _)| from.min(until));
            for node in self.branches(incarnation).filter(|node| node.start() <= limit) {
                let Some(parent) = node.parent else { continue };
                // An orphan is a branch of which only segments are left, so it has no link to follow. Continue at the
                // lineage's first incarnation too, as `parent_incarnation` does if nothing is left of the parent.
                let is_orphan = parent
                    .cluster_id
                    .and_then(|id| self.node(id))
                    .is_some_and(Node::is_orphan);
                let root = is_orphan.then(|| self.root_incarnation(node, parent)).flatten();
                for earlier in self.parent_incarnation(node, parent).into_iter().chain(root) {
                    let (last_revision, _) = limits.entry(earlier).or_insert_with(|| {
                        open.push(earlier);
                        (inherited(earlier, parent, start), start)
                    });
                    // Several links may lead to one incarnation. Its share must cover what each of them restored.
                    *last_revision = parent.revision.max(*last_revision);
                }
            }
        }

        let mut shares: Vec<Share> = Vec::new();
        for (incarnation, (last_revision, until)) in limits {
            let owned = self.branches(incarnation).filter(|node| node.start() <= last_revision);
            shares.extend(owned.map(|node| Share {
                id: node.id,
                last_revision,
                until,
            }));
        }
        // Oldest first, by the last shared revision. `head` always comes last.
        shares.sort_by_key(|share| {
            let node = &self.nodes[&share.id];
            (node.id == head.id, node.rank().min(share.last_revision))
        });
        shares
    }

    /// Whether an incarnation has taken the place of another: it was restored when all of the other's data was known,
    /// and the other has shown no sign of life since. A cluster leaves such a sign only if it finds the later one in
    /// its own directory.
    fn replaces(&self, later: usize, earlier: usize) -> bool {
        let (first, last) = (self.first(later), self.last(earlier));
        let Some(parent) = first.parent else { return false };
        let has_seen_all = if first.uid.is_some() && last.uid.is_some() {
            // The link alone shows all of a branch that has had no writes.
            let has_writes = last.has_writes_by(last.last_revision);
            (if has_writes { last.rank() } else { last.start() }) <= parent.known_revision()
        } else {
            // This may be the rollback of one cluster, which accepts writes until its members are stopped.
            last.rank() < parent.start
        };
        let spans = self.incarnations[later].span.zip(self.incarnations[earlier].span);
        let overlap = spans.is_some_and(|((start, _), (_, end))| end > start);
        let is_elsewhere = first
            .directory()
            .zip(last.directory())
            .is_some_and(|(one, other)| one != other);
        later != earlier && has_seen_all && !overlap && !is_elsewhere
    }

    /// When the last incarnation started that appears to have taken the place of the one with this branch.
    pub fn replaced_at(&self, id: ClusterId) -> Option<Timestamp> {
        let own = self.nodes.get(&id)?.incarnation;
        let later = self.relatives(own).iter().filter(|other| self.replaces(**other, own));
        later
            .map(|other| self.incarnations[*other].span.unwrap_or_default().0)
            .max()
    }

    /// The heads of those `incarnations` that no other one of them has replaced.
    fn unreplaced(&self, incarnations: &BTreeSet<usize>) -> Vec<&Node<'a>> {
        let is_replaced = |index: usize| {
            let mut others = self.relatives(index).iter().rev();
            others.any(|other| incarnations.contains(other) && self.replaces(*other, index))
        };
        let left = incarnations.iter().filter(|index| !is_replaced(**index));
        left.map(|index| self.last(*index)).collect()
    }

    /// The heads of the incarnations that may be the current one, among those with a branch that `counts`.
    pub fn tips(&self, counts: impl Fn(&Node<'a>) -> bool) -> Vec<&Node<'a>> {
        let counted: Vec<&Node<'a>> = self.nodes().filter(|node| counts(node)).collect();
        let highest = counted.iter().max_by_key(|node| node.rank());
        // Segments alone do not name their EtcdCluster and cannot be restored. They matter only if nothing has followed
        // them.
        let is_followed = |node: &Node<'a>| {
            highest.is_some_and(|highest| {
                let has_run_beside = highest.span.is_some_and(|(from, _)| node.end_time() > from);
                node.rank() < highest.rank() && !has_run_beside
            })
        };
        let is_leftover = |node: &Node<'a>| node.uid.is_none() && !node.has_snapshots() && is_followed(node);
        let candidates = counted.iter().filter(|node| !is_leftover(node));
        self.unreplaced(&candidates.map(|node| node.incarnation).collect())
    }

    /// The heads that a branch leads to through all its rollbacks and rebuilds. A clone that has run beside it is not
    /// among them.
    pub fn successors(&self, anchor: &Node<'a>, counts: impl Fn(&Node<'a>) -> bool) -> Vec<&Node<'a>> {
        let mut children: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for child in self.relatives(anchor.incarnation).iter().copied() {
            let first = self.first(child);
            let parent = first.parent.and_then(|parent| self.parent_incarnation(first, parent));
            if let Some(parent) = parent
                && self.branches(child).any(&counts)
                && self.replaces(child, parent)
            {
                children.entry(parent).or_default().push(child);
            }
        }
        let (mut reached, mut open) = (BTreeSet::new(), vec![anchor.incarnation]);
        while let Some(incarnation) = open.pop() {
            if reached.insert(incarnation) {
                open.extend(children.remove(&incarnation).unwrap_or_default());
            }
        }
        self.unreplaced(&reached)
    }

    /// Whether the incarnation of a branch is known to have existed at a time.
    pub fn existed_at(&self, node: &Node<'a>, time: Timestamp) -> bool {
        let span = self.incarnations[node.incarnation].span;
        span.is_some_and(|(from, to)| (from..=to).contains(&time))
    }
}

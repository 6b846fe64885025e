//! Fits an inventory into the termination message of a pod.
//!
//! Invariant: what is left out does not change which state the resolver chooses from this store. Branches are left out
//! only if the store has seen dozens of restores, and the oldest go first.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use planner::ClusterId;
use planner::resolver::graph::{Graph, Node};
use planner::resolver::{Branch, Inventory, Question, Request, Subject};
use std::collections::BTreeMap;

/// Kubernetes truncates longer termination messages.
pub const BYTES_MAX: usize = 4000;
/// Limits the memory for a message that something else has written.
const UNPACKED_BYTES_MAX: usize = 1 << 20;
/// More candidates than this are not listed in a refusal.
const CANDIDATES_MAX: usize = 8;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the store has too many matching branches to describe them: name a longer prefix, or set restore.clusterID"
    )]
    TooLarge,
    #[error("the result of the survey cannot be read: {0}")]
    Malformed(#[from] std::io::Error),
}

/// JSON, or if that is too long, its zstd frame in base64.
fn pack(inventory: &Inventory, bytes_max: usize) -> Option<String> {
    let json = serde_json::to_string(inventory).ok()?;
    if json.len() <= bytes_max {
        return Some(json);
    }
    if json.len() > UNPACKED_BYTES_MAX {
        return None;
    }
    let packed = STANDARD.encode(zstd::bulk::compress(json.as_bytes(), 15).ok()?);
    (packed.len() <= bytes_max).then_some(packed)
}

pub fn decode(message: &str) -> Result<Inventory, Error> {
    let message = message.trim();
    let json = if message.starts_with('{') {
        message.as_bytes().to_vec()
    } else {
        zstd::bulk::decompress(
            &STANDARD.decode(message).map_err(std::io::Error::other)?,
            UNPACKED_BYTES_MAX,
        )?
    };
    Ok(serde_json::from_slice(&json).map_err(std::io::Error::other)?)
}

pub fn encode(mut inventory: Inventory, question: &Question, bytes_max: usize) -> Result<String, Error> {
    if let Some(message) = pack(&inventory, bytes_max) {
        return Ok(message);
    }
    let roles = roles(&inventory, question);
    let role = |branch: &Branch| roles.get(&branch.id).copied().unwrap_or(Role::Unrelated);
    for branch in inventory
        .branches
        .iter_mut()
        .filter(|branch| role(branch) < Role::Needed)
    {
        (branch.routes, branch.nearest, branch.newest) = (Vec::new(), Vec::new(), None);
        (branch.archive_end, branch.sites) = Default::default();
    }
    inventory
        .branches
        .sort_by_key(|branch| std::cmp::Reverse((role(branch), branch.to)));
    let needed = inventory.branches.partition_point(|branch| role(branch) >= Role::Path);
    loop {
        if let Some(message) = pack(&inventory, bytes_max) {
            return Ok(message);
        }
        let optional = inventory
            .branches
            .len()
            .checked_sub(needed + 1)
            .ok_or(Error::TooLarge)?;
        inventory.branches.truncate(needed + optional * 7 / 8);
    }
}

/// How much the resolver depends on a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Unrelated,
    Related,
    /// It connects two incarnations, or ends one.
    Joint,
    /// A joint that may be on the way to the requested state. It is kept, but without its details.
    Path,
    Needed,
}

/// Rates how much the resolver depends on each branch, which decides what a message may leave out. `Needed` branches
/// are kept whole, and `Path` branches without their details. `Related` and then `Joint` branches may be dropped. A
/// branch with several roles gets the highest one.
///
/// - The anchor is the asking cluster's current branch, or the branch that the user has chosen for a new cluster.
/// - The origin and the head of an incarnation are its oldest and its newest branch. These two and the origin's parent
///   are its joints, which connect it to other incarnations.
/// - A tip is the head of an incarnation that no other has replaced.
/// - The rank of a branch is its highest known revision.
fn roles(inventory: &Inventory, question: &Question) -> BTreeMap<ClusterId, Role> {
    let (identity, anchor) = match &question.subject {
        Subject::Known(identity) => (Some(identity), Some(identity.cluster_id)),
        Subject::New { anchor, .. } => (None, *anchor),
    };
    let graph = Graph::new(inventory.branches.iter().map(|branch| (0, branch)), identity);

    // The heads are the branches from which the resolver may start. With an anchor, only its lineage counts. The limit
    // keeps those in the cluster's own namespace and directory first, and then the newest ones.
    let anchor = anchor.and_then(|id| graph.node(id));
    let mut heads = graph.tips(|node| anchor.is_none_or(|anchor| graph.are_related(anchor, node)));
    heads.sort_by_cached_key(|head| {
        let is_elsewhere = question
            .subject
            .namespace()
            .is_some_and(|own| graph.is_elsewhere(head, own));
        std::cmp::Reverse((
            !is_elsewhere,
            head.directory() == Some(&question.cluster),
            head.end_time(),
        ))
    });
    heads.truncate(CANDIDATES_MAX);
    if let Some(anchor) = anchor {
        heads.extend([anchor, graph.head(anchor)]);
        heads.extend(graph.successors(anchor, |_| true));
    }

    let mut roles = BTreeMap::new();
    let mut assign = |id: ClusterId, role: Role| {
        let known = roles.entry(id).or_insert(role);
        *known = role.max(*known);
    };
    let has_route = |node: &Node<'_>| node.entries.iter().any(|(_, branch)| !branch.routes.is_empty());

    for head in &heads {
        let lineage = graph.lineage(head);
        // If an earlier state is requested, the target is the first branch that has a route to it. The resolver gets
        // there from the head through the later incarnations, so their joints must not be left out.
        let target = lineage
            .iter()
            .find(|node| question.request != Request::LATEST && has_route(node));
        for node in &lineage {
            assign(node.id, Role::Related);
            let origin = graph.origin(node);
            let parent = origin.parent.and_then(|parent| parent.cluster_id);
            let follows_target = target.is_some_and(|target| target.rank() < origin.rank());
            for joint in [origin.id, graph.head(node).id].into_iter().chain(parent) {
                assign(joint, if follows_target { Role::Path } else { Role::Joint });
            }
        }

        // A new cluster, which has no `identity`, needs approval to go back to a state before the writes of a restored
        // branch. The resolver must therefore see the last such branch.
        let has_writes = |node: &&&Node<'_>| node.parent.is_some() && node.has_writes_by(node.last_revision);
        if let (None, Some(written)) = (identity, lineage.iter().rfind(has_writes)) {
            assign(written.id, Role::Needed);
        }
        // The last archive shows whether the cluster is alive at another site.
        if let (None, Some(archived)) = (identity, graph.last_archived(head)) {
            assign(archived.id, Role::Needed);
        }
        // The last branch of the lineage has the highest revision.
        for node in [*head, graph.origin(head)].into_iter().chain(lineage.last().copied()) {
            assign(node.id, Role::Needed);
        }

        // If the head cannot be restored, the latest state comes from its nearest ancestor that can. `cut` is the
        // revision from which the ancestor's child was restored. A route beyond it does not count, because the head
        // does not descend from those revisions.
        for ancestor in graph.line(head) {
            assign(ancestor.id, Role::Needed);
            let is_restorable = graph.node(ancestor.id).is_some_and(|node| {
                let mut routes = node.entries.iter().flat_map(|(_, branch)| &branch.routes);
                routes.any(|route| route.revision <= ancestor.cut.limit())
            });
            // Other requests do not need this fallback: the branches with their routes are added at the end.
            if is_restorable || question.request != Request::LATEST {
                break;
            }
        }
    }

    // An orphan has only segments, so it may belong to any lineage. The resolver considers its revisions too.
    if let Some(orphan) = graph
        .nodes()
        .filter(|node| node.is_orphan())
        .max_by_key(|node| node.rank())
    {
        assign(orphan.id, Role::Needed);
    }

    if question.request != Request::LATEST {
        // Other lineages may have the same time or revision, but the resolver never takes it from them.
        let may_be_chosen = |node: &Node<'_>| {
            matches!(question.request, Request::Backup { .. }) || heads.iter().any(|head| graph.are_related(head, node))
        };
        for node in graph.nodes().filter(|node| has_route(node) && may_be_chosen(node)) {
            assign(node.id, Role::Needed);
        }
    }

    roles
}

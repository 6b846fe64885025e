//! Orders the writes of an undelete, so that Kubernetes keeps the restored objects.
//!
//! The garbage collector remembers the UIDs of deleted owners, even after they are back. It checks an object against
//! that list when it sees a dependent of the object first, and then deletes the object. But an owner cannot simply wait
//! for the garbage collector either, because its controller would replace the missing dependents meanwhile. So
//! dependents are written first, without their owner references, and get them back once that is safe.
//!
//! Invariants, for objects that are not encrypted:
//! - An object refers to an owner only after the owner was written. If the owner has owners too, a pause lies in
//!   between.
//! - Each object has its own revision, because a Kubernetes watch resumes after the revision of the last object that it
//!   received.

use crate::excerpt::Offset;
use crate::kubernetes::{self, Metadata};
use archive::Change;
use bytes::Bytes;
use std::collections::HashMap;

/// etcd allows 128 operations in a transaction, and counts each nested one too.
const BATCH_KEYS: usize = 64;
/// etcd's default limit for a request is 1.5 MiB.
const BATCH_BYTES: usize = 512 << 10;
/// Owner references may form a cycle.
const HEIGHT_MAX: usize = 16;

/// The order within a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Its controller deletes everything in it until it is overwritten.
    TerminatingNamespace,
    Definition,
    /// Controllers create default accounts and configuration as soon as the namespace exists.
    Account,
    Configuration,
    Namespace,
    /// A StatefulSet creates an empty claim if its own is missing, and pods without a node are deleted.
    Infrastructure,
    Other,
    Workload,
    /// The owners of encrypted objects are unknown, so these follow all others, ordered by their usual owners.
    EncryptedOwner,
    EncryptedDependent,
    EncryptedLeaf,
}

impl Rank {
    fn new(change: &Change, metadata: Option<&Metadata>, exists: bool) -> Rank {
        let key = String::from_utf8_lossy(&change.key);
        let is = |resources: &[&str]| resources.iter().any(|resource| key.contains(&format!("/{resource}/")));
        let namespace = if exists {
            Rank::TerminatingNamespace
        } else {
            Rank::Namespace
        };
        match metadata.map(|found| found.builtin_kind().unwrap_or_default()) {
            Some("Namespace") => namespace,
            Some("CustomResourceDefinition") => Rank::Definition,
            Some("ServiceAccount") => Rank::Account,
            Some("ConfigMap" | "Secret" | "Role" | "RoleBinding") => Rank::Configuration,
            Some("PersistentVolumeClaim" | "PersistentVolume" | "Node") => Rank::Infrastructure,
            Some("Pod" | "ReplicaSet" | "Deployment" | "StatefulSet" | "DaemonSet" | "Job") => Rank::Workload,
            Some(_) => Rank::Other,
            None if !kubernetes::is_encrypted(&change.value) => Rank::Other,
            None if is(&["namespaces"]) => namespace,
            None if is(&["serviceaccounts"]) => Rank::Account,
            None if is(&["configmaps"]) && key.ends_with("-ca.crt") => Rank::Configuration,
            None if is(&["persistentvolumeclaims"]) => Rank::Infrastructure,
            None if is(&["secrets", "configmaps", "pods"]) => Rank::EncryptedLeaf,
            None if is(&["replicasets", "controllerrevisions", "jobs", "endpointslices"]) => Rank::EncryptedDependent,
            None => Rank::EncryptedOwner,
        }
    }
}

/// A key to restore.
#[derive(Clone, Debug)]
pub struct Write {
    pub key: Bytes,
    pub offset: Offset,
    /// The revision that the key must still have; 0 if it must be missing.
    pub expected: i64,
    /// The object exists with the same UID, and is not terminating.
    pub is_present: bool,
    /// An earlier undelete has written the object, so only its owner references are missing.
    pub is_detached: bool,
    /// Empty unless it is a readable Kubernetes object.
    pub uid: String,
    pub owners: Vec<String>,
    is_object: bool,
    bytes: usize,
    rank: Rank,
}

impl Write {
    pub fn new(change: &Change, offset: Offset, metadata: Option<Metadata>, expected: i64) -> Write {
        let rank = Rank::new(change, metadata.as_ref(), expected != 0);
        let is_object = metadata.is_some() || kubernetes::is_encrypted(&change.value);
        let (uid, owners) = metadata.map(|found| (found.uid, found.owners)).unwrap_or_default();
        Write {
            key: Bytes::copy_from_slice(&change.key),
            offset,
            expected,
            is_present: false,
            is_detached: false,
            uid,
            owners,
            is_object,
            bytes: 2 * change.key.len() + change.value.len(),
            rank,
        }
    }
}

/// One transaction. The numbers are indexes of writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Writes the old values.
    Put(Vec<usize>),
    /// Writes an object without its owner references.
    PutDetached(usize),
    /// Adds the owner references to a detached object.
    Attach(usize),
}

/// Steps that are followed by a pause, in which the controllers notice them.
#[derive(Clone, Debug, Default)]
pub struct Stage {
    pub steps: Vec<Step>,
    /// The garbage collector has to discover restored resource types before the next stage.
    pub has_definitions: bool,
}

/// The stage, the rank and the index of a write. A step without a rank precedes all writes of its stage.
type Position = (usize, Option<Rank>, usize);

pub fn stages(writes: &[Write]) -> Vec<Stage> {
    // Only owners that were deleted affect the order. They are missing, or detached: an earlier undelete has written
    // them without their owner references. An owner that is only overwritten is known to the garbage collector, so its
    // dependents keep their references.
    let by_uid: HashMap<&str, usize> = (writes.iter().enumerate())
        .filter(|(_, write)| !write.uid.is_empty() && (write.is_detached || !write.is_present))
        .map(|(index, write)| (write.uid.as_str(), index))
        .collect();
    let owners: Vec<Vec<usize>> = (writes.iter())
        .map(|write| Vec::from_iter(write.owners.iter().filter_map(|uid| by_uid.get(uid.as_str()).copied())))
        .collect();

    // An object's height is the length of its longest chain of dependents, so staging by height puts dependents first.
    let heights = heights(&owners);
    let top = heights.iter().copied().max().unwrap_or_default();
    let has_encrypted_owners = writes
        .iter()
        .any(|write| write.rank == Rank::EncryptedDependent || write.rank == Rank::EncryptedOwner);
    let position = |index: usize| {
        let rank = writes[index].rank;
        let stage = match rank {
            Rank::Other | Rank::Workload => heights[index],
            // Encrypted references can be neither read nor removed. These objects come last, with the kinds that
            // usually are owners first, and a pause before leaves such as pods.
            Rank::EncryptedOwner | Rank::EncryptedDependent => top,
            Rank::EncryptedLeaf => top + usize::from(has_encrypted_owners),
            // Namespaces, definitions, accounts, configuration and infrastructure must exist before controllers act on
            // the other objects.
            _ => 0,
        };
        (stage, Some(rank), index)
    };

    // Dependents may refer to an owner only after this position. If the owner has owners too, that is the start of the
    // next stage: the garbage collector would delete the owner if it saw a dependent first.
    let usable = |owner: &usize| {
        if writes[*owner].owners.is_empty() {
            position(*owner)
        } else {
            (position(*owner).0 + 1, None, 0)
        }
    };

    // An object that is written before its owners are usable gets its owner references in a later step.
    let mut placed = Vec::new();
    for (index, write) in writes.iter().enumerate() {
        let own = position(index);
        match owners[index].iter().map(usable).max().filter(|after| *after >= own) {
            // The object is written already, and lacks only its references.
            after if write.is_detached => placed.push((after.unwrap_or(own), Step::Attach(index))),
            Some(after) => placed.extend([(own, Step::PutDetached(index)), (after, Step::Attach(index))]),
            None => placed.push((own, Step::Put(vec![index]))),
        }
    }
    // An `Attach` can have the position of the owner's write, and must follow it.
    placed.sort_by_key(|(position, step)| (*position, matches!(step, Step::Attach(_))));

    let to_stage = |placed: &[(Position, Step)]| Stage {
        steps: batches(placed.iter().map(|(_, step)| step.clone()), writes),
        has_definitions: placed.iter().any(|((_, rank, _), _)| *rank == Some(Rank::Definition)),
    };
    placed.chunk_by(|(a, _), (b, _)| a.0 == b.0).map(to_stage).collect()
}

/// Returns the length of the longest chain of dependents below each object, given the indexes of each object's owners.
fn heights(owners: &[Vec<usize>]) -> Vec<usize> {
    let mut heights = vec![0; owners.len()];
    for _ in 0..HEIGHT_MAX {
        for (dependent, owners) in owners.iter().enumerate() {
            for &owner in owners {
                heights[owner] = heights[owner].max(heights[dependent] + 1).min(HEIGHT_MAX);
            }
        }
    }
    heights
}

/// Joins the writes of consecutive keys that are not Kubernetes objects.
fn batches(steps: impl Iterator<Item = Step>, writes: &[Write]) -> Vec<Step> {
    let mut joined = Vec::new();
    for step in steps {
        if let (Some(Step::Put(batch)), Step::Put(next)) = (joined.last_mut(), &step) {
            let both = || batch.iter().chain(next).map(|index| &writes[*index]);
            let fits = batch.len() < BATCH_KEYS && both().map(|write| write.bytes).sum::<usize>() <= BATCH_BYTES;
            if fits && both().all(|write| !write.is_object) {
                batch.extend(next);
                continue;
            }
        }
        joined.push(step);
    }
    joined
}

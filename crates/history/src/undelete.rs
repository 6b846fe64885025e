//! Decides which old values are written back, and in which transactions.
//!
//! Controllers react to every restored Kubernetes object at once. The garbage collector deletes an object whose owner is missing,
//! and a StatefulSet creates an empty claim if its own is missing. So the namespace comes first, then what workloads use, then
//! each owner together with its dependents. The owners of encrypted objects are unknown, so these come last.

use crate::Filter;
use crate::excerpt::Offset;
use crate::kubernetes::{self, Metadata};
use archive::Change;
use bytes::Bytes;
use std::collections::HashMap;

/// etcd allows 128 operations in a transaction, and counts each nested one too.
pub const BATCH_KEYS: usize = 64;
/// etcd's default limit for a request is 1.5 MiB.
const BATCH_BYTES: usize = 512 << 10;
/// Owner references may form a cycle.
const DEPTH_MAX: usize = 16;

/// Why a key is not restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Skip {
    Unchanged,
    Exists,
    Terminating,
    Transient,
    Recreated,
    LeaseEnded,
}

impl Skip {
    pub fn describe(self) -> &'static str {
        match self {
            Skip::Unchanged => "exist with the same value",
            Skip::Exists => "exist with another value (--overwrite replaces them)",
            Skip::Terminating => "were already being deleted",
            Skip::Transient => "are Kubernetes events or leases",
            Skip::Recreated => "are pods or endpoint slices, which their controllers create again",
            Skip::LeaseEnded => "belonged to a lease that has ended",
        }
    }
}

/// Why a Kubernetes object is never restored.
pub fn skip_reason(metadata: Option<&Metadata>, filter: &Filter) -> Option<Skip> {
    let metadata = metadata?;
    // The kubelets have stopped the pods of a deleted namespace. Those of a control plane that lost its keys may still run.
    let is_stopped = matches!(filter, Filter::Namespace { .. }) && metadata.is_controlled;
    match metadata.builtin_kind() {
        _ if metadata.is_terminating => Some(Skip::Terminating),
        Some("Event" | "Lease") => Some(Skip::Transient),
        Some("Pod" | "EndpointSlice") if is_stopped => Some(Skip::Recreated),
        _ => None,
    }
}

/// A key to write.
#[derive(Clone, Debug)]
pub struct Write {
    pub key: Bytes,
    pub offset: Offset,
    /// The revision that the key must still have; 0 if it must be missing.
    pub expected: i64,
    bytes: usize,
    rank: u8,
    uid: String,
    owners: Vec<String>,
}

impl Write {
    pub fn new(change: &Change, offset: Offset, metadata: Option<Metadata>, expected: i64) -> Write {
        let key = String::from_utf8_lossy(&change.key);
        let is = |resources: &[&str]| resources.iter().any(|resource| key.contains(&format!("/{resource}/")));
        let rank = match metadata.as_ref().map(Metadata::builtin_kind) {
            Some(Some("Namespace" | "CustomResourceDefinition")) => 0,
            // A controller creates the default one as soon as the namespace exists.
            Some(Some("ServiceAccount")) => 1,
            Some(Some(
                "PersistentVolumeClaim" | "PersistentVolume" | "ConfigMap" | "Secret" | "Role" | "RoleBinding",
            )) => 2,
            Some(_) => 3,
            None if !kubernetes::is_encrypted(&change.value) => 3,
            None if is(&["namespaces"]) => 0,
            None if is(&["serviceaccounts", "persistentvolumeclaims"]) => 2,
            None if is(&["pods"]) => 7,
            None if is(&["secrets", "configmaps"]) => 6,
            None if is(&["replicasets", "controllerrevisions", "jobs", "endpointslices"]) => 5,
            None => 4,
        };
        let (uid, owners) = metadata.map(|found| (found.uid, found.owners)).unwrap_or_default();
        Write {
            key: Bytes::copy_from_slice(&change.key),
            offset,
            expected,
            bytes: 2 * change.key.len() + change.value.len(),
            rank,
            uid,
            owners,
        }
    }
}

/// Orders the writes, and splits them into transactions. An owner and its dependents share one if they fit.
pub fn transactions(writes: Vec<Write>) -> Vec<Vec<Write>> {
    let by_uid: HashMap<&str, usize> = (writes.iter().enumerate())
        .filter(|(_, write)| !write.uid.is_empty())
        .map(|(index, write)| (write.uid.as_str(), index))
        .collect();
    // Rank and index of the topmost owner, and the distance from it. An object follows the last of its owners.
    let mut places: Vec<(u8, usize, usize)> = (writes.iter().enumerate())
        .map(|(index, write)| (write.rank, index, 0))
        .collect();
    for _ in 0..DEPTH_MAX {
        for (index, write) in writes.iter().enumerate() {
            let owners = write.owners.iter().filter_map(|uid| by_uid.get(uid.as_str()));
            if let Some((rank, root, depth)) = owners.map(|owner| places[*owner]).max() {
                places[index] = (rank, root, depth + 1);
            }
        }
    }
    let mut sorted: Vec<_> = places.into_iter().zip(writes).collect();
    sorted.sort_by_key(|(place, write)| (*place, write.rank));
    let (mut transactions, mut bytes): (Vec<Vec<Write>>, _) = (Vec::new(), 0);
    for family in sorted.chunk_by(|(a, _), (b, _)| a.1 == b.1) {
        let mut ahead = (family.len(), family.iter().map(|(_, write)| write.bytes).sum());
        for (index, (_, write)) in family.iter().enumerate() {
            if index > 0 {
                ahead = (1, write.bytes);
            }
            match transactions.last_mut() {
                Some(last) if last.len() + ahead.0 <= BATCH_KEYS && bytes + ahead.1 <= BATCH_BYTES => {
                    last.push(write.clone());
                    bytes += write.bytes;
                }
                _ => {
                    transactions.push(vec![write.clone()]);
                    bytes = write.bytes;
                }
            }
        }
    }
    transactions
}

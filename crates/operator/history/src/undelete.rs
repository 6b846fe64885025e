//! Decides which old values are not written back.

use crate::Filter;
use crate::kubernetes::{self, Metadata};
use archive::Change;
use std::collections::HashSet;

/// Why a key is not restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Skip {
    Unchanged,
    Exists,
    Terminating,
    Transient,
    Recreated,
    LeaseEnded,
    Released,
    MayBeReleased,
    OwnerGone,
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
            Skip::Released => {
                "have a lease, and were deleted singly like a released lock (--deletion with the revision of that deletion restores one)"
            }
            Skip::MayBeReleased => "have a lease, and may be locks that were released in the gap (--at restores them)",
            Skip::OwnerGone => "belong to an owner that is not restored",
        }
    }
}

/// Why a Kubernetes object is never restored. `was_stopped`: it is known to have been deleted gracefully.
pub fn skip_reason(old: &Change, metadata: Option<&Metadata>, filter: &Filter, was_stopped: bool) -> Option<Skip> {
    let Some(metadata) = metadata else {
        let key = kubernetes::is_encrypted(&old.value).then(|| String::from_utf8_lossy(&old.key))?;
        let mut segments = key.rsplit('/').skip(2);
        let is_transient = matches!(segments.next(), Some("events" | "leases"));
        // A custom resource may have the same plural. Its API group precedes that.
        let is_custom = segments
            .next()
            .is_some_and(|group| group.contains('.') && group != "kubernetes.io");
        return (is_transient && !is_custom).then_some(Skip::Transient);
    };
    // The kubelets have stopped the pods of a deleted namespace. Those of a control plane that lost its keys may still
    // run.
    let is_stopped = (was_stopped || matches!(filter, Filter::Namespace { .. })) && metadata.is_controlled;
    match metadata.builtin_kind() {
        _ if metadata.is_terminating => Some(Skip::Terminating),
        Some("Event" | "Lease") => Some(Skip::Transient),
        Some("Pod" | "EndpointSlice") if is_stopped => Some(Skip::Recreated),
        _ => None,
    }
}

/// The UIDs of the objects that the garbage collector would delete while the objects `gone` are missing.
/// Each of `objects` is a UID and the UIDs of its owners.
pub fn abandoned<'a>(
    gone: impl Iterator<Item = &'a str>,
    objects: impl Iterator<Item = (&'a str, &'a [String])>,
) -> HashSet<String> {
    let mut gone: HashSet<&str> = gone.collect();
    let mut remaining: Vec<_> = objects
        .filter(|(uid, owners)| !uid.is_empty() && !owners.is_empty() && !gone.contains(uid))
        .collect();
    let mut abandoned = HashSet::new();
    loop {
        let count = remaining.len();
        remaining.retain(|&(uid, owners)| {
            let has_owner = owners.iter().any(|owner| !gone.contains(owner.as_str()));
            if !has_owner {
                gone.insert(uid);
                abandoned.insert(uid.to_owned());
            }
            has_owner
        });
        if remaining.len() == count {
            return abandoned;
        }
    }
}

/// Whether a key belongs to a lock or an election of etcd's own API, which names it after its lease. Its holder deletes
/// it to release it.
pub fn is_lock(old: &Change) -> bool {
    old.lease != 0 && old.key.ends_with(format!("/{:x}", old.lease).as_bytes())
}

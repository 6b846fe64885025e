//! Keeps clients off a peer port that trusts their CA.

use alloc::borrow::Cow;

use crate::prelude::*;
use crate::vocabulary::credentials::PeerPort;
use crate::{ClusterSpec, ClusterState};

const ALLOWED_HOSTNAME: &str = "peer-cert-allowed-hostname";
/// The flags that limit which certificates of a trusted CA belong to peers. etcd accepts only one of them.
pub(crate) const RESTRICTING_FLAGS: [&str; 2] = ["peer-cert-allowed-cn", ALLOWED_HOSTNAME];

/// `None` if it is not for the operator to restrict the port: the user does, or the certificates of external members
/// are unknown.
pub(crate) fn state<'a>(spec: &ClusterSpec, state: &'a ClusterState) -> Option<&'a PeerPort> {
    let port = state.credentials.peer_port.as_ref();
    let port = port.unwrap_or(&state.journal.access.peer_port);
    let is_restricted = RESTRICTING_FLAGS.iter().any(|flag| spec.extra_args.contains_key(*flag));
    (!is_restricted && !spec.has_external_members(&state.journal)).then_some(port)
}

/// The spec with the flag that admits only members.
pub(crate) fn restricted<'a>(spec: &'a ClusterSpec, observed: &ClusterState) -> Cow<'a, ClusterSpec> {
    let Some(PeerPort::Restricted(name)) = state(spec, observed) else {
        return Cow::Borrowed(spec);
    };
    let mut spec = spec.clone();
    spec.extra_args.insert(ALLOWED_HOSTNAME.to_owned(), name.clone());
    Cow::Owned(spec)
}

/// Whether a client can pose as a member.
pub(crate) fn is_open(spec: &ClusterSpec, observed: &ClusterState) -> bool {
    state(spec, observed) == Some(&PeerPort::Shared)
}

/// Whether that gives a client more than it has anyway.
pub(crate) fn bypasses_permissions(spec: &ClusterSpec, observed: &ClusterState) -> bool {
    spec.auth == Some(true) && is_open(spec, observed)
}

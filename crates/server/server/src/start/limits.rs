//! File descriptor limits.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Descriptors for the log, the database and peers (etcd server/embed/etcd.go, reservedInternalFDNum).
const RESERVED: u64 = 150;

/// Raises the soft limit to the hard limit, as Go's runtime does.
pub fn raise() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < hard
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
    {
        tracing::warn!(%error, soft, hard, "cannot raise the open file limit");
    }
}

/// The maximum number of client connections per URL.
pub(super) fn connections_max() -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
    usize::try_from(soft.saturating_sub(RESERVED).max(16)).unwrap_or(usize::MAX)
}

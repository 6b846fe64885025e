//! The versions of the members and of their data.

use super::view::ClusterView;
use crate::vocabulary::spec::{Engine, MinorVersion, Program};

/// Whether members with this program are added to a cluster of that version.
pub(crate) fn can_join(program: &Program, cluster: MinorVersion) -> bool {
    let own = program.minor_version();
    own == cluster || (program.engine == Engine::Quorate && Some(own) == next(cluster))
}

pub(crate) fn next(version: MinorVersion) -> Option<MinorVersion> {
    let minor = version.minor.checked_add(1)?;
    Some(MinorVersion { minor, ..version })
}

/// The downgrade that etcd is carrying out.
pub(crate) fn running_downgrade(view: &ClusterView<'_>) -> Option<MinorVersion> {
    view.reports()
        .find_map(|report| MinorVersion::parse(report.downgrade.as_deref()?))
}

/// The version that the data of all members is compatible with. It is that of the oldest server, because etcd raises it
/// only when no member runs an older one, or an earlier one during a downgrade.
pub(crate) fn data_version(view: &ClusterView<'_>) -> Option<MinorVersion> {
    let known = view.state.journal.data_version;
    if !view.quorate {
        return known;
    }
    let servers = view.reports().filter_map(|report| MinorVersion::parse(&report.version));
    let oldest = servers.min()?;
    let all_respond = (view.list.iter()).all(|listed| view.member_for(listed).is_some_and(|m| m.report.is_some()));
    let stored = view
        .reports()
        .filter_map(|report| MinorVersion::parse(&report.storage_version));
    match (all_respond, running_downgrade(view)) {
        (true, None) => Some(oldest),
        // A member that does not respond may not have converted its data.
        (false, Some(_)) => Some(known.unwrap_or(oldest).min(oldest)),
        (true, Some(_)) | (false, None) => Some(stored.max().unwrap_or(oldest).min(oldest)),
    }
}

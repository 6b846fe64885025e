//! `ETCD_ROOT_PASSWORD`, which etcd ignores. Whoever sets it expects authentication, which the scripts in Bitnami's
//! image enable.
//!
//! Invariant: a new cluster does not start unprotected. An existing one keeps serving its clients.

use replica::Start;

use super::StartError;

const REMEDY: &str = "to enable authentication, run `etcdctl user add root` and `etcdctl auth enable`";

pub(super) fn check_new_cluster(variable: Option<&str>, start: &Start) -> Result<(), StartError> {
    match (variable, start) {
        (Some(variable), Start::New { .. }) => Err(StartError::Bootstrap(format!(
            "{variable} is set, but only Bitnami's image uses it, and the new cluster would accept clients without a \
             password: unset it; {REMEDY}"
        ))),
        _ => Ok(()),
    }
}

/// Call it once the member has caught up with its cluster.
pub(super) fn warn_if_unprotected(variable: Option<&str>, is_auth_enabled: bool) {
    if let Some(variable) = variable
        && !is_auth_enabled
    {
        tracing::error!("{variable} has no effect, and this cluster accepts clients without a password; {REMEDY}");
    }
}

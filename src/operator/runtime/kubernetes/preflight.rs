//! Checks that spare a member a restart which could not succeed.

pub(super) mod quota;
pub(crate) mod references;
pub(super) mod scheduling;
pub(super) mod successor;
pub(super) mod trial_pod;
pub(super) mod veto;

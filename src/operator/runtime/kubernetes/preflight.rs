//! Checks that spare a member a restart which could not succeed.

pub(crate) mod references;
pub(super) mod successor;
pub(super) mod trial_pod;

//! How new settings, servers and credentials reach the members.

pub(crate) mod ca_separation;
pub(crate) mod connections;
pub(crate) mod program;
pub(crate) mod quota;
pub(crate) mod revocation;
pub(crate) mod rollout;
pub(crate) mod update;
pub(crate) mod volumes;

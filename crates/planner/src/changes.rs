//! How new settings, servers and credentials reach the members.

pub mod fleet;
pub(crate) mod program;
pub(crate) mod quota;
pub mod requests;
pub mod revocation;
pub(crate) mod rollout;
pub mod update;
pub(crate) mod volumes;

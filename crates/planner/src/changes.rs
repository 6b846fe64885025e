//! How new settings, servers and credentials reach the members.

pub mod fleet;
pub(crate) mod program;
pub mod requests;
pub mod revocation;
pub(crate) mod rollout;
pub mod update;

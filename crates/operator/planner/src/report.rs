//! Describes a cluster and its plan to people and tools.

pub(crate) mod conditions;
mod credentials;
mod edits;
pub(crate) mod progress;
pub mod status;

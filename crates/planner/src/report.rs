//! Describes a cluster and its plan to people and tools.

pub mod cause;
pub(crate) mod conditions;
pub mod credentials;
mod edits;
pub mod estimate;
pub mod forecast;
pub(crate) mod progress;
pub mod reason;
pub mod status;

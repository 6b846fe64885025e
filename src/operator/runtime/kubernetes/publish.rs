//! Writes the results of a plan: the record, the status and events.

pub mod events;
pub(super) mod status;

// The paths of earlier releases.
pub use super::record::{self, unreadable};

//! Writes the results of a plan: the record, the status and events.

pub mod events;
pub(super) mod finalizer;
pub(super) mod record_store;
pub(super) mod status;

// The paths of earlier releases.
pub use super::record::{self, unreadable};

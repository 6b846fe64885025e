//! Writes the results of a plan: the record, the status and events.

pub mod events;
pub(super) mod finalizer;
pub(super) mod record_store;
pub(super) mod status;

//! Writes the results of a plan: the record, the status and events.

pub mod events;
pub(super) mod record;
pub(super) mod status;

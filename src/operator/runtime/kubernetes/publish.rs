//! Writes the results of a plan: the record, the status and events.

pub mod events;
pub mod record;
pub(super) mod status;
pub mod unreadable;

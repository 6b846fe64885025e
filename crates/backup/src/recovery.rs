//! Finds what the stores hold, and restores it.

pub mod fetch;
pub mod listing;
pub mod restore;
pub mod stores;
pub mod survey;
pub(super) mod target;

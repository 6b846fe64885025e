//! Finds what the stores hold, and restores it.

pub mod query;
pub mod restore;
pub mod stores;
pub mod survey;
pub mod target;

//! Lists and reads the backups in a store.

pub mod fetch;
pub mod listing;

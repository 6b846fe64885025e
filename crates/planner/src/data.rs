//! Keeps the data writable, equal on all members and restorable.

pub mod backup;
pub(crate) mod commits;
pub mod continuous;
pub(crate) mod maintenance;
pub(crate) mod recovery;
pub mod resolver;
pub(crate) mod restorable;
pub mod room;
pub mod survey;
pub mod verification;

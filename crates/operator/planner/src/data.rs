//! Keeps the data writable, equal on all members and restorable.

pub(crate) mod commits;
pub(crate) mod identity;
pub(crate) mod maintenance;
pub(crate) mod recovery;
pub(crate) mod restorable;
pub(crate) mod survey;
pub(crate) mod verification;

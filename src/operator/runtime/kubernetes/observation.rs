//! Reads a cluster. Nothing here can write.

pub(super) mod blocked;
pub(super) mod cluster;
pub(super) mod external;
pub(super) mod external_addresses;
pub(super) mod labels;
pub(super) mod nodes;
pub(super) mod observer;
pub(super) mod pods;
pub(super) mod predecessor;
pub(super) mod source;

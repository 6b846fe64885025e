//! Reads a cluster. Nothing here can write.

mod admitted;
pub(super) mod adopted_services;
pub(super) mod blocked;
pub(super) mod chores;
pub mod client_port;
pub(super) mod cluster;
pub(super) mod external;
pub(super) mod external_addresses;
pub(super) mod jobs;
pub(super) mod labels;
pub(super) mod nodes;
pub(super) mod observer;
mod orphans;
pub(super) mod predecessor;
pub(super) mod progress;
pub(super) mod secrets;
pub(super) mod source;
pub(super) mod stale_pods;

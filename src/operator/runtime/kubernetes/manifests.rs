//! Builds the objects of a cluster from its spec, without calling the API server.

pub(super) mod autoscaler;
pub mod containers;
pub mod names;
pub mod network_policy;
pub(super) mod placement;
pub(super) mod pod_settings;
pub mod render;
pub(super) mod resources;

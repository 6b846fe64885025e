//! Builds the objects of a cluster from its spec, without calling the API server.

pub(super) mod adopted_services;
pub(super) mod autoscaler;
pub(super) mod cluster_jobs;
pub(super) mod job;
pub mod network_policy;
pub(super) mod placement;
pub(super) mod pod_security;
pub(super) mod pod_settings;
pub mod render;

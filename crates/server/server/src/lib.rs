//! The etcd server around a replica: configuration, sockets, gRPC and HTTP APIs, peer transport and metrics.

mod admission;
pub mod auth;
pub mod clients;
pub mod config;
mod descriptors;
pub mod error;
mod failpoints;
pub mod grpc;
pub mod handle;
pub mod http;
mod inbox;
mod launch;
pub mod listener;
pub mod logging;
pub mod member;
pub mod memory;
pub mod metadata;
pub mod method;
pub mod metrics;
pub mod pacing;
pub mod peer;
pub mod run;
pub mod start;
pub mod tls;

pub use launch::run as run_server;
pub use replica::SHORT_PERCENT;

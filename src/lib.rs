//! Runs etcd on Kubernetes: an operator, and the server that it runs.

// It panics when the reader has closed the pipe: use `stdout`.
#![deny(clippy::print_stdout)]

pub mod operator;
#[cfg(feature = "local")]
pub mod s3_server;

pub use quorate_adapters::{certificates, etcd_client, system};
pub use quorate_backup as backup;
pub use {api, planner};

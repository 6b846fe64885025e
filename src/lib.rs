//! Runs etcd on Kubernetes: an operator, and the server that it runs.

// It panics when the reader has closed the pipe: use `stdout`.
#![deny(clippy::print_stdout)]

pub mod address;
pub mod backup;
pub mod certificates;
pub mod cli;
pub mod clock;
pub mod controller;
#[cfg(feature = "local")]
pub mod demo;
pub mod describe;
pub mod environment;
pub mod etcd_client;
pub mod files;
pub mod http_server;
pub mod kube_client;
#[cfg(feature = "local")]
pub mod object_store;
pub mod platform;
pub mod process;
pub mod proxy;
pub mod reconciler;
pub mod runtime;
pub mod status_page;
pub mod stdout;

pub use {api, planner};

//! Runs etcd on Kubernetes: an operator, and the server that it runs.

// It panics when the reader has closed the pipe: use `stdout`.
#![deny(clippy::print_stdout)]

pub mod cli;
pub mod operator;

pub use quorate_backup as backup;
pub use quorate_io::{certificates, etcd_client, system};
pub use {api, planner};

// The paths of earlier releases.
#[doc(hidden)]
#[cfg(feature = "local")]
pub use cli::{demo, s3_server as object_store};
#[doc(hidden)]
pub use {
    cli::{backend as platform, describe, status_page},
    operator::*,
    system::*,
};

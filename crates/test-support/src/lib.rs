//! Finds tools, starts servers and waits for conditions in the tests of this workspace.
//!
//! Invariants:
//! - A missing tool fails the test. Tests that need one are marked `#[ignore = "needs ..."]`.
//! - Servers listen only on loopback, and end when their value is dropped. If the test has failed, their logs are printed.
//! - This crate depends on no other crate of the workspace, so all of them can use it.

pub mod ageing;
mod api_server;
mod etcd;
mod local_cluster;
mod member;
mod port;
mod process;
mod tools;
mod wait;

pub use api_server::ApiServer;
pub use etcd::{Etcd, etcdctl};
pub use local_cluster::LocalCluster;
pub use member::{Identity, initial_cluster};
pub use port::ReservedPort;
pub use process::{Process, output_text, run, try_run};
pub use tools::{any_tool, go_module, tool};
pub use wait::{Attempt, TIMEOUT, eventually, wait_for};

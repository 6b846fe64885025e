//! Finds tools, starts servers and waits for conditions in the tests of this workspace.
//!
//! One type knows each server's command line and files: [`MemberFlags`], [`LocalDirectory`], [`ApiServerSetup`] and
//! [`store::StoreSetup`]. Tests run the commands as a [`Process`], which blocks and panics. The e2e suites run them
//! asynchronously, because they must report a failure and continue.
//!
//! Invariants:
//! - A missing tool fails the test. Tests that need one are marked `#[ignore = "needs ..."]`.
//! - A test's servers listen only on loopback, and end when their value is dropped. If the test has failed, their logs
//!   are printed.
//! - This crate depends on no other crate of the workspace, so all of them can use it.

pub mod ageing;
mod api_server;
mod api_server_setup;
mod etcd;
mod local_cluster;
mod local_directory;
pub mod manual;
mod member;
mod port;
mod process;
pub mod store;
mod terminal;
mod tools;
mod wait;

pub use api_server::ApiServer;
pub use api_server_setup::ApiServerSetup;
pub use etcd::{Etcd, etcdctl};
pub use local_cluster::LocalCluster;
pub use local_directory::LocalDirectory;
pub use member::{Identity, MemberFlags, Urls, initial_cluster};
pub use port::ReservedPort;
pub use process::{Process, output_text, run, try_run};
pub use terminal::Terminal;
pub use tools::{any_tool, go_module, tool};
pub use wait::{Attempt, TIMEOUT, eventually, wait_for};

//! What the operator, backups and the command line use to reach members, the network and the machine.

// It panics when the reader has closed the pipe: use `system::stdout`.
#![deny(clippy::print_stdout)]

pub mod certificates;
pub mod etcd_client;
pub mod system;

//! What the suites share: clusters, child processes, load, faults and reports.

pub mod access;
pub mod api_server;
pub mod hanging_disk;
pub mod history;
pub mod isolation;
pub mod load;
pub mod local;
pub mod memory_group;
pub mod mount_namespace;
pub mod process;
pub mod relay;
pub mod report;
pub mod s3;
pub mod servers;
pub mod slow_link;
pub mod tmpfs;
pub mod usage;
pub mod watcher;

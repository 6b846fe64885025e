//! Access to the machine and the network for the operator, backups and the command line.

pub mod address;
pub mod backoff;
pub mod clock;
pub mod environment;
pub mod files;
pub mod http_client;
pub mod http_server;
pub mod kube_client;
pub mod pod_network;
pub mod process;
pub mod proxy;
pub mod shell;
pub mod stdout;

//! The jobs of an `EtcdBackup`, the pods that run them, and the commands that read a store.

pub mod batch;
pub mod download;
pub(super) mod idle;
pub mod mounts;
mod output_file;
pub mod pod;
pub(super) mod recheck;
pub mod run;
pub mod source;
pub(super) mod store_probe;

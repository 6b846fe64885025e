//! The jobs of an `EtcdBackup`, and the pods that run them.

pub(super) mod idle;
pub mod mounts;
mod output_file;
pub mod pod;
pub(super) mod recheck;
pub mod run;
pub(super) mod store_probe;

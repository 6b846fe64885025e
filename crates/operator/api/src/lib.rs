//! The API `quorate.dev/v1alpha1`: `EtcdCluster` and `EtcdBackup`, their validation and conversion.
//!
//! Invariants:
//! - [`convert`] repeats every CEL rule of the API server, with a message that names field and remedy: the local
//!   runtime has no API server, and no webhook is needed.
//! - The operator never writes a spec.
//!
//! A release may add optional fields, as Kubernetes does. End struct literals with `..Default::default()`.

pub mod clients;
pub mod cloud_storage;
pub mod continuous;
pub mod convert;
pub mod crds;
pub mod decode;
pub mod etcd_backup;
pub mod etcd_cluster;
pub mod events;
pub mod external;
pub mod journal;
pub mod keys;
pub mod manifest;
pub mod parts;
pub mod quantity;
pub mod schedule;
mod schema;
pub mod spelling;
pub mod status;
pub mod stored;
pub mod summary;

pub use etcd_backup::{EtcdBackup, EtcdBackupSpec};
pub use etcd_cluster::{EtcdCluster, EtcdClusterSpec};
pub use manifest::{Document, ManifestError, read};

//! An in-memory Kubernetes API server for the simulated operator.
//!
//! ```text
//! service         HTTP requests from a `kube::Client`      resources       served kinds and their paths
//! request         parsed requests, and their execution     managed_fields  server-side apply, merge patches
//! watch           watch streams                            rbac            the rules of the chart's roles
//! store           objects, revisions, history              object          keys, fields and selectors of objects
//! admission       injected sidecars and assigned users
//! ```

pub mod admission;
pub mod managed_fields;
pub mod object;
pub mod quota;
pub mod rbac;
pub mod request;
pub mod resources;
pub mod service;
pub mod store;
mod watch;

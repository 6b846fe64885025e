//! Reads, caches and writes Kubernetes objects.

pub(super) mod admission;
pub(crate) mod apply;
pub mod cache;
pub(super) mod digest;
pub(crate) mod reader;
pub mod watched;
pub(super) mod writer;

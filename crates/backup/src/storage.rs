//! The stores that hold backups, and how they are reached.

pub mod address;
pub mod cloud;
pub(super) mod directory;
pub mod identity;
pub mod location;
pub(super) mod progress;
pub mod s3;
pub mod store;
pub(super) mod transport;
pub(super) mod xml;

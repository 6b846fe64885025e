//! The stores that hold backups, and how they are reached.

pub mod address;
pub mod cloud;
pub(super) mod directory;
mod error;
pub mod location;
pub(super) mod progress;
pub mod s3;
mod secrets;
pub mod store;
mod transfer;
pub(super) mod transport;
pub(super) mod xml;

//! Turns a snapshot into a stored object with a manifest, and back.

pub(super) mod checksum;
pub mod key_origin;
pub mod manifest;
pub(super) mod pack;
pub mod seal;
pub mod settings;
pub(super) mod structure;
pub(super) mod unpack;
pub(super) mod worker;

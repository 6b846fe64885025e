//! What several deciders derive from one observation. Nothing here decides on a step.

pub mod capacity;
pub(crate) mod choice;
pub(crate) mod comparison;
pub(crate) mod hashes;
pub(crate) mod inquiry;
pub(crate) mod outdated;
pub(crate) mod peer_port;
pub(crate) mod versions;
pub(crate) mod view;

//! What pods, claims, nodes and quotas show, as functions of the objects. Pure.

pub(super) mod claims;
pub mod containers;
pub(super) mod pods;
pub(super) mod quota;
pub(super) mod resources;
pub(super) mod scheduling;
pub(crate) mod suspension;

//! Coordinates with other clusters, and with other releases of the operator.

pub mod fleet;
pub(super) mod releases;

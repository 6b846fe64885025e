//! What a plan can tell a runtime to do.

pub mod resources;
pub mod step;
pub(crate) mod step_kind;

//! Which members exist and run, and where.

pub(crate) mod bootstrap;
pub(crate) mod causes;
pub(crate) mod deletion;
pub(crate) mod denied;
pub(crate) mod evictions;
pub(crate) mod external;
pub(crate) mod hibernation;
pub(crate) mod membership;
pub mod migration;
pub(crate) mod placement;
pub(crate) mod processes;
pub(crate) mod replacement;
pub(crate) mod resources;
pub(crate) mod retention;

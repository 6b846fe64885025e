//! What several deciders derive from one observation. Nothing here chooses a step.

pub mod room;
pub(crate) mod view;

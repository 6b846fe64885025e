//! The types that all deciders share: the spec, the observed state, the journal, steps and reasons.

pub mod access;
mod condition_names;
pub mod journal;
pub mod limits;
pub mod reason;
pub mod requests;
pub mod resources;
pub mod settings;
pub mod spec;
pub mod state;
pub mod step;
mod step_kind;
pub mod values;

//! The types that all deciders share: the spec, the observed state, the journal, steps and reasons.

pub mod access;
mod condition_names;
pub mod credentials;
pub mod journal;
pub mod limits;
pub(crate) mod next;
pub mod reason;
pub mod replacement;
pub mod requests;
pub mod resources;
pub mod revocation;
pub mod settings;
pub mod space;
pub mod spec;
pub mod state;
pub mod step;
mod step_kind;
pub mod stored;
pub mod survey;
pub mod update;
pub mod values;
pub mod verification;

//! What a plan is made from: the spec, the observed state and the journal.

pub mod access;
pub mod journal;
pub mod limits;
pub mod settings;
pub mod spec;
pub mod state;
pub(crate) mod view;

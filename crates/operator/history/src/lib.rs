//! Queries on the history of keys, wherever it comes from: a member, an archive or snapshots.
//!
//! ```text
//! filter       which keys a query concerns             excerpt    their changes, in a temporary file
//! deletions    groups deleted keys into runs           undelete   which of them are not written back
//! kubernetes   keys and values of kube-apiserver       display    values as text
//! activity     writes and mass deletions over time     schedule   the order of the writes
//! ```
//! Invariant: memory depends on the number of matching keys, not on the number of revisions or the size of the values.

pub mod activity;
pub mod deletions;
pub mod display;
pub mod excerpt;
pub mod filter;
pub mod kubernetes;
pub mod schedule;
pub mod undelete;

pub use excerpt::{Excerpt, Part};
pub use filter::Filter;

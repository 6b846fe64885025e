//! Takes a snapshot, and verifies its content.

mod claim;
pub mod member_file;
pub(super) mod source;
pub mod take;
pub mod tool;
pub mod trial_restore;
pub(super) mod witnesses;

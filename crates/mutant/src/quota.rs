//! The threshold on which members and the operator must agree. It is here because the replica and the planner share no
//! other crate.

/// From this share of its quota on, a member is short of room. Below it, NOSPACE is disarmed.
pub const SHORT_PERCENT: u64 = 90;

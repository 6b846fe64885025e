//! The places where members run. Each implements [`crate::operator::reconciler::runtime::Runtime`] and knows nothing of
//! the other.

pub mod kubernetes;
pub mod local;

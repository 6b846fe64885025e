//! The integration tests of the history queries. They share one binary, so that it is linked once and they run side by side.

mod deletions;
mod queries;

//! The integration tests of the archive. They share one binary, so that it is linked once and they run side by side.

mod examine;
mod simulation;

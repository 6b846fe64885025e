//! The integration tests of the tools. They share one binary, so that it is linked once and they run side by side.

mod lockstep;
mod snapshot;

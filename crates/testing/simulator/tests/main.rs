//! The integration tests of the server's simulator. They share one binary, so that it is linked once and they run side by side.

mod mutants;
mod seeds;

//! The integration tests of the operator's simulator. They share one binary, so that it is linked once and they run side by side.

mod conformance;
mod fleet;
mod mutants;
mod parts;
mod scenarios;

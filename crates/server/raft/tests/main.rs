//! The integration tests of Raft. They share one binary, so that it is linked once and they run side by side.

mod network;

mod configurations;
mod elections;
mod group;
mod interaction;
mod invalid_input;
mod random_input;
mod random_schedules;
mod read_index;
mod replication;

//! A simulator for the etcd server: real replicas on simulated disks, networks and clocks, all of which fail, with
//! clients that check every reply. A seed determines everything.
//!
//! ```text
//! world        clock, events, members   config        a world's configuration
//! fault        what can go wrong        script        a world as YAML
//! client       requests and replies     watch_client  watches and their guarantees
//! keeper       lease renewals           impatience    writes whose clients give up
//! model        expected results         oracle        compares members with the model and each other
//! history      linearizability          random        the random number generator
//! trace        hash and log             stats         counters
//! campaign     many seeds               mutants       planted bugs
//! ```
//!
//! Invariants:
//! - A world has one clock, one event queue and one random number generator: the same seed gives the same trace on
//!   every machine. Nothing depends on the wall clock, on threads or on the order of a hash map.
//! - Members run the code of the server, [`replica::Replica`] and everything below it. Only their environment is
//!   simulated.

pub mod campaign;
pub mod client;
pub mod config;
pub mod fault;
pub mod history;
pub mod impatience;
pub mod keeper;
pub mod model;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod oracle;
pub mod random;
pub mod script;
pub mod stats;
pub mod trace;
pub mod watch_client;
pub mod world;

//! The real operator in a simulated Kubernetes: its controllers, watches and lease run against an API server, kubelets and
//! members in memory, on a manual clock. A script, a seed and a fault determine a run.
//!
//! ```text
//! script       user actions and failures         api          API server
//! run          runs a script, checks the result  kubernetes   controllers, scheduler, kubelets
//! convergence  is everything up to date?         etcd         members
//! campaign     every fault of every scenario     network      the operator's connections to members
//! report       tables of a campaign              tls          certificates of members
//! previews     plans without an operator         fleet        scenarios with many clusters
//! faults       fault injection                   operators    processes of the operator
//! checks       invariants                        logs         secrets in the operator's log
//! world        the shared state, with one lock   parallel     spreads runs over threads
//! ```

pub mod accidents;
pub mod api;
pub mod campaign;
pub mod checks;
mod convergence;
pub mod etcd;
pub mod faults;
pub mod fleet;
pub mod kubernetes;
pub mod logs;
pub mod network;
pub mod obstacles;
pub mod operators;
pub mod parallel;
mod previews;
pub mod random;
pub mod report;
pub mod run;
pub mod script;
pub mod tls;
pub mod updates;
pub mod world;

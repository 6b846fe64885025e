//! Plans the next action for one etcd cluster. The crate is `no_std`, so it has no clock, thread, file or socket.
//!
//! [`plan()`] compares the [spec](ClusterSpec) with the observed [state](ClusterState) and returns a [`Plan`].
//! `plan.rs` has its phases, `stages.rs` lists the deciders in their order, and ARCHITECTURE.md shows the layers.
//!
//! A reason to wait is a variant of [`Reason`]. If it makes a step unsafe, a check in `safety.rs` returns it. If it delays
//! the start of an update, it is an [`update::Hold`]. Otherwise its decider returns it, and `stages.rs` states which
//! later steps it holds back.
//!
//! Invariants, checked for every plan in the model tests:
//! - A plan has at most one step, [`Next::Take`]. After it was carried out, the cluster is observed and planned again.
//! - A step identifies a member by name, volume and member id; the runtime refuses the step if they have changed.
//! - [`Plan::journal`] is persisted *before* the step is carried out. The only other input is observable state, so a
//!   restarted operator continues where it stopped.
//! - A voter is removed or stopped only if the healthy voters that remain are a quorum of the remaining voters.
//! - `initial-cluster-state=new` is used only for the members of the recorded bootstrap decision, and only while no
//!   cluster id is recorded.

#![no_std]

#[cfg_attr(not(test), macro_use)]
extern crate alloc;
#[cfg(test)]
#[macro_use]
extern crate std;

mod backoff;
mod backups;
pub mod cause;
mod changes;
mod data;
mod facts;
pub mod fleet;
pub mod forecast;
mod ids;
mod members;
mod plan;
mod prelude;
mod report;
mod safety;
mod stages;
mod time;
mod vocabulary;

#[cfg(test)]
mod model;

// The public modules.
pub use backups::{backup, continuous, resolver};
pub use facts::capacity;
pub use forecast::estimate;
pub use members::migration;
pub use report::status::{self, Status};
pub use vocabulary::{access, credentials, journal, limits, reason, replacement, requests, resources, revocation};
pub use vocabulary::{settings, space, spec, state, step, stored, survey, update, verification};

use facts::view::ClusterView;
pub use ids::{ClusterId, LineageLabel, MemberId};
pub use plan::{Plan, plan};
pub use time::Timestamp;
pub use vocabulary::journal::Journal;
pub use vocabulary::next::{BackgroundTask, Next};
pub use vocabulary::reason::Reason;
pub use vocabulary::resources::Ensure;
pub use vocabulary::settings::MemberSettings;
pub use vocabulary::spec::{ClusterSpec, Program};
pub use vocabulary::state::ClusterState;
pub use vocabulary::step::{MemberRef, Step};

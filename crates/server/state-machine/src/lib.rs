//! The replicated state machine: MVCC, leases, auth, alarms and membership.
//!
//! Start with [`machine`], which opens a database and applies log entries. [`apply`] implements each kind of entry; the
//! other modules hold the tables that entries change. The crate uses no clock, socket or thread; the disk is a trait.

pub mod account;
pub mod alarm;
pub mod apply;
pub mod auth;
pub mod backend;
pub mod conf_state;
pub mod error;
pub mod lease;
pub mod machine;
pub mod membership;
pub mod mvcc;
pub mod quota;
pub mod schema;
mod tree;
pub mod txn;
pub mod v2;
pub mod version;
mod wire;

/// A read-only view of the database as of a commit: the source of peer snapshots and backups.
pub use bolt::ReadTx as FileView;
/// Checks the page structure of a database file.
pub use bolt::check as check_file;
pub use bolt::{Db as File, FreeSpace, OnDamage, Scrub};

pub use apply::{Action, ApplyError, ApplyOutcome, ConfChangeOutcome, EntryError, Response};
pub use auth::{Auth, AuthInfo};
pub use error::{Code, Error};
pub use lease::Uptime;
pub use machine::{Audit, Config, OpenError, Position, StateMachine};

//! One etcd member without I/O: raft, the log and the state machine, driven by [`Input`]s and producing [`Output`]s. No
//! socket, thread, clock or randomness; the disk is a trait. ARCHITECTURE.md shows its parts and the order of a round.

mod acks;
mod applier;
mod backlogs;
mod bootstrap;
mod config;
mod damage;
mod database;
mod durability;
mod duties;
mod error;
mod extensions;
mod followers;
mod ids;
mod io;
mod leadership;
mod legacy;
mod log;
mod node;
mod observer;
mod origins;
pub mod pace;
mod proposer;
mod reads;
mod replica;
mod space;
mod writer;

pub use backlogs::{Backlogs, Stall};
pub use bootstrap::{has_data, new_cluster, stored_incarnation};
pub use config::{AutoCompaction, AutoDefrag, Config, Identity, Incarnation, Start};
pub use damage::{Damage, Part};
pub use database::Pressure;
pub use error::{Fatal, OpenError};
pub use extensions::{MSG_BOUND_PROPOSAL, MSG_DEADLINES, MSG_REPORT};
pub use ids::RequestIds;
pub use io::{DatabaseJob, DatabaseReport, Input, Output, Proposal, SpaceEvent};
pub use leadership::{Advantage, Condition, Sickness};
pub use legacy::{LegacyData, check_legacy_data};
pub use node::Node;
pub use observer::{Observer, Work};
pub use proposer::request_id;
pub use raft;
pub use replica::Replica;
pub use space::{Room, SHORT_PERCENT};
pub use state_machine;
pub use writer::{LogWriter, PersistJob, PersistReport};

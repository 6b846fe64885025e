//! What a member knows and enforces about each of its clients: statistics, limits and the audit log.
//!
//! Invariants:
//! - Nothing here is replicated or changes how an entry is applied, so members of etcd can be in the same cluster.
//! - A request waits here only for a limit of its own client.

pub mod account;
pub mod audit;
mod bucket;
pub mod demand;
pub mod floods;
pub mod limits;
pub mod operations;
pub mod statistics;
mod storage;
mod throttle;

use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::RealDisk;
use replica::state_machine::lease::Leases;
use replica::state_machine::mvcc::KvReader;
use replica::state_machine::quota::Quota;

use self::audit::AuditLog;
use self::limits::Limits;
use self::statistics::Statistics;
use crate::auth::Caller;
use crate::config::Config;
use crate::listener::Connection;
use crate::metrics::Metrics;

#[derive(Debug)]
pub struct Clients {
    /// `None` with `--client-statistics=false`.
    pub statistics: Option<Arc<Statistics>>,
    pub limits: Limits,
    /// `None` without `--audit-log-output`.
    pub audit: Option<Arc<AuditLog>>,
}

/// The data in which requests are measured.
#[derive(Debug, Clone, Copy)]
pub struct Store<'a> {
    pub kv: &'a KvReader<RealDisk>,
    pub leases: &'a Leases,
    pub quota: Quota,
    /// The member compacts the history when it is short of room.
    pub compacts_for_room: bool,
}

impl Clients {
    /// # Errors
    /// The audit log cannot be opened.
    pub fn open(config: &Config, member_dir: &Path, metrics: &Arc<Metrics>) -> io::Result<Clients> {
        Ok(Clients {
            statistics: config.client_statistics.then(Arc::default),
            limits: Limits::open(member_dir.join("client-limits")),
            audit: AuditLog::open(config, metrics)?,
        })
    }
}

/// The name of a client: its user, else the common name of its certificate, else its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientName(Arc<str>);

impl ClientName {
    pub fn of_connection(connection: &Connection) -> ClientName {
        ClientName(match (&connection.common_name, connection.remote) {
            (Some(name), _) if !name.is_empty() => name.as_str().into(),
            (_, Some(address)) => address.ip().to_canonical().to_string().into(),
            (_, None) => "(unix socket)".into(),
        })
    }

    /// The name of a caller on the connection that has this name.
    pub fn of_caller(&self, caller: &Caller) -> ClientName {
        match caller {
            Caller::User(user) if user.username != self.as_str() => ClientName(user.username.as_str().into()),
            _ => self.clone(),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

//! The users and roles of a simulated cluster. They are part of its log, so snapshots and recoveries carry them along.

use proto::authpb::Permission;
use quorate::system::clock::Instant;
use std::collections::{BTreeMap, BTreeSet};

/// The name of both the administrator and its role.
pub const ROOT: &str = "root";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthStore {
    pub enabled: bool,
    /// Counts the changes.
    pub revision: u64,
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, Vec<Permission>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    /// `None` if the user can only be identified by a certificate.
    pub password: Option<String>,
    pub roles: BTreeSet<String>,
}

/// A login that members remember until they restart.
#[derive(Debug)]
pub struct SimpleToken {
    pub user: String,
    pub password: String,
    pub issued: Instant,
}

impl AuthStore {
    pub fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }
}

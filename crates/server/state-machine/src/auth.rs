//! Authentication and authorization: users, roles and permissions.
//!
//! Invariants (etcd server/auth/store.go):
//! - Only log entries change users and roles. Each change except enabling authentication increments the auth revision.
//!   A request contains the revision at which its user was authenticated, and every member checks its permissions again
//!   when it is applied.
//! - There are no passwords here: entries contain bcrypt hashes computed before they were proposed. A simple token
//!   consists of random letters from the proposer and the index of the last applied entry, so it is the same on all
//!   members. Tokens are only kept in memory.
//! - Users with the role `root` may do everything; other users have the combined permissions of their roles.

mod check;
mod empty_ranges;
mod order;
mod permissions;
mod roles;
mod shared;
mod table;
mod users;

pub use shared::Auth;
pub use table::{AuthTable, TOKEN_TTL, check_name_length};

/// The user and the role required to enable authentication.
pub const ROOT: &str = "root";

/// The user on whose behalf a request is made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthInfo {
    /// Empty if authentication is disabled.
    pub username: String,
    /// The auth revision at which the user was authenticated; 0 if authentication is disabled.
    pub revision: u64,
}

#[cfg(test)]
mod tests;

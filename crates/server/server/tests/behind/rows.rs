//! Every RPC, and every form of a request that takes a path of its own, with what the call may know.
//!
//! Many requests name something that does not exist. Their error shows that the caller was admitted, and they change
//! nothing that another row needs.

use server::method::Method;

use self::Knows::{Acknowledged, Local};
use self::Needs::{Login, Nothing, Password, Permission};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knows {
    Local,
    /// Everything that was acknowledged before the call.
    Acknowledged,
}

/// What admits the caller while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Nothing,
    /// The password in the request.
    Password,
    /// The token of any user.
    Login,
    /// The token of a user with the role `root`, or with permissions for the keys.
    Permission,
}

#[derive(Debug, Clone, Copy)]
pub struct Row {
    pub method: Method,
    pub knows: Knows,
    pub needs: Needs,
    /// In protobuf's text format. `$RANDOM` is a new number in each call, and `$PASSWORD` is the caller's.
    pub request: &'static str,
    /// Part of the response of a member that has not missed the writes of `make_writes`.
    pub shows: &'static str,
    /// Part of the error that etcd returns from its local state. It needs no quorum, and follows the permission check.
    pub refusal: Option<&'static str>,
}

const fn row(method: Method, knows: Knows, needs: Needs, request: &'static str) -> Row {
    Row {
        method,
        knows,
        needs,
        request,
        shows: "",
        refusal: None,
    }
}

const fn read(method: Method, needs: Needs, request: &'static str, shows: &'static str) -> Row {
    Row {
        shows,
        ..row(method, Acknowledged, needs, request)
    }
}

const fn refused(method: Method, request: &'static str, refusal: &'static str) -> Row {
    Row {
        refusal: Some(refusal),
        ..row(method, Acknowledged, Permission, request)
    }
}

#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    read(Method::Range, Permission, "key: 'key'", "value:\"new\""),
    read(Method::Range, Permission, "key: 'key' range_end: 'kez'", "value:\"new\""),
    row(Method::Range, Local, Permission, "key: 'key' serializable: true"),
    row(Method::Range, Local, Permission, "key: 'key' range_end: 'kez' serializable: true"),
    read(Method::RangeStream, Permission, "key: 'key'", "value:\"new\""),
    row(Method::RangeStream, Local, Permission, "key: 'key' serializable: true"),
    read(Method::Txn, Permission, "success {request_range {key: 'key'}}", "value:\"new\""),
    read(Method::Txn, Permission, "compare {key: 'key' target: VALUE value: 'new'}", "succeeded:true"),
    read(Method::Txn, Permission, "success {request_range {key: 'key' serializable: true}} failure {request_range {key: 'a'}}", "value:\"new\""),
    read(Method::Txn, Permission, "success {request_txn {success {request_range {key: 'key'}}}}", "value:\"new\""),
    read(Method::Txn, Permission, "compare {key: 'key' target: VALUE value: 'new'} success {request_put {key: 'a'}}", "succeeded:true"),
    row(Method::Txn, Local, Permission, "success {request_range {key: 'key' serializable: true}}"),
    row(Method::Put, Acknowledged, Permission, "key: 'a'"),
    row(Method::DeleteRange, Acknowledged, Permission, "key: 'a'"),
    row(Method::Compact, Acknowledged, Permission, "revision: 1000000"),
    row(Method::Watch, Local, Permission, "create_request {key: 'key'}"),

    row(Method::LeaseGrant, Acknowledged, Login, "TTL: 3600"),
    row(Method::LeaseRevoke, Acknowledged, Login, "ID: 99"),
    row(Method::LeaseKeepAlive, Acknowledged, Permission, "ID: 1"),
    read(Method::LeaseKeepAlive, Login, "ID: 2", "TTL:3600"),
    read(Method::LeaseTimeToLive, Login, "ID: 2", "grantedTTL:3600"),
    read(Method::LeaseTimeToLive, Permission, "ID: 1 keys: true", "\"leased\""),
    read(Method::LeaseLeases, Permission, "", "{ID:2}"),

    read(Method::MemberList, Login, "linearizable: true", "isLearner:true"),
    row(Method::MemberList, Local, Login, ""),
    row(Method::MemberAdd, Acknowledged, Permission, "peerURLs: 'http://127.0.0.1:1' isLearner: true"),
    refused(Method::MemberAdd, "peerURLs: 'invalid'", "member URLs are invalid"),
    row(Method::MemberRemove, Acknowledged, Permission, "ID: 99"),
    row(Method::MemberUpdate, Acknowledged, Permission, "ID: 99 peerURLs: 'http://127.0.0.1:2'"),
    refused(Method::MemberUpdate, "ID: 99 peerURLs: 'invalid'", "member URLs are invalid"),
    row(Method::MemberPromote, Acknowledged, Permission, "ID: 99"),

    row(Method::Alarm, Acknowledged, Login, "action: GET"),
    row(Method::Alarm, Acknowledged, Permission, "action: DEACTIVATE alarm: CORRUPT"),
    row(Method::Downgrade, Acknowledged, Permission, "action: VALIDATE version: '3.6'"),
    row(Method::Downgrade, Acknowledged, Permission, "action: ENABLE version: '3.0'"),
    row(Method::Downgrade, Acknowledged, Permission, "action: CANCEL"),
    refused(Method::Downgrade, "action: ENABLE version: 'invalid'", "wrong downgrade target version format"),
    refused(Method::MoveLeader, "targetID: 99", "not leader"),
    row(Method::Status, Local, Login, ""),
    row(Method::Snapshot, Local, Permission, ""),
    row(Method::Hash, Local, Permission, ""),
    row(Method::HashKv, Local, Permission, ""),
    row(Method::Defragment, Local, Permission, ""),
    row(Method::HealthCheck, Local, Nothing, ""),
    row(Method::HealthWatch, Local, Nothing, ""),
    row(Method::SetLimits, Local, Permission, ""),
    row(Method::Statistics, Local, Permission, ""),

    row(Method::Lock, Acknowledged, Permission, "name: 'lock$RANDOM' lease: 3"),
    row(Method::Lock, Acknowledged, Permission, "name: 'lock-without-lease$RANDOM'"),
    row(Method::Unlock, Acknowledged, Permission, "key: 'missing'"),
    row(Method::Campaign, Acknowledged, Permission, "name: 'campaign$RANDOM' lease: 3"),
    row(Method::Proclaim, Acknowledged, Permission, "leader {key: 'missing' rev: 1}"),
    row(Method::Resign, Acknowledged, Permission, "leader {key: 'missing' rev: 1}"),
    read(Method::Leader, Permission, "name: 'election'", "value:\"new\""),
    read(Method::Observe, Permission, "name: 'election'", "value:\"new\""),

    row(Method::Authenticate, Acknowledged, Password, "name: 'admin' password: '$PASSWORD'"),
    row(Method::AuthStatus, Acknowledged, Nothing, ""),
    row(Method::UserAdd, Acknowledged, Permission, "name: 'admin'"),
    read(Method::UserGet, Permission, "name: 'other'", "\"new\""),
    read(Method::UserList, Permission, "", "\"new\""),
    row(Method::UserDelete, Acknowledged, Permission, "name: 'missing'"),
    row(Method::UserChangePassword, Acknowledged, Permission, "name: 'missing' password: 'p'"),
    row(Method::UserGrantRole, Acknowledged, Permission, "user: 'missing' role: 'root'"),
    row(Method::UserRevokeRole, Acknowledged, Permission, "name: 'missing' role: 'root'"),
    row(Method::RoleAdd, Acknowledged, Permission, "name: 'root'"),
    row(Method::RoleGet, Acknowledged, Permission, "role: 'missing'"),
    read(Method::RoleList, Permission, "", "\"new\""),
    row(Method::RoleDelete, Acknowledged, Permission, "role: 'missing'"),
    row(Method::RoleGrantPermission, Acknowledged, Permission, "name: 'missing' perm {key: 'a'}"),
    row(Method::RoleRevokePermission, Acknowledged, Permission, "role: 'missing' key: 'a'"),
    // These two change who is admitted, so they are the last ones.
    row(Method::AuthEnable, Acknowledged, Permission, ""),
    row(Method::AuthDisable, Acknowledged, Permission, ""),
];

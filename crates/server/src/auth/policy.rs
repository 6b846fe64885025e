//! The permission that each method requires, for gRPC and the JSON gateway alike.
//!
//! Invariants:
//! - The match below has no wildcard, and a test compares the methods with those in the `.proto` files, so no method is
//!   served without a rule.
//! - A rule is the minimum that is checked before a handler runs. Handlers that access keys check the caller's
//!   permissions themselves.

use crate::grpc::method::Method;

/// The requirement for calling a method while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// No authentication: the method issues tokens or reveals nothing about the data.
    Open,
    /// Any authenticated user.
    User,
    /// A user with the `root` role.
    Root,
    /// Permissions for the keys in the request; checked by the handler, or by the state machine on apply.
    Keys,
    /// Checked by the state machine when the entry is applied.
    OnApply,
}

/// The rules are etcd's (server/etcdserver/api/v3rpc, v3_server.go, apply/auth.go).
pub fn rule(method: Method) -> Rule {
    match method {
        Method::Authenticate | Method::HealthCheck | Method::HealthWatch => Rule::Open,
        Method::AuthStatus
        | Method::AuthDisable
        | Method::AuthEnable
        | Method::RoleAdd
        | Method::RoleDelete
        | Method::RoleGet
        | Method::RoleGrantPermission
        | Method::RoleList
        | Method::RoleRevokePermission
        | Method::UserAdd
        | Method::UserChangePassword
        | Method::UserDelete
        | Method::UserGet
        | Method::UserGrantRole
        | Method::UserList
        | Method::UserRevokeRole => Rule::OnApply,
        Method::MemberAdd | Method::MemberPromote | Method::MemberRemove | Method::MemberUpdate => Rule::Root,
        // Any user may read alarms, only root may change them: the handler checks the action.
        Method::MemberList | Method::Status | Method::Alarm => Rule::User,
        Method::Compact
        | Method::Defragment
        | Method::Downgrade
        | Method::Hash
        | Method::HashKv
        | Method::MoveLeader
        | Method::Snapshot => Rule::Root,
        Method::SetLimits | Method::Statistics => Rule::Root,

        Method::LeaseGrant | Method::LeaseRevoke | Method::LeaseTimeToLive => Rule::User,
        Method::DeleteRange
        | Method::Put
        | Method::Range
        | Method::RangeStream
        | Method::Txn
        | Method::LeaseKeepAlive
        | Method::LeaseLeases
        | Method::Watch
        | Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Leader
        | Method::Observe
        | Method::Proclaim
        | Method::Resign => Rule::Keys,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn covers_every_method_in_the_proto_files() {
        let files = FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap().file;
        let declared: BTreeSet<(String, String)> = files
            .iter()
            .flat_map(|file| file.service.iter().map(move |service| (file.package(), service)))
            .flat_map(|(package, service)| {
                let name = format!("{package}.{}", service.name());
                service
                    .method
                    .iter()
                    .map(move |method| (name.clone(), method.name().to_owned()))
            })
            .collect();
        let listed: BTreeSet<(String, String)> = Method::ALL
            .iter()
            .map(|method| (method.service().to_owned(), method.name().to_owned()))
            .collect();
        assert_eq!(declared, listed);
        assert_eq!(listed.len(), Method::ALL.len());
        assert!(listed.len() >= 51, "{}", listed.len());
    }

    #[test]
    fn only_login_and_health_checks_are_open() {
        let methods = Method::ALL.iter().filter(|method| rule(**method) == Rule::Open);
        let open: Vec<_> = methods.map(|method| method.name()).collect();
        assert_eq!(open, ["Authenticate", "Check", "Watch"]);
    }
}

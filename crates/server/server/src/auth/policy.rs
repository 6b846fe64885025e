//! The permission that each method requires, when it is audited and how it is charged, for gRPC and the JSON gateway
//! alike.
//!
//! Invariants:
//! - The match below has no wildcard, and a test compares the methods with those in the `.proto` files, so no method is
//!   served without a rule.
//! - A rule is the minimum that is checked before a handler runs. Handlers that access keys check the caller's
//!   permissions themselves.

use crate::method::Method;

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

/// The calls that leave a line in the audit log, besides the changes that they make and their reads of audited keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audit {
    Always,
    /// The method changes something, so every failure is logged.
    Changes,
    /// Calls that lack credentials or permissions, or exceed a limit.
    Refusals,
}

/// How a call counts against the limits of its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Charged {
    /// Probes, renewals, and calls that only root may make.
    Never,
    /// As a log entry, before the handler runs.
    AsEntry,
    /// The cost depends on the request, which the handler passes to the limits.
    ByHandler,
}

#[derive(Debug, Clone, Copy)]
pub struct Policy {
    pub rule: Rule,
    pub audit: Audit,
    pub charged: Charged,
}

/// The rules are etcd's (server/etcdserver/api/v3rpc, v3_server.go, apply/auth.go).
pub fn of(method: Method) -> Policy {
    let (rule, audit, charged) = match method {
        Method::Authenticate => (Rule::Open, Audit::Always, Charged::ByHandler),
        Method::HealthCheck | Method::HealthWatch => (Rule::Open, Audit::Refusals, Charged::Never),
        Method::AuthDisable
        | Method::AuthEnable
        | Method::RoleAdd
        | Method::RoleDelete
        | Method::RoleGrantPermission
        | Method::RoleRevokePermission
        | Method::UserAdd
        | Method::UserChangePassword
        | Method::UserDelete
        | Method::UserGrantRole
        | Method::UserRevokeRole => (Rule::OnApply, Audit::Always, Charged::AsEntry),
        Method::AuthStatus | Method::RoleGet | Method::RoleList | Method::UserGet | Method::UserList => {
            (Rule::OnApply, Audit::Refusals, Charged::AsEntry)
        }
        Method::MemberAdd
        | Method::MemberPromote
        | Method::MemberRemove
        | Method::MemberUpdate
        | Method::Compact
        | Method::Defragment
        | Method::Downgrade
        | Method::Hash
        | Method::HashKv
        | Method::MoveLeader
        | Method::Snapshot => (Rule::Root, Audit::Always, Charged::Never),
        Method::SetLimits => (Rule::Root, Audit::Changes, Charged::Never),
        Method::Statistics => (Rule::Root, Audit::Refusals, Charged::Never),
        Method::MemberList | Method::Status => (Rule::User, Audit::Refusals, Charged::Never),
        // Any user may read alarms, only root may change them: the handler checks the action.
        Method::Alarm => (Rule::User, Audit::Refusals, Charged::AsEntry),
        Method::LeaseGrant | Method::LeaseRevoke => (Rule::User, Audit::Changes, Charged::ByHandler),
        Method::LeaseTimeToLive => (Rule::User, Audit::Refusals, Charged::ByHandler),
        Method::LeaseKeepAlive => (Rule::Keys, Audit::Refusals, Charged::Never),
        Method::DeleteRange
        | Method::Put
        | Method::Txn
        | Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Proclaim
        | Method::Resign => (Rule::Keys, Audit::Changes, Charged::ByHandler),
        Method::Range
        | Method::RangeStream
        | Method::LeaseLeases
        | Method::Watch
        | Method::Leader
        | Method::Observe => (Rule::Keys, Audit::Refusals, Charged::ByHandler),
    };
    Policy { rule, audit, charged }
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
        let methods = Method::ALL.iter().filter(|method| of(**method).rule == Rule::Open);
        let open: Vec<_> = methods.map(|method| method.name()).collect();
        assert_eq!(open, ["Authenticate", "Check", "Watch"]);
    }
}

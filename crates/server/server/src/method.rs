//! The methods of etcd's gRPC services: the one table that permissions, routes and metrics are derived from.
//!
//! Invariant: lists every method that etcd registers and our own, sorted by path.

/// The `grpc_type` label of go-grpc-prometheus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MethodType {
    Unary,
    ServerStream,
    BidiStream,
}

impl MethodType {
    pub fn label(self) -> &'static str {
        match self {
            MethodType::Unary => "unary",
            MethodType::ServerStream => "server_stream",
            MethodType::BidiStream => "bidi_stream",
        }
    }
}

macro_rules! methods {
    ($($variant:ident $service:literal $name:literal $type:ident,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Method { $($variant,)* }

        impl Method {
            pub const ALL: &[Method] = &[$(Method::$variant,)*];

            /// The service with its package, e.g. `etcdserverpb.KV`.
            pub fn service(self) -> &'static str {
                match self { $(Method::$variant => $service,)* }
            }

            pub fn name(self) -> &'static str {
                match self { $(Method::$variant => $name,)* }
            }

            pub fn method_type(self) -> MethodType {
                match self { $(Method::$variant => MethodType::$type,)* }
            }
        }
    };
}

methods! {
    AuthDisable "etcdserverpb.Auth" "AuthDisable" Unary,
    AuthEnable "etcdserverpb.Auth" "AuthEnable" Unary,
    AuthStatus "etcdserverpb.Auth" "AuthStatus" Unary,
    Authenticate "etcdserverpb.Auth" "Authenticate" Unary,
    RoleAdd "etcdserverpb.Auth" "RoleAdd" Unary,
    RoleDelete "etcdserverpb.Auth" "RoleDelete" Unary,
    RoleGet "etcdserverpb.Auth" "RoleGet" Unary,
    RoleGrantPermission "etcdserverpb.Auth" "RoleGrantPermission" Unary,
    RoleList "etcdserverpb.Auth" "RoleList" Unary,
    RoleRevokePermission "etcdserverpb.Auth" "RoleRevokePermission" Unary,
    UserAdd "etcdserverpb.Auth" "UserAdd" Unary,
    UserChangePassword "etcdserverpb.Auth" "UserChangePassword" Unary,
    UserDelete "etcdserverpb.Auth" "UserDelete" Unary,
    UserGet "etcdserverpb.Auth" "UserGet" Unary,
    UserGrantRole "etcdserverpb.Auth" "UserGrantRole" Unary,
    UserList "etcdserverpb.Auth" "UserList" Unary,
    UserRevokeRole "etcdserverpb.Auth" "UserRevokeRole" Unary,
    MemberAdd "etcdserverpb.Cluster" "MemberAdd" Unary,
    MemberList "etcdserverpb.Cluster" "MemberList" Unary,
    MemberPromote "etcdserverpb.Cluster" "MemberPromote" Unary,
    MemberRemove "etcdserverpb.Cluster" "MemberRemove" Unary,
    MemberUpdate "etcdserverpb.Cluster" "MemberUpdate" Unary,
    Compact "etcdserverpb.KV" "Compact" Unary,
    DeleteRange "etcdserverpb.KV" "DeleteRange" Unary,
    Put "etcdserverpb.KV" "Put" Unary,
    Range "etcdserverpb.KV" "Range" Unary,
    RangeStream "etcdserverpb.KV" "RangeStream" ServerStream,
    Txn "etcdserverpb.KV" "Txn" Unary,
    LeaseGrant "etcdserverpb.Lease" "LeaseGrant" Unary,
    LeaseKeepAlive "etcdserverpb.Lease" "LeaseKeepAlive" BidiStream,
    LeaseLeases "etcdserverpb.Lease" "LeaseLeases" Unary,
    LeaseRevoke "etcdserverpb.Lease" "LeaseRevoke" Unary,
    LeaseTimeToLive "etcdserverpb.Lease" "LeaseTimeToLive" Unary,
    Alarm "etcdserverpb.Maintenance" "Alarm" Unary,
    Defragment "etcdserverpb.Maintenance" "Defragment" Unary,
    Downgrade "etcdserverpb.Maintenance" "Downgrade" Unary,
    Hash "etcdserverpb.Maintenance" "Hash" Unary,
    HashKv "etcdserverpb.Maintenance" "HashKV" Unary,
    MoveLeader "etcdserverpb.Maintenance" "MoveLeader" Unary,
    Snapshot "etcdserverpb.Maintenance" "Snapshot" ServerStream,
    Status "etcdserverpb.Maintenance" "Status" Unary,
    Watch "etcdserverpb.Watch" "Watch" BidiStream,
    HealthCheck "grpc.health.v1.Health" "Check" Unary,
    HealthWatch "grpc.health.v1.Health" "Watch" ServerStream,
    SetLimits "quoratepb.Clients" "SetLimits" Unary,
    Statistics "quoratepb.Clients" "Statistics" Unary,
    Campaign "v3electionpb.Election" "Campaign" Unary,
    Leader "v3electionpb.Election" "Leader" Unary,
    Observe "v3electionpb.Election" "Observe" ServerStream,
    Proclaim "v3electionpb.Election" "Proclaim" Unary,
    Resign "v3electionpb.Election" "Resign" Unary,
    Lock "v3lockpb.Lock" "Lock" Unary,
    Unlock "v3lockpb.Lock" "Unlock" Unary,
}

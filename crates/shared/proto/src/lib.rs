//! etcd's messages and services, generated from our own `.proto` files.
//!
//! Invariants:
//! - Names and field numbers are those of etcd 3.7. Nothing is added to messages that are stored or sent to peers,
//!   because older members drop unknown fields and newer ones keep them.
//! - An absent scalar means zero, also in raftpb: etcd accepts both forms.

// The generated code has no comments. Messages are documented where they are used.
#![allow(missing_docs, clippy::all)]

/// The compiled `.proto` files as a `google.protobuf.FileDescriptorSet`, for access by name, such as JSON.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

#[cfg(feature = "grpc")]
pub mod codec;
pub mod fields;
pub mod range;

pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}
/// Users, roles and permissions in their stored form.
pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}
/// Membership requests in the log.
pub mod membershippb {
    include!(concat!(env!("OUT_DIR"), "/membershippb.rs"));
}
/// The client API, and the requests in log entries (`InternalRaftRequest`).
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}
pub mod raftpb {
    include!(concat!(env!("OUT_DIR"), "/raftpb.rs"));
}
pub mod walpb {
    include!(concat!(env!("OUT_DIR"), "/walpb.rs"));
}
/// The outer message of a `.snap` file.
pub mod snappb {
    include!(concat!(env!("OUT_DIR"), "/snappb.rs"));
}
/// Leases in their stored form, and the lease requests that members forward to the leader.
pub mod leasepb {
    include!(concat!(env!("OUT_DIR"), "/leasepb.rs"));
}
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}
/// The calls that etcd does not have: statistics and limits of clients.
pub mod quoratepb {
    include!(concat!(env!("OUT_DIR"), "/quoratepb.rs"));
}

/// The standard gRPC health check.
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

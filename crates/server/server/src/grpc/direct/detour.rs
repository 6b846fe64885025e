//! Tells the peers who uses a connection, and sends its calls away while this member is sick.
//!
//! Invariant: only calls that need the leader, and watches, are sent away. Local reads, counts, which probes use, and the
//! services Maintenance, Cluster and Auth are served, because their caller may mean this very member.

use std::sync::Arc;

use bytes::Bytes;
use http2::RequestHead;
use prost::Message;
use proto::etcdserverpb::{RangeRequest, TxnRequest};

use crate::auth::knowledge::Form as _;
use crate::grpc::Api;
use crate::handle::Presence;
use crate::listener::KEEP_ALIVE_PATH;
use crate::metadata::Metadata;
use crate::method::Method;

/// Further users of one connection are not reported.
const USERS_MAX: usize = 16;
const SERVICES_OF_DATA: [&str; 5] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Lease/",
    "/etcdserverpb.Watch/",
    "/v3lockpb.",
    "/v3electionpb.",
];

pub(super) struct Detour {
    api: Arc<Api>,
    users: Vec<Presence>,
    /// The token of the last call, and who has sent it.
    last: Option<(Option<Bytes>, u64)>,
}

impl Detour {
    pub fn new(api: Arc<Api>) -> Detour {
        Detour {
            api,
            users: Vec::new(),
            last: None,
        }
    }

    /// Takes note of a call. Returns whether it is sent away, whatever its message is.
    pub fn refuses_call(&mut self, head: &RequestHead) -> bool {
        let Some(origin) = self.api.connection.origin else {
            return false;
        };
        if !head
            .get("content-type")
            .is_some_and(|kind| kind.starts_with(b"application/grpc"))
        {
            return false;
        }
        let token = head.get("token").or_else(|| head.get("authorization"));
        let client = self.identify(token, || Metadata::from(head));

        let (handle, path) = (&self.api.member.handle, &head.path[..]);
        if !handle.detours().is_active() {
            return false;
        }
        let needs_leader = match path {
            // The message decides.
            b"/etcdserverpb.KV/Range" | b"/etcdserverpb.KV/RangeStream" | b"/etcdserverpb.KV/Txn" => false,
            // A member that is only slow or behind still forwards renewals.
            KEEP_ALIVE_PATH => handle.leader() == 0,
            // Its user is not known yet. Without a leader, it would only time out.
            b"/etcdserverpb.Auth/Authenticate" => return handle.leader() == 0 && self.was_sent_away(),
            _ => SERVICES_OF_DATA
                .iter()
                .any(|service| path.starts_with(service.as_bytes())),
        };
        needs_leader && self.sends_away(origin, client)
    }

    /// Whether a range or a transaction is sent away.
    pub fn refuses_message(&mut self, method: Method, metadata: &Metadata, message: &[u8]) -> bool {
        let is_active = self.api.member.handle.detours().is_active();
        let Some(origin) = self.api.connection.origin.filter(|_| is_active) else {
            return false;
        };
        let needs_leader = match method {
            Method::Range => RangeRequest::decode(message).is_ok_and(|range| !range.is_local() && !range.count_only),
            Method::Txn => TxnRequest::decode(message).is_ok_and(|txn| !txn.is_local()),
            _ => false,
        };
        let client = self.identify(metadata.token.as_ref(), || metadata.clone());
        needs_leader && self.sends_away(origin, client)
    }

    pub fn was_sent_away(&self) -> bool {
        let detours = self.api.member.handle.detours();
        self.api
            .connection
            .origin
            .is_some_and(|origin| detours.is_active() && detours.has_sent_away(origin))
    }

    fn sends_away(&self, origin: u64, client: Option<u64>) -> bool {
        let handle = &self.api.member.handle;
        match client {
            Some(client) => handle.detours().sends_away(origin, client),
            // Without a leader, this member never learns of a new token.
            None => handle.leader() == 0 && self.was_sent_away(),
        }
    }

    /// `None` for a token that this member does not know.
    fn identify(&mut self, token: Option<&Bytes>, metadata: impl FnOnce() -> Metadata) -> Option<u64> {
        if let Some((_, client)) = self.last.as_ref().filter(|(last, _)| last.as_ref() == token) {
            return Some(*client);
        }
        let client = self.api.identity(&metadata())?;
        self.last = Some((token.cloned(), client));
        if self.users.len() < USERS_MAX && self.users.iter().all(|user| user.client != client) {
            self.users.push(self.api.member.handle.detours().enter(client));
        }
        Some(client)
    }
}

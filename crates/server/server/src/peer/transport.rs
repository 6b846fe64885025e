//! The links to all other members.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use http::HeaderMap;
use parking_lot::{RwLock, RwLockReadGuard};
use proto::etcdserverpb::Member;
use proto::raftpb::Message;

use super::client::PeerClient;
use super::first_member::FirstMember;
use super::handler::RequestHandler;
use super::incarnations::Incarnations;
use super::link::{Link, Shared};
use super::protocol::{FROM_HEADER, PEER_URLS_HEADER, header, id_header};
use super::statistics::Statistics;
use crate::config::Url;
use crate::handle::{Handle, OutgoingSnapshot, PeerSender};

/// Limits the memory that requests with invented member IDs can use.
const UNKNOWN_SENDERS_MAX: usize = 64;

pub struct Transport {
    shared: Arc<Shared>,
    handler: OnceLock<Arc<dyn RequestHandler>>,
    peers: RwLock<Peers>,
    first_member: Option<Arc<FirstMember>>,
    /// The run loop's thread spawns tasks here, since it is outside the runtime.
    runtime: tokio::runtime::Handle,
}

#[derive(Default)]
struct Peers {
    members: BTreeMap<u64, Arc<Link>>,
    /// Senders that are not known as members yet.
    unknown: BTreeMap<u64, Arc<Link>>,
    removed: Vec<u64>,
}

impl Peers {
    fn link(&self, id: u64) -> Option<&Arc<Link>> {
        self.members.get(&id).or_else(|| self.unknown.get(&id))
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Transport({:?})", self.shared.client)
    }
}

impl Transport {
    /// Creates a transport without peers; must be called within a tokio runtime. `on_removed` is called when a peer
    /// reports that this member was removed from the cluster.
    pub fn new(
        client: PeerClient,
        incarnations: Incarnations,
        first_member: Option<Arc<FirstMember>>,
        on_removed: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Transport> {
        let shared = Shared {
            client,
            incarnations,
            handle: OnceLock::new(),
            on_removed: Box::new(on_removed),
        };
        Arc::new(Transport {
            shared: Arc::new(shared),
            handler: OnceLock::new(),
            peers: RwLock::default(),
            first_member,
            runtime: tokio::runtime::Handle::current(),
        })
    }

    /// Connects the transport to the run loop and the request handler; until then peers get a 503. Only the first call
    /// has an effect.
    pub fn start(&self, handle: Handle, handler: Arc<dyn RequestHandler>) {
        self.shared.handle.set(handle).ok();
        self.handler.set(handler).ok();
    }

    /// Closes the connections to all peers, after the run loop has ended. Dropping the transport does not: it and the
    /// run loop's handle hold references to each other.
    pub fn stop(&self) {
        *self.peers.write() = Peers::default();
    }

    pub fn client(&self) -> &PeerClient {
        &self.shared.client
    }

    pub fn statistics(&self) -> Vec<Arc<Statistics>> {
        let peers = self.read();
        peers.members.values().map(|link| link.statistics().clone()).collect()
    }

    /// The peer URLs that a sender has named, if it is not known as a member.
    pub fn urls_of_unknown_sender(&self, id: u64) -> Option<Vec<String>> {
        self.read().unknown.get(&id).map(|link| link.urls())
    }

    /// The guard of a first member, as long as it has never had a peer.
    pub fn first_member(&self) -> Option<&Arc<FirstMember>> {
        self.first_member.as_ref().filter(|first| first.is_alone())
    }

    pub(super) fn incarnations(&self) -> &Incarnations {
        &self.shared.incarnations
    }

    /// `None` until the transport is started, as with [`Transport::handler`].
    pub(super) fn handle(&self) -> Option<&Handle> {
        self.shared.handle.get()
    }

    pub(super) fn handler(&self) -> Option<&Arc<dyn RequestHandler>> {
        self.handler.get()
    }

    /// The link to a member.
    pub(super) fn link(&self, id: u64) -> Option<Arc<Link>> {
        self.read().members.get(&id).cloned()
    }

    pub(super) fn is_removed(&self, id: u64) -> bool {
        self.read().removed.contains(&id)
    }

    /// Creates a link to a sender that is not known as a member, with the URLs from its request.
    pub(super) fn add_unknown_sender(&self, headers: &HeaderMap) {
        let Some(from) = id_header(headers, FROM_HEADER) else {
            return;
        };
        let urls = header(headers, PEER_URLS_HEADER).unwrap_or_default();
        let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
        let is_valid = |url: &String| Url::parse(url).is_ok();
        if from == self.client().identity().member_id || !urls.iter().all(is_valid) {
            return;
        }
        let mut peers = self.peers.write();
        if peers.link(from).is_none() && !peers.removed.contains(&from) && peers.unknown.len() < UNKNOWN_SENDERS_MAX {
            let link = Link::without_streams(self.shared.clone(), from, urls);
            peers.unknown.insert(from, Arc::new(link));
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, Peers> {
        self.peers.read()
    }
}

impl PeerSender for Transport {
    fn send(&self, messages: Vec<Message>) {
        let peers = self.read();
        for message in messages {
            if let Some(link) = peers.link(message.to) {
                link.send(message);
            }
        }
    }

    fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        let _runtime = self.runtime.enter();
        let to = snapshot.message.to;
        if let Some(link) = self.read().link(to) {
            link.send_snapshot(snapshot);
        } else if let Some(handle) = self.handle() {
            handle.report(replica::Input::SnapshotSent {
                member_id: to,
                ok: false,
            });
        }
    }

    fn set_peers(&self, members: &[Member], removed: &[u64]) {
        let _runtime = self.runtime.enter();
        let mut peers = self.peers.write();
        let own_id = self.client().identity().member_id;
        let others = || members.iter().filter(|member| member.id != own_id);
        if let Some(first) = self.first_member()
            && (others().next().is_some() || !removed.is_empty())
        {
            first.set_has_peers();
        }
        peers.members.retain(|id, _| others().any(|member| member.id == *id));
        for member in others() {
            peers.unknown.remove(&member.id);
            let urls = member.peer_ur_ls.clone();
            match peers.members.get(&member.id) {
                Some(link) => link.set_urls(urls),
                None => {
                    let link = Link::new(self.shared.clone(), member.id, urls);
                    peers.members.insert(member.id, Arc::new(link));
                }
            }
        }
        peers.unknown.retain(|id, _| !removed.contains(id));
        peers.removed = removed.to_vec();
        self.shared.incarnations.forget(removed);
    }

    fn active_since(&self, member_id: u64) -> Option<Instant> {
        self.link(member_id)?.active_since()
    }
}

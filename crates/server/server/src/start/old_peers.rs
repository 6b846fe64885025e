//! Delays the start while another member may run etcd 3.4 or older. Such a member panics on the entry with which this
//! server publishes its attributes, and again at every later start.
//!
//! Invariants:
//! - The data directory is not opened during the wait, so the previous binary can take it back.
//! - The peer URLs report this server's version during the wait, so members that change together find each other.
//! - All members must respond in the same round: one that has been silent since may have been changed back.
//! - From cluster version 3.5 on, nothing is waited for.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use replica::state_machine::membership::Member;
use replica::state_machine::version::Version;
use replica::{LegacyData, Start};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::VERSION;
use crate::listener::{Listener, serve_http1};
use crate::peer::PeerClient;
use crate::tls::Tls;

/// The first version that can apply all entries of this server.
const OLDEST_PEER: Version = Version::new(3, 5, 0);
/// The cluster version of any release until its leader has reached all members once.
const UNDECIDED: Version = Version::new(3, 0, 0);

const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

const REMEDY: &str = "this member's data is unchanged: start the previous binary again and upgrade all members to etcd \
    3.5 first, or change all other members now; start a member that does not respond, or remove it with the previous \
    binary";

/// The members whose versions must be known before this one starts.
pub(super) struct OldPeers {
    peers: Vec<Member>,
    cluster_version: Option<Version>,
    is_joining: bool,
    /// Whether the cluster is known to have run etcd 3.4 or older, so that a silent member may still run it.
    is_old_cluster: bool,
}

impl OldPeers {
    /// `None` if the member can start at once.
    pub fn find(config: &replica::Config, data: Option<LegacyData>) -> Option<OldPeers> {
        let found = match (&config.start, data) {
            (Start::Join { member_id, members, .. }, _) => OldPeers {
                peers: members.iter().filter(|m| m.id != *member_id).cloned().collect(),
                cluster_version: None,
                is_joining: true,
                is_old_cluster: false,
            },
            (_, Some(data)) if !config.force_new_cluster => OldPeers {
                peers: data.peers,
                is_joining: false,
                // A snapshot has the version of the cluster from which it was taken.
                is_old_cluster: !data.is_restored && data.cluster_version > Some(UNDECIDED),
                cluster_version: data.cluster_version,
            },
            _ => return None,
        };
        (!found.peers.is_empty() && found.cluster_version < Some(OLDEST_PEER)).then_some(found)
    }

    /// Returns once no member can be harmed.
    pub async fn wait(mut self, client: &PeerClient, listeners: &[Listener], tls: Option<Arc<Tls>>) {
        let cluster = self.cluster_version.as_ref();
        let cluster = cluster.map_or("not_decided".to_owned(), Version::to_string);
        let versions = Bytes::from(serde_json::json!({"etcdserver": VERSION, "etcdcluster": cluster}).to_string());
        let (stop, stop_signal) = watch::channel(false);
        let servers = listeners.iter().map(|listener| {
            let versions = versions.clone();
            serve_http1(listener, tls.clone(), Arc::default(), stop_signal.clone(), move |_| {
                let versions = versions.clone();
                service_fn(move |request| std::future::ready(Ok::<_, Infallible>(respond(&request, &versions))))
            })
        });
        let servers = join_all(servers.collect::<Vec<_>>());
        tokio::join!(servers, async {
            self.poll(&client.with_timeout(TIMEOUT)).await;
            stop.send_replace(true);
        });
    }

    async fn poll(&mut self, client: &PeerClient) {
        let mut logged: Option<(String, Instant)> = None;
        while let Some(members) = self.blocking_members(client).await {
            let is_repeated = |(last, at): &(String, Instant)| *last == members && at.elapsed() < LOG_INTERVAL;
            if !logged.as_ref().is_some_and(is_repeated) {
                tracing::warn!(
                    members,
                    cluster_version = self.cluster_version.as_ref().map(Version::to_string),
                    remedy = REMEDY,
                    "waiting until all members run etcd 3.5 or later, because this server would crash older ones"
                );
                logged = Some((members, Instant::now()));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Queries all members. Returns those to wait for, with their versions.
    async fn blocking_members(&mut self, client: &PeerClient) -> Option<String> {
        let mut requests = FuturesUnordered::new();
        for peer in &self.peers {
            requests.push(async move { (peer, client.fetch_versions(&peer.peer_urls).await) });
        }
        let (mut old, mut silent) = (Vec::new(), Vec::new());
        while let Some((peer, response)) = requests.next().await {
            let name = format!("{} ({})", peer.name, peer.peer_urls.join(","));
            let Ok(versions) = response else {
                silent.push(format!("{name} does not respond"));
                continue;
            };
            let cluster = versions.cluster.parse::<Version>().ok();
            if cluster >= Some(OLDEST_PEER) {
                return None;
            }
            if self.is_joining && cluster > Some(UNDECIDED) {
                (self.is_old_cluster, self.cluster_version) = (true, cluster);
            }
            match versions.server.parse::<Version>() {
                Ok(server) if server.minor_only() >= OLDEST_PEER => {}
                Ok(server) => old.push(format!("{name} runs {server}")),
                Err(_) => silent.push(format!("{name} does not report its version")),
            }
        }

        let knows_nothing = self.is_joining && silent.len() == self.peers.len();
        if self.is_old_cluster || knows_nothing {
            old.append(&mut silent);
        }
        old.sort();
        (!old.is_empty()).then(|| old.join("; "))
    }
}

/// To its peers, a waiting member is down, except that it reports its version.
fn respond(request: &Request<Incoming>, versions: &Bytes) -> Response<Full<Bytes>> {
    if request.uri().path() == "/version" {
        return Response::new(Full::new(versions.clone()));
    }
    let mut response = Response::new(Full::from("waiting until all members run etcd 3.5 or later\n"));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

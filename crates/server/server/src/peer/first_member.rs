//! Stops the first member of a cluster that has lost its data. If a cluster has grown from one member, that member's
//! flags still list only itself. On an empty directory it founds a second cluster with the same IDs, and only the calls
//! of its former peers show that.
//!
//! Invariants:
//! - Only a directory that began empty as a one-member cluster is guarded, and only until its log names another member.
//!   Other members get calls from unknown members for harmless reasons: they lag, or were restored with their old IDs.
//! - Before the member has ever served, any former peer stops it, because nothing is lost by that. Later only a leader
//!   does, which has a quorum behind it.
//! - The file `member/first-member` marks such a directory. It is empty until it names the caller that has stopped the
//!   member. Deleting it ends the guard for good.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use disk::{Disk, RealDisk};
use futures_util::future::join_all;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use parking_lot::Mutex;
use replica::{Identity, Incarnation, Start};
use tokio::sync::{mpsc, watch};

use super::client::PeerClient;
use super::codec::StreamKind;
use super::protocol::{CLUSTER_ID_HEADER, FROM_HEADER, PEER_URLS_HEADER, TO_HEADER, header, id_header};
use crate::listener::{Listener, serve_http1};
use crate::tls::Tls;

const FILE_NAME: &str = "first-member";

/// Peers dial their streams every 100 ms, and so does etcd. The rest is for a TLS handshake and a busy machine.
const LISTEN_TIME: Duration = Duration::from_millis(300);

/// Why the member must not serve.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error(
        "this member began with an empty data directory as a cluster of one, but {caller} knows it as a member of a \
         larger cluster, whose data it lacks. To rejoin that cluster, remove this member there and add it again, move \
         {} away, and start with the printed --initial-cluster and --initial-cluster-state=existing. To keep this \
         directory as a cluster of its own, stop the former members and delete {}",
        .member_dir.display(),
        .member_dir.join(FILE_NAME).display()
    )]
    Wiped { caller: String, member_dir: PathBuf },
    #[error("cannot use {}: {}", .0.display(), .1)]
    File(PathBuf, Arc<io::Error>),
}

/// The guard of a first member that has no peers.
#[derive(Debug)]
pub struct FirstMember {
    member_dir: PathBuf,
    has_peers: AtomicBool,
    stopped: watch::Sender<Option<Error>>,
    recording: std::sync::Once,
    /// The IDs of the former peers whose streams this member has reopened, or is reopening.
    called_back: Mutex<BTreeSet<u64>>,
}

impl FirstMember {
    /// Reads or creates the mark before the data is opened, so that no crash leaves a new log without it. Returns `None`
    /// for a directory without a mark, and fails for one that was stopped.
    pub fn open(config: &replica::Config) -> Result<Option<Arc<FirstMember>>, Error> {
        let member_dir = config.member_dir();
        let path = member_dir.join(FILE_NAME);
        let failed = |error| Error::File(path.clone(), Arc::new(error));
        let was_marked = match std::fs::read_to_string(&path) {
            Ok(caller) if caller.is_empty() => true,
            Ok(caller) => {
                let caller = caller.trim_end().to_owned();
                return Err(Error::Wiped { caller, member_dir });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(failed(error)),
        };

        let is_marked = match &config.start {
            Start::Resume => was_marked,
            // A database without a log may be that of any member, whose `--wal-dir` is wrong.
            Start::New { members, .. } if members.len() == 1 => was_marked || !config.database().exists(),
            Start::New { .. } | Start::Join { .. } => false,
        };
        match (was_marked, is_marked) {
            (false, true) => mark(&member_dir).map_err(failed)?,
            // An earlier start has ended before it created the log.
            (true, false) => std::fs::remove_file(&path).map_err(failed)?,
            _ => {}
        }

        Ok(is_marked.then(|| {
            Arc::new(FirstMember {
                member_dir,
                has_peers: AtomicBool::new(false),
                stopped: watch::Sender::new(None),
                recording: std::sync::Once::new(),
                called_back: Mutex::default(),
            })
        }))
    }

    /// Waits for the calls of former peers, before the member runs for the first time.
    pub async fn listen(
        self: &Arc<Self>,
        own: Identity,
        listeners: &[Listener],
        tls: Option<Arc<Tls>>,
    ) -> Result<(), Error> {
        let (found, mut callers) = mpsc::channel(1);
        let (_running, stop) = watch::channel(false);
        let servers = listeners.iter().map(|listener| {
            let found = found.clone();
            serve_http1(listener, tls.clone(), Arc::default(), stop.clone(), move |_| {
                let found = found.clone();
                service_fn(move |request: Request<Incoming>| {
                    if let Some(caller) = former_peer(own, request.headers()) {
                        found.try_send(caller).ok();
                    }
                    std::future::ready(Ok::<_, Infallible>(starting()))
                })
            })
        });

        // Dropping the servers closes their connections at once.
        let caller = tokio::select! {
            biased;
            Some(caller) = callers.recv() => caller,
            _ = join_all(servers.collect::<Vec<_>>()) => return Ok(()),
            () = tokio::time::sleep(LISTEN_TIME) => return Ok(()),
        };
        self.stop(caller);
        Err(self.stopped().await)
    }

    /// Waits until a former peer has stopped the member, and that is recorded.
    pub async fn stopped(&self) -> Error {
        let mut stopped = self.stopped.subscribe();
        let error = stopped.wait_for(Option::is_some).await.ok();
        let error = error.and_then(|error| error.clone());
        error.expect("`self` keeps the channel open")
    }

    pub(super) fn is_alone(&self) -> bool {
        !self.has_peers.load(Ordering::Acquire)
    }

    /// The membership has another member, or has had one.
    pub(super) fn set_has_peers(&self) {
        self.has_peers.store(true, Ordering::Release);
    }

    /// Opens a caller's stream of messages once, and closes it. If this member's machine has vanished, a leading etcd
    /// still writes its heartbeats into the earlier stream, until TCP retransmits them, which can take minutes. A new
    /// stream replaces that one, and when it has ended, the heartbeats arrive as single requests.
    pub(super) fn call_back(self: &Arc<Self>, client: &PeerClient, caller: u64, urls: Vec<String>) {
        if !self.called_back.lock().insert(caller) {
            return;
        }

        // A caller that stored this directory's incarnation would reject the real directory if that is found again.
        let own = client.identity();
        let client = client.with_identity(own.member_id, own.cluster_id, Incarnation::default());
        let this = self.clone();
        tokio::spawn(async move {
            for url in &urls {
                if open_and_close_stream(&client, caller, url).await.is_ok() {
                    return;
                }
            }
            this.called_back.lock().remove(&caller);
        });
    }

    /// Records the caller, and then ends [`FirstMember::stopped`].
    pub(super) fn stop(self: &Arc<Self>, caller: String) {
        let this = self.clone();
        let record = move || {
            let path = this.member_dir.join(FILE_NAME);
            if let Err(error) = RealDisk.replace_file(&path, format!("{caller}\n").as_bytes()) {
                tracing::warn!(%error, path = %path.display(), "cannot record the stop, so a restart would undo it");
            }
            let member_dir = this.member_dir.clone();
            this.stopped.send_replace(Some(Error::Wiped { caller, member_dir }));
        };
        self.recording.call_once(|| drop(tokio::task::spawn_blocking(record)));
    }
}

async fn open_and_close_stream(client: &PeerClient, peer: u64, url: &str) -> io::Result<()> {
    let mut connection = client.connect(url).await?;
    let request = client.stream_request(url, StreamKind::Message, peer)?;
    client.send(&mut connection, request).await.map(drop)
}

fn mark(member_dir: &Path) -> io::Result<()> {
    RealDisk.create_dir_all(member_dir)?;
    RealDisk.replace_file(&member_dir.join(FILE_NAME), b"")
}

/// Describes the sender of a request, if it dials a stream of this very member.
fn former_peer(own: Identity, headers: &HeaderMap) -> Option<String> {
    let is_for_this_member = id_header(headers, CLUSTER_ID_HEADER) == Some(own.cluster_id)
        && id_header(headers, TO_HEADER) == Some(own.member_id);
    let from = id_header(headers, FROM_HEADER).filter(|from| is_for_this_member && *from != own.member_id)?;
    Some(describe(from, headers))
}

/// Names a caller in the error.
pub(super) fn describe(id: u64, headers: &HeaderMap) -> String {
    match header(headers, PEER_URLS_HEADER) {
        Some(urls) => format!("member {id:x} at {urls}"),
        None => format!("member {id:x}"),
    }
}

fn starting() -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from("this member is starting\n"));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::protocol::set_header;

    #[test]
    fn only_a_call_for_both_own_ids_shows_a_former_peer() {
        let own = Identity {
            member_id: 0xa,
            cluster_id: 0xc,
        };
        for (cluster, to, from, expected) in [
            ("c", "a", "b", Some("member b")),
            ("d", "a", "b", None),
            ("c", "e", "b", None),
            ("c", "", "b", None),
            ("c", "a", "a", None),
            ("c", "a", "", None),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [(CLUSTER_ID_HEADER, cluster), (TO_HEADER, to), (FROM_HEADER, from)] {
                set_header(&mut headers, name, value).unwrap();
            }
            assert_eq!(former_peer(own, &headers).as_deref(), expected, "{headers:?}");
        }
    }
}

//! The network between members, or from clients to them: each member advertises a relay in front of its port.
//!
//! Invariant: the caller is found by its socket, because not all of etcd's requests name their sender.

use anyhow::Context;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::collections::BTreeMap;
use std::fs::DirEntry;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The first timeout after which Linux sends a packet again. It doubles with each further loss.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);

/// Whose connections to a relay are affected.
#[derive(Debug, Clone, Copy)]
pub enum Callers {
    All,
    Member(usize),
    None,
}

/// The state of the affected connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    Delayed(Duration),
    /// Data is late as if this percentage of the packets were lost, and sent again by TCP.
    Lossy(u32),
    Closed,
    Stalled,
}

impl Links {
    pub const HEALTHY: Links = Links::Delayed(Duration::ZERO);
}

/// The relays end when it is dropped.
pub struct Network {
    links: watch::Sender<Links>,
    pids: watch::Sender<BTreeMap<usize, i32>>,
    relays: JoinSet<()>,
}

impl Network {
    pub fn new() -> Network {
        Network {
            links: watch::Sender::new(Links::HEALTHY),
            pids: watch::Sender::default(),
            relays: JoinSet::new(),
        }
    }

    /// Starts a relay to an address of a member, and returns the URL to advertise.
    pub async fn add_member(&mut self, address: SocketAddr, affected: Callers) -> anyhow::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let relay = listener.local_addr()?;
        let (links, pids) = (self.links.subscribe(), self.pids.subscribe());
        self.relays.spawn(async move {
            let healthy = watch::Sender::new(Links::HEALTHY);
            let mut connections = JoinSet::new();
            while let Ok((caller, from)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let is_caller = |pid: &i32| has_connection(*pid, from, relay).unwrap_or(false);
                let is_affected = match affected {
                    Callers::All => true,
                    Callers::Member(n) => pids.borrow().get(&n).is_some_and(is_caller),
                    Callers::None => false,
                };
                let links = if is_affected {
                    links.clone()
                } else {
                    healthy.subscribe()
                };
                connections.spawn(connect(caller, address, links));
            }
        });
        Ok(format!("http://{relay}"))
    }

    /// Call it as soon as the member's process exists.
    pub fn set_pid(&self, member: usize, pid: i32) {
        self.pids.send_modify(|pids| {
            pids.insert(member, pid);
        });
    }

    pub fn set(&self, links: Links) {
        self.links.send_replace(links);
    }
}

/// Whether a process has the calling end of a connection. Fails if it has exited. /proc/net/tcp is too slow for this.
fn has_connection(pid: i32, from: SocketAddr, to: SocketAddr) -> anyhow::Result<bool> {
    let process = pidfd_open(Pid::from_raw(pid).context("no process")?, PidfdFlags::empty())?;
    let addresses = |file: DirEntry| {
        let number = file.file_name().to_str()?.parse().ok()?;
        let socket = std::net::TcpStream::from(pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok()?);
        Some((socket.local_addr().ok()?, socket.peer_addr().ok()?))
    };
    let files = std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    Ok(files.filter_map(addresses).any(|addresses| addresses == (from, to)))
}

async fn connect(caller: TcpStream, address: SocketAddr, links: watch::Receiver<Links>) -> std::io::Result<()> {
    let callee = TcpStream::connect(address).await?;
    caller.set_nodelay(true)?;
    callee.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_callee, to_callee)) = (caller.into_split(), callee.into_split());
    let mut closed = links.clone();
    tokio::select! {
        biased;
        _ = closed.wait_for(|links| *links == Links::Closed) => Ok(()),
        result = copy(from_caller, to_callee, links.clone()) => result,
        result = copy(from_callee, to_caller, links) => result,
    }
}

/// Copies one direction of a connection until it ends. A delay does not limit the throughput.
async fn copy(
    mut source: OwnedReadHalf,
    mut sink: OwnedWriteHalf,
    mut links: watch::Receiver<Links>,
) -> std::io::Result<()> {
    let (sender, mut in_transit) = mpsc::channel::<(Instant, Vec<u8>)>(4096);
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(len @ 1..) = source.read(&mut buffer).await {
            if sender.send((Instant::now(), buffer[..len].to_vec())).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let write = async move {
        while let Some((sent, data)) = in_transit.recv().await {
            let state = links
                .wait_for(|links| *links != Links::Stalled)
                .await
                .map(|links| *links);
            match state {
                Ok(Links::HEALTHY) => {}
                Ok(Links::Delayed(delay)) => sleep_until(sent + delay).await,
                Ok(Links::Lossy(percent)) => {
                    let losses = (0..).take_while(|_| rand::random_ratio(percent, 100)).count() as u32;
                    if losses > 0 {
                        sleep_until(sent + RETRANSMISSION_TIMEOUT * (2u32.saturating_pow(losses) - 1)).await;
                    }
                }
                _ => break,
            }
            sink.write_all(&data).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}

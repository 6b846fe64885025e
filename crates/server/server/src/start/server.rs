//! A running member, and how it stops.
//!
//! Invariants: leadership is transferred first, then client connections end, then the run loop: every acknowledged
//! write is durable.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::sockets::Sockets;
use super::{corruption, leaderless, scrub, serve, versions};
use crate::member::Member;
use crate::run::ExitReason;
use crate::tls::Tls;

/// Limit for requests in flight after the stop signal.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(2);
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Server {
    member: Arc<Member>,
    stop: watch::Sender<bool>,
    stop_peers: watch::Sender<bool>,
    ended: oneshot::Receiver<ExitReason>,
    /// Serve clients and metrics.
    client_tasks: JoinSet<()>,
    peer_tasks: JoinSet<()>,
    /// Endless tasks, which are cancelled when the member stops.
    monitors: JoinSet<()>,
    client_ports: Vec<u16>,
    ready: watch::Receiver<bool>,
}

impl Server {
    /// Spawns the tasks of a member whose run loop has started.
    pub(super) fn new(
        member: Arc<Member>,
        sockets: Sockets,
        metrics_tasks: JoinSet<()>,
        [client_tls, peer_tls]: [Option<Arc<Tls>>; 2],
        stop: watch::Sender<bool>,
        ended: oneshot::Receiver<ExitReason>,
        first_peers: corruption::restored::FirstPeers,
    ) -> Server {
        let stop_peers = watch::Sender::new(false);
        let mut peer_tasks = JoinSet::new();
        for listener in sockets.peers {
            let (tls, transport) = (peer_tls.clone(), member.transport.clone());
            peer_tasks.spawn(serve::serve_peers(listener, tls, transport, stop_peers.subscribe()));
        }
        let mut monitors = JoinSet::new();
        monitors.spawn(super::memory::monitor(member.clone()));
        monitors.spawn(versions::monitor(member.clone()));
        monitors.spawn(corruption::monitor(member.clone()));
        monitors.spawn(corruption::restored::check(member.clone(), first_peers));
        monitors.spawn(scrub::repeat(member.clone()));
        monitors.spawn(leaderless::report(member.clone()));
        monitors.spawn(super::consumption::share(member.clone()));
        let mut client_tasks = metrics_tasks;
        let clients = sockets.clients;
        let client_ports = clients.iter().filter_map(|(listener, _)| listener.port()).collect();
        let (ready_sender, ready) = watch::channel(false);
        client_tasks.spawn(serve::serve_clients(
            clients,
            client_tls,
            member.clone(),
            stop.subscribe(),
            ready_sender,
        ));
        Server {
            member,
            stop,
            stop_peers,
            ended,
            client_tasks,
            peer_tasks,
            monitors,
            client_ports,
            ready,
        }
    }

    pub fn member(&self) -> &Arc<Member> {
        &self.member
    }

    /// The TCP ports for clients.
    pub fn client_ports(&self) -> &[u16] {
        &self.client_ports
    }

    /// Waits until clients are served. Returns false if the member stops before.
    pub async fn ready(&mut self) -> bool {
        self.ready.wait_for(|ready| *ready).await.is_ok()
    }

    /// Waits until the member cannot continue: its run loop has ended, it was removed from the cluster, or a former
    /// peer has shown that it has lost its data. It must then be stopped.
    pub async fn ended(&mut self) -> ExitReason {
        let mut removed = self.member.removed.clone();
        let wiped = async { Some(self.member.transport.first_member()?.stopped().await) };
        tokio::select! {
            Some(error) = wiped => {
                // Requests in flight get no grace period: the cluster would lack their writes.
                self.member.handle.stop();
                ExitReason::Wiped(error.to_string())
            }
            ended = &mut self.ended => ended.unwrap_or(ExitReason::Stopped),
            Ok(_) = removed.wait_for(|removed| *removed) => ExitReason::Removed,
        }
    }

    /// Stops the member. All data is durable when this returns.
    pub async fn stop(mut self) -> ExitReason {
        let member = self.member.clone();
        tracing::info!(name = member.config.name, "closing etcd server");
        member.handle.announce_stop();
        member.handle.hand_over_leadership(LEADER_TRANSFER_TIMEOUT).await;
        self.stop.send_replace(true);
        self.monitors.shutdown().await;
        while self.client_tasks.join_next().await.is_some() {}
        member.handle.stop();
        let ended = if self.ended.is_terminated() {
            ExitReason::Stopped
        } else {
            (&mut self.ended).await.unwrap_or(ExitReason::Stopped)
        };
        self.stop_peers.send_replace(true);
        let peer_tasks = async { while self.peer_tasks.join_next().await.is_some() {} };
        tokio::time::timeout(GRACE_PERIOD, peer_tasks).await.ok();
        let cancelled = self.peer_tasks.len();
        self.peer_tasks.shutdown().await;
        member.transport.stop();
        if let Some(audit) = member.clients.audit.clone() {
            tokio::task::spawn_blocking(move || audit.close()).await.ok();
        }
        tracing::info!(name = member.config.name, cancelled, "closed etcd server");
        ended
    }
}

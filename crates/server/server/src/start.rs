//! Starting a member (etcd server/embed/etcd.go).
//!
//! Invariants:
//! - Sockets are bound before the data directory is touched, so a busy port leaves no files behind.
//! - Clients are served only after the member has published its attributes in the log: a client that can connect finds
//!   an active member. Metrics and health checks are served as soon as its data is open.

mod bootstrap;
mod config_log;
mod consumption;
mod corruption;
mod defragment;
mod join;
mod leaderless;
mod limits;
mod memory;
#[cfg(target_os = "linux")]
mod notify;
mod old_peers;
mod opening;
mod replica_config;
mod resolve;
mod root_password;
mod scrub;
mod serve;
mod server;
mod sockets;
mod versions;

pub use limits::raise as raise_limits;
pub use server::Server;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disk::RealDisk;
use replica::{Damage, Fatal, LogWriter, OpenError, Replica};
use tokio::sync::watch;

use crate::admission::Admission;
use crate::auth::{Authentication, Tokens};
use crate::clients::Clients;
use crate::config::{self, Config};
use crate::listener::BindError;
use crate::member::{ForwardedRenewals, Member, ReadThreads};
use crate::memory::{Memory, Meter};
use crate::metrics::Metrics;
use crate::pacing::DiskPacer;
use crate::peer::{FirstMember, Incarnations, PeerClient, Transport};
use crate::run::{self, MetricsObserver};
use crate::tls::{self, Endpoint, Tls};

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("TLS: {0}")]
    Tls(#[from] tls::Error),
    /// The data directory cannot be used, or it is empty and there is no cluster to bootstrap or join.
    #[error(transparent)]
    Data(#[from] OpenError),
    #[error("--bootstrap-defrag-threshold-megabytes: cannot defragment the database: {0}")]
    Defragment(Fatal),
    /// The database cannot be read for the comparison with the peers.
    #[error("initial corruption check: {0}")]
    CorruptionCheck(replica::state_machine::Error),
    #[error(transparent)]
    Config(#[from] crate::config::Error),
    #[error(transparent)]
    InitialCluster(crate::config::UrlError),
    #[error(transparent)]
    Tokens(#[from] crate::auth::TokenFlagError),
    #[error(transparent)]
    Incarnations(#[from] crate::peer::IncarnationError),
    #[error(transparent)]
    FirstMember(#[from] crate::peer::FirstMemberError),
    /// The cluster cannot be bootstrapped or joined.
    #[error("{0}")]
    Bootstrap(String),
    #[error("--audit-log-output: cannot open the output: {0}")]
    AuditLog(io::Error),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
}

impl StartError {
    /// What the error shows about the data directory.
    pub fn damage(&self) -> Damage {
        match self {
            StartError::Data(error) => error.damage(),
            StartError::Defragment(error) => error.damage(),
            StartError::CorruptionCheck(error) => Damage::of_storage(error),
            StartError::Bind(_)
            | StartError::Tls(_)
            | StartError::Config(_)
            | StartError::InitialCluster(_)
            | StartError::Tokens(_)
            | StartError::Incarnations(_)
            | StartError::FirstMember(_)
            | StartError::Bootstrap(_)
            | StartError::AuditLog(_)
            | StartError::Thread(_) => Damage::None,
        }
    }
}

/// Starts a member. It joins the cluster in the background; [`Server::ready`] waits until it serves clients.
pub async fn start(config: Config) -> Result<Server, StartError> {
    let client_tls = Tls::new(&config, Endpoint::Client)?;
    let peer_tls = Tls::new(&config, Endpoint::Peer)?;
    let tokens = Tokens::parse(&config.auth_token)?;
    let mut sockets = sockets::bind(&config)?;

    let (stop, stop_signal) = watch::channel(false);
    let opening = opening::Opening::new();
    let serve_metrics =
        |listener| serve::serve_metrics(listener, client_tls.clone(), opening.clone(), stop.subscribe());
    let metrics_tasks = sockets.metrics.drain(..).map(serve_metrics).collect();

    config_log::log_config(&config, bootstrap::has_own_data(&config)?);
    let metrics = Arc::new(Metrics::new(config.metrics == "extensive"));
    let peer_urls = config::url_strings(&config.initial_advertise_peer_urls);
    let peer_client = PeerClient::new(peer_urls, peer_tls.clone());
    if config.unsafe_no_fsync {
        disk::disable_sync();
    }

    let clock = Instant::now();
    let mut replica_config = bootstrap::replica_config(&config, &peer_client).await?;
    root_password::check_new_cluster(config.root_password_variable, &replica_config.start)?;
    replica_config.observer = Some(Arc::new(MetricsObserver::new(
        metrics.clone(),
        clock,
        config.warning_apply_duration.positive(),
    )));
    let memory = Arc::new(Memory::default());
    let now = Instant::now();
    Meter::new(now).measure(&memory, now);
    replica_config.state.account = memory.account.clone();
    let pacer = Arc::new(DiskPacer::generous());
    replica_config.state.backend.file.pacer = Some(pacer.clone());

    let legacy_data = opening.track(check_legacy_data(&replica_config)).await?;
    if let Some(peers) = old_peers::OldPeers::find(&replica_config, legacy_data) {
        peers.wait(&peer_client, &sockets.peers, peer_tls.clone()).await;
    }

    // A start that fails on one of these files must leave the log unchanged, and opening the replica may change it.
    let incarnations_file = replica_config.member_dir().join("peer-incarnations");
    let incarnations = Incarnations::open(incarnations_file)?;
    let clients = Clients::open(&config, &replica_config.member_dir(), &metrics).map_err(StartError::AuditLog)?;
    let first_member = FirstMember::open(&replica_config)?;

    let is_initialized = matches!(replica_config.start, replica::Start::Resume);
    let defragment_threshold = config.bootstrap_defrag_threshold_megabytes;
    let (replica, writer) = open_replica(replica_config, defragment_threshold, &opening).await?;

    let replica::Identity { member_id, cluster_id } = replica.identity();
    log_start(member_id, cluster_id, is_initialized);
    let first_member = first_member.filter(|_| !replica.has_had_peers());
    if let Some(first) = first_member.as_ref().filter(|_| !replica.node().has_run()) {
        let own = replica.identity();
        first.listen(own, &sockets.peers, peer_tls.clone()).await?;
    }
    let peer_client = peer_client.with_identity(member_id, cluster_id, replica.incarnation());
    let (transport, removed) = new_transport(peer_client, incarnations, first_member);

    let state = replica.state();
    let (kv, leases, watches) = (state.reader(), state.leases().clone(), state.store().watch_hub());
    let auth = Authentication::new(&config, state.auth().clone(), tokens);
    // A new member has no data to compare.
    if is_initialized && config.features.initial_corrupt_check {
        let members = replica.members();
        let check = corruption::check_before_start(kv.clone(), transport.client(), &members);
        opening.track(check).await?;
    }
    let first_peers = corruption::restored::peers(member_id, kv.current_revision(), &replica.members());

    let settings = run::Settings {
        clock,
        max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
        early_election: config.initial_election_tick_advance,
        metrics: metrics.clone(),
        thread_layout: config.effective_thread_layout(),
        pacer,
    };
    let (handle, ended) = run::start(replica, writer, transport.clone(), settings)?;

    let member = Arc::new(Member {
        handle: handle.clone(),
        kv,
        watches,
        leases,
        auth,
        clock,
        clients,
        admission: Arc::new(Admission::new(memory.account.clone())),
        memory,
        read_threads: ReadThreads::default(),
        renewals: ForwardedRenewals::default(),
        config,
        metrics,
        transport: transport.clone(),
        stop: stop_signal,
        removed,
    });

    transport.start(handle, Arc::new(Arc::downgrade(&member)));
    opening.finish(member.clone());
    Ok(Server::new(
        member,
        sockets,
        metrics_tasks,
        [client_tls, peer_tls],
        stop,
        ended,
        first_peers,
    ))
}

/// Examines the data of etcd 3.5 or older on a blocking thread.
async fn check_legacy_data(config: &replica::Config) -> Result<Option<replica::LegacyData>, StartError> {
    if !matches!(config.start, replica::Start::Resume) {
        return Ok(None);
    }
    let config = config.clone();
    let checked = tokio::task::spawn_blocking(move || replica::check_legacy_data(&RealDisk, &config));
    Ok(checked.await.map_err(io::Error::other)??)
}

/// Opens the data directory on a blocking thread, and defragments the database if that is due.
async fn open_replica(
    config: replica::Config,
    defragment_threshold: u64,
    opening: &opening::Opening,
) -> Result<(Replica<RealDisk>, LogWriter<RealDisk>), StartError> {
    let opened = tokio::task::spawn_blocking(move || {
        let (mut replica, writer) = Replica::open(RealDisk, config, Duration::ZERO)?;
        defragment::defragment(&mut replica, defragment_threshold).map_err(StartError::Defragment)?;
        Ok::<_, StartError>((replica, writer))
    });
    opening
        .track(opened)
        .await
        .map_err(|error| StartError::Thread(io::Error::other(error)))?
}

fn log_start(member_id: u64, cluster_id: u64, is_initialized: bool) {
    let (local_member_id, cluster) = (format!("{member_id:x}"), format!("{cluster_id:x}"));
    if is_initialized {
        tracing::info!(local_member_id, cluster_id = cluster, "restarting local member");
    } else {
        tracing::info!(local_member_id, cluster_id = cluster, "starting local member");
    }
}

/// Returns the transport, and a flag that is set once a peer reports that this member was removed.
fn new_transport(
    client: PeerClient,
    incarnations: Incarnations,
    first_member: Option<Arc<FirstMember>>,
) -> (Arc<Transport>, watch::Receiver<bool>) {
    let (removed_sender, removed) = watch::channel(false);
    let transport = Transport::new(client, incarnations, first_member, move || {
        // Every peer reports it; log it once.
        if !removed_sender.send_replace(true) {
            tracing::warn!("a peer reports that this member was removed from the cluster");
        }
    });
    (transport, removed)
}

//! `quorate operator`: reconciles every EtcdCluster and EtcdBackup of a Kubernetes cluster.
//!
//! ```text
//! watches   keep the caches up to date                  lease       leader election
//! triggers  which worker a change wakes                 leadership  the election's thread
//! workers   one worker per object                       guard       rejects writes without the lease
//! turns     limits routine reconciliations              watchdog    detects stuck tasks
//! clusters  reconciles an EtcdCluster                   backups     reconciles an EtcdBackup
//! metrics, http   /metrics, /healthz, /readyz           stored      checks and removes the backups of a directory
//! ```
//! Invariants:
//! 1. Nothing is written without the lease (see [`guard`]).
//! 2. Losing the lease aborts all work and ends the process. A shutdown lets every worker finish its step, and then
//!    releases the lease.
//! 3. Renewals of the lease and answers to probes never wait behind other work (see [`leadership`]).
//! 4. No state that matters is in this process alone: its successor resumes from what it observes.

pub mod backups;
pub mod clusters;
pub mod guard;
pub mod http;
pub mod leadership;
pub mod lease;
pub mod metrics;
mod stored;
mod triggers;
pub mod turns;
pub mod watchdog;
pub mod watches;
pub mod workers;

use crate::api::EtcdCluster;
use crate::api::summary::Entry;
use crate::operator::runtime::kubernetes::api_client::cache::{Cache, Key};
use crate::operator::runtime::kubernetes::api_client::watched::Watched;
use crate::operator::runtime::kubernetes::publish::events::Recorder;
use crate::operator::runtime::kubernetes::{self, Settings};
use crate::system::clock;
use crate::system::environment::{DedicatedRuntime, Environment, SystemEnvironment};
use crate::system::kube_client;
use crate::system::proxy::Proxies;
use anyhow::{Context as _, bail};
use clap::Args;
use guard::Guard;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::version::Info;
use kube::{Api, Client};
use leadership::Leadership;
use lease::{Election, Gate, LeaseConfig};
use metrics::{Metrics, Objects};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tower::limit::ConcurrencyLimitLayer;
use turns::Turns;
use watchdog::Watchdog;
use watches::Watches;
use workers::Workers;

/// Grace period for in-flight steps on shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(20);
/// Missing workers are started this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Concurrent requests of one client, including the start of watches: the first observation of hundreds of clusters
/// must not overload the API server.
const REQUESTS_MAX: usize = 24;
/// The sweep is stuck if it has not run for this long.
const SWEEP_STUCK: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Namespaces to manage, separated by commas. Default: all.
    #[arg(long, env = "QUORATE_NAMESPACES", value_delimiter = ',')]
    pub namespace: Vec<String>,
    /// Other namespaces in which Secrets of `spec.clients` may be published, separated by commas; `*` for all. Default:
    /// none.
    #[arg(long, env = "QUORATE_CLIENT_NAMESPACES", value_delimiter = ',')]
    pub client_namespaces: Vec<String>,
    /// Operator image, for backups and for jobs on the volumes of stopped members.
    #[arg(long, env = "QUORATE_IMAGE", default_value = "localhost/quorate:dev")]
    pub image: String,
    /// Default image of members with engine quorate.
    #[arg(long, env = "QUORATE_SERVER_IMAGE", default_value = "localhost/quorate-server:dev")]
    pub server_image: String,
    /// Default image repository of members with engine etcd.
    #[arg(long, env = "QUORATE_ETCD_REPOSITORY", default_value = "registry.k8s.io/etcd")]
    pub etcd_repository: String,
    /// DNS domain of the Kubernetes cluster. Default: read from /etc/resolv.conf.
    #[arg(long, env = "QUORATE_CLUSTER_DOMAIN")]
    pub cluster_domain: Option<String>,
    /// Resync interval for healthy clusters, in seconds. Changes are reconciled at once.
    #[arg(
        long,
        env = "QUORATE_RESYNC_SECONDS",
        default_value_t = 15,
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    pub resync_seconds: u64,
    /// Scheduled backups wait while this many backups are being taken. 0: no limit.
    #[arg(long, env = "QUORATE_MAX_CONCURRENT_BACKUPS", default_value_t = 20)]
    pub max_concurrent_backups: usize,
    /// Seconds that a cluster must stay healthy with a new default image before more clusters get it.
    #[arg(long, env = "QUORATE_UPDATE_SOAK_SECONDS", default_value_t = 300)]
    pub update_soak_seconds: u32,
    /// Address of the metrics and health endpoints. Empty: disabled.
    #[arg(long, env = "QUORATE_METRICS_ADDRESS", default_value = "[::]:8080")]
    pub metrics_address: String,
    /// Use a Lease for leader election. Without it, nothing prevents a second operator from writing.
    #[arg(long, env = "QUORATE_LEADER_ELECT", default_value_t = true, action = clap::ArgAction::Set)]
    pub leader_elect: bool,
    /// Name of the Lease.
    #[arg(long, env = "QUORATE_LEASE_NAME", default_value = "quorate-operator")]
    pub lease_name: String,
    /// Namespace of the Lease and of this operator. Default: the namespace of the pod.
    #[arg(long, env = "QUORATE_OPERATOR_NAMESPACE")]
    pub operator_namespace: Option<String>,
    /// Name of this process in the Lease and in events. Default: the name of the pod.
    #[arg(long, env = "POD_NAME")]
    pub identity: Option<String>,
}

/// Each client has its own limit on concurrent requests, so that one kind of work does not queue behind another. All
/// reject writes without the lease.
pub struct Clients {
    /// For repairs, watches and events.
    pub urgent: Client,
    /// For all other work on clusters.
    pub routine: Client,
    pub backups: Client,
}

/// Shared by all workers.
pub struct Context {
    pub clients: Clients,
    pub turns: Turns,
    pub runtime: kubernetes::Shared,
    pub clusters: Cache<EtcdCluster>,
    pub backups: Cache<Entry>,
    pub backup_workers: backups::Shared,
    pub metrics: Arc<Metrics>,
    /// The pause of a healthy cluster.
    pub resync: Duration,
    pub watchdog: Watchdog,
}

impl Context {
    /// Builds the state that all workers share. `identity` names this process in events, and `namespace` contains the
    /// Lease.
    fn new(
        options: &Options,
        environment: &Arc<dyn Environment>,
        clients: Clients,
        turns: Turns,
        metrics: Arc<Metrics>,
        identity: &str,
        namespace: &str,
    ) -> Context {
        let settings = Settings {
            operator_image: options.image.clone(),
            server_image: options.server_image.clone(),
            etcd_repository: options.etcd_repository.clone(),
            cluster_domain: cluster_domain(options.cluster_domain.as_deref()),
            operator_namespace: options.operator_namespace.clone().or_else(pod),
            client_namespaces: options.client_namespaces.clone(),
            proxy_variables: environment.proxies().inherited(),
            site: OnceLock::new(),
        };

        let clusters = Cache::default();
        let runtime = kubernetes::Shared {
            settings: Arc::new(settings),
            environment: Arc::clone(environment),
            events: Recorder::new(clients.urgent.clone(), identity, Arc::clone(environment)),
            watched: Watched::default(),
            fleet: kubernetes::coordination::fleet::Fleet::new(clusters.clone()),
            update_soak: Duration::from_secs(options.update_soak_seconds.into()),
            // Other installations (releases) of the operator recognize this one by its Lease.
            release: options
                .leader_elect
                .then(|| format!("{namespace}/{}", options.lease_name)),
            managed_elsewhere: kubernetes::ManagedElsewhere::default(),
        };

        Context {
            clients,
            turns,
            runtime,
            clusters,
            backups: kubernetes::backups::cache(),
            backup_workers: backups::Shared::new(options.max_concurrent_backups),
            metrics,
            resync: Duration::from_secs(options.resync_seconds),
            watchdog: Watchdog::default(),
        }
    }
}

/// Runs until `stop` is set. Fails if the lease is lost.
pub async fn run(options: Options, stop: watch::Receiver<bool>) -> anyhow::Result<()> {
    let config = kube_client::infer().await?;
    // An API server that does not respond is reported by whatever needs it next.
    if let Ok(version) = read_only_client(config.clone())?.apiserver_version().await {
        check_version(&version)?;
    }
    if Proxies::from_env().has_credentials() {
        tracing::warn!(
            "job pods inherit the proxy URL without its credentials: set them in podTemplate.spec.env of each \
             EtcdBackup"
        );
    }
    let namespace = config.default_namespace.clone();
    let connect = move |guard: Guard| connect(config.clone(), &guard);
    run_in(options, Arc::new(SystemEnvironment), connect, namespace, stop).await
}

/// Fails on a Kubernetes that would refuse the members' pods: 1.30 introduced the sleep in their preStop hook.
fn check_version(version: &Info) -> anyhow::Result<()> {
    // Some clouds append a sign, as in "30+".
    let number = |text: &str| text.trim_end_matches('+').parse::<u32>().ok();
    match (number(&version.major), number(&version.minor)) {
        (Some(1), Some(..30)) => bail!(
            "Kubernetes {} is too old: upgrade it to 1.30 or later",
            version.git_version
        ),
        _ => Ok(()),
    }
}

/// A client that rejects every write.
pub fn read_only_client(config: kube::Config) -> anyhow::Result<Client> {
    connect(config, &Guard::new(Gate::default(), Arc::default()))
}

fn connect(mut config: kube::Config, guard: &Guard) -> anyhow::Result<Client> {
    // The client would repeat writes below the guard, when the lease may be lost. Reconciliations are repeated anyway.
    config.default_retry = false;
    let builder = kube_client::builder(config)?;
    // The lease has a client, and so a limit, of its own.
    let limit = ConcurrencyLimitLayer::new(REQUESTS_MAX);
    Ok(builder.with_layer(guard).with_layer(&limit).build())
}

/// Runs the operator until `stop` is set or the lease is lost. Unlike [`run`], it takes the environment, and gets API
/// clients from `connect`. The Lease is in `namespace` unless the options name another one.
pub async fn run_in(
    mut options: Options,
    environment: Arc<dyn Environment>,
    connect: impl Fn(Guard) -> anyhow::Result<Client>,
    namespace: String,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    // An empty environment variable is parsed as one empty name.
    options.namespace.retain(|namespace| !namespace.is_empty());
    options.client_namespaces.retain(|namespace| !namespace.is_empty());

    let metrics = Arc::new(Metrics::default());
    let namespace = options.operator_namespace.clone().unwrap_or(namespace);
    let identity = identity(&options, environment.as_ref());
    // A `Guard` lets its client write only while this gate is open. The election opens the gate for the leader.
    let gate = if options.leader_elect {
        Gate::default()
    } else {
        Gate::without_election()
    };

    // Each client has its own limit on concurrent requests, so that repairs do not queue behind other work.
    let guarded = |gate: Gate| connect(Guard::new(gate, Arc::clone(&metrics)));
    let client = guarded(gate.clone())?;
    let routine = Guard::new(gate.clone(), Arc::clone(&metrics));
    let turns = Turns::new(routine.in_flight.clone());
    let clients = Clients {
        urgent: client.clone(),
        routine: connect(routine)?,
        backups: guarded(gate.clone())?,
    };
    let context = Arc::new(Context::new(
        &options,
        &environment,
        clients,
        turns,
        Arc::clone(&metrics),
        &identity,
        &namespace,
    ));

    let dedicated = environment
        .dedicated_runtime()
        .context("starting the leader election thread")?;
    let controllers = Controllers::new(&context, stop.clone());
    let mut watches = Watches::new(
        client,
        &options.namespace,
        Arc::clone(&metrics),
        context.watchdog.clone(),
    );
    triggers::watch(&mut watches, &context, &controllers);
    let _server = serve(&options, &context, watches.problems(), &dedicated).await?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        identity,
        namespaces = if options.namespace.is_empty() {
            "all".to_owned()
        } else {
            options.namespace.join(",")
        },
        "operator started"
    );

    let leadership = if options.leader_elect {
        // This client has a gate that is always open, because it must write the lease in order to acquire it.
        let client = dedicated.enter(|| guarded(Gate::without_election()))?;
        let leases = Api::<Lease>::namespaced(client, &namespace);
        let config = LeaseConfig::new(&options.lease_name, &identity);
        Leadership::start(Election::new(leases, config, gate, environment), &dedicated)
    } else {
        Leadership::without_election()
    };
    lead(
        leadership,
        &controllers,
        &watches,
        &options.lease_name,
        &namespace,
        stop,
    )
    .await
}

/// Waits for the lease, and then runs the controllers until `stop` is set. Fails if the lease is lost.
async fn lead(
    mut leadership: Leadership,
    controllers: &Controllers,
    watches: &Watches,
    lease: &str,
    namespace: &str,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    tokio::select! {
        biased;
        () = leadership.acquired() => {}
        _ = stop.wait_for(|stop| *stop) => return Ok(()),
    }
    tracing::info!(lease, namespace, "became leader");

    let metrics = &controllers.context.metrics;
    metrics.set_leader(true);
    let ended = tokio::select! {
        biased;
        lost = leadership.lost() => Err(lost),
        () = controllers.run(watches) => Ok(()),
        _ = stop.wait_for(|stop| *stop) => Ok(()),
    };
    metrics.set_leader(false);

    match ended {
        Ok(()) => {
            controllers.shut_down(leadership).await;
            Ok(())
        }
        Err(lost) => {
            controllers.clusters.abort();
            controllers.backups.abort();
            controllers.stored.abort();
            bail!("{lost}: aborted all work")
        }
    }
}

struct Controllers {
    clusters: Workers,
    backups: Workers,
    stored: Workers,
    context: Arc<Context>,
}

impl Controllers {
    fn new(context: &Arc<Context>, stop: watch::Receiver<bool>) -> Controllers {
        let [for_clusters, for_backups, for_stored] = [context; 3].map(Arc::clone);
        Controllers {
            clusters: Workers::new("EtcdCluster", stop.clone(), move |key, requeue| {
                clusters::work(Arc::clone(&for_clusters), key, requeue)
            }),
            backups: Workers::new("EtcdBackup", stop.clone(), move |key, requeue| {
                backups::work(Arc::clone(&for_backups), key, requeue)
            }),
            stored: Workers::new("stored backups", stop, move |key, requeue| {
                stored::work(Arc::clone(&for_stored), key, requeue)
            }),
            context: Arc::clone(context),
        }
    }

    /// Starts a worker for every object that needs one, and repeats that to replace workers that ended.
    async fn run(&self, watches: &Watches) {
        watches.synced().await;
        let handle = self
            .context
            .watchdog
            .watch("resyncing all objects".to_owned(), SWEEP_STUCK);
        let mut has_warned = false;
        loop {
            handle.ping();
            // Repairs must not wait for the site. Without it, an optional restore treats every site as another one.
            if let Err(error) = self.ensure_site().await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!("backups record no site until the operator can get the namespace kube-system: {error}");
            }
            self.clusters.sweep(
                self.context
                    .clusters
                    .all()
                    .iter()
                    .map(|object| Key::of(object.as_ref())),
            );
            self.backups.sweep(backups::candidates(&self.context));
            self.stored.sweep(self.context.backups.clusters().into_iter());
            clock::sleep(SWEEP_INTERVAL).await;
        }
    }

    async fn ensure_site(&self) -> anyhow::Result<()> {
        let (settings, client) = (&self.context.runtime.settings, &self.context.clients.urgent);
        if settings.site.get().is_none() {
            clock::timeout(SWEEP_INTERVAL, settings.read_site(client)).await??;
        }
        Ok(())
    }

    /// Lets the workers finish their steps, and then releases the lease.
    async fn shut_down(&self, mut leadership: Leadership) {
        tracing::info!("shutting down: waiting for in-flight steps");
        // The lease is still renewed, so that they can write.
        let finish = async {
            self.clusters.finish(SHUTDOWN_GRACE).await;
            tokio::join!(biased; self.backups.finish(SHUTDOWN_GRACE), self.stored.finish(SHUTDOWN_GRACE));
        };
        tokio::select! {
            biased;
            () = finish => {}
            _ = leadership.lost() => {}
        }
        leadership.release().await;
    }
}

/// Serves metrics and health until the result is dropped.
async fn serve(
    options: &Options,
    context: &Context,
    watch_problems: impl Fn() -> Option<String> + Send + Sync + 'static,
    runtime: &DedicatedRuntime,
) -> anyhow::Result<Option<AbortOnDrop>> {
    if options.metrics_address.is_empty() {
        return Ok(None);
    }

    let address: SocketAddr = options.metrics_address.parse().with_context(|| {
        format!(
            "--metrics-address: {:?} is not an address and port; use one such as [::]:8080",
            options.metrics_address
        )
    })?;
    let listener = runtime
        .spawn_task(crate::system::http_server::listen(address))
        .await?
        .with_context(|| format!("--metrics-address: cannot listen on {address}"))?;

    let objects = Objects {
        clusters: context.clusters.clone(),
        backups: context.backups.clone(),
    };
    let endpoints = http::Endpoints {
        metrics: context.metrics.registry(objects),
        unhealthy: {
            let watchdog = context.watchdog.clone();
            Box::new(move || watchdog.stuck())
        },
        not_ready: Box::new(watch_problems),
    };

    let task = runtime.spawn_task(http::serve(listener, Arc::new(endpoints)));
    Ok(Some(AbortOnDrop(task.abort_handle())))
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A unique name for this process: a restarted container must not mistake its predecessor's lease for its own.
fn identity(options: &Options, environment: &dyn Environment) -> String {
    let name = options
        .identity
        .clone()
        .or_else(|| std::fs::read_to_string("/proc/sys/kernel/hostname").ok())
        .map(|name| name.trim().to_owned())
        .unwrap_or_else(|| "operator".to_owned());
    format!("{name}_{:08x}", environment.random() & 0xffff_ffff)
}

/// The DNS domain of the Kubernetes cluster: the configured one, else from this pod's resolver configuration.
fn cluster_domain(configured: Option<&str>) -> String {
    let configured = configured.filter(|domain| !domain.is_empty()).map(str::to_owned);
    let detected = || domain_in(&std::fs::read_to_string("/etc/resolv.conf").ok()?);
    let domain = configured
        .or_else(detected)
        .unwrap_or_else(|| "cluster.local".to_owned());
    tracing::info!(domain, "DNS domain of the Kubernetes cluster");
    domain
}

/// The search list of a pod is `<namespace>.svc.<domain>`, `svc.<domain>` and `<domain>`.
fn domain_in(resolv_conf: &str) -> Option<String> {
    let searches = resolv_conf
        .lines()
        .filter_map(|line| line.trim().strip_prefix("search"));
    let domain = searches
        .flat_map(str::split_whitespace)
        .find_map(|name| name.strip_prefix("svc."))?;
    Some(domain.trim_end_matches('.').to_owned()).filter(|domain| !domain.is_empty())
}

/// The namespace of the pod that this process runs in.
fn pod() -> Option<String> {
    let text = std::fs::read_to_string("/var/run/secrets/kubernetes.io/serviceaccount/namespace").ok()?;
    Some(text.trim().to_owned()).filter(|namespace| !namespace.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::PostParams;
    use std::net::Ipv4Addr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[test]
    fn reads_the_domain_from_the_search_list() {
        let of_a_pod =
            "nameserver 10.96.0.10\nsearch quorate-system.svc.corp.example svc.corp.example corp.example lan\n";
        assert_eq!(domain_in(of_a_pod).as_deref(), Some("corp.example"));
        assert_eq!(domain_in("nameserver 1.1.1.1\nsearch lan\n"), None);
    }

    #[test]
    fn kubernetes_before_1_30_is_refused() {
        let check = |minor: &str| {
            check_version(&Info {
                major: "1".to_owned(),
                minor: minor.to_owned(),
                ..Info::default()
            })
        };
        assert!(check("29").is_err() && check("9+").is_err());
        assert!(check("30").is_ok() && check("30+").is_ok() && check("unknown").is_ok());
    }

    #[tokio::test]
    async fn the_client_sends_no_write_twice() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let mut requests = 0;
            while let Ok(Ok((mut stream, _))) = tokio::time::timeout(Duration::from_secs(1), listener.accept()).await {
                let _ = stream.read(&mut [0; 8192]).await;
                requests += 1;
                let busy = "HTTP/1.1 429 Too Many Requests\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
                let _ = stream.write_all(busy.as_bytes()).await;
            }
            requests
        });
        let config = kube::Config::new(format!("http://{address}").parse().unwrap());
        let client = connect(config, &Guard::new(Gate::without_election(), Arc::default())).unwrap();
        let mut map = ConfigMap::default();
        map.metadata.name = Some("m".to_owned());
        let maps: Api<ConfigMap> = Api::namespaced(client, "default");
        maps.create(&PostParams::default(), &map).await.unwrap_err();
        assert_eq!(server.await.unwrap(), 1);
    }
}

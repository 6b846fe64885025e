//! The suite on a real Kubernetes: kube-apiserver, kubelets and containerd started by e2e/kube/cluster.sh, the images of
//! `make images`, the shipped chart, and a writer whose acknowledged writes are checked at the end.
//!
//! Invariants:
//! 1. Clusters are managed as users manage them: with kubectl, helm and manifests. Only failures of machines are caused
//!    directly.
//! 2. Cases run in the order of the list. Each leaves a settled cluster behind, or fails.

mod admission;
mod adoption;
mod api_clients;
mod apiserver;
mod backup;
mod backup_retention;
mod bitnami;
mod bursts;
mod certificates;
mod clients;
mod cluster;
mod continuous;
mod control_plane;
mod crds;
mod deletion;
mod engine_etcd;
mod etcd_chart;
mod failing_edits;
mod full;
mod gitops;
mod hung_disks;
mod inspection;
mod install;
mod invalid_specs;
mod kept_credentials;
pub mod kubernetes;
mod large_backup;
mod life_sites;
mod maintenance;
mod many_clusters;
mod monitoring;
mod names;
mod network_policies;
mod node_loss;
mod node_upgrade;
mod noisy_tenant;
mod only_the_bucket;
mod operator;
mod platforms;
mod plugin;
mod previous_release;
mod production;
mod quorum_loss;
mod rebuild;
mod relocation;
mod repair;
mod resting_clusters;
mod revocation;
mod rollout;
mod s3;
mod scale;
mod second_failure;
mod soak;
mod stateful_set;
mod tenants;
mod tutorial;
mod undelete;
mod upgrade;
mod zones;

use crate::harness::load::{Load, Target};
use crate::harness::report::{Report, summarize};
use anyhow::Context;
use clap::{Args, ValueEnum};
use cluster::Cluster;
use kubernetes::Kubernetes;
use repair::Repair;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

#[derive(Debug, Args)]
pub struct Options {
    /// Cases to run [default: all]
    #[arg(value_enum)]
    cases: Vec<Case>,
    /// Directory of kube-apiserver, kubectl and the others, built by e2e/tools/build.sh DIR all
    #[arg(long, env = "QUORATE_KUBE_BIN_DIR")]
    kube_bin_dir: PathBuf,
    /// Directory for the state of the Kubernetes cluster
    #[arg(long, env = "QUORATE_KUBE_STATE", default_value = "/tmp/quorate-kube")]
    state: PathBuf,
    /// Directory of the image archives
    #[arg(long, default_value = "target/images")]
    images: PathBuf,
    /// Repetitions of repairs and changes: deleted pods, containers and volumes, partitioned nodes, and changes of flags,
    /// versions, certificates and the number of members
    #[arg(long, default_value_t = 1)]
    times: usize,
    /// Kill the operator during each repetition
    #[arg(long)]
    kill_operator: bool,
    /// Duration of the accidents of the case soak, which also takes --seed
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Comma-separated cases to leave out
    #[arg(long, value_enum, value_delimiter = ',')]
    without: Vec<Case>,
    /// Use a Kubernetes cluster that is already running with the images, and keep it
    #[arg(long)]
    running: bool,
    /// Keep the Kubernetes cluster afterwards
    #[arg(long)]
    keep: bool,
    /// This process runs in the network of a node. Set by the suite itself
    #[arg(long, hide = true)]
    inside: bool,
    #[command(flatten, next_help_heading = "The case life")]
    lives: crate::life::Lives,
}

/// In the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Case {
    /// The previous release is upgraded, rolled back and upgraded again. `make e2e-upgrade` runs it
    PreviousRelease,
    /// The CRDs are established and structural, and kubectl explains their fields
    Crds,
    /// The output of kustomize for config/ is accepted
    Kustomize,
    /// The commands of docs/tutorial.md, from the installation on
    Tutorial,
    /// helm install into a restricted namespace
    Install,
    /// The quick start in a restricted namespace, and the output of kubectl get
    QuickStart,
    /// The members admit their clients, and refuse other pods
    NetworkPolicies,
    /// A pod is deleted
    PodDeleted,
    /// A member's process is killed
    ContainerKilled,
    /// A pod and its volume are deleted
    VolumeDeleted,
    /// All pods are deleted at once
    AllPodsDeleted,
    /// A flag is changed, one member at a time
    FlagChanged,
    /// Resource requests are changed in place
    Resources,
    /// A member is resized from outside, as by a VerticalPodAutoscaler. Needs Kubernetes 1.33
    Resized,
    /// An image that does not exist is rolled out, and rolled back
    BadImage,
    /// Three members become five, and three again
    Scale,
    /// Certificates are renewed while connections stay open
    Certificates,
    /// All credentials are revoked, with an open watch and a continuous backup
    Revocation,
    /// A load balancer's address reaches the certificates, and clients with users and prefixes share a cluster
    Clients,
    /// Two API servers share a cluster, and neither has access to the keys of the other
    Tenants,
    /// One of two API servers on a cluster writes ten times its limits
    NoisyTenant,
    /// The disruption budget and the network policy are disabled and enabled
    OptionalObjects,
    /// Every member is defragmented under load
    Defragment,
    /// A quota is exceeded under load
    NoSpace,
    /// A backup every minute while the operator is killed, and a restore. QUORATE_KUBE_BACKUP_MINUTES sets the duration
    Backups,
    /// Wrong credentials, a missing bucket, another encryption key, a flipped bit
    BackupFaults,
    /// Retention and deletion of backups, a killed pod, a full bucket, a key of another cluster
    BackupRetention,
    /// `kubectl quorate` through the API server
    Plugin,
    /// All volumes are deleted, and the cluster is restored from the store
    AllVolumesDeleted,
    /// Objects with our labels and another owner
    ForeignObjects,
    /// The operator is killed while members are added and removed
    OperatorKilled,
    /// The operator's process hangs
    OperatorFrozen,
    /// A second release of the operator, with another server image, sees the same clusters
    OtherRelease,
    /// Zero members, and three again with the same content
    Hibernate,
    /// Images, storage classes and sizes that do not exist
    BadSpecs,
    /// Ten edits that cannot work are undone, with one member and with three
    FailingEdits,
    /// A new cluster next to one without an image and one without a quorum
    UnhealthyNeighbors,
    /// Names of maximum length, similar names, and a Service name that is taken
    Names,
    /// Volumes are expanded
    VolumesGrow,
    /// A ResourceQuota refuses new pods during a rollout
    ResourceQuota,
    /// A namespace is deleted, and the same cluster created again
    NamespaceDeleted,
    /// Every deletionPolicy
    DeletionPolicies,
    /// The disk of each member hangs for good in turn, with both engines
    HungDisks,
    /// Bursts of large requests at members with a memory limit
    Bursts,
    /// Members of real etcd
    EngineEtcd,
    /// Members of real etcd are upgraded by a minor version
    VersionChanged,
    /// Members change from real etcd to our server, and to etcd's previous minor version
    EngineChanged,
    /// etcd in a StatefulSet is taken over, changed to our server and back, and given to another StatefulSet
    Adoption,
    /// etcd 3.5 with a root password, in a chart like Bitnami's, is taken over with the commands of docs/bitnami.md
    Bitnami,
    /// The etcd of a control plane is taken over and given back below its API servers
    ControlPlane,
    /// The controllers of Argo CD, Flux and cert-manager manage clusters. `make e2e-gitops` runs it
    Gitops,
    /// CAs are replaced. Runs in the background from the quick start on
    CaRotation,
    /// A member's node is partitioned, with its volume
    NodePartition,
    /// A node loses power and is deleted
    NodeDeleted,
    /// A node loses power and is tainted as out of service
    NodeOutOfService,
    /// Two nodes are drained one after the other
    Drain,
    /// With a spare node, every node is drained and restarted in turn. Runs only if it is named
    NodeUpgrade,
    /// Every acknowledged write of the writer exists
    Acknowledged,
    /// Two of three nodes are lost for good
    QuorumLost,
    /// Two of three nodes are partitioned: the recovery requires approval
    QuorumPartition,
    /// Two of three members find their volumes empty
    EmptyVolumes,
    /// A cluster at 95% of its quota, on the smallest volumes, loses two of three members
    FullRecovery,
    /// Such a cluster goes through every procedure. Runs only if it is named
    Full,
    /// Such a cluster of real etcd is recovered and rebuilt. Runs only if it is named
    FullEtcd,
    /// A backup of 200 MiB in a pod with 128 MiB of memory. QUORATE_KUBE_DATABASE_MIB sets the size
    LargeBackup,
    /// A kube-apiserver on an `EtcdCluster` that is restored from a backup
    ApiserverRestore,
    /// A kube-apiserver on an `EtcdCluster` that is rolled back with `kubectl quorate restore --in-place`
    ApiserverRollback,
    /// Two clusters with the same name use one bucket
    BackupNamesakes,
    /// The data is lost, and the newest backup is damaged
    DamagedBackup,
    /// A first container that never exits is injected: a resource change, a backup, a restore and a quorum recovery finish.
    /// Needs Kubernetes 1.34
    Sidecars,
    /// A namespace admits only its own range of users, as on OpenShift
    AssignedUsers,
    /// The expiry of copied client credentials is reported, and members are marked for cluster-autoscaler without a restart
    Platforms,
    /// The chart's monitors and rules get the labels that an installed Prometheus selects
    Monitoring,
    /// A continuous backup: a restore to a time, and the loss of all volumes under load
    Continuous,
    /// The production guide's manifests bring the data back three times, with a rollback and renamed credentials in between
    Rebuild,
    /// Those manifests are deleted and applied again under a writer, also with SnapshotThenDelete, and no write is lost
    LastWrites,
    /// A cluster with two tenants comes back from its bucket and its Secrets, with the commands of the runbook
    OnlyTheBucket,
    /// The recorder's node is powered off, and a successor continues the archive within two minutes
    RecorderNode,
    /// The production guide's manifests: a member is lost, twenty backups are taken, and everything is lost
    Production,
    /// The same while the namespaces of the cluster and the operator deny ingress and egress by default
    DefaultDeny,
    /// A cluster moves to another namespace through its archive, with its credentials
    Relocation,
    /// On six nodes, each of three zones fails in turn and returns. Runs only if it is named
    Zones,
    /// The random lives of the suite `life`
    Life,
    /// Three clusters serve checked clients during random accidents, and are restored. Runs only if it is named
    Soak,
    /// A cluster is deleted under load and applied again. Each choice that it prints gives all writes, or an empty cluster
    RetainedVolumes,
    /// A hosted API server and a client with a password keep their credentials while their cluster is deleted and comes back
    KeptCredentials,
    /// A namespace of this Kubernetes is deleted, its history compacted, and one command brings it back
    Undelete,
    /// The default image changes to a missing, a crashing and a good one under three clusters. Then one changes its storage class
    Upgrade,
    /// The operator's role was sufficient so far, and equals the documented one
    Rbac,
    /// A settled cluster causes no writes
    Idle,
    /// An operator that watches a single namespace
    SingleNamespace,
    /// The chart for one cluster, with its own operator, a root password and the addresses of Bitnami's chart
    EtcdChart,
    /// 200 hibernated clusters, created at once
    ManyHibernated,
    /// 30 running clusters, created at once
    ManyRunning,
    /// 1,000 pending, paused and hibernated clusters cost little, and delay no repair. Runs only if it is named
    ManyAtRest,
}

/// Namespace of the cluster that most cases use.
const MAIN: &str = "e2e-main";

/// State shared by all cases.
struct Suite {
    k8s: Kubernetes,
    /// The cluster that most cases use, and its writer.
    main: Option<(Cluster, Load)>,
    ca_rotation: Option<tokio::task::JoinHandle<anyhow::Result<String>>>,
    times: usize,
    kill_operator: bool,
    lives: crate::life::Lives,
    soak_duration: Duration,
}

impl Suite {
    /// Returns the main cluster and its writer. Creates them if necessary.
    async fn main(&mut self) -> anyhow::Result<(&Cluster, &Load)> {
        if self.main.is_none() {
            let cluster = Cluster::quick_start(&self.k8s, MAIN).await?;
            let access = cluster.access().await?;
            // An earlier run may have written to the same cluster.
            let prefix = format!("e2e/{}/", std::process::id());
            let load = Load::start(Target::Fixed(access), &prefix, Duration::from_millis(50))?;
            load.wait_for_write(Duration::from_secs(30))
                .await
                .context("the writer cannot start")?;
            self.main = Some((cluster, load));
        }
        let (cluster, load) = self.main.as_ref().context("there is no cluster")?;
        Ok((cluster, load))
    }

    /// Repeats a repair or change of the main cluster.
    async fn repeat_on_main(
        &mut self,
        mut repair: impl AsyncFnMut(&Cluster, &Load, usize) -> anyhow::Result<Repair>,
    ) -> anyhow::Result<String> {
        let (k8s, times, kill) = (self.k8s.clone(), self.times, self.kill_operator);
        let (cluster, load) = self.main().await?;
        repeat(&k8s, times, kill, async |n| repair(cluster, load, n).await).await
    }

    /// Runs a long case, if requested with an operator that is killed again and again.
    async fn with_kills(&self, case: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<String> {
        if !self.kill_operator {
            return case.await;
        }
        let kills = AtomicUsize::new(0);
        tokio::select! {
            result = case => Ok(format!("{}; the operator was killed {} times", result?, kills.load(Ordering::Relaxed))),
            error = operator::kill_repeatedly(&self.k8s, &kills) => Err(error),
        }
    }

    /// Deletes the namespaces that a failed case left behind, because later cases need the resources.
    async fn clean_up(&self) -> anyhow::Result<()> {
        for namespace in self.k8s.list(&["namespaces"]).await? {
            let name = namespace["metadata"]["name"].as_str().unwrap_or_default();
            if name.starts_with("e2e-") && ![MAIN, certificates::CA_ROTATION_NAMESPACE].contains(&name) {
                self.k8s.delete_namespace(name).await?;
            }
        }
        Ok(())
    }

    /// Stops the writer, checks its writes and deletes the main cluster.
    async fn check_acknowledged(&mut self) -> anyhow::Result<String> {
        self.main().await?;
        let (cluster, load) = self.main.take().context("there is no cluster")?;
        let summary = load.stop().await;
        let writes = summary.check(&cluster.access().await?).await?;
        let gap = summary.longest_gap.as_secs_f64();
        self.k8s.delete_namespace(&cluster.namespace).await?;
        Ok(format!(
            "{writes}; longest gap {gap:.1} s; {} calls retried, {} failed twice",
            summary.retried,
            summary.failed.len()
        ))
    }

    async fn run(&mut self, case: Case) -> anyhow::Result<String> {
        let k8s = &self.k8s.clone();
        match case {
            Case::PreviousRelease => previous_release::upgrade_and_roll_back(k8s).await,
            Case::Crds => crds::install(k8s).await,
            Case::Kustomize => install::kustomize(k8s).await,
            Case::Tutorial => tutorial::follow(k8s).await,
            Case::Install => install::chart(k8s).await,
            Case::Rbac => install::rbac(k8s).await,
            Case::EtcdChart => etcd_chart::install_and_use(k8s).await,
            Case::SingleNamespace => install::single_namespace(k8s).await,

            Case::PodDeleted => self.repeat_on_main(repair::pod_deleted).await,
            Case::ContainerKilled => self.repeat_on_main(repair::container_killed).await,
            Case::VolumeDeleted => self.repeat_on_main(repair::volume_deleted).await,
            Case::NodePartition => self.repeat_on_main(node_loss::partition).await,
            Case::FlagChanged => self.repeat_on_main(rollout::flag).await,
            Case::Scale => self.repeat_on_main(scale::up_and_down).await,
            Case::Certificates => self.repeat_on_main(certificates::renewal).await,

            Case::AllVolumesDeleted => backup::all_volumes_deleted(k8s).await,
            Case::ApiserverRestore => apiserver::restore(k8s, apiserver::RestoreCause::VolumesDeleted).await,
            Case::ApiserverRollback => apiserver::restore(k8s, apiserver::RestoreCause::Request).await,
            Case::BackupNamesakes => second_failure::namesakes(k8s).await,
            Case::DamagedBackup => second_failure::damaged_backup(k8s).await,
            Case::Sidecars => admission::sidecars(k8s).await,
            Case::AssignedUsers => admission::assigned_users(k8s).await,
            Case::Platforms => platforms::platforms(k8s).await,
            Case::Monitoring => monitoring::labels(k8s).await,
            Case::Continuous => continuous::restores(k8s).await,
            Case::Rebuild => rebuild::same_manifests(k8s).await,
            Case::LastWrites => rebuild::last_writes(k8s).await,
            Case::OnlyTheBucket => only_the_bucket::restore(k8s).await,
            Case::RecorderNode => rebuild::recorder_node(k8s).await,
            Case::Production => production::main_job(k8s).await,
            Case::DefaultDeny => production::default_deny(k8s).await,
            Case::Relocation => relocation::planned_move(k8s).await,
            Case::HungDisks => hung_disks::both_engines(k8s).await,
            Case::Bursts => bursts::at_all_members(k8s).await,
            Case::Zones => zones::outages(k8s).await,
            Case::Life => crate::life::run(k8s, &self.lives).await,
            Case::Soak => soak::run(k8s, self.lives.seed, self.soak_duration).await,
            Case::RetainedVolumes => rebuild::retained_volumes(k8s).await,
            Case::KeptCredentials => kept_credentials::clients_return(k8s).await,
            Case::Upgrade => {
                // A new default image reaches every cluster, and the case expects one of its own to be the first.
                if self.main.is_some() {
                    self.check_acknowledged().await?;
                }
                upgrade::default_images(k8s).await
            }
            Case::Undelete => undelete::namespace(k8s).await,
            Case::FailingEdits => failing_edits::fall_back(k8s).await,
            Case::BadSpecs => invalid_specs::bad_specs(k8s).await,
            Case::UnhealthyNeighbors => invalid_specs::unhealthy_neighbors(k8s).await,
            Case::VolumesGrow => invalid_specs::volumes_grow(k8s).await,
            Case::ResourceQuota => invalid_specs::resource_quota(k8s).await,
            Case::Revocation => revocation::revoke(k8s).await,
            Case::Names => names::names(k8s).await,
            Case::Tenants => tenants::two_api_servers(k8s).await,
            Case::NoisyTenant => noisy_tenant::limits(k8s).await,
            Case::Clients => clients::clients(k8s).await,
            Case::NamespaceDeleted => deletion::namespace_deleted(k8s).await,
            Case::DeletionPolicies => deletion::deletion_policies(k8s).await,
            Case::EngineEtcd => engine_etcd::repair_and_scale(k8s).await,
            Case::VersionChanged => {
                let upgrade = async |n| engine_etcd::upgrade(k8s, n).await;
                repeat(k8s, self.times, self.kill_operator, upgrade).await
            }
            Case::EngineChanged => engine_etcd::change(k8s).await,
            Case::Adoption => self.with_kills(adoption::there_and_back(k8s)).await,
            Case::Bitnami => self.with_kills(bitnami::take_over(k8s)).await,
            Case::ControlPlane => self.with_kills(control_plane::there_and_back(k8s)).await,
            Case::Gitops => gitops::gitops(k8s).await,
            Case::CaRotation => match self.ca_rotation.take() {
                Some(task) => task.await?,
                None => certificates::ca_rotation(k8s.clone()).await,
            },
            Case::LargeBackup => large_backup::large_backup(k8s).await,
            Case::NoSpace => maintenance::no_space(k8s).await,
            Case::QuorumLost => quorum_loss::lost(k8s).await,
            Case::QuorumPartition => quorum_loss::partition(k8s).await,
            Case::EmptyVolumes => quorum_loss::empty_volumes(k8s).await,
            Case::FullRecovery => full::quorum_recovery(k8s).await,
            Case::Full => full::every_procedure(k8s).await,
            Case::FullEtcd => full::with_etcd(k8s).await,
            Case::Idle => many_clusters::idle(k8s).await,
            Case::ManyHibernated => many_clusters::many(k8s, many_clusters::HIBERNATED).await,
            Case::ManyRunning => many_clusters::many(k8s, many_clusters::RUNNING).await,

            Case::ManyAtRest => resting_clusters::beside_a_repair(k8s).await,
            Case::Acknowledged => self.check_acknowledged().await,
            case => {
                let (cluster, load) = self.main().await?;
                run_on_main(case, cluster, load).await
            }
        }
    }
}

/// Runs a case that uses the main cluster.
async fn run_on_main(case: Case, cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    match case {
        Case::QuickStart => cluster.check_user_view().await,
        Case::NetworkPolicies => network_policies::members(cluster).await,
        Case::AllPodsDeleted => repair::all_pods_deleted(cluster, load).await,
        Case::Resources => rollout::resources(cluster, load).await,
        Case::Resized => rollout::resized_from_outside(cluster).await,
        Case::BadImage => rollout::bad_image(cluster, load).await,
        Case::NodeUpgrade => node_upgrade::drain_all(cluster, load).await,
        Case::Drain => rollout::drain(cluster, load).await,
        Case::Hibernate => scale::hibernate(cluster, load).await,
        Case::OptionalObjects => rollout::optional_objects(cluster).await,
        Case::Defragment => maintenance::defragment(cluster, load).await,
        Case::Backups => backup::every_minute(cluster, load).await,
        Case::BackupFaults => backup::faults(cluster).await,
        Case::BackupRetention => backup_retention::retention(cluster).await,
        Case::Plugin => plugin::commands(cluster, load).await,
        Case::ForeignObjects => deletion::foreign_objects(cluster).await,
        Case::OperatorKilled => operator::killed(cluster, load).await,
        Case::OperatorFrozen => operator::frozen(cluster).await,
        Case::OtherRelease => operator::other_release(cluster).await,
        Case::NodeDeleted => node_loss::lost(cluster, load, node_loss::Notice::NodeDeleted).await,
        Case::NodeOutOfService => node_loss::lost(cluster, load, node_loss::Notice::OutOfServiceTaint).await,
        other => anyhow::bail!("{other:?} does not use the main cluster"),
    }
}

/// Starts a Kubernetes cluster unless one is running, and runs the cases inside its network.
pub async fn suite(options: &Options) -> anyhow::Result<bool> {
    let k8s = Kubernetes::new(&options.kube_bin_dir, &options.state)?;
    if options.inside {
        return run_inside(k8s, options).await;
    }
    if options.running {
        return enter(&k8s, options).await;
    }

    let passed = match start(&k8s, options).await {
        Ok(()) => enter(&k8s, options).await,
        Err(error) => Err(error),
    };
    if !options.keep {
        k8s.script(&["down"], Duration::from_secs(120)).await?;
    }
    passed
}

/// Starts a Kubernetes cluster with the nodes that the cases need, and loads the images.
async fn start(k8s: &Kubernetes, options: &Options) -> anyhow::Result<()> {
    let start = Instant::now();
    k8s.script(&["down"], Duration::from_secs(120)).await?;
    let zones = match &options.cases {
        cases if cases.contains(&Case::Zones) => zones::LAYOUT,
        cases if cases.contains(&Case::NodeUpgrade) => "1 2 3 4",
        _ => "1 2 3",
    };
    let nodes = zones.split(' ').count().to_string();
    let with_zones = k8s.clone().with_environment(&[("ZONES", zones)]);
    with_zones.script(&["up", &nodes], Duration::from_secs(900)).await?;
    println!("    Kubernetes: {:.0} s", start.elapsed().as_secs_f64());

    for image in ["quorate.tar", "quorate-server.tar"] {
        let archive = options.images.join(image);
        let archive = archive.to_str().context("the path of the images is not UTF-8")?;
        k8s.script(&["load", archive], Duration::from_secs(120))
            .await
            .context("make images builds the archives")?;
    }
    Ok(())
}

/// Runs this binary again on a node.
async fn enter(k8s: &Kubernetes, options: &Options) -> anyhow::Result<bool> {
    // Addresses of Services and pods are reachable only from the nodes.
    let mut arguments = vec!["in".to_owned(), "1".to_owned()];
    arguments.push(std::env::current_exe()?.to_string_lossy().into_owned());
    arguments.extend(["kube", "--inside", "--times", &options.times.to_string()].map(str::to_owned));
    if options.kill_operator {
        arguments.push("--kill-operator".to_owned());
    }
    arguments.push(format!("--minutes={}", options.minutes));
    arguments.extend(options.lives.arguments());
    arguments.extend(options.selected_cases().map(case_name));
    k8s.run_inside(&arguments).await
}

/// The case's name on the command line.
fn case_name(case: Case) -> String {
    let value = case.to_possible_value();
    value.map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Options {
    fn selected_cases(&self) -> impl Iterator<Item = Case> {
        // In a new Kubernetes cluster all later cases need the CRDs and the operator.
        let new = !self.running && !self.inside;
        let is_required = move |case: &Case| {
            new && matches!(case, Case::Crds | Case::Install) && self.cases.iter().any(|selected| selected > case)
        };
        let cases = Case::value_variants().iter().copied();
        cases.filter(move |case| {
            let is_default = self.cases.is_empty()
                && !matches!(
                    case,
                    Case::Full
                        | Case::FullEtcd
                        | Case::Gitops
                        | Case::PreviousRelease
                        | Case::NodeUpgrade
                        | Case::Zones
                        | Case::Soak
                        | Case::ManyAtRest
                );
            (is_default || self.cases.contains(case) || is_required(case)) && !self.without.contains(case)
        })
    }
}

/// Repeats a repair or change, if requested with the operator killed at a different moment each time.
async fn repeat(
    k8s: &Kubernetes,
    times: usize,
    kill_operator: bool,
    mut repair: impl AsyncFnMut(usize) -> anyhow::Result<Repair>,
) -> anyhow::Result<String> {
    let (mut durations, mut gaps) = (Vec::new(), Vec::new());
    let mut description = String::new();
    for n in 1..=times {
        let kill = async {
            if kill_operator {
                tokio::time::sleep(Duration::from_secs(1 + 3 * n as u64 % 11)).await;
                operator::delete_pod(k8s).await?;
            }
            anyhow::Ok(())
        };
        let (result, killed) = tokio::join!(repair(n), kill);
        let result = result.with_context(|| format!("repetition {n} of {times}"))?;
        killed?;
        durations.push(result.duration);
        gaps.push(result.longest_gap);
        description = result.description;
    }
    let killed = if kill_operator {
        "; the operator was killed each time"
    } else {
        ""
    };
    Ok(format!(
        "{description}: {}; longest gap between writes: {}{killed}",
        summarize(&durations),
        summarize(&gaps)
    ))
}

async fn run_inside(k8s: Kubernetes, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("kube");
    let mut suite = Suite {
        k8s,
        main: None,
        ca_rotation: None,
        times: options.times,
        kill_operator: options.kill_operator,
        lives: options.lives.clone(),
        soak_duration: Duration::from_secs(options.minutes.saturating_mul(60)),
    };
    let cases: Vec<Case> = options.selected_cases().collect();
    let mut rows = Vec::new();
    for case in &cases {
        let name = case_name(*case);
        let start = Instant::now();
        let result = suite.run(*case).await;
        if result.is_err() {
            suite.k8s.save_diagnostics(&name).await;
            suite.clean_up().await?;
        }
        let passed = report.check(&name, result);
        rows.push((name, start.elapsed(), passed));
        // It takes minutes, most of which it waits.
        if *case == Case::QuickStart && cases.contains(&Case::CaRotation) {
            let k8s = suite.k8s.clone();
            suite.ca_rotation = Some(tokio::spawn(certificates::ca_rotation(k8s)));
        }
    }
    println!("    {:<20} {:>7}", "case", "time");
    for (name, elapsed, passed) in &rows {
        let result = if *passed { "ok" } else { "FAIL" };
        println!("    {name:<20} {:>5.1} s  {result}", elapsed.as_secs_f64());
    }
    Ok(report.finish())
}

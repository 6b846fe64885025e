//! Clusters that GitOps tools manage: the real controllers of Argo CD, Flux and cert-manager run beside the operator.
//!
//! Both tools take the same manifests from a git repository. They must not fight with the operator, must report its state correctly, and must
//! not lose data when they delete a cluster.

use super::cluster::{Cluster, Pod, find_condition};
use super::kubernetes::Kubernetes;
use super::s3::{BUCKET, S3Server, create_secrets};
use crate::harness::process::{BackgroundProcess, run};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);
const ARGO: &str = "e2e-argo";
const FLUX: &str = "e2e-flux";

/// A cluster with certificates from cert-manager. Its last backup is taken when a tool deletes it, which needs the issuer.
const MANIFESTS: &str = "apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: self-signed, annotations: {argocd.argoproj.io/sync-wave: '-1'}}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: authority, annotations: {argocd.argoproj.io/sync-wave: '-1'}}
spec: {isCA: true, commonName: etcd, secretName: authority, issuerRef: {name: self-signed}}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: etcd, annotations: {argocd.argoproj.io/sync-wave: '-1'}}
spec: {ca: {secretName: authority}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 3
  deletionPolicy: SnapshotThenDelete
  resources: {requests: {cpu: 20m, memory: 64Mi}}
  options: {heartbeatInterval: HEARTBEAT}
  tls:
    client: {certManager: {issuerRef: {name: etcd}}}
    peer: {certManager: {issuerRef: {name: etcd}}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {name: daily}
spec:
  clusterRef: {name: db}
  schedule: '0 4 * * *'
  destination: DESTINATION
";

/// What a directory has after its cluster was removed.
const EMPTY: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: empty}\n";

const APPLICATION: &str = "apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: db, finalizers: [resources-finalizer.argocd.argoproj.io]}
spec:
  project: default
  source: {repoURL: 'REPOSITORY', path: argo, targetRevision: main}
  destination: {server: 'https://kubernetes.default.svc', namespace: e2e-argo}
  syncPolicy: {automated: {prune: true, selfHeal: true}}
";

const KUSTOMIZATION: &str = "apiVersion: source.toolkit.fluxcd.io/v1
kind: GitRepository
metadata: {name: db}
spec: {interval: 15s, url: 'REPOSITORY', ref: {branch: main}}
---
apiVersion: kustomize.toolkit.fluxcd.io/v1
kind: Kustomization
metadata: {name: db}
spec: {interval: 30s, path: ./flux, targetNamespace: e2e-flux, prune: true, wait: true, timeout: 5m, sourceRef: {kind: GitRepository, name: db}}
";

/// A git repository and its server.
struct Repository {
    _server: BackgroundProcess,
    directory: tempfile::TempDir,
    url: String,
}

impl Repository {
    async fn start(k8s: &Kubernetes) -> anyhow::Result<Repository> {
        let directory = tempfile::tempdir()?;
        let mut command = Command::new(k8s.program("git-server")?);
        command.arg(directory.path().join("served"));
        let server = BackgroundProcess::start(command, &directory.path().join("log"))?;
        let url = until(TIMEOUT, "the git server listens", || async {
            let log = server.log();
            let line = log.lines().find(|line| line.starts_with("http://"));
            Ok(line.with_context(|| log.clone())?.to_owned())
        })
        .await?;
        let repository = Repository {
            _server: server,
            url: format!("{url}/db.git"),
            directory,
        };
        std::fs::create_dir_all(repository.directory.path().join("work"))?;
        repository.git(&["init", "--quiet", "--initial-branch=main"]).await?;
        Ok(repository)
    }

    async fn git(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new("git");
        command
            .current_dir(self.directory.path().join("work"))
            .args(["-c", "user.name=e2e", "-c", "user.email=e2e@example.org"])
            .args(arguments);
        run(command, Duration::from_secs(30)).await?.success().map(drop)
    }

    /// Pushes a directory with these manifests only.
    async fn push(&self, directory: &str, manifests: &str) -> anyhow::Result<()> {
        let path = self.directory.path().join("work").join(directory);
        std::fs::create_dir_all(&path)?;
        std::fs::write(path.join("db.yaml"), manifests)?;
        self.git(&["add", "--all"]).await?;
        self.git(&["commit", "--quiet", "--message", directory]).await?;
        self.git(&["push", "--quiet", &self.url, "main"]).await
    }
}

/// The controllers' processes. They are killed when this value is dropped.
struct Controllers {
    processes: Vec<(&'static str, BackgroundProcess)>,
    directory: tempfile::TempDir,
}

impl Controllers {
    async fn start(k8s: &Kubernetes) -> anyhow::Result<Controllers> {
        let mut controllers = Controllers {
            processes: Vec::new(),
            directory: tempfile::tempdir()?,
        };
        let definitions = k8s.program("gitops.yaml")?;
        let definitions = definitions.to_str().context("the path of the programs is not UTF-8")?;
        k8s.kubectl(&["apply", "--server-side", "-f", definitions]).await?;
        k8s.create_restricted_namespace("argocd").await?;
        let settings = argo_settings(&k8s.file("docs/kubernetes.md"))?;
        until(TIMEOUT, "the definitions are established", || {
            k8s.apply("argocd", &settings)
        })
        .await?;
        let storage = controllers.directory.path().to_string_lossy().into_owned();

        controllers.run(k8s, "cert-manager", "cert-manager", &["--leader-elect=false"])?;
        controllers.run(
            k8s,
            "source-controller",
            "source-controller",
            &[
                "--storage-path",
                &storage,
                "--storage-addr=127.0.0.1:9790",
                "--storage-adv-addr=127.0.0.1:9790",
                "--metrics-addr=:0",
                "--health-addr=:0",
            ],
        )?;
        let addresses = ["--metrics-addr=:0", "--health-addr=:0"];
        controllers.run(k8s, "kustomize-controller", "kustomize-controller", &addresses)?;
        let redis = ["--port", "6399", "--bind", "127.0.0.1", "--save", "", "--dir", &storage];
        controllers.run_command(Command::new("redis-server"), "redis-server", &redis)?;
        let repository = ["--redis", "127.0.0.1:6399", "--address=127.0.0.1", "--disable-tls"];
        controllers.run(k8s, "argocd", "argocd-repo-server", &repository)?;
        let application = [
            "--redis",
            "127.0.0.1:6399",
            "--repo-server=127.0.0.1:8081",
            "--repo-server-plaintext",
            "--namespace=argocd",
        ];
        controllers.run(k8s, "argocd", "argocd-application-controller", &application)?;
        Ok(controllers)
    }

    fn run(&mut self, k8s: &Kubernetes, program: &str, name: &'static str, arguments: &[&str]) -> anyhow::Result<()> {
        let home = self.directory.path().join("home");
        for directory in ["tls", "ssh", "gpg"] {
            std::fs::create_dir_all(home.join(directory))?;
        }
        let mut command = Command::new(k8s.program(program)?);
        command
            .env("KUBECONFIG", k8s.kubeconfig())
            .env("HOME", &home)
            .env("RUNTIME_NAMESPACE", FLUX)
            .env("ARGOCD_BINARY_NAME", name)
            .env("ARGOCD_FAKE_IN_CLUSTER", "true")
            .env("ARGOCD_GPG_ENABLED", "false")
            .env("ARGOCD_RECONCILIATION_TIMEOUT", "20s")
            .env("ARGOCD_RECONCILIATION_JITTER", "0s")
            .env("ARGOCD_TLS_DATA_PATH", home.join("tls"))
            .env("ARGOCD_SSH_DATA_PATH", home.join("ssh"));
        self.run_command(command, name, arguments)
    }

    fn run_command(&mut self, mut command: Command, name: &'static str, arguments: &[&str]) -> anyhow::Result<()> {
        command.args(arguments);
        let log = self.directory.path().join(format!("{name}.log"));
        let process = BackgroundProcess::start(command, &log)?;
        self.processes.push((name, process));
        Ok(())
    }

    fn logs(&self) -> String {
        let logs = self.processes.iter();
        logs.map(|(name, process)| format!("--- {name}\n{}\n", process.log_tail(4)))
            .collect()
    }
}

/// Settings of Argo CD: the documented health check, and label-based tracking, the default before version 3.
fn argo_settings(documentation: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(documentation)?;
    let check = text
        .split("```yaml\n")
        .find(|block| block.starts_with("resource.customizations.health"))
        .and_then(|block| block.split("```").next())
        .context("docs/kubernetes.md has no health check for Argo CD")?;
    let for_backups = check.replace("quorate.dev_EtcdCluster", "quorate.dev_EtcdBackup");
    let data: BTreeMap<String, String> = serde_yaml::from_str(&format!("{check}{for_backups}"))?;
    let mut data = serde_json::to_value(data)?;
    data["application.resourceTrackingMethod"] = "label".into();
    let labels = serde_json::json!({"app.kubernetes.io/part-of": "argocd"});
    let settings = [
        serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "argocd-cm", "labels": labels}, "data": data}),
        serde_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "argocd-secret", "labels": labels},
            "stringData": {"server.secretkey": "a-secret-of-the-suite"}}),
        serde_json::json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"}, "spec": {
            "sourceRepos": ["*"], "destinations": [{"namespace": "*", "server": "*"}],
            "clusterResourceWhitelist": [{"group": "*", "kind": "*"}]}}),
    ];
    Ok(settings.map(|object| object.to_string()).join("\n---\n"))
}

/// What must not change while nobody changes the manifests.
#[derive(Debug, PartialEq)]
struct ClusterState {
    pods: Vec<Pod>,
    generation: Value,
    /// Generations and revisions of the Certificates.
    certificates: Vec<(Value, Value, Value)>,
}

async fn state_of(cluster: &Cluster) -> anyhow::Result<ClusterState> {
    let certificates = cluster
        .k8s
        .list(&["-n", &cluster.namespace, "certificates.cert-manager.io"])
        .await?;
    Ok(ClusterState {
        pods: cluster.pods().await?,
        generation: cluster.object().await?["metadata"]["generation"].clone(),
        certificates: certificates
            .iter()
            .map(|object| {
                let metadata = &object["metadata"];
                let revision = &object["status"]["revision"];
                (
                    metadata["name"].clone(),
                    metadata["generation"].clone(),
                    revision.clone(),
                )
            })
            .collect(),
    })
}

/// Fails unless Argo CD reports the application as synchronised and healthy. Returns how often it has synchronised.
async fn check_argo(k8s: &Kubernetes) -> anyhow::Result<usize> {
    let status = &k8s.get(&["-n", "argocd", "application", "db"]).await?["status"];
    let (sync, health) = (&status["sync"]["status"], &status["health"]["status"]);
    ensure!(sync == "Synced" && health == "Healthy", "Argo CD: {status}");
    Ok(status["history"].as_array().map_or(0, Vec::len))
}

/// Fails unless Flux has applied the last commit and found everything ready.
async fn check_flux(k8s: &Kubernetes) -> anyhow::Result<()> {
    let object = k8s.get(&["-n", FLUX, "kustomization", "db"]).await?;
    let source = k8s.get(&["-n", FLUX, "gitrepository", "db"]).await?;
    let newest = &source["status"]["artifact"]["revision"];
    let applied = &object["status"]["lastAppliedRevision"];
    let ready = Cluster::condition(&object, "Ready");
    ensure!(
        applied == newest && ready.as_deref() == Some("True"),
        "Flux: {} {}",
        object["status"],
        source["status"]
    );
    Ok(())
}

/// Since when an object is ready.
fn ready_since(object: &Value) -> Option<&str> {
    find_condition(object, "Ready")?["lastTransitionTime"].as_str()
}

/// Waits until both clusters have this heartbeat interval and both tools report success.
async fn wait_for_rollout(k8s: &Kubernetes, clusters: &[Cluster; 2], heartbeat: &str) -> anyhow::Result<Duration> {
    let start = Instant::now();
    until(TIMEOUT, "Argo CD and Flux report success", || async {
        for cluster in clusters {
            let object = cluster.object().await?;
            ensure!(
                object["spec"]["options"]["heartbeatInterval"] == heartbeat,
                "not applied yet"
            );
            let pods = cluster.pods().await?;
            let flag = format!("--heartbeat-interval={}", heartbeat.trim_end_matches("ms"));
            let current = pods.iter().filter(|pod| pod.ready && pod.arguments.contains(&flag));
            ensure!(current.count() == 3, "{}: {pods:?}", cluster.namespace);
        }
        check_argo(k8s).await?;
        check_flux(k8s).await
    })
    .await?;
    Ok(start.elapsed())
}

async fn wait_deleted(cluster: &Cluster, s3: &S3Server) -> anyhow::Result<()> {
    let (k8s, namespace) = (&cluster.k8s, &cluster.namespace);
    until(TIMEOUT, "the cluster is deleted", || async {
        let left = k8s.list(&["-n", namespace, "etcd,pods,pvc"]).await?;
        ensure!(left.is_empty(), "{} objects are left: {}", left.len(), left[0]);
        Ok(())
    })
    .await?;
    let prefix = format!("{namespace}/");
    let backups = s3
        .keys(&prefix)
        .into_iter()
        .filter(|key| key.ends_with(".manifest.json"));
    ensure!(backups.count() == 1, "the last backup is missing: {:?}", s3.keys(""));
    Ok(())
}

/// QUORATE_KUBE_GITOPS_MINUTES sets how long nothing may change.
pub async fn gitops(k8s: &Kubernetes) -> anyhow::Result<String> {
    let minutes = std::env::var("QUORATE_KUBE_GITOPS_MINUTES").map_or(Ok(2), |text| text.parse())?;
    let s3 = S3Server::start(k8s).await?;
    let clusters = [ARGO, FLUX].map(|namespace| Cluster::new(k8s, namespace, "db"));
    for cluster in &clusters {
        k8s.create_restricted_namespace(&cluster.namespace).await?;
        create_secrets(k8s, &cluster.namespace).await?;
    }
    let controllers = Controllers::start(k8s).await?;
    let repository = Repository::start(k8s).await?;
    let manifests = |namespace: &str, heartbeat: &str| {
        let destination = s3.destination(BUCKET, "s3", &format!(", prefix: {namespace}"));
        MANIFESTS
            .replace("DESTINATION", &destination)
            .replace("HEARTBEAT", heartbeat)
    };
    let push = async |heartbeat: &str| {
        repository.push("argo", &manifests(ARGO, heartbeat)).await?;
        repository.push("flux", &manifests(FLUX, heartbeat)).await
    };
    push("100ms").await?;
    k8s.apply("argocd", &APPLICATION.replace("REPOSITORY", &repository.url))
        .await?;
    k8s.apply(FLUX, &KUSTOMIZATION.replace("REPOSITORY", &repository.url))
        .await?;
    let created = wait_for_rollout(k8s, &clusters, "100ms")
        .await
        .with_context(|| controllers.logs())?;
    let (applied, cluster) = (
        k8s.get(&["-n", FLUX, "kustomization", "db"]).await?,
        clusters[1].object().await?,
    );
    ensure!(
        ready_since(&applied) >= ready_since(&cluster),
        "Flux reported success before the cluster was ready: {}",
        applied["status"]
    );

    let observe = async || {
        let states = (state_of(&clusters[0]).await?, state_of(&clusters[1]).await?);
        anyhow::Ok((states, check_argo(k8s).await?))
    };
    let before = observe().await?;
    let end = Instant::now() + Duration::from_secs(minutes * 60);
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let now = observe().await?;
        ensure!(now == before, "changed without a reason:\n{before:?}\n{now:?}");
        // It reports none while it compares the cluster with the repository.
        until(TIMEOUT, "Flux reports success", || check_flux(k8s)).await?;
    }

    push("150ms").await?;
    let rolled_out = wait_for_rollout(k8s, &clusters, "150ms")
        .await
        .with_context(|| controllers.logs())?;
    k8s.kubectl(&["-n", "argocd", "delete", "application", "db", "--wait=false"])
        .await?;
    repository.push("flux", EMPTY).await?;
    for cluster in &clusters {
        wait_deleted(cluster, &s3).await.with_context(|| controllers.logs())?;
    }
    for namespace in [ARGO, FLUX, "argocd"] {
        k8s.delete_namespace(namespace).await?;
    }
    Ok(format!(
        "created in {:.0} s, unchanged for {minutes} min, a setting rolled out in {:.0} s, deleted after a last backup",
        created.as_secs_f64(),
        rolled_out.as_secs_f64()
    ))
}

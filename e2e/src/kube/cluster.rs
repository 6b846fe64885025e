//! An `EtcdCluster`: its status, its pods, and access for clients.

use super::kubernetes::Kubernetes;
use crate::harness::access::Access;
use crate::harness::lock;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[derive(Debug, Clone)]
pub struct Cluster {
    pub k8s: Kubernetes,
    pub namespace: String,
    pub name: String,
    /// From apply to Available, if this suite created the cluster.
    pub time_to_available: Option<Duration>,
}

/// A member's pod.
#[derive(Debug, Clone, PartialEq)]
pub struct Pod {
    /// Also the name of the member.
    pub name: String,
    pub uid: String,
    pub ip: String,
    pub node: String,
    /// All containers are ready, and the pod is not being deleted.
    pub ready: bool,
    pub restarts: i64,
    /// Of the first container.
    pub image: String,
    /// Of the first container.
    pub arguments: Vec<String>,
}

/// Options of a range request that counts the keys with a prefix.
pub fn count_prefix() -> etcd_client::GetOptions {
    etcd_client::GetOptions::new().with_prefix().with_count_only()
}

/// A condition of an object.
pub fn find_condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl Cluster {
    /// Refers to a cluster, which need not exist yet.
    pub fn new(k8s: &Kubernetes, namespace: &str, name: &str) -> Cluster {
        Cluster {
            k8s: k8s.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            time_to_available: None,
        }
    }

    /// Creates the cluster of the quick start.
    pub async fn quick_start(k8s: &Kubernetes, namespace: &str) -> anyhow::Result<Cluster> {
        let manifest = std::fs::read_to_string(k8s.file("config/samples/quick-start.yaml"))?;
        Cluster::create(k8s, namespace, "db", &manifest, 3).await
    }

    /// Applies a manifest in a new restricted namespace, and waits until its cluster is Available and settled.
    pub async fn create(
        k8s: &Kubernetes,
        namespace: &str,
        name: &str,
        manifest: &str,
        members: usize,
    ) -> anyhow::Result<Cluster> {
        k8s.create_restricted_namespace(namespace).await?;
        let mut cluster = Cluster::new(k8s, namespace, name);
        let start = Instant::now();
        k8s.apply(namespace, manifest).await?;
        cluster.wait_available(Duration::from_secs(180)).await?;
        cluster.time_to_available = Some(start.elapsed());
        cluster.wait_settled(members, Duration::from_secs(120)).await?;
        cluster.wait_routed().await?;
        Ok(cluster)
    }

    /// kube-proxy refuses connections to the client Service until it has seen a ready pod.
    async fn wait_routed(&self) -> anyhow::Result<()> {
        let service = self.k8s.get(&["-n", &self.namespace, "service", &self.name]).await?;
        let address = text(&service["spec"]["clusterIP"]);
        let connect = || async {
            let stream = tokio::net::TcpStream::connect((address.as_str(), 2379));
            tokio::time::timeout(Duration::from_secs(2), stream).await??;
            Ok(())
        };
        until(
            Duration::from_secs(60),
            "the client Service accepts connections",
            connect,
        )
        .await
    }

    pub async fn wait_available(&self, timeout: Duration) -> anyhow::Result<()> {
        let timeout_flag = format!("--timeout={}s", timeout.as_secs());
        let name = format!("etcd/{}", self.name);
        let wait = [
            "-n",
            &self.namespace,
            "wait",
            "--for=condition=Available",
            &name,
            &timeout_flag,
        ];
        let output = self
            .k8s
            .run_tool("kubectl", &wait, timeout + Duration::from_secs(10))
            .await?;
        output.success().map(drop)
    }

    pub async fn object(&self) -> anyhow::Result<Value> {
        self.k8s.get(&["-n", &self.namespace, "etcd", &self.name]).await
    }

    /// Applies a JSON merge patch.
    pub async fn patch(&self, patch: &str) -> anyhow::Result<()> {
        let arguments = [
            "-n",
            &self.namespace,
            "patch",
            "etcd",
            &self.name,
            "--type=merge",
            "-p",
            patch,
        ];
        self.k8s.kubectl(&arguments).await.map(drop)
    }

    /// Pauses the cluster, so that the operator does not create these pods again, and deletes them.
    pub async fn pause_and_stop(&self, pods: &[Pod]) -> anyhow::Result<()> {
        self.patch(r#"{"spec":{"paused":true}}"#).await?;
        let is_paused = || async {
            match self.object().await?["status"]["phase"].as_str() {
                Some("Paused") => Ok(()),
                phase => bail!("{phase:?}"),
            }
        };
        until(Duration::from_secs(60), "the cluster is paused", is_paused).await?;

        let mut delete = vec!["-n", &self.namespace, "delete", "pods", "--timeout=120s"];
        delete.extend(pods.iter().map(|pod| pod.name.as_str()));
        let output = self.k8s.run_tool("kubectl", &delete, Duration::from_secs(130)).await?;
        output.success().map(drop)
    }

    pub async fn resume(&self) -> anyhow::Result<()> {
        self.patch(r#"{"spec":{"paused":false}}"#).await
    }

    /// Changes the data directories of members while they are stopped.
    pub async fn change_data(&self, pods: &[Pod], change: impl Fn(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.pause_and_stop(pods).await?;
        for pod in pods {
            change(&self.volume_path(&pod.name).await?.join("data"))?;
        }
        self.resume().await
    }

    /// The directory of this machine that is the volume of a member.
    pub async fn volume_path(&self, member: &str) -> anyhow::Result<PathBuf> {
        let claim = self.k8s.get(&["-n", &self.namespace, "pvc", member]).await?;
        let volume = claim["spec"]["volumeName"].as_str().context("the PVC has no volume")?;
        let volume = self.k8s.get(&["pv", volume]).await?;
        let path = volume["spec"]["hostPath"]["path"].as_str();
        Ok(path.context("the volume is not a local directory")?.into())
    }

    /// The status of a condition: True, False or Unknown.
    pub fn condition(object: &Value, kind: &str) -> Option<String> {
        find_condition(object, kind).map(|found| text(&found["status"]))
    }

    /// The members' pods, sorted by name.
    pub async fn pods(&self) -> anyhow::Result<Vec<Pod>> {
        let selector = format!("quorate.dev/cluster={},quorate.dev/role=member", self.name);
        let list = self.k8s.list(&["-n", &self.namespace, "pods", "-l", &selector]).await?;
        let mut pods: Vec<Pod> = list
            .iter()
            .map(|pod| {
                let statuses = pod["status"]["containerStatuses"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                let arguments = pod["spec"]["containers"][0]["args"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                Pod {
                    name: text(&pod["metadata"]["name"]),
                    uid: text(&pod["metadata"]["uid"]),
                    ip: text(&pod["status"]["podIP"]),
                    node: text(&pod["spec"]["nodeName"]),
                    ready: pod["metadata"]["deletionTimestamp"].is_null()
                        && !statuses.is_empty()
                        && statuses.iter().all(|status| status["ready"] == true),
                    restarts: statuses
                        .iter()
                        .filter_map(|status| status["restartCount"].as_i64())
                        .sum(),
                    image: text(&pod["spec"]["containers"][0]["image"]),
                    arguments: arguments.iter().map(text).collect(),
                }
            })
            .collect();
        pods.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(pods)
    }

    /// Waits until all members are ready and the operator has observed and reached the spec. Returns the pods.
    pub async fn wait_settled(&self, members: usize, timeout: Duration) -> anyhow::Result<Vec<Pod>> {
        let description = format!("{} settles with {members} members", self.name);
        until(timeout, &description, || async {
            let object = self.object().await?;
            let status = &object["status"];
            let next = text(&status["plan"]["nextAction"]);
            if status["observedGeneration"] != object["metadata"]["generation"] {
                bail!("the status is of an older generation; next: {next}");
            }
            if next != "Settled" {
                bail!("next: {next}; blocked by: {}", status["plan"]["blockedBy"]);
            }
            let pods = self.pods().await?;
            let listed = status["members"].as_array().map_or(0, Vec::len);
            if pods.len() != members || !pods.iter().all(|pod| pod.ready) || listed != members {
                bail!("{listed} members in status, pods: {pods:?}");
            }
            Ok(pods)
        })
        .await
    }

    /// Access through the clients' Service and Secret.
    pub async fn access(&self) -> anyhow::Result<Access> {
        self.access_as(&format!("{}-client", self.name)).await
    }

    /// Access with the Secret of an entry of `spec.clients`.
    pub async fn access_as(&self, secret: &str) -> anyhow::Result<Access> {
        self.access_at(None, secret).await
    }

    /// Access to each member by its pod's address.
    pub async fn member_access(&self) -> anyhow::Result<Access> {
        let addresses = self.pods().await?.into_iter().map(|pod| pod.ip).collect();
        self.access_at(Some(addresses), &format!("{}-client", self.name)).await
    }

    async fn access_at(&self, addresses: Option<Vec<String>>, secret: &str) -> anyhow::Result<Access> {
        let (cluster, service, secret) = (
            format!("etcdclusters.quorate.dev/{}", self.name),
            format!("services/{}", self.name),
            format!("secrets/{secret}"),
        );
        let names = ["-n", &self.namespace, &cluster, &service, &secret, "--ignore-not-found"];
        let objects = self.k8s.list(&names).await?;
        let of_kind = |kind: &str| {
            let object = objects.iter().find(|object| object["kind"] == kind);
            object.with_context(|| format!("{} has no {kind}", self.name))
        };
        let addresses = match addresses {
            Some(addresses) => addresses,
            None => vec![text(&of_kind("Service")?["spec"]["clusterIP"])],
        };
        let with_port = |address: &String| Ok(SocketAddr::new(address.parse()?, 2379));
        let addresses = addresses
            .iter()
            .map(with_port)
            .collect::<anyhow::Result<Vec<_>>>()
            .context("a pod or the Service has no address")?;
        if of_kind("EtcdCluster")?["spec"]["tls"]["insecure"] == true {
            let urls = addresses.iter().map(|address| format!("http://{address}"));
            return Ok(Access::plain(urls.collect()));
        }
        let endpoints = addresses.iter().map(|address| format!("https://{address}")).collect();
        let secret = of_kind("Secret")?;
        let file = |key: &str| -> anyhow::Result<String> {
            let data = secret["data"][key].as_str();
            let data = data.with_context(|| format!("the clients' Secret has no {key}"))?;
            Ok(String::from_utf8(STANDARD.decode(data)?)?)
        };
        let server = format!("{}.{}.svc", self.name, self.namespace);
        Ok(Access::with_tls(
            endpoints,
            &file("ca.crt")?,
            &file("tls.crt")?,
            &file("tls.key")?,
            &server,
        ))
    }

    /// Access with the clients' Secret as a pod mounts it: updated at an interval, until the handle is aborted.
    pub async fn mounted_access(
        &self,
        interval: Duration,
    ) -> anyhow::Result<(Arc<Mutex<Access>>, tokio::task::AbortHandle)> {
        let shared = Arc::new(Mutex::new(self.access().await?));
        let (cluster, updated) = (self.clone(), Arc::clone(&shared));
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                // Without the API server the mounted files stay as they are.
                if let Ok(access) = cluster.access().await {
                    *lock(&updated) = access;
                }
            }
        });
        Ok((shared, task.abort_handle()))
    }

    /// Checks the output of kubectl get, the status, the scale subresource and the pod security.
    pub async fn check_user_view(&self) -> anyhow::Result<String> {
        let table = self
            .k8s
            .kubectl(&["-n", &self.namespace, "get", "etcd", &self.name])
            .await?;
        for column in [
            "REPLICAS", "READY", "VERSION", "LEADER", "DB%", "REVISION", "STATUS", "BACKUPS", "AGE", "PROBLEM",
        ] {
            ensure!(table.contains(column), "kubectl get does not show {column}: {table}");
        }
        let object = self.object().await?;
        for kind in ["Available", "QuorumHealthy"] {
            if Cluster::condition(&object, kind).as_deref() != Some("True") {
                bail!("{kind} is not True: {}", object["status"]["conditions"]);
            }
        }
        if Cluster::condition(&object, "Degraded").as_deref() == Some("True") {
            bail!("Degraded is True: {}", object["status"]["conditions"]);
        }
        for member in object["status"]["members"].as_array().context("no members in status")? {
            for field in [
                "name",
                "id",
                "role",
                "health",
                "node",
                "volume",
                "version",
                "observedAt",
            ] {
                if member[field].as_str().is_none_or(str::is_empty) {
                    bail!("status.members[].{field} is empty: {member}");
                }
            }
        }
        let scale = format!(
            "/apis/quorate.dev/v1alpha1/namespaces/{}/etcdclusters/{}/scale",
            self.namespace, self.name
        );
        let scale: Value = serde_json::from_str(&self.k8s.kubectl(&["get", "--raw", &scale]).await?)?;
        if scale["spec"]["replicas"] != 3 || scale["status"]["replicas"] != 3 || scale["status"]["selector"].is_null() {
            bail!("the scale subresource is {scale}");
        }
        // A dry run of the label warns of all pods that violate it.
        let label = [
            "label",
            "--dry-run=server",
            "--overwrite",
            "namespace",
            &self.namespace,
            "pod-security.kubernetes.io/enforce=restricted",
        ];
        let output = self.k8s.run_tool("kubectl", &label, Duration::from_secs(30)).await?;
        if output.stderr.contains("violate") {
            bail!("{}", output.stderr);
        }
        let line = table.lines().nth(1).unwrap_or_default().to_owned();
        let time = self.time_to_available.map_or("existed before".to_owned(), |time| {
            format!("Available {:.1} s after apply", time.as_secs_f64())
        });
        Ok(format!("{time}; {line}"))
    }
}

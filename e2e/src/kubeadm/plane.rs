//! The control plane on the machines: its administrator's shell, and what shows that it is healthy.

use super::machines::{ALL, Machines};
use super::page::Page;
use crate::harness::process::run;
use crate::harness::wait::until;
use crate::kube::kubernetes::Kubernetes;
use anyhow::{Context, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

pub const TIMEOUT: Duration = Duration::from_secs(300);

/// An image of etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    pub repository: String,
    pub tag: String,
}

impl Image {
    pub fn parse(name: &str) -> anyhow::Result<Image> {
        let parts = name.trim().split_once("/etcd:");
        let (repository, tag) = parts.with_context(|| format!("{name:?} is not an image of etcd"))?;
        Ok(Image {
            repository: repository.to_owned(),
            tag: tag.to_owned(),
        })
    }

    async fn in_archive(archive: &Path) -> anyhow::Result<Image> {
        let mut tar = Command::new("tar");
        tar.arg("-xOf").arg(archive).arg("manifest.json");
        let manifest: Value = serde_json::from_str(&run(tar, TIMEOUT).await?.success()?)?;
        Image::parse(manifest[0]["RepoTags"][0].as_str().unwrap_or_default())
    }

    /// The minor version, with the dot that follows it.
    pub fn minor_version(&self) -> String {
        self.tag.split_inclusive('.').take(2).collect()
    }
}

impl Display for Image {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/etcd:{}", self.repository, self.tag)
    }
}

pub struct Plane {
    pub machines: Machines,
    /// Runs the kubectl of kubeadm's release, through the load balancer.
    pub api: Kubernetes,
    pub guide: Page,
    pub ours: Image,
    /// etcd 3.6, with its version as the tag.
    pub upstream: Image,
}

impl Plane {
    pub async fn new(machines: Machines, images: &Path) -> anyhow::Result<Plane> {
        let k8s = &machines.k8s;
        let version = k8s.run_tool("etcd-3.6", &["--version"], TIMEOUT).await?.success()?;
        let version = version.split_whitespace().nth(2).context("etcd has no version")?;
        let kubectl = k8s.program("stacked/kubectl")?;
        Ok(Plane {
            api: Kubernetes::new(kubectl.parent().context("no directory")?, &machines.state)?,
            guide: Page::read(&k8s.file("docs/drop-in.md"))?,
            ours: Image::in_archive(&images.join("etcd.tar")).await?,
            upstream: Image::parse(&format!("localhost/etcd:{version}-0"))?,
            machines,
        })
    }

    /// Runs a script after the guide's variables, in which `image` replaces the example.
    pub async fn shell_with(&self, image: &Image, node: usize, script: &str) -> anyhow::Result<String> {
        let [variables] = self.guide.blocks("kubeadm")?;
        let Image { repository, tag } = image;
        let script = format!("{variables}REPOSITORY={repository} TAG={tag}\n{script}");
        self.machines.shell(node, &script).await
    }

    pub async fn shell(&self, node: usize, script: &str) -> anyhow::Result<String> {
        self.shell_with(&self.ours, node, script).await
    }

    /// Runs etcdctl on the first node.
    pub async fn etcdctl(&self, arguments: &str) -> anyhow::Result<Value> {
        let output = self.shell(1, &format!("quorate etcdctl -w json {arguments}")).await?;
        Ok(serde_json::from_str(&output)?)
    }

    /// The status of every member.
    pub async fn statuses(&self) -> anyhow::Result<Vec<Value>> {
        let list = self.etcdctl("endpoint status --cluster").await?;
        let entries = list.as_array().context("the status is not a list")?.iter();
        Ok(entries.map(|entry| entry["Status"].clone()).collect())
    }

    pub async fn revision(&self) -> anyhow::Result<u64> {
        let response = self.etcdctl("get /").await?;
        response["header"]["revision"].as_u64().context("no revision")
    }

    pub async fn cluster_id(&self) -> anyhow::Result<u64> {
        let response = self.etcdctl("member list").await?;
        response["header"]["cluster_id"].as_u64().context("no cluster ID")
    }

    pub async fn wait<T>(&self, what: &str, probe: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        until(TIMEOUT, what, || probe()).await
    }

    /// Waits until three voters run an image and have equal data, and their API servers are ready.
    pub async fn wait_healthy(&self, image: &Image) -> anyhow::Result<String> {
        let healthy = async || {
            for n in ALL {
                let server = format!("--server=https://{}:6443", self.machines.address(n));
                self.api.kubectl(&[&server, "get", "--raw=/readyz"]).await?;
            }
            let pods = self
                .api
                .list(&["-n", "kube-system", "pods", "-l", "component=etcd"])
                .await?;
            let images = Vec::from_iter(pods.iter().map(|pod| &pod["spec"]["containers"][0]["image"]));
            ensure!(images == [&image.to_string(); 3], "the images are {images:?}");
            let (statuses, minor) = (self.statuses().await?, image.minor_version());
            let has_version = |value: &Value| value.as_str().is_some_and(|version| version.starts_with(&minor));
            let is_settled = |status: &Value| {
                has_version(&status["version"])
                    && has_version(&status["storageVersion"])
                    && status["isLearner"] != true
                    && status["downgradeInfo"]["enabled"] != true
                    && status["errors"].is_null()
            };
            ensure!(statuses.len() == 3 && statuses.iter().all(is_settled), "{statuses:?}");
            self.check_equal_hashes().await?;
            let version = statuses[0]["version"].as_str().unwrap_or_default();
            Ok(format!("3 members of version {version} have equal hashes"))
        };
        self.wait(&format!("all members run {image}"), healthy).await
    }

    async fn check_equal_hashes(&self) -> anyhow::Result<()> {
        let hashkv = format!("endpoint hashkv --cluster --rev {}", self.revision().await?);
        let list = self.etcdctl(&hashkv).await?;
        let entries = list.as_array().into_iter().flatten();
        let hashes: Vec<u64> = entries.filter_map(|entry| entry["HashKV"]["hash"].as_u64()).collect();
        ensure!(hashes.len() == 3 && BTreeSet::from_iter(&hashes).len() == 1, "{list}");
        Ok(())
    }

    /// Checks that the controllers, the scheduler and the kubelets work: a new Deployment becomes available.
    pub async fn check_deployment(&self) -> anyhow::Result<()> {
        let name = format!("pause-{}", rand::random::<u16>());
        let script = format!(
            "kubectl create deployment {name} --image=localhost/pause:1 --replicas=3
             kubectl rollout status deployment/{name} --timeout=300s
             kubectl delete deployment/{name}"
        );
        self.shell(1, &script).await.map(drop)
    }
}

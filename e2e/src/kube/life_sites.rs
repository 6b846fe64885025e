//! The random lives of the suite `life`, with a namespace for each site.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use crate::harness::access::Access;
use crate::harness::process::{CommandOutput, other_pids};
use crate::harness::s3::S3Server;
use crate::harness::wait::until;
use crate::life::{Platform, Site};
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::time::Duration;

impl Platform for Kubernetes {
    type Site = Cluster;
    const TIMEOUT: Duration = Duration::from_secs(420);

    async fn site(&self, name: &str) -> anyhow::Result<Cluster> {
        let namespace = format!("e2e-life-{name}");
        self.create_restricted_namespace(&namespace).await?;
        Ok(Cluster::new(self, &namespace, "db"))
    }

    async fn store(&self) -> anyhow::Result<S3Server> {
        S3Server::start(self).await
    }
}

/// The process of a member. Its name has random parts, so no other process has this argument.
pub(super) fn process(member: &str) -> anyhow::Result<Pid> {
    let argument = format!("--name={member}");
    let has_argument = |pid: &i32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == argument.as_bytes())
    };
    other_pids()
        .find(has_argument)
        .map(Pid::from_raw)
        .with_context(|| format!("{member} is not running"))
}

impl Site for Cluster {
    async fn apply(&mut self, objects: &[Value]) -> anyhow::Result<()> {
        let documents: String = objects.iter().map(|object| format!("---\n{object}\n")).collect();
        self.k8s.apply(&self.namespace, &documents).await.map(drop)
    }

    async fn quorate(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        Plugin::new(self)?.run(arguments).await
    }

    async fn objects(&self) -> anyhow::Result<(Value, Vec<Value>)> {
        let all = self
            .k8s
            .list(&[
                "-n",
                &self.namespace,
                "etcdclusters.quorate.dev,etcdbackups.quorate.dev",
            ])
            .await?;
        let (mut clusters, backups): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|object| object["kind"] == "EtcdCluster");
        Ok((clusters.pop().context("there is no cluster")?["status"].take(), backups))
    }

    async fn access(&self) -> anyhow::Result<Access> {
        self.member_access().await
    }

    async fn freeze(&self, member: &str) -> anyhow::Result<()> {
        Ok(kill(process(member)?, Signal::SIGSTOP)?)
    }

    async fn lose(&self, wiped: &[String], surviving: &[String]) -> anyhow::Result<()> {
        // No member may pass on its data while the volumes are deleted one by one.
        let stopped = wiped
            .iter()
            .map(|member| process(member))
            .collect::<anyhow::Result<Vec<_>>>()?;
        stopped.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;
        let names: Vec<&str> = wiped.iter().map(String::as_str).collect();
        let delete = ["-n", &self.namespace, "delete", "--wait=false", "--ignore-not-found"];
        self.k8s.kubectl(&[&delete[..], &["pvc"], &names].concat()).await?;
        self.k8s
            .kubectl(&[&delete[..], &["pod", "--force", "--grace-period=0"], &names].concat())
            .await?;
        // The kubelet may already have ended some of them.
        for pid in wiped.iter().chain(surviving).filter_map(|member| process(member).ok()) {
            kill(pid, Signal::SIGKILL).ok();
        }
        Ok(())
    }

    async fn restart_operator(&mut self) -> anyhow::Result<()> {
        let arguments = [
            "-n",
            super::install::NAMESPACE,
            "delete",
            "pod",
            "--all",
            "--wait=false",
        ];
        self.k8s.kubectl(&arguments).await.map(drop)
    }

    async fn destroy(self) -> anyhow::Result<()> {
        self.k8s.delete_namespace(&self.namespace).await?;
        let is_gone = || async {
            anyhow::ensure!(
                self.k8s.list(&["-n", &self.namespace, "pods"]).await?.is_empty(),
                "pods are left"
            );
            Ok(())
        };
        until(Kubernetes::TIMEOUT, "the pods are gone", is_gone).await
    }
}

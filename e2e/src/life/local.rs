//! Sites under `quorate local up`.

use super::{Platform, Site};
use crate::harness::access::Access;
use crate::harness::local::LocalCluster;
use crate::harness::process::{CommandOutput, Programs};
use crate::harness::s3::S3Server;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::net::Ipv4Addr;
use std::time::Duration;

pub struct Machine<'a>(pub &'a Programs);

pub struct Directory {
    cluster: LocalCluster,
    is_started: bool,
}

impl Platform for Machine<'_> {
    type Site = Directory;
    const TIMEOUT: Duration = Duration::from_secs(120);

    async fn site(&self, _: &str) -> anyhow::Result<Directory> {
        Ok(Directory {
            cluster: LocalCluster::prepare(self.0, "")?,
            is_started: false,
        })
    }

    async fn store(&self) -> anyhow::Result<S3Server> {
        S3Server::on(self.0.upstream("versitygw")?, Ipv4Addr::LOCALHOST.into()).await
    }
}

impl Site for Directory {
    async fn apply(&mut self, objects: &[Value]) -> anyhow::Result<()> {
        let documents: Vec<String> = objects.iter().map(Value::to_string).collect();
        self.cluster.write_manifest(&documents.join("\n---\n"))?;
        if !std::mem::replace(&mut self.is_started, true) {
            self.cluster.start_operator()?;
        }
        Ok(())
    }

    async fn quorate(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        let directory = self.cluster.root();
        let directory = directory.to_str().context("the directory is not UTF-8")?;
        self.cluster
            .quorate_within(&[arguments, &["--dir", directory]].concat(), Machine::TIMEOUT)
            .await
    }

    async fn objects(&self) -> anyhow::Result<(Value, Vec<Value>)> {
        let mut all: Value = serde_json::from_str(&self.quorate(&["status", "-o", "json"]).await?.stdout)?;
        let backups = all[0]["backups"].as_array().cloned().unwrap_or_default();
        Ok((all.get_mut(0).context("there is no cluster")?["status"].take(), backups))
    }

    async fn access(&self) -> anyhow::Result<Access> {
        self.cluster.access()
    }

    async fn freeze(&self, member: &str) -> anyhow::Result<()> {
        ensure!(self.cluster.signal(member, Signal::SIGSTOP), "{member} is not running");
        Ok(())
    }

    async fn lose(&self, wiped: &[String], surviving: &[String]) -> anyhow::Result<()> {
        // The operator must not restart a member before its data is gone.
        self.cluster.signal_operator(Signal::SIGSTOP);
        for member in wiped.iter().chain(surviving) {
            self.cluster.signal(member, Signal::SIGKILL);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        let remove = |member: &String| std::fs::remove_dir_all(self.cluster.member_directory(member).join("data"));
        let removed = wiped.iter().try_for_each(remove);
        self.cluster.signal_operator(Signal::SIGCONT);
        Ok(removed?)
    }

    async fn restart_operator(&mut self) -> anyhow::Result<()> {
        self.cluster.kill_operator().await?;
        self.cluster.start_operator()
    }

    async fn destroy(self) -> anyhow::Result<()> {
        Ok(())
    }
}

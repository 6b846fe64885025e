//! A running etcd, and an operator that is about to adopt it.

use super::TIMEOUT;
use crate::harness::local::{LocalCluster, Status};
use crate::harness::process::Programs;
use crate::harness::servers::{Servers, Tls};
use anyhow::Context;
use std::path::PathBuf;

pub const PLAIN: &str = "tls: {insecure: true}";

pub struct Adoption {
    pub old: Servers,
    pub local: LocalCluster,
}

impl Adoption {
    /// Starts neither the old members nor the operator.
    pub fn prepare(programs: &Programs, program: &str, members: usize, tls: Option<Tls>) -> anyhow::Result<Adoption> {
        let etcd = programs.upstream(program)?;
        let mut local = LocalCluster::prepare(programs, "replicas: 1")?;
        let directory = etcd.parent().context("no directory")?.to_owned();
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([directory].into_iter().chain(std::env::split_paths(&path)))?;
        local.environment = vec![("PATH", PathBuf::from(path))];
        let old = Servers::with_tls(&local.scratch("old"), &vec![etcd; members], &[], tls)?;
        Ok(Adoption { old, local })
    }

    /// Writes a spec with as many new members as there are old ones. `adopt` are fields of `bootstrap.adopt`.
    pub fn write(&self, spec: &str, adopt: &str) -> anyhow::Result<()> {
        let (replicas, endpoint) = (self.old.members.len(), &self.old.members[0].client_url);
        self.local.write_spec(&format!(
            "replicas: {replicas}\nupdateStrategy: {{minReadySeconds: 1}}\n{spec}\n\
             bootstrap: {{adopt: {{endpoints: ['{endpoint}'], {adopt}}}}}"
        ))
    }

    /// Starts the old members and the operator.
    pub async fn start(&mut self, spec: &str, adopt: &str) -> anyhow::Result<()> {
        self.old.start_all().await?;
        self.write(spec, adopt)?;
        self.local.start_operator()
    }

    /// Waits until the plan is blocked with this text.
    pub async fn blocked_by(&self, text: &str) -> anyhow::Result<()> {
        let is_blocked = |status: &Status| {
            let why = status.plan.as_ref().and_then(|plan| plan.blocked_by.as_ref());
            why.is_some_and(|why| why.contains(text))
        };
        self.local.wait_until(text, TIMEOUT, is_blocked).await.map(drop)
    }

    /// Waits until only the new members are left, and all run our server.
    pub async fn finished(&self) -> anyhow::Result<()> {
        let is_finished = |status: &Status| {
            let are_ours = status.members.iter().all(|member| member.engine == "quorate");
            status.migration.is_none() && status.phase == "Running" && status.is("Ready") && are_ours
        };
        self.local.wait_until("the adoption", TIMEOUT, is_finished).await?;
        self.local.wait_settled(self.old.members.len(), TIMEOUT).await.map(drop)
    }
}

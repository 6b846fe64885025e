//! A cluster of an older etcd whose members get other binaries, as docs/drop-in.md describes.

use crate::harness::process::{self, Programs};
use crate::harness::servers::Servers;
use crate::harness::wait::retry;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(60);
/// More than `--snapshot-count`.
const KEYS: usize = 120;

/// What a member does after its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Serves,
    /// It logs this text, and keeps running without a change to its data.
    Waits(&'static str),
    /// It logs this text and exits.
    Exits(&'static str),
}

pub struct Switch<'a> {
    pub servers: Servers,
    /// The binary with which the cluster has started.
    pub old: PathBuf,
    programs: &'a Programs,
    directory: TempDir,
}

impl<'a> Switch<'a> {
    pub async fn start(programs: &'a Programs, version: &str, size: usize) -> anyhow::Result<Switch<'a>> {
        let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
        let old = programs.upstream(&format!("etcd-{version}"))?;
        let flags = ["--snapshot-count=100", "--strict-reconfig-check=false"];
        let mut servers = Servers::new(directory.path(), &vec![old.clone(); size], &flags)?;
        for member in &mut servers.members {
            // Later versions reject the flag, but ignore the variable.
            member.wrapper = vec!["env".into(), "ETCD_ENABLE_V2=true".into()];
        }
        servers.start_all().await?;
        let switch = Switch {
            servers,
            old,
            programs,
            directory,
        };
        switch.wait_for_cluster_version(version).await?;
        Ok(switch)
    }

    /// Sets a variable for the next start of each member.
    pub fn set_variable(&mut self, assignment: &str) {
        for member in &mut self.servers.members {
            member.wrapper.push(assignment.into());
        }
    }

    /// Writes enough keys for a snapshot.
    pub async fn fill(&self) -> anyhow::Result<()> {
        for n in 0..KEYS {
            let put = async || self.servers.access().put(&format!("key/{n}"), "").await;
            self.retry(put).await?;
        }
        Ok(())
    }

    /// Stops the members, and then starts them with a binary.
    pub async fn change(&mut self, members: &[usize], program: &Path, outcome: Outcome) -> anyhow::Result<()> {
        let mut before = Vec::new();
        for &n in members {
            self.servers.stop(n, Signal::SIGTERM).await?;
            before.push((self.log(n).len(), std::fs::read(self.database(n))?));
        }
        for &n in members {
            self.servers.set_program(n, program);
            self.servers.start(n)?;
        }
        for (&n, (logged, database)) in members.iter().zip(before) {
            self.expect(n, outcome, logged).await?;
            let is_intact = outcome == Outcome::Serves || std::fs::read(self.database(n))? == database;
            ensure!(is_intact, "the database of m{n} has changed");
        }
        Ok(())
    }

    /// Changes one member at a time.
    pub async fn roll(&mut self, program: &Path) -> anyhow::Result<()> {
        for n in 0..self.servers.members.len() {
            self.change(&[n], program, Outcome::Serves).await?;
        }
        Ok(())
    }

    /// Removes a member, and adds a new one at its URLs. The first member must serve.
    pub async fn replace(&mut self, n: usize, program: &Path, outcome: Outcome) -> anyhow::Result<()> {
        self.servers.stop(n, Signal::SIGTERM).await?;
        let urls = [self.servers.members[n].peer_url.clone()];
        let readd = async || {
            let mut client = self.servers.access().client().await?;
            let list = client.member_list().await?;
            for member in list.members().iter().filter(|member| member.peer_urls() == urls) {
                client.member_remove(member.id()).await?;
            }
            Ok(client.member_add(urls.clone(), None).await?)
        };
        self.retry(readd).await?;
        // The new member takes its ID from the list of either peer.
        for other in (0..self.servers.members.len()).filter(|other| *other != n) {
            self.expect(other, Outcome::Serves, 0).await?;
        }

        let logged = self.log(n).len();
        // A member that has only waited has no directory.
        std::fs::create_dir_all(&self.servers.members[n].data)?;
        self.servers.set_program(n, program);
        self.servers.start_empty(n)?;
        self.expect(n, outcome, logged).await
    }

    /// Downgrades by one minor version, and changes all members to that version of etcd.
    pub async fn downgrade(&mut self, target: &str) -> anyhow::Result<()> {
        let etcdctl = self.programs.upstream("etcdctl")?;
        self.retry(async || self.run(&etcdctl, &["downgrade", "enable", target]).await)
            .await?;
        let expected = format!(r#""storageVersion":"{target}.0""#);
        let has_converted = async || {
            let statuses = self
                .run(&etcdctl, &["endpoint", "status", "--cluster", "-w", "json"])
                .await?;
            let converted = statuses.matches(&expected);
            ensure!(converted.count() == self.servers.members.len(), "{statuses}");
            Ok(())
        };
        self.retry(has_converted).await?;
        self.roll(&self.programs.upstream(&format!("etcd-{target}"))?).await
    }

    /// Stops all members, and replaces their data by a snapshot that our etcdutl restores.
    pub async fn restore(&mut self) -> anyhow::Result<()> {
        let file = self.directory.path().join("snapshot.db").display().to_string();
        self.run(&self.programs.upstream("etcdctl")?, &["snapshot", "save", &file])
            .await?;
        self.servers.stop_all().await?;
        for member in &self.servers.members {
            std::fs::remove_dir_all(&member.data)?;
            let mut command = Command::new(&self.programs.server);
            command
                .args(["etcdutl", "snapshot", "restore", &file, "--name", &member.name])
                .args(["--initial-cluster", &self.servers.initial_cluster()])
                .args(["--initial-advertise-peer-urls", &member.peer_url, "--data-dir"])
                .arg(&member.data);
            process::run(command, TIMEOUT).await?.success()?;
        }
        Ok(())
    }

    /// Checks that every member has the keys of [`Switch::fill`], and optionally the v2 key `service/config`.
    pub async fn check_whole(&self, has_v2_key: bool) -> anyhow::Result<()> {
        for (n, member) in self.servers.members.iter().enumerate() {
            let mut access = self.servers.access();
            access.endpoints = vec![member.client_url.clone()];
            let keys = self.retry(async || access.contents("key/", 0).await).await?;
            ensure!(keys.len() == KEYS, "m{n} has {} keys", keys.len());
            if has_v2_key {
                let response = self.servers.members[n]
                    .http("GET", "/v2/keys/service/config", "")
                    .await?;
                ensure!(response.contains("kept"), "m{n} lacks the v2 key: {response}");
            }
        }
        Ok(())
    }

    pub async fn wait_for_cluster_version(&self, version: &str) -> anyhow::Result<()> {
        for n in 0..self.servers.members.len() {
            let has_version = async || {
                let response = self.servers.members[n].http("GET", "/version", "").await?;
                ensure!(
                    response.contains(&format!(r#""etcdcluster":"{version}."#)),
                    "{response}"
                );
                Ok(())
            };
            self.retry(has_version).await?;
        }
        Ok(())
    }

    /// Sends a request of the v2 API to the first member.
    pub async fn v2(&self, method: &str, key: &str, form: &str) -> anyhow::Result<String> {
        self.servers.members[0]
            .http(method, &format!("/v2/keys/{key}"), form)
            .await
    }

    /// `logged` is the length of the member's log before its start.
    async fn expect(&mut self, n: usize, outcome: Outcome, logged: usize) -> anyhow::Result<()> {
        let (access, url) = (self.servers.access(), &self.servers.members[n].client_url);
        let has_happened = async || {
            match outcome {
                Outcome::Serves => {
                    let mut client = access
                        .client_for(std::slice::from_ref(url), Duration::from_secs(2))
                        .await?;
                    client
                        .put("probe", "", None)
                        .await
                        .with_context(|| format!("m{n} does not serve"))?;
                }
                Outcome::Waits(text) | Outcome::Exits(text) => {
                    ensure!(self.log(n)[logged..].contains(text), "m{n} has not logged {text:?}");
                }
            }
            Ok(())
        };
        self.retry(has_happened).await?;
        if let Outcome::Exits(_) = outcome {
            self.servers.wait_for_exit(n, TIMEOUT).await?;
        }
        Ok(())
    }

    async fn retry<T>(&self, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let result = retry(TIMEOUT, || attempt()).await;
        result.with_context(|| self.servers.log_tail())
    }

    async fn run(&self, etcdctl: &Path, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(etcdctl);
        command
            .args(["--endpoints", &self.servers.members[0].client_url])
            .args(arguments);
        process::run(command, TIMEOUT).await?.success()
    }

    fn database(&self, n: usize) -> PathBuf {
        self.servers.members[n].data.join("member/snap/db")
    }

    /// The log of all its starts, also while the member is stopped.
    fn log(&self, n: usize) -> String {
        std::fs::read_to_string(self.servers.members[n].data.with_extension("log")).unwrap_or_default()
    }
}

//! A cluster under `quorate local up`, as a user runs it.
//!
//! Invariant: when the value is dropped, the operator and all members of its directory are killed.

use crate::harness::access::Access;
use crate::harness::load::{Load, Target};
use crate::harness::process::{
    BackgroundProcess, CommandOutput, Programs, other_pids, run, signal_user_of, tail, uses_directory,
};
use crate::harness::wait::retry;
use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use serde::Deserialize;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use test_support::LocalDirectory;
use tokio::process::Command;

#[derive(Debug)]
pub struct LocalCluster {
    programs: Programs,
    directory: LocalDirectory,
    operator: Option<BackgroundProcess>,
    /// Further documents of the manifest, each starting with `---`.
    pub extra_documents: String,
    /// Environment variables of the operator.
    pub environment: Vec<(&'static str, PathBuf)>,
}

/// The parts of status.yaml that suites check.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    pub phase: String,
    pub ready_replicas: u32,
    pub replicas: u32,
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// Name of the leader.
    pub leader: Option<String>,
    pub members: Vec<StatusMember>,
    pub recovery: Option<StatusRecovery>,
    pub migration: Option<StatusMigration>,
    pub plan: Option<StatusPlan>,
    pub conditions: Vec<StatusCondition>,
    pub revision: Option<i64>,
    pub quota_percent: u32,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusCondition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
    pub message: String,
}

impl Status {
    /// Whether a condition is True.
    pub fn is(&self, condition: &str) -> bool {
        self.conditions
            .iter()
            .any(|c| c.kind == condition && c.status == "True")
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusMember {
    pub name: String,
    /// In hexadecimal.
    pub id: Option<String>,
    /// Voter, Learner or None.
    pub role: String,
    /// Healthy, Unhealthy or Unknown.
    pub health: String,
    pub version: String,
    pub engine: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusRecovery {
    /// To be acknowledged.
    pub hash: String,
    pub plan: String,
    pub loss_bound: String,
    /// Whether the recovery has started.
    pub acting: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusPlan {
    pub next_action: String,
    pub blocked_by: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusMigration {
    pub stage: String,
    pub checks: Vec<StatusCheck>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusCheck {
    pub passed: bool,
    pub unchecked: bool,
    pub message: String,
}

/// Reads status.yaml, if it exists.
pub fn read_status(path: &Path) -> Option<Status> {
    let text = std::fs::read_to_string(path).ok()?;
    serde_yaml::from_str(&text).ok()
}

/// The manifest of a cluster with this spec, in YAML.
pub fn manifest(spec: &str) -> String {
    let spec: Vec<String> = spec.lines().map(|line| format!("  {line}")).collect();
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata:\n  name: db\nspec:\n{}\n",
        spec.join("\n")
    )
}

/// A single backup into the directory `backups`, for [`LocalCluster::extra_documents`].
pub fn backup_document(name: &str) -> String {
    format!(
        "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata:\n  name: {name}\nspec:\n  clusterRef:\n    \
         name: db\n  destination:\n    directory:\n      path: backups\n"
    )
}

impl LocalCluster {
    /// Writes the manifest, but does not start the operator.
    pub fn prepare(programs: &Programs, spec: &str) -> anyhow::Result<LocalCluster> {
        if !programs.quorate.is_file() {
            bail!(
                "{} is missing: run make release, or name its directory with --bin-dir",
                programs.quorate.display()
            );
        }
        let local = LocalCluster {
            programs: programs.clone(),
            directory: LocalDirectory::new(tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?),
            operator: None,
            extra_documents: String::new(),
            environment: Vec::new(),
        };
        local.write_spec(spec)?;
        Ok(local)
    }

    /// Writes the manifest and starts the operator.
    pub fn start(programs: &Programs, spec: &str) -> anyhow::Result<LocalCluster> {
        let mut local = LocalCluster::prepare(programs, spec)?;
        local.start_operator()?;
        Ok(local)
    }

    /// Starts a cluster and waits until all `n` members serve.
    pub async fn create(programs: &Programs, spec: &str, n: usize) -> anyhow::Result<LocalCluster> {
        let local = LocalCluster::start(programs, spec)?;
        local.wait_settled(n, Duration::from_secs(300)).await?;
        Ok(local)
    }

    /// Replaces the spec in the manifest.
    pub fn write_spec(&self, spec: &str) -> anyhow::Result<()> {
        Ok(self.write_manifest(&(manifest(spec) + &self.extra_documents))?)
    }

    /// A path for other files of a suite.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    /// For a load that follows changes of the members.
    pub fn target(&self) -> Target {
        Target::ClientEnv(self.client_env())
    }

    /// Access to the current members.
    pub fn access(&self) -> anyhow::Result<Access> {
        Access::from_client_env(&self.client_env())
    }

    pub fn start_operator(&mut self) -> anyhow::Result<()> {
        let mut command = self.up_command(&self.programs.quorate);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        self.operator = Some(BackgroundProcess::start(command.into(), &self.log_path())?);
        Ok(())
    }

    /// Kills the operator with SIGKILL. The members keep running.
    pub async fn kill_operator(&mut self) -> anyhow::Result<()> {
        match self.operator.take() {
            Some(mut operator) => operator.stop(Signal::SIGKILL, Duration::from_secs(5)).await,
            None => Ok(()),
        }
    }

    pub fn signal_operator(&self, signal: Signal) {
        self.operator.iter().for_each(|operator| operator.signal(signal));
    }

    /// Stops the operator and all members, as Ctrl-C does.
    pub async fn interrupt(&mut self) -> anyhow::Result<()> {
        match self.operator.take() {
            Some(mut operator) => operator.stop(Signal::SIGINT, Duration::from_secs(30)).await,
            None => Ok(()),
        }
    }

    /// The operator's output, and its events.
    pub fn log(&self) -> String {
        let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        let events = std::fs::read_to_string(self.cluster().join("events.log")).unwrap_or_default();
        log + &events
    }

    /// The last log lines of the operator and the members, for a failed check.
    pub fn log_tail(&self) -> String {
        let mut text = tail(&self.log(), 8);
        for name in self.member_names() {
            let log = std::fs::read(self.member_directory(&name).join("log")).unwrap_or_default();
            text += &format!("\n{name}: {}", tail(&String::from_utf8_lossy(&log), 2));
        }
        text
    }

    /// The published status, if there is one.
    pub fn status(&self) -> Option<Status> {
        read_status(&self.status_path())
    }

    /// A load with the request timeout of etcdctl.
    pub fn start_load(&self, prefix: &str, interval: Duration) -> anyhow::Result<Load> {
        Load::with_timeout(self.target(), prefix, interval, Duration::from_secs(5))
    }

    /// Retries `probe` until it succeeds. Its last error has the end of the operator's log.
    pub async fn retry<T>(&self, timeout: Duration, probe: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let result = retry(timeout, || probe()).await;
        result.map_err(|error| anyhow::anyhow!("{error:#}\n{}", self.log_tail()))
    }

    /// Waits until the status meets a condition. Returns how long that took.
    pub async fn wait_until(
        &self,
        description: &str,
        timeout: Duration,
        condition: impl Fn(&Status) -> bool,
    ) -> anyhow::Result<Duration> {
        let start = Instant::now();
        let holds = async || match self.status() {
            Some(status) if condition(&status) => Ok(start.elapsed()),
            status => bail!("{description}; status: {status:?}"),
        };
        self.retry(timeout, holds).await
    }

    /// Waits until all `n` members are healthy voters, listed in client.env, and agree on a leader.
    pub async fn wait_settled(&self, n: usize, timeout: Duration) -> anyhow::Result<Duration> {
        let start = Instant::now();
        self.wait_until(&format!("{n} healthy members"), timeout, |status| {
            status.phase == "Running" && status.ready_replicas as usize == n && status.members.len() == n
        })
        .await?;
        // client.env is written shortly after the status.
        while self.access()?.endpoints.len() != n {
            if start.elapsed() > timeout {
                bail!("client.env does not have {n} endpoints");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.access()?
            .wait_for_leader(n, timeout)
            .await
            .with_context(|| self.log_tail())?;
        Ok(start.elapsed())
    }

    /// Waits for a line in the operator's output or events that contains `text`.
    pub async fn wait_for_log(&self, text: &str, timeout: Duration) -> anyhow::Result<String> {
        let find = async || match self.log().lines().find(|line| line.contains(text)) {
            Some(line) => Ok(line.trim().to_owned()),
            None => bail!("{text:?} was not logged"),
        };
        self.retry(timeout, find).await
    }

    pub async fn quorate(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        self.quorate_within(arguments, Duration::from_secs(60)).await
    }

    pub async fn quorate_within(&self, arguments: &[&str], timeout: Duration) -> anyhow::Result<CommandOutput> {
        let mut command = Command::new(&self.programs.quorate);
        command.args(arguments);
        run(command, timeout).await
    }

    /// Signals a member. Returns whether it was running.
    pub fn signal(&self, member: &str, signal: Signal) -> bool {
        self.pid(member)
            .is_some_and(|pid| signal_user_of(self.path(), pid, signal))
    }

    /// Whether a process of the operator or a member is running.
    pub fn has_processes(&self) -> bool {
        other_pids().any(|pid| uses_directory(pid, self.path()))
    }

    /// Deletes a member's directory. It is renamed first, because its process may still create files in it.
    pub fn delete_member_directory(&self, member: &str) -> anyhow::Result<()> {
        let path = self.member_directory(member);
        let renamed = self.scratch(&format!("deleted-{member}"));
        std::fs::rename(&path, &renamed).with_context(|| format!("cannot remove {}", path.display()))?;
        std::fs::remove_dir_all(&renamed).with_context(|| format!("cannot remove {}", renamed.display()))
    }

    /// Runs upstream etcdctl with the variables of client.env.
    pub async fn etcdctl(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        run(self.etcdctl_command(arguments)?, Duration::from_secs(30)).await
    }

    pub fn etcdctl_command(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        self.sourced_command("", arguments)
    }

    /// With only the first endpoint, because `etcdctl snapshot save` refuses several.
    pub fn etcdctl_single_endpoint_command(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        self.sourced_command("ETCDCTL_ENDPOINTS=\"${ETCDCTL_ENDPOINTS%%,*}\"", arguments)
    }

    fn sourced_command(&self, assignment: &str, arguments: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new("/bin/sh");
        command
            .arg("-c")
            .arg(format!(". \"$0\" && {assignment} exec \"$@\""))
            .arg(self.client_env())
            .arg(self.upstream("etcdctl")?)
            .args(arguments);
        Ok(command)
    }

    /// One of etcd's own programs.
    pub fn upstream(&self, name: &str) -> anyhow::Result<PathBuf> {
        self.programs.upstream(name)
    }
}

impl Deref for LocalCluster {
    type Target = LocalDirectory;

    fn deref(&self) -> &LocalDirectory {
        &self.directory
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // The operator first, because it restarts members.
        if let Some(pid) = self.operator.take().as_ref().and_then(BackgroundProcess::pid) {
            signal_user_of(self.path(), pid, Signal::SIGKILL);
            while uses_directory(pid, self.path()) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        // Members without a pid file, too.
        for pid in other_pids() {
            signal_user_of(self.path(), pid, Signal::SIGKILL);
        }
        if std::env::var_os("QUORATE_E2E_KEEP").is_some() {
            self.directory.keep();
            println!("        directory kept: {}", self.path().display());
        }
    }
}

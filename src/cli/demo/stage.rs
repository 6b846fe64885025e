//! The environment of the demo: a directory, a manifest, and the operator that applies it.
//!
//! Invariant: all printed status comes from files that users can read, status.yaml and events.log.

use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::status::{Activity, EtcdClusterStatus};
use crate::etcd_client::{Access, Connections};
use crate::operator::runtime::local::records::Layout;
use crate::operator::runtime::local::{arguments, backups, up};
use crate::planner::cause;
use crate::system::process::{self, Process, Programs};
use crate::system::stdout::print_line;
use anyhow::{Context, bail, ensure};
use quorate::s3_server::{self, ObjectStore};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const CLUSTER: &str = "demo";
const RESTORED: &str = "demo-restored";
const BACKUP: &str = "demo-backup";
const POLICY: &str = "demo-continuous";
const BUCKET: &str = "etcd-backups";

/// From the status of the EtcdBackup.
pub struct Backup {
    pub uri: String,
    pub revision: i64,
    pub hash: String,
}

pub struct Stage {
    directory: PathBuf,
    /// `spec.replicas` in the manifest.
    pub replicas: u32,
    store: Option<ObjectStore>,
    restored: bool,
    /// The manifest has a continuous backup.
    pub continuous: bool,
    exe: PathBuf,
    stop: watch::Sender<bool>,
    options: up::Options,
    operator: Option<JoinHandle<Result<(), up::Error>>>,
    started: Instant,
    checks: usize,
    /// Number of events printed for each cluster.
    printed: [usize; 2],
    /// Otherwise events are printed only for a step that has failed.
    verbose: bool,
    /// The details of the current step that were not printed.
    details: Vec<String>,
}

/// Whether all members are healthy voters and the operator has nothing left to do.
pub fn ready(members: i32) -> impl Fn(&EtcdClusterStatus) -> bool {
    move |status| {
        status.ready_replicas == members
            && status.replicas == members
            && status.members.len() == usize::try_from(members).unwrap_or(0)
            && status
                .plan
                .as_ref()
                .is_some_and(|plan| plan.activity() == Activity::Settled)
    }
}

impl Stage {
    /// Creates `directory`, which must not exist because the demo removes it at the end. The operator starts later,
    /// with the first manifest.
    pub async fn open(directory: &Path, exe: &Path, verbose: bool) -> anyhow::Result<Stage> {
        ensure!(
            !directory.exists(),
            "{} exists: choose another --dir, or remove it",
            directory.display()
        );
        std::fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
        let directory = std::fs::canonicalize(directory)?;

        let (stop, _) = watch::channel(false);
        let options = up::Options {
            file: directory.join("demo.yaml"),
            directory: directory.join("clusters"),
            programs: Programs::from_env(exe),
            verbose: false,
        };
        Ok(Stage {
            directory,
            replicas: 3,
            store: None,
            restored: false,
            continuous: false,
            exe: exe.to_owned(),
            stop,
            options,
            operator: None,
            started: Instant::now(),
            checks: 0,
            printed: [0, 0],
            verbose,
            details: Vec::new(),
        })
    }

    pub fn layout(&self) -> Layout {
        Layout::new(&self.options.directory, CLUSTER)
    }

    pub fn restored_layout(&self) -> Layout {
        Layout::new(&self.options.directory, RESTORED)
    }

    pub fn process(&self, member: &str) -> Option<Process> {
        arguments::member_process(&self.layout(), member)
    }

    pub fn step(&mut self, title: &str) {
        self.details.clear();
        print_line(format_args!("[{:>3} s] {title}", self.started.elapsed().as_secs()));
    }

    pub fn passed(&mut self, what: String) {
        self.checks += 1;
        print_line(format_args!("        ok: {what}"));
    }

    fn detail(&mut self, line: &str) {
        let line = format!("          {line}");
        if self.verbose {
            print_line(line);
        } else {
            self.details.push(line);
        }
    }

    pub fn checks(&self) -> usize {
        self.checks
    }

    /// Writes the manifest. The first call also starts the operator.
    pub fn write_manifest(&mut self) -> anyhow::Result<()> {
        let mut text = format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata:\n  name: {CLUSTER}\nspec:\n  \
             replicas: {}\n  recovery:\n    fromBackup: Automatic\n  extraArgs:\n    scrub-interval: 2s\n",
            self.replicas
        );

        if let Some(store) = &self.store {
            let location = store.location(BUCKET);
            let ca = location.ca_pem.clone().unwrap_or_default().replace('\n', "\n    ");
            write!(
                text,
                "---\napiVersion: v1\nkind: Secret\nmetadata:\n  name: s3\nstringData:\n  accessKeyID: {}\n  \
                 secretAccessKey: {}\n  ca.crt: |\n    {ca}\n",
                s3_server::ACCESS_KEY,
                s3_server::SECRET_KEY,
            )?;
            let policy = (POLICY, "  schedule: '@daily'\n  continuous:\n    interval: 1s\n");
            let single_backup = (BACKUP, "");
            for (name, fields) in [single_backup].into_iter().chain(self.continuous.then_some(policy)) {
                write!(
                    text,
                    "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata:\n  name: {name}\nspec:\n\
                     {fields}  clusterRef:\n    name: {CLUSTER}\n  destination:\n    s3:\n      endpoint: {}\n      \
                     bucket: {BUCKET}\n      forcePathStyle: true\n      credentialsSecretRef:\n        \
                     name: s3\n      caSecretRef:\n        name: s3\n",
                    store.endpoint(),
                )?;
            }
        }

        if self.restored {
            write!(
                text,
                "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata:\n  name: {RESTORED}\nspec:\n  \
                 replicas: 3\n  bootstrap:\n    restore:\n      backupRef:\n        name: {BACKUP}\n",
            )?;
        }

        // The running operator must never read a partly written manifest.
        let temporary = self.directory.join("demo.yaml.new");
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, &self.options.file)?;

        if self.operator.is_none() {
            let (options, stop) = (self.options.clone(), self.stop.subscribe());
            self.operator = Some(tokio::spawn(async move { up::up(&options, stop).await }));
        }
        Ok(())
    }

    /// Starts an S3 store and adds a backup to the manifest.
    pub async fn with_backup(&mut self) -> anyhow::Result<()> {
        let root = self.directory.join("s3");
        std::fs::create_dir_all(root.join(BUCKET))?;
        self.store = Some(ObjectStore::start(&root).await.context("cannot start the S3 store")?);
        Ok(())
    }

    /// Adds the restored cluster to the manifest.
    pub fn with_restored(&mut self) {
        self.restored = true;
    }

    pub fn status(&self) -> anyhow::Result<EtcdClusterStatus> {
        read_status(&self.layout()).context("no status.yaml yet")
    }

    pub fn follower(&self) -> anyhow::Result<String> {
        let status = self.status()?;
        let follower = status.members.into_iter().find(|member| !member.leader);
        Ok(follower.context("no follower in status")?.name)
    }

    pub async fn wait(
        &mut self,
        what: &str,
        timeout: Duration,
        done: impl Fn(&EtcdClusterStatus) -> bool,
    ) -> anyhow::Result<()> {
        self.wait_in(self.layout(), 0, what, timeout, done).await
    }

    pub async fn wait_for_replacement(&mut self, member: &str) -> anyhow::Result<()> {
        let is_replaced =
            |status: &EtcdClusterStatus| ready(3)(status) && status.members.iter().all(|other| other.name != member);
        self.wait("the replacement", Duration::from_secs(90), is_replaced).await
    }

    pub async fn wait_other(
        &mut self,
        what: &str,
        timeout: Duration,
        done: impl Fn(&EtcdClusterStatus) -> bool,
    ) -> anyhow::Result<()> {
        self.wait_in(self.restored_layout(), 1, what, timeout, done).await
    }

    async fn wait_in(
        &mut self,
        layout: Layout,
        cluster: usize,
        what: &str,
        timeout: Duration,
        done: impl Fn(&EtcdClusterStatus) -> bool,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + timeout;
        // The first status.yaml may be older than the change that is waited for.
        tokio::time::sleep(Duration::from_millis(700)).await;
        loop {
            self.read_events(&layout, cluster);
            if read_status(&layout).is_some_and(|status| done(&status)) {
                self.read_events(&layout, cluster);
                return Ok(());
            }
            self.check_operator().await?;
            if Instant::now() > end {
                let plan = read_status(&layout).and_then(|status| status.plan);
                let next = plan.map(|plan| plan.next_action).unwrap_or_default();
                bail!(
                    "timed out after {} s waiting for {what}; next action of the operator: {next}",
                    timeout.as_secs()
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn check_operator(&mut self) -> anyhow::Result<()> {
        if let Some(operator) = self.operator.take_if(|operator| operator.is_finished()) {
            operator.await?.context("the operator stopped")?;
            bail!("the operator stopped");
        }
        Ok(())
    }

    fn read_events(&mut self, layout: &Layout, which: usize) {
        let text = std::fs::read_to_string(layout.file("events.log")).unwrap_or_default();
        for line in text.lines().skip(self.printed[which]) {
            self.printed[which] += 1;
            // Without the date and the cluster name.
            let line = cause::abridge(line.splitn(3, ' ').nth(2).unwrap_or(line), 160);
            self.detail(&line);
        }
    }

    pub async fn wait_for_backup(&mut self, timeout: Duration) -> anyhow::Result<Backup> {
        let end = Instant::now() + timeout;
        let original_cluster = 0;
        loop {
            self.read_events(&self.layout(), original_cluster);
            let objects: Vec<EtcdBackup> = backups::objects(&self.layout())?;
            // There is only one EtcdBackup so far: a later step adds the policy.
            let status = objects.into_iter().find_map(|object| object.status);
            if let Some(status) = status {
                match (status.phase, status.artifact, status.verified) {
                    (Some(BackupPhase::Completed), Some(artifact), Some(verified)) => {
                        return Ok(Backup {
                            uri: artifact.uri,
                            revision: artifact.revision,
                            hash: verified.hash,
                        });
                    }
                    (Some(BackupPhase::Completed), ..) => bail!("the backup was not verified"),
                    (Some(BackupPhase::Failed), ..) => {
                        bail!("the backup failed: {}", status.message.unwrap_or_default())
                    }
                    _ => {}
                }
            }

            ensure!(
                Instant::now() < end,
                "timed out after {} s waiting for the backup",
                timeout.as_secs()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until the continuous backup can restore a revision.
    pub async fn wait_for_archive(&mut self, revision: i64) -> anyhow::Result<()> {
        let layout = self.layout();
        let is_archived = move |_: &EtcdClusterStatus| {
            let objects = backups::objects(&layout).unwrap_or_default();
            let mut windows = objects
                .iter()
                .filter_map(EtcdBackup::archive)
                .flat_map(|archive| &archive.windows);
            windows.any(|window| window.last_revision >= revision)
        };
        self.wait("the continuous backup", Duration::from_secs(60), is_archived)
            .await
    }

    /// Runs a command of the plugin.
    pub async fn plugin(&mut self, arguments: &[&str]) -> anyhow::Result<()> {
        print_line(format_args!("        $ kubectl quorate {}", arguments.join(" ")));
        let mut command = tokio::process::Command::new(&self.exe);
        command.args(arguments).arg("--dir").arg(&self.options.directory);
        let output = command
            .env("RUST_LOG", "quorate=warn")
            .kill_on_drop(true)
            .output()
            .await?;
        let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        for line in text.lines().filter(|line| !line.starts_with("  ")) {
            self.detail(line);
        }
        ensure!(output.status.success(), "the command failed");
        Ok(())
    }

    /// Waits until all members have the same revision and hash.
    pub async fn wait_for_equal_members(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + timeout;
        let access = access(&self.layout())?;
        let connections = Connections::new();
        connections.trust(Some(access));
        loop {
            let mut hashes = Vec::new();
            for endpoint in endpoints(&self.layout())? {
                let member = connections.member(&endpoint).await?;
                hashes.extend(member.hash_kv(0).await.ok().map(|hash| (hash.revision, hash.hash)));
            }
            if hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]) {
                let (revision, hash) = hashes[0];
                self.passed(format!("all members have hash {hash:08x} at revision {revision}"));
                return Ok(());
            }
            ensure!(Instant::now() < end, "members have different hashes: {hashes:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Whether a member refuses clients without a certificate.
    pub async fn plain_text_is_refused(&self) -> anyhow::Result<bool> {
        let endpoint = endpoints(&self.layout())?
            .into_iter()
            .next()
            .context("no endpoint in client.env")?;
        let connections = Connections::new();
        let plain = endpoint.replace("https://", "http://");
        let refused = match connections.member(&plain).await {
            Ok(member) => member.status().await.is_err(),
            Err(_) => true,
        };
        Ok(refused)
    }

    /// Prints the details of the current step, the members' status and the ends of their logs.
    pub fn print_diagnostics(&mut self) {
        self.verbose = true;
        self.details.drain(..).for_each(print_line);
        for (which, layout) in [(0, self.layout()), (1, self.restored_layout())] {
            self.read_events(&layout, which);
            let Some(status) = read_status(&layout) else { continue };
            for member in &status.members {
                print_line(format_args!(
                    "    {} {} {}: {}",
                    member.name,
                    member.role,
                    member.health,
                    member.message.as_deref().unwrap_or("")
                ));
                for line in process::last_lines(&layout.of(&member.name, "log"), 5) {
                    print_line(format_args!("      {line}"));
                }
            }
        }
    }

    /// Stops the operator and all members.
    pub async fn close(&mut self) {
        // Fails if the operator has already stopped.
        let _ = self.stop.send(true);
        if let Some(operator) = self.operator.take() {
            let _ = operator.await;
        }
    }
}

fn read_status(layout: &Layout) -> Option<EtcdClusterStatus> {
    serde_yaml::from_str(&std::fs::read_to_string(layout.file("status.yaml")).ok()?).ok()
}

pub fn endpoints(layout: &Layout) -> anyhow::Result<Vec<String>> {
    let text = std::fs::read_to_string(layout.file("client.env")).context("no client.env yet")?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("export ETCDCTL_ENDPOINTS="));
    Ok(line
        .context("client.env has no endpoints")?
        .split(',')
        .map(str::to_owned)
        .collect())
}

/// The client certificate and the CA of a cluster.
pub fn access(layout: &Layout) -> anyhow::Result<Access> {
    let read = |name: &str| {
        let path = layout.file("tls").join(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    Ok(Access {
        ca_bundle: read("ca.crt")?,
        identity: crate::certificates::Identity {
            certificate: read("client.crt")?,
            key: read("client.key")?,
        },
    })
}

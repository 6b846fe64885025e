//! Two Patroni nodes with PostgreSQL, started by the script `node.sh` of the recipe.
//!
//! Invariant: when the value is dropped, Patroni and PostgreSQL are stopped.

use super::writer;
use super::{PAGE, TIMEOUT, read_source};
use crate::harness::generator::{Background, Calls};
use crate::harness::local::LocalCluster;
use crate::harness::process::{BackgroundProcess, other_pids, run, signal_user_of, uses_directory};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use nix::unistd::{Uid, User};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use test_support::ReservedPort;
use tokio::process::Command;

/// Patroni's default `ttl`.
pub const LEASE_TTL: Duration = Duration::from_secs(30);
const LEADER_KEY: &str = "/service/demo/leader";

pub struct Patroni {
    primary: Node,
    replica: Node,
    // Dropped after the nodes, so that Patroni cannot restart PostgreSQL.
    _home: Home,
}

struct Node {
    process: BackgroundProcess,
    sql: Sql,
    _ports: [ReservedPort; 2],
}

#[derive(Clone)]
struct Sql {
    psql: PathBuf,
    port: u16,
    password: String,
}

/// The working directory of the nodes. PostgreSQL refuses to run as root, so root runs them as `nobody`. That user may
/// be unable to reach the virtual environment and the Secret, so the directory has copies of both.
struct Home {
    directory: TempDir,
    user: Option<User>,
    postgresql: PathBuf,
    password: String,
}

impl Home {
    async fn create(environment: &Path, secret: &Path) -> anyhow::Result<Home> {
        let mut user = None;
        if Uid::effective().is_root() {
            user = Some(User::from_name("nobody")?.context("the user nobody does not exist")?);
        }
        let postgresql = environment.join("postgresql").canonicalize();
        let home = Home {
            directory: tempfile::Builder::new().prefix("quorate-patroni-").tempdir()?,
            user,
            postgresql: postgresql.context("cannot find PostgreSQL: run e2e/tools/patroni.sh")?,
            password: format!("p{:032x}", rand::random::<u128>()),
        };
        let path = home.directory.path();
        std::fs::write(path.join("node.sh"), node_script()?)?;
        for (flags, source, name) in [("-RP", environment, "venv"), ("-RL", secret, "secret")] {
            let mut copy = Command::new("cp");
            copy.arg(flags).arg(source.canonicalize()?).arg(path.join(name));
            run(copy, TIMEOUT).await?.success()?;
        }
        if let Some(user) = &home.user {
            let mut chown = Command::new("chown");
            chown.args(["-Rh", &user.name]).arg(path);
            run(chown, TIMEOUT).await?.success()?;
        }
        Ok(home)
    }

    /// Starts a node, and waits until `readiness` returns true on it.
    async fn start_node(&self, name: &str, readiness: &str) -> anyhow::Result<Node> {
        let (path, ports) = (self.directory.path(), [ReservedPort::new(), ReservedPort::new()]);
        let search_path = format!(
            "{}/venv/bin:{}:/usr/bin:/bin",
            path.display(),
            self.postgresql.display()
        );
        let mut command = Command::new("/bin/sh");
        command
            .args(["node.sh", "secret", name])
            .args(ports.iter().map(|port| port.number().to_string()))
            .current_dir(path)
            .env_clear()
            .env("HOME", path)
            .env("PATH", search_path)
            .env("PGPASSWORD", &self.password);
        if let Some(user) = &self.user {
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        let process = BackgroundProcess::start(command, &path.join(name).with_extension("log"))?;
        let sql = Sql {
            psql: self.postgresql.join("psql"),
            port: ports[0].number(),
            password: self.password.clone(),
        };
        let ready = sql.wait_for(readiness).await;
        ready.with_context(|| format!("{name} is not ready:\n{}", process.log_tail(15)))?;
        Ok(Node {
            process,
            sql,
            _ports: ports,
        })
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        // Patroni detaches PostgreSQL from itself. SIGQUIT makes a postmaster stop its children too.
        let path = self.directory.path();
        let mut pids: Vec<i32> = other_pids().collect();
        pids.retain(|pid| signal_user_of(path, *pid, Signal::SIGQUIT));
        let end = Instant::now() + Duration::from_secs(10);
        while pids.iter().any(|pid| uses_directory(*pid, path)) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(20));
        }
        if std::env::var_os("QUORATE_E2E_KEEP").is_some() {
            println!("        directory kept: {}", path.display());
            self.directory.disable_cleanup(true);
        }
    }
}

fn node_script() -> anyhow::Result<String> {
    let page = read_source(PAGE)?;
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let script = blocks.find(|block| block.starts_with("# node.sh"));
    Ok(script.with_context(|| format!("{PAGE} has no node.sh"))?.to_owned())
}

impl Sql {
    async fn query(&self, query: &str) -> anyhow::Result<String> {
        let mut command = Command::new(&self.psql);
        command
            .env_clear()
            .env("PGPASSWORD", &self.password)
            .args(["--no-psqlrc", "--no-align", "--tuples-only"])
            .args(["--host=127.0.0.1", "--username=postgres"])
            .arg(format!("--port={}", self.port))
            .arg(format!("--command={query}"));
        let output = run(command, Duration::from_secs(30)).await?.success()?;
        Ok(output.trim().to_owned())
    }

    async fn wait_for(&self, condition: &str) -> anyhow::Result<()> {
        let holds = async || {
            ensure!(self.query(&format!("select {condition}")).await? == "t", "not true");
            Ok(())
        };
        until(TIMEOUT, condition, holds).await
    }
}

impl Patroni {
    pub async fn start(environment: &Path, secret: &Path) -> anyhow::Result<Patroni> {
        let home = Home::create(environment, secret).await?;
        let is_bootstrapped = "exists (select from pg_roles where rolname = 'replicator')";
        let is_streaming = "exists (select from pg_stat_wal_receiver where status = 'streaming')";
        Ok(Patroni {
            primary: home.start_node("pg1", is_bootstrapped).await?,
            replica: home.start_node("pg2", is_streaming).await?,
            _home: home,
        })
    }

    /// A description that changes if the leader key expires, a node is promoted or the primary restarts.
    pub async fn leadership(&self, local: &LocalCluster) -> anyhow::Result<String> {
        let response = local.access()?.client().await?.get(LEADER_KEY, None).await?;
        let key = response.kvs().first().context("Patroni has no leader")?;
        let state = "select pg_is_in_recovery(), pg_postmaster_start_time()::time(0)";
        Ok(format!(
            "{} leads since revision {}; in recovery|started: {} and {}",
            key.value_str()?,
            key.create_revision(),
            self.primary.sql.query(state).await?,
            self.replica.sql.query(state).await?
        ))
    }

    /// Inserts rows on the primary.
    pub async fn start_writer(&self) -> anyhow::Result<Background> {
        let sql = self.primary.sql.clone();
        sql.query("create table writes (number bigint)").await?;
        Ok(writer::start(move |number| {
            let (sql, insert) = (sql.clone(), format!("insert into writes values ({number})"));
            async move { sql.query(&insert).await.map(drop) }
        }))
    }

    /// Checks that no write has failed, and that the replica has all of them.
    pub async fn check_writes(&self, writes: &Calls) -> anyhow::Result<String> {
        ensure!(writes.errors.is_empty(), "writes failed: {:?}", writes.errors);
        let position = self.primary.sql.query("select pg_current_wal_flush_lsn()").await?;
        let replica = &self.replica.sql;
        replica
            .wait_for(&format!("pg_last_wal_replay_lsn() >= '{position}'"))
            .await?;
        let rows = replica.query("select number from writes").await?;
        let stored: BTreeSet<usize> = rows.lines().map(str::parse).collect::<Result<_, _>>()?;
        writer::check(writes, &stored)
    }

    /// Stops the primary, and waits until the replica accepts a write. This shows that both nodes still use etcd.
    pub async fn fail_over(&mut self) -> anyhow::Result<String> {
        let start = Instant::now();
        self.primary.process.stop(Signal::SIGTERM, TIMEOUT).await?;
        let Node { sql, process, .. } = &self.replica;
        let write = || sql.query("insert into writes values (-1)");
        let write = until(TIMEOUT, "a write succeeds", write).await;
        write.with_context(|| process.log_tail(10))?;
        Ok(format!("{:.1?}", start.elapsed()))
    }
}

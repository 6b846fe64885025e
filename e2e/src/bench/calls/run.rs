//! The members and clients of one side, and the measurement of a case on them.

use crate::harness::access::{Access, kv};
use crate::harness::gateway::JsonClient;
use crate::harness::generator::repeat;
use crate::harness::process::Programs;
use crate::harness::relay::{Callers, Links, Network};
use crate::harness::servers::Servers;
use crate::harness::usage;
use crate::harness::watcher::Stream;
use anyhow::{Context, bail};
use etcd_client::{Client, CompactionOptions, GetOptions, PutOptions, Txn, TxnOp, WatchOptions};
use futures_util::future::LocalBoxFuture;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::Signal;
use nix::sys::time::TimeValLike;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::process::Stdio;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::Mutex;

pub const PREFIX: &str = "key/";
/// The keys that [`Run::fill`] writes in one transaction.
pub const BATCH: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(300);
/// Enough that the unread events of their streams fit into their windows.
pub const CONNECTIONS: usize = 16;
const FLAGS: [&str; 2] = [
    // etcd's default. With ours, the commit of a write would be charged to a later case.
    "--backend-batch-interval=100ms",
    // Otherwise a case with passwords would measure only bcrypt.
    "--bcrypt-cost=4",
];

/// Cases that run in order on the same members.
pub struct Group {
    pub name: &'static str,
    /// The small size, in keys, watchers, leases or whatever the group is about.
    pub size: usize,
    pub setup: Setup,
    pub cases: fn(usize) -> Vec<Case>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    Single,
    Tls,
    /// Tokens are signed with HS256.
    Jwt,
    /// Three members, whose clients use a follower.
    Cluster,
    /// Three members, with a round trip of `size` milliseconds between them. The elapsed time counts.
    Distant {
        uses_leader: bool,
    },
    /// Only the CPU time of the tools counts.
    Tools,
    /// The same, for tools that decide themselves how much they write.
    Checks,
}

type Call = dyn for<'a> Fn(&'a Run, usize) -> LocalBoxFuture<'a, anyhow::Result<()>>;

pub struct Case {
    /// Empty if it only prepares later cases.
    pub name: &'static str,
    /// Later cases depend on it.
    pub has_effect: bool,
    count: usize,
    callers: usize,
    call: Box<Call>,
}

/// A case of `count` numbered calls, which leaves nothing behind that later cases need.
pub fn read<T, E, F>(name: &'static str, count: usize, callers: usize, call: F) -> Case
where
    E: Into<anyhow::Error>,
    F: AsyncFn(&Run, usize) -> Result<T, E> + 'static,
{
    let call = Rc::new(call);
    Case {
        name,
        has_effect: false,
        count,
        callers,
        call: Box::new(move |run, n| {
            let call = Rc::clone(&call);
            Box::pin(async move { call(run, n).await.map(drop).map_err(Into::into) })
        }),
    }
}

/// A case on which later ones depend.
pub fn step<T, E, F>(name: &'static str, count: usize, callers: usize, call: F) -> Case
where
    E: Into<anyhow::Error>,
    F: AsyncFn(&Run, usize) -> Result<T, E> + 'static,
{
    let mut case = read(name, count, callers, call);
    case.has_effect = true;
    case
}

pub fn key(n: usize) -> String {
    format!("{PREFIX}{n:08}")
}

pub struct Run {
    servers: Mutex<Servers>,
    /// The member that is stopped and restarted. In a cluster, it is a follower without clients.
    spare: usize,
    _network: Network,
    setup: Setup,
    programs: Programs,
    is_upstream: bool,
    access: Access,
    pub json: JsonClient,
    clients: Vec<Client>,
    pub streams: RefCell<HashMap<usize, Stream>>,
    listed_keys: Cell<usize>,
}

impl Run {
    pub async fn start(programs: &Programs, is_upstream: bool, setup: Setup, size: usize) -> anyhow::Result<Run> {
        let etcd = programs.upstream("etcd")?;
        let program = if is_upstream { &etcd } else { &programs.server };
        let is_distant = matches!(setup, Setup::Distant { .. });
        let members = if is_distant || setup == Setup::Cluster { 3 } else { 1 };
        let mut servers = Servers::temporary(program, members, &FLAGS, setup == Setup::Tls)?;
        servers.mixes_thread_layouts = false;
        if setup == Setup::Jwt {
            let key = servers.directory.join("token.key");
            std::fs::write(&key, [b'k'; 32])?;
            servers.add_flags([format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display())]);
        }
        let mut network = Network::new();
        network.set(Links::Delayed(Duration::from_millis(size as u64) / 2));
        for member in servers.members.iter_mut().filter(|_| is_distant) {
            member.peer_url = network.add_member(member.peer_address(), Callers::All).await?;
        }
        servers.start_all().await?;

        let (leader, mut access) = (servers.leader(TIMEOUT).await?, servers.access());
        let used = leader + usize::from(setup != Setup::Distant { uses_leader: true });
        access.endpoints = vec![access.endpoints[used % members].clone()];
        let mut clients = Vec::new();
        for _ in 0..CONNECTIONS {
            clients.extend(access.clients(TIMEOUT).await?);
        }
        Ok(Run {
            servers: Mutex::new(servers),
            spare: (leader + 2) % members,
            _network: network,
            setup,
            programs: programs.clone(),
            is_upstream,
            json: JsonClient::new(&access),
            access,
            clients,
            streams: RefCell::default(),
            listed_keys: Cell::new(0),
        })
    }

    /// Returns the case's CPU time in milliseconds, including the background work that it causes.
    pub async fn measure(&self, case: &Case) -> anyhow::Result<f64> {
        let (before, started) = (self.cpu_ms().await?, Instant::now());
        let calls = repeat(case.count, case.callers, |n| (case.call)(self, n));
        tokio::time::timeout(TIMEOUT, calls).await??;
        if matches!(self.setup, Setup::Distant { .. }) {
            return Ok(started.elapsed().as_secs_f64() * 1e3);
        }

        // The members are at rest once they use less than a tenth of a core each. A write needs the time for a commit.
        let (servers, pause) = (self.servers.lock().await, if case.has_effect { 0.15 } else { 0.03 });
        for _ in 0..50 {
            let earlier = servers.cpu_seconds();
            tokio::time::sleep(Duration::from_secs_f64(pause)).await;
            if servers.cpu_seconds() - earlier < pause * servers.members.len() as f64 / 10.0 {
                break;
            }
        }
        drop(servers);
        Ok(self.cpu_ms().await? - before)
    }

    /// Children that have exited are the tools, and members before a restart.
    async fn cpu_ms(&self) -> anyhow::Result<f64> {
        let exited = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let exited = (exited.user_time() + exited.system_time()).num_microseconds() as f64 / 1e3;
        let members = self.servers.lock().await.cpu_seconds() * 1e3;
        let is_tool = matches!(self.setup, Setup::Tools | Setup::Checks);
        Ok(exited + if is_tool { 0.0 } else { members })
    }

    /// Returns the number of listed keys, and the last revision.
    pub async fn finish(self) -> anyhow::Result<(usize, i64)> {
        let (revision, mut servers) = (self.revision().await?, self.servers.into_inner());
        // A member that is only dropped would exit during a later measurement.
        for n in 0..servers.members.len() {
            servers.stop(n, Signal::SIGKILL).await?;
        }
        Ok((self.listed_keys.get(), revision))
    }

    pub async fn restart(&self) -> anyhow::Result<Duration> {
        self.servers.lock().await.restart(self.spare, TIMEOUT).await
    }

    pub async fn stop(&self) -> anyhow::Result<()> {
        self.servers.lock().await.stop(self.spare, Signal::SIGTERM).await
    }

    /// Kills all members, and starts them again with their data, or as a new cluster.
    pub async fn restart_all(&self, keeps_data: bool) -> anyhow::Result<()> {
        let mut servers = self.servers.lock().await;
        for n in 0..servers.members.len() {
            servers.stop(n, Signal::SIGKILL).await?;
            if !keeps_data {
                std::fs::remove_dir_all(&servers.members[n].data)?;
            }
        }
        servers.start_all().await
    }

    /// A GET on a new connection.
    pub async fn http(&self, path: &str) -> anyhow::Result<String> {
        self.servers.lock().await.members[0].http("GET", path, "").await
    }

    /// Any number selects a connection.
    pub fn client(&self, n: usize) -> Client {
        self.clients[n % CONNECTIONS].clone()
    }

    /// A client with a new connection.
    pub async fn connect(&self) -> anyhow::Result<Client> {
        self.access.client_at(&self.access.endpoints[0]).await
    }

    async fn revision(&self) -> anyhow::Result<i64> {
        let response = self.client(0).get("none", None).await?;
        Ok(response.header().context("no header")?.revision())
    }

    pub async fn put(&self, n: usize, value_bytes: usize) -> anyhow::Result<()> {
        Ok(self
            .client(n)
            .put(key(n), vec![b'v'; value_bytes], None)
            .await
            .map(drop)?)
    }

    /// Writes one batch of `keys` keys. Neighbours get distant revisions, as in a database that has been in use.
    /// With leases, key `n` has the lease `n % leases + 1`.
    pub async fn fill(&self, batch: usize, keys: usize, leases: usize) -> anyhow::Result<()> {
        let put = |n: usize| {
            // The factor is a prime, so all keys are written.
            let n = n * 7919 % keys;
            let lease = n.checked_rem(leases).map_or(0, |n| n as i64 + 1);
            let value = format!("{:010}", n * 104_729 % keys).repeat(15);
            TxnOp::put(key(n), value, Some(PutOptions::new().with_lease(lease)))
        };
        let puts = Vec::from_iter((batch * BATCH..(batch + 1) * BATCH).map(put));
        Ok(self.client(batch).txn(Txn::new().and_then(puts)).await.map(drop)?)
    }

    pub async fn get(&self, key: &str, options: GetOptions) -> anyhow::Result<()> {
        let keys = kv(&self.clients[0]).get(key, Some(options)).await?.kvs().len();
        self.listed_keys.update(|listed| listed + keys);
        Ok(())
    }

    pub async fn get_stream(&self, options: GetOptions) -> anyhow::Result<()> {
        let mut chunks = kv(&self.clients[0]).get_stream(PREFIX, Some(options)).await?;
        while let Some(chunk) = chunks.message().await? {
            self.listed_keys.update(|listed| listed + chunk.kvs().len());
        }
        Ok(())
    }

    pub async fn compact(&self) -> anyhow::Result<()> {
        let (revision, physical) = (self.revision().await?, CompactionOptions::new().with_physical());
        Ok(self.client(0).compact(revision, Some(physical)).await.map(drop)?)
    }

    /// Opens the stream with the number `n`, and keeps it.
    pub async fn watch(&self, n: usize, key: &str, options: WatchOptions) -> anyhow::Result<()> {
        let stream = Stream::open(&self.client(n), key, options).await?;
        self.streams.borrow_mut().insert(n, stream);
        Ok(())
    }

    /// Opens a stream, receives past events, and closes it.
    pub async fn replay(&self, n: usize, key: &str, options: WatchOptions, events: usize) -> anyhow::Result<()> {
        Stream::open(&self.client(n), key, options).await?.receive(events).await
    }

    pub async fn on_stream(
        &self,
        n: usize,
        work: impl AsyncFnOnce(&mut Stream) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut stream = self.streams.borrow_mut().remove(&n).context("no such stream")?;
        work(&mut stream).await?;
        self.streams.borrow_mut().insert(n, stream);
        Ok(())
    }

    async fn command(&self, line: &str) -> anyhow::Result<Command> {
        let (tool, arguments) = line.split_once(' ').context("no arguments")?;
        let (upstream, own) = (self.programs.upstream(tool)?, &self.programs.server);
        let mut command = Command::new(std::path::absolute(if self.is_upstream { &upstream } else { own })?);
        command.args((!self.is_upstream).then_some(tool));
        if tool == "etcdctl" {
            command.args(["--command-timeout=300s", "--endpoints", &self.access.endpoints[0]]);
        }
        command.current_dir(&self.servers.lock().await.directory);
        command.args(arguments.split(' '));
        Ok(command)
    }

    /// Runs this side's etcdctl or etcdutl.
    pub async fn tool(&self, line: &str) -> anyhow::Result<()> {
        usage::measure(self.command(line).await?).await.map(drop)
    }

    /// Runs a tool until it has printed `mark` this many times.
    pub async fn tool_until(&self, line: &str, mark: &str, mut times: usize) -> anyhow::Result<()> {
        let mut command = self.command(line).await?;
        let mut tool = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(tool.stdout.take().context("no output")?).lines();
        while let Some(line) = lines.next_line().await? {
            times = times.saturating_sub(memchr::memmem::find_iter(line.as_bytes(), mark).count());
            if times == 0 {
                return Ok(tool.kill().await?);
            }
        }
        bail!("it has exited with {}", tool.wait().await?)
    }
}

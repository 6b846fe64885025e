//! One member with many pods, and the work that the benchmark measures on it.
//!
//! It is alone so that its database fits in the page cache. Otherwise the figures would be those of the disk.

use crate::bench::api_load::{ApiLoad, Figures, KUBERNETES, TIMEOUT};
use crate::harness::access::verify_snapshot;
use crate::harness::process::{cpu_seconds, own_memory_mib};
use crate::harness::servers::{self, Servers};
use crate::harness::wait::poll;
use anyhow::{Context, ensure};
use etcd_client::{Client, MemberAddOptions};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::{Duration, Instant};

const POD_BYTES: usize = 15_000;
const WRITE_TIME: Duration = Duration::from_secs(18);
/// The load while a new member catches up. 5,000 nodes renew their Leases at this rate.
const WRITES_PER_SECOND: Option<u32> = Some(500);
/// What a member misses while it is away.
const MISSED_BYTES: f64 = 200e6;
/// For this long after it has sent a snapshot, etcd keeps all entries in memory.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(30);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    pub seconds: f64,
    /// Of the members, without the client.
    pub cpu_seconds: f64,
}

/// How a member has caught up under load.
pub struct CatchUp {
    pub cost: Cost,
    pub leader_cpu_seconds: f64,
    pub received_bytes: f64,
    pub writes: Figures,
}

pub struct Member {
    servers: Servers,
    /// Joins `servers` in [`Member::add_learner`].
    learner: Option<servers::Member>,
    load: ApiLoad,
}

impl Member {
    pub async fn fill(program: &Path, mb: usize, has_tls: bool) -> anyhow::Result<Member> {
        // The disk may still be writing for the previous member.
        nix::unistd::sync();
        let quota = format!("--quota-backend-bytes={}", (3 * mb).max(8192) << 20);
        let mut servers = Servers::temporary(program, 2, &[&quota], has_tls)?;
        servers.mixes_thread_layouts = false;
        let learner = servers.members.pop();
        servers.start_all().await?;

        eprintln!("    writing {mb} MB of pods");
        let mut workload = KUBERNETES;
        workload.pod_bytes = POD_BYTES;
        workload.pods = (mb * 1_000_000 / POD_BYTES).div_ceil(workload.writers).max(1);
        let load = ApiLoad::create(&servers.access(), workload).await?;
        Ok(Member { servers, learner, load })
    }

    async fn client(&self) -> anyhow::Result<Client> {
        let access = self.servers.access();
        access.client_for(&access.endpoints[..1], TIMEOUT).await
    }

    pub fn own_memory_mib(&self) -> anyhow::Result<f64> {
        let memory = self.servers.pid(0).and_then(own_memory_mib);
        memory.context("the member is not running")
    }

    pub async fn database_bytes(&self) -> anyhow::Result<i64> {
        Ok(self.client().await?.status().await?.db_size())
    }

    /// Writes as fast as possible, with watches and compactions.
    pub async fn write(&mut self) -> anyhow::Result<Figures> {
        let work = self.load.compact_for(WRITE_TIME);
        let figures = self.load.write_during(self.servers.pids(), None, None, work).await?;
        // Compactions that are still running would count as the cost of the next step.
        self.load.compact_all().await?;
        Ok(figures)
    }

    /// The mean cost of several passes over all data, with the database in the page cache.
    pub async fn read(&self, passes: usize, pass: impl AsyncFn(&Member) -> anyhow::Result<()>) -> anyhow::Result<Cost> {
        self.hash().await?;
        let (started, cpu_before) = (Instant::now(), self.servers.cpu_seconds());
        for _ in 0..passes {
            pass(self).await?;
        }
        Ok(Cost {
            seconds: started.elapsed().as_secs_f64() / passes as f64,
            cpu_seconds: (self.servers.cpu_seconds() - cpu_before) / passes as f64,
        })
    }

    pub async fn list(&self) -> anyhow::Result<()> {
        self.load.list_pods().await
    }

    pub async fn hash(&self) -> anyhow::Result<()> {
        self.client().await?.hash_kv(0).await?;
        Ok(())
    }

    pub async fn snapshot(&self) -> anyhow::Result<()> {
        verify_snapshot(&mut self.client().await?).await
    }

    /// From the start of the process until it serves a linearizable read.
    pub async fn restart(&mut self) -> anyhow::Result<Cost> {
        Ok(Cost {
            seconds: self.servers.restart(0, TIMEOUT).await?.as_secs_f64(),
            cpu_seconds: self.servers.cpu_seconds(),
        })
    }

    /// Adds an empty member.
    pub async fn add_learner(&mut self) -> anyhow::Result<CatchUp> {
        let learner = self.learner.take().context("the learner was added already")?;
        let options = MemberAddOptions::new().with_is_learner();
        let mut leader = self.client().await?;
        leader.member_add([learner.peer_url.as_str()], Some(options)).await?;
        std::fs::create_dir_all(&learner.data)?;
        self.servers.members.push(learner);
        self.catch_up(|servers| servers.start_empty(1)).await
    }

    /// Stops the learner for a while. Also returns the bytes that it has missed.
    pub async fn restart_learner(&mut self) -> anyhow::Result<(CatchUp, f64)> {
        self.servers.stop(1, Signal::SIGTERM).await?;
        tokio::time::sleep(SNAPSHOT_GRACE).await;

        let leader = &self.servers.members[0];
        let written = || sum(leader, "etcd_disk_wal_write_bytes_total");
        let before = written().await?;
        let work = async {
            while written().await? < before + MISSED_BYTES {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.load.write_during(Vec::new(), None, None, work).await?;

        let missed_bytes = written().await? - before;
        Ok((self.catch_up(|servers| servers.start(1)).await?, missed_bytes))
    }

    /// Starts the learner under load, and waits until it has caught up. The cost includes both members, and the writes.
    async fn catch_up(&mut self, start: impl FnOnce(&mut Servers) -> anyhow::Result<()>) -> anyhow::Result<CatchUp> {
        let (mut leader, mut learner) = (self.client().await?, self.learner_client().await?);
        let (started, cpu_before) = (Instant::now(), self.servers.cpu_seconds());
        start(&mut self.servers)?;
        let work = wait_until_caught_up(&mut leader, &mut learner);
        let writes = self
            .load
            .write_during(Vec::new(), None, WRITES_PER_SECOND, work)
            .await?;

        Ok(CatchUp {
            cost: Cost {
                seconds: started.elapsed().as_secs_f64(),
                cpu_seconds: self.servers.cpu_seconds() - cpu_before,
            },
            leader_cpu_seconds: self.servers.pid(0).and_then(cpu_seconds).unwrap_or_default() - cpu_before,
            received_bytes: sum(&self.servers.members[1], "etcd_network_peer_received_bytes_total").await?,
            writes,
        })
    }

    async fn learner_client(&self) -> anyhow::Result<Client> {
        let access = self.servers.access();
        access.client_for(&access.endpoints[1..], TIMEOUT).await
    }

    pub async fn check_learner(&self) -> anyhow::Result<()> {
        let (mut leader, mut learner) = (self.client().await?, self.learner_client().await?);

        // etcd's learners do not serve HashKV.
        wait_until_caught_up(&mut leader, &mut learner).await?;
        let id = learner.status().await?.header().context("no header")?.member_id();
        let promote = async || Ok(leader.clone().member_promote(id).await?);
        poll(POLL_INTERVAL, CATCH_UP_TIMEOUT, promote).await?;
        let read = async || Ok(learner.clone().get("any", None).await?);
        poll(POLL_INTERVAL, CATCH_UP_TIMEOUT, read).await?;
        let (expected, found) = tokio::try_join!(leader.hash_kv(0), learner.hash_kv(0))?;
        ensure!(found.hash() == expected.hash(), "the new member has another hash");
        Ok(())
    }
}

/// The sum of a metric over all its labels.
async fn sum(member: &servers::Member, name: &str) -> anyhow::Result<f64> {
    member.metric(name).await?.with_context(|| format!("no metric {name}"))
}

/// Waits until the learner is less than one poll behind the leader.
async fn wait_until_caught_up(leader: &mut Client, learner: &mut Client) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let applied = leader.status().await?.raft_applied_index();
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = learner.status().await;
        if status.is_ok_and(|status| status.raft_applied_index() >= applied) {
            return Ok(());
        }
        ensure!(started.elapsed() < CATCH_UP_TIMEOUT, "the new member does not catch up");
    }
}

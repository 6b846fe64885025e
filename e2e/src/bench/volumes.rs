//! Three members with mutual TLS, each on its own model of a cloud volume: etcd and our server in turn. Needs root.
//!
//! Invariants:
//! - Times are printed, never asserted.
//! - A measurement fails unless every acknowledged write is there at the end, and the members have the same hash.

pub mod chart;
mod endurance;
mod volume;

pub use self::endurance::suite as endurance;
use self::volume::{FileSystem, Limits, Volume};
use crate::bench::api_load::{ApiLoad, KUBERNETES, TIMEOUT, Workload};
use crate::bench::{Options, Output};
use crate::harness::access::Access;
use crate::harness::namespace::{Private, rerun_in_namespace};
use crate::harness::process::{Programs, rss_mib};
use crate::harness::report::{median, quantile};
use crate::harness::servers::{Servers, Tls};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Azure's Premium SSD up to 32 GiB, without burst credits.
const SMALL: Limits = Limits {
    iops: 120,
    megabytes_per_second: 25,
    latency_ms: 2,
};
/// AWS gp3.
const GENERAL: Limits = Limits {
    iops: 3000,
    megabytes_per_second: 125,
    latency_ms: 1,
};
/// Work that the preparation has left ends within this time.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// The history is compacted this often while the database ages.
const AGEING_ROUNDS: usize = 5;

#[derive(Clone, Copy)]
enum Maintenance {
    None,
    /// With this many seconds between two compactions.
    Compact(u64),
    Defragment,
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    limits: Limits,
    file_system: FileSystem,
    load: Load,
    seconds: u64,
    maintenance: Maintenance,
}

#[derive(Clone, Copy)]
struct Load {
    workload: Workload,
    /// Writes per second, at random times. `None` for as many as possible.
    rate: Option<f64>,
    /// Writes before the measurement. Their compactions scatter the free pages.
    age: usize,
}

const fn nodes(pods: usize, pod_share: f64, writers: usize, rate: Option<f64>, age: usize) -> Load {
    let workload = Workload {
        writers,
        pods: pods / writers,
        leases: (pods / writers).div_ceil(5),
        pod_share,
        is_guarded: false,
        ..KUBERNETES
    };
    Load { workload, rate, age }
}

impl Load {
    /// Creates and ages the objects.
    async fn prepare(self, access: &Access) -> anyhow::Result<ApiLoad> {
        let load = ApiLoad::create(access, self.workload).await?;
        load.compact_previous().await?;
        for _ in (0..AGEING_ROUNDS).filter(|_| self.age > 0) {
            load.age(self.age / AGEING_ROUNDS).await?;
            load.compact_previous().await?;
        }
        Ok(load)
    }
}

const BUSY: Case = Case {
    name: "busy",
    limits: SMALL,
    file_system: FileSystem::Ext4,
    load: nodes(4000, 0.1, 200, Some(200.0), 20_000),
    seconds: 30,
    maintenance: Maintenance::Compact(12),
};
const QUIET: Case = Case {
    name: "quiet-ext4",
    limits: GENERAL,
    load: nodes(500, 0.1, 20, Some(10.0), 0),
    seconds: 40,
    maintenance: Maintenance::None,
    ..BUSY
};
const CASES: [Case; 6] = [
    BUSY,
    Case {
        name: "compaction",
        load: nodes(10_000, 0.1, 200, Some(100.0), 150_000),
        seconds: 79,
        maintenance: Maintenance::Compact(40),
        ..BUSY
    },
    Case {
        name: "defragmentation",
        load: nodes(6000, 0.1, 200, Some(50.0), 15_000),
        seconds: 60,
        maintenance: Maintenance::Defragment,
        ..BUSY
    },
    QUIET,
    Case {
        name: "quiet-xfs",
        file_system: FileSystem::Xfs,
        ..QUIET
    },
    Case {
        name: "saturated",
        limits: GENERAL,
        load: nodes(4000, 0.4, 60, None, 0),
        seconds: 12,
        maintenance: Maintenance::Compact(4),
        ..BUSY
    },
];

/// A server and its flags.
struct Side {
    name: &'static str,
    program: PathBuf,
    flags: &'static [&'static str],
}

struct Cluster {
    servers: Servers,
    volumes: Vec<Volume>,
    _directory: tempfile::TempDir,
}

impl Cluster {
    async fn start(programs: &Programs, program: &Path, flags: &[&str], case: &Case) -> anyhow::Result<Cluster> {
        let model = programs.upstream("limited-volume")?;
        let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
        let tls = Some(Tls::generate(directory.path())?);
        let mut servers = Servers::with_tls(directory.path(), &vec![program.to_owned(); 3], flags, tls)?;
        servers.mixes_thread_layouts = false;
        let mut volumes = Vec::new();
        for member in &mut servers.members {
            let volume = Volume::mount(
                &model,
                &directory.path().join(&member.name),
                case.file_system,
                case.limits,
            )?;
            member.data = volume.directory.join("data");
            volumes.push(volume);
        }
        servers.start_all().await?;
        Ok(Cluster {
            servers,
            volumes,
            _directory: directory,
        })
    }

    async fn limit_volumes(&mut self) -> anyhow::Result<()> {
        tokio::time::sleep(SETTLE_TIME).await;
        self.volumes.iter_mut().try_for_each(Volume::limit)
    }

    /// The mean of the members.
    fn operations(&self) -> anyhow::Result<f64> {
        let sum: f64 = self.volumes.iter().map(Volume::operations).sum::<anyhow::Result<_>>()?;
        Ok(sum / self.volumes.len() as f64)
    }

    fn rss_mib(&self) -> f64 {
        self.servers.pids().into_iter().filter_map(rss_mib).sum()
    }

    async fn verify_and_stop(mut self, load: &ApiLoad) -> anyhow::Result<()> {
        let verified = async {
            load.verify().await?;
            self.servers.access().check_equal_hashes().await
        };
        let result = verified.await;
        for n in 0..self.volumes.len() {
            self.servers.stop(n, Signal::SIGKILL).await?;
        }
        result.map(drop)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Figures {
    writes_per_second: f64,
    median_ms: f64,
    p99_ms: f64,
    failed_writes: f64,
    /// At the device of one member.
    operations_per_write: f64,
    /// The longest compaction, or the defragmentation of all members.
    maintenance_seconds: f64,
    /// The sum of the members.
    rss_mib: f64,
    /// The database of one member, at the end.
    file_mib: f64,
}

type Column = (&'static str, usize, fn(&Figures) -> f64);
const COLUMNS: [Column; 8] = [
    ("writes/s", 0, |figures| figures.writes_per_second),
    ("median ms", 1, |figures| figures.median_ms),
    ("p99 ms", 1, |figures| figures.p99_ms),
    ("failed", 0, |figures| figures.failed_writes),
    ("ops/write", 2, |figures| figures.operations_per_write),
    ("maintenance s", 1, |figures| figures.maintenance_seconds),
    ("RSS MiB", 0, |figures| figures.rss_mib),
    ("file MiB", 0, |figures| figures.file_mib),
];

/// Returns the duration of the longest operation. An overloaded cluster may fail one, which then counts until its failure.
async fn maintain(case: &Case, servers: &Servers, load: &ApiLoad, end: Instant) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    match case.maintenance {
        Maintenance::None => {}
        Maintenance::Compact(seconds) => {
            let interval = Duration::from_secs(seconds);
            let mut next = Instant::now() + interval;
            while next.max(Instant::now()) < end {
                tokio::time::sleep_until(next.into()).await;
                let started = Instant::now();
                if let Err(error) = load.compact_previous().await {
                    eprintln!("  a compaction has failed: {error:#}");
                }
                (longest, next) = (longest.max(started.elapsed()), next + interval);
            }
        }
        Maintenance::Defragment => {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let (access, started) = (servers.access(), Instant::now());
            for mut client in access.clients(TIMEOUT).await? {
                client.defragment().await?;
            }
            longest = started.elapsed();
        }
    }
    Ok(longest)
}

async fn measure(programs: &Programs, side: &Side, case: &Case) -> anyhow::Result<Figures> {
    let mut cluster = Cluster::start(programs, &side.program, side.flags, case).await?;
    let load = case.load.prepare(&cluster.servers.access()).await?;
    let _watches = load.watch().await?;
    cluster.limit_volumes().await?;
    let operations = cluster.operations()?;
    let end = Instant::now() + Duration::from_secs(case.seconds);
    let writes = load.write_until(case.load.rate, end);
    let writes = async { (writes.await, cluster.operations(), cluster.rss_mib()) };
    let maintenance = maintain(case, &cluster.servers, &load, end);
    let ((calls, operations_after, rss_mib), maintenance) = tokio::join!(writes, maintenance);
    let (failed, times) = (calls.failed.len(), [calls.times, calls.failed].concat());
    let access = cluster.servers.access();
    let status = access.client_for(&access.endpoints, TIMEOUT).await?.status().await?;
    let figures = Figures {
        writes_per_second: (times.len() - failed) as f64 / case.seconds as f64,
        median_ms: quantile(&times, 0.5),
        p99_ms: quantile(&times, 0.99),
        failed_writes: failed as f64,
        operations_per_write: (operations_after? - operations) / times.len() as f64,
        maintenance_seconds: maintenance?.as_secs_f64(),
        rss_mib,
        file_mib: (status.db_size() >> 20) as f64,
    };
    cluster.verify_and_stop(&load).await?;
    Ok(figures)
}

fn sides(programs: &Programs, options: &Options) -> anyhow::Result<Vec<Side>> {
    let side = |name, program: &Path, flags| Side {
        name,
        program: program.to_owned(),
        flags,
    };
    let etcd = programs.upstream("etcd")?;
    let mut sides = vec![
        side("etcd", &etcd, &[]),
        side("etcd-5s", &etcd, &["--backend-batch-interval=5s"]),
    ];
    sides.extend(options.baseline.iter().map(|program| side("baseline", program, &[])));
    sides.push(side("quorate", &programs.server, &[]));
    sides.retain(|side| !options.skip.iter().any(|name| name == side.name));
    Ok(sides)
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    if let Some(passed) = rerun_in_namespace(Private::Mounts).await? {
        return Ok(passed);
    }
    let sides = sides(programs, options)?;
    let mut report = options.output.report("bench, cloud volumes");
    let mut document = serde_json::Map::new();
    for case in CASES
        .iter()
        .filter(|case| !options.skip.iter().any(|name| name == case.name))
    {
        let mut rounds: Vec<Vec<Figures>> = vec![Vec::new(); sides.len()];
        for _ in 0..options.rounds.max(1) {
            for (side, rounds) in sides.iter().zip(&mut rounds) {
                let result = measure(programs, side, case).await.map(|figures| rounds.push(figures));
                let title = format!("{}, {}", case.name, side.name);
                report.check(&title, result.map(|()| "no acknowledged write is lost"));
            }
        }
        let title = format!("{}, {} IOPS", case.name, case.limits.iops);
        report.figure(&title, COLUMNS.map(|(name, ..)| format!("{name:>14}")).concat());
        for (side, rounds) in sides.iter().zip(&rounds) {
            let cells = COLUMNS.map(|(_, digits, figure)| format!("{:>14.digits$}", median(rounds.iter().map(figure))));
            report.figure(&format!("  {}", side.name), cells.concat());
        }
        let by_side = sides
            .iter()
            .zip(rounds)
            .map(|(side, rounds)| (side.name, serde_json::json!(rounds)));
        document.insert(case.name.to_owned(), by_side.collect());
    }
    if options.output == Output::Json {
        println!("{:#}", serde_json::Value::from(document));
    }
    Ok(report.finish())
}

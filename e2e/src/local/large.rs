//! The operator's procedures on a large database, with the default quota and timeouts.
//!
//! Invariant: times are printed, never asserted. Asserted is that every procedure completes, that no write fails meanwhile, and that all
//! data is there afterwards.

use crate::bench::api_load::Values;
use crate::bench::size::{VALUE_BYTES, fill, key};
use crate::harness::local::{self, LocalCluster};
use crate::harness::process::{Programs, peak_memory_mib, rss_mib};
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use etcd_client::{Client, CompactionOptions, DeleteOptions, GetOptions};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Size of the database in GiB. The disk needs room for one on each member, and for two more
    #[arg(long, default_value_t = 8)]
    pub gib: usize,
    /// Members of the cluster. A single one is not replaced
    #[arg(long, default_value_t = 3)]
    pub members: usize,
}

const TIMEOUT: Duration = Duration::from_secs(3600);
/// A value takes three pages.
const STORED_BYTES: usize = 12 * 1024;
const SAMPLES: usize = 1000;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

struct Large {
    local: LocalCluster,
    spec: String,
    members: usize,
    keys: usize,
    /// The number of loads so far. Each has keys of its own.
    loads: usize,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("large");
    let spec = format!(
        "replicas: {}\nstorage: {{size: {}Gi}}",
        options.members,
        3 * options.gib
    );
    let mut large = Large {
        local: LocalCluster::create(programs, &spec, options.members).await?,
        spec,
        members: options.members,
        keys: (options.gib << 30) / STORED_BYTES,
        loads: 0,
    };
    let passed = report.check("fill", timed(large.fill()).await)
        && report.check("corruption check", timed(large.compare_hashes()).await)
        && report.check("backup", timed(large.under_load(Large::back_up)).await)
        && (options.members == 1
            || report.check(
                "replacement",
                timed(large.under_load(async |large| large.replace_member().await)).await,
            ))
        && report.check(
            "defragmentation",
            timed(large.under_load(async |large| large.defragment().await)).await,
        )
        && report.check("restore", timed(large.restore()).await);
    if !passed {
        println!("{}", large.local.log_tail());
    }
    Ok(report.finish())
}

async fn timed(step: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<String> {
    let started = Instant::now();
    let result = step.await?;
    Ok(format!("{:.0} s; {result}", started.elapsed().as_secs_f64()))
}

impl Large {
    /// Runs a procedure while a client writes. Like those of the other suites, it retries a write once at another member.
    async fn under_load(
        &mut self,
        procedure: impl AsyncFnOnce(&mut Self) -> anyhow::Result<String>,
    ) -> anyhow::Result<String> {
        self.loads += 1;
        let prefix = format!("load/{}/", self.loads);
        let load = self.local.start_load(&prefix, WRITE_INTERVAL)?;
        load.wait_for_write(TIMEOUT).await?;
        let result = procedure(self).await?;

        load.check_no_failures()?;
        let (writes, p99) = (load.acked(), load.p99());
        let summary = load.stop().await;
        summary.check_latest_values(&self.local.access()?).await?;
        Ok(format!(
            "{result}; {writes} writes, {} retried, p99 {p99:.0?}, longest gap {:.1?}",
            summary.retried, summary.longest_gap
        ))
    }

    async fn clients(&self) -> anyhow::Result<Vec<Client>> {
        self.local.access()?.clients(TIMEOUT).await
    }

    /// The sizes of the largest member.
    async fn sizes(&self) -> anyhow::Result<String> {
        let mut bytes = 0;
        for mut client in self.clients().await? {
            bytes = bytes.max(client.status().await?.db_size());
        }
        let names = self.local.member_names();
        let [rss, peak] = [rss_mib, peak_memory_mib].map(|memory| {
            let all = names.iter().filter_map(|name| memory(self.local.pid(name)?));
            all.fold(0.0, f64::max)
        });
        Ok(format!(
            "database {} MiB, RSS {rss:.0} MiB, at most {peak:.0} MiB",
            bytes >> 20
        ))
    }

    async fn fill(&self) -> anyhow::Result<String> {
        fill(&self.local.access()?, self.keys).await?;
        self.sizes().await
    }

    async fn compare_hashes(&self) -> anyhow::Result<String> {
        let revision = self.local.access()?.revision().await?;
        let hash = async |mut client: Client| {
            // A linearizable read waits until the member has the revision.
            client.get("data", None).await?;
            client.hash_kv(revision).await.map(|response| response.hash())
        };
        let hashes = futures_util::future::try_join_all(self.clients().await?.into_iter().map(hash)).await?;
        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes {hashes:?}");
        Ok(format!("hash {} on every member", hashes[0]))
    }

    async fn back_up(&mut self) -> anyhow::Result<String> {
        self.local.extra_documents = local::backup_document("kept");
        self.local.write_spec(&self.spec)?;
        self.local.wait_for_log("read back and verified", TIMEOUT).await
    }

    /// The member loses its disk.
    async fn replace_member(&self) -> anyhow::Result<String> {
        let lost = self.local.member_names().pop().context("no members")?;
        self.local.signal(&lost, Signal::SIGKILL);
        self.local.delete_member_directory(&lost)?;
        self.local
            .wait_until("the loss of a member", TIMEOUT, |status| {
                (status.ready_replicas as usize) < self.members
            })
            .await?;
        self.local.wait_settled(self.members, TIMEOUT).await?;
        self.compare_hashes().await?;
        self.sizes().await
    }

    /// The first half of the file becomes free, so that all remaining data has to move. The operator starts by itself.
    async fn defragment(&self) -> anyhow::Result<String> {
        let mut client = self.clients().await?.swap_remove(0);
        let range = DeleteOptions::new().with_range(key(self.keys / 2));
        client.delete(key(0), Some(range)).await?;
        let (revision, physical) = (
            self.local.access()?.revision().await?,
            CompactionOptions::new().with_physical(),
        );
        client.compact(revision, Some(physical)).await?;
        let arguments = ["defrag", "--dir", &self.local.root().display().to_string()];
        self.local.quorate_within(&arguments, TIMEOUT).await?.success()?;
        for mut client in self.clients().await? {
            let status = client.status().await?;
            ensure!(status.errors().is_empty(), "{:?}", status.errors());
            let bytes = status.db_size() as usize;
            ensure!(bytes < self.keys * STORED_BYTES * 6 / 10, "{bytes} bytes are left");
        }
        self.check_keys(self.keys / 2).await?;
        self.sizes().await
    }

    /// Only the backup is left.
    async fn restore(&mut self) -> anyhow::Result<String> {
        self.local.interrupt().await?;
        std::fs::remove_dir_all(self.local.root())?;
        self.local.extra_documents.clear();
        let bootstrap = "bootstrap: {restore: {source: {directory: {path: backups}}}}";
        self.local.write_spec(&format!("{}\n{bootstrap}", self.spec))?;
        self.local.start_operator()?;
        let first = self
            .local
            .wait_until("a restored member", TIMEOUT, |status| status.ready_replicas > 0)
            .await?;
        self.local.wait_settled(self.members, TIMEOUT).await?;
        self.check_keys(0).await?;
        self.compare_hashes().await?;
        let sizes = self.sizes().await?;
        Ok(format!(
            "the first member serves after {:.0} s; {sizes}",
            first.as_secs_f64()
        ))
    }

    /// Counts the keys from `first` on, and compares a sample of their values.
    async fn check_keys(&self, first: usize) -> anyhow::Result<()> {
        let (mut client, values) = (self.local.access()?.client().await?, Values::new());
        let count = GetOptions::new().with_prefix().with_count_only();
        let count = client.get("data/", Some(count)).await?.count() as usize;
        ensure!(count == self.keys - first, "{count} of {} keys", self.keys - first);
        for n in (first..self.keys).step_by(count.div_ceil(SAMPLES)) {
            let response = client.get(key(n), None).await?;
            let value = response.kvs().first().map(|kv| kv.value());
            ensure!(value == Some(values.get(n, VALUE_BYTES)), "{} differs", key(n));
        }
        Ok(())
    }
}

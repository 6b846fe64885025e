//! A verified backup and its restore, with the commands that the pods run, beside upstream's tools with zstd doing the same job.
//!
//! Invariants: times are printed, never asserted. Asserted are the bytes read, the memory, and the hash of the restored data.

use crate::bench::size::{VALUE_BYTES, fill};
use crate::harness::process::{Programs, run};
use crate::harness::report::{Report, median};
use crate::harness::servers::Servers;
use crate::harness::usage::{Usage, measure};
use anyhow::Context;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const SIZES_MIB: [usize; 2] = [400, 4096];
const READS_MAX: f64 = 3.0;
/// The default memory limit of a job pod.
const MEMORY_MAX_MIB: f64 = 256.0;
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Runs lines that have no spaces within an argument, one after the other.
struct Shell<'a> {
    programs: &'a Programs,
    directory: &'a Path,
}

impl Shell<'_> {
    fn command(&self, line: &str) -> anyhow::Result<Command> {
        let mut words = line.split(' ');
        let mut command = Command::new(match words.next().unwrap_or_default() {
            "quorate" => self.programs.quorate.clone(),
            "zstd" => "zstd".into(),
            name => self.programs.upstream(name)?,
        });
        command.args(words).current_dir(self.directory);
        Ok(command)
    }

    async fn measure(&self, lines: &[&str]) -> anyhow::Result<Usage> {
        // Otherwise this job would wait for the writes of the one before it.
        nix::unistd::syncfs(std::fs::File::open(self.directory)?)?;
        let mut total = Usage::default();
        for line in lines {
            total = total.then(measure(self.command(line)?).await?);
        }
        Ok(total)
    }

    async fn hash(&self, data: &str) -> anyhow::Result<Value> {
        let command = self.command(&format!("etcdutl hashkv {data}/member/snap/db -w json"))?;
        let mut printed: Value = serde_json::from_str(&run(command, TIMEOUT).await?.success()?)?;
        Ok(printed["hash"].take())
    }
}

/// The backup and the restore, each by upstream's tools and by ours.
async fn round(programs: &Programs, endpoint: &str, hash: u32) -> anyhow::Result<[[Usage; 2]; 2]> {
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let directory = temp.path();
    let shell = Shell { programs, directory };
    let object = json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdBackup", "metadata": {"name": "bench"},
        "spec": {"clusterRef": {"name": "db"}, "destination": {"pvc": {"claimName": "backups"}}},
    });
    let save = format!("etcdctl --endpoints={endpoint} snapshot save saved.db");
    let take = format!(
        "quorate backup-job --object={object} --cluster=db --endpoints={endpoint} --result=result --volume=store --spool=spool"
    );
    let compress = ["zstd -q --rm saved.db", "zstd -qt saved.db.zst"];
    let backups = [
        shell
            .measure(&[&save, "etcdutl snapshot status saved.db", compress[0], compress[1]])
            .await?,
        shell.measure(&[&take]).await?,
    ];
    let theirs = [
        "zstd -qd saved.db.zst",
        "etcdutl snapshot restore saved.db --data-dir=theirs",
    ];
    let theirs = shell.measure(&theirs).await?;
    std::fs::remove_file(directory.join("saved.db"))?;
    std::fs::remove_dir_all(directory.join("theirs"))?;
    let ours = [
        "quorate download --source=store --output-file=fetched.db",
        "quorate etcdutl snapshot restore fetched.db --data-dir=ours --move-verified",
    ];
    let ours = shell.measure(&ours).await?;
    let restored = shell.hash("ours").await?;
    anyhow::ensure!(
        restored == hash,
        "the member has hash {hash}, and the restored data {restored}"
    );
    Ok([backups, [theirs, ours]])
}

async fn compare(programs: &Programs, report: &mut Report, mib: usize, rounds: usize) -> anyhow::Result<()> {
    let quota = format!("--quota-backend-bytes={}", (2 * mib) << 20);
    let mut servers = Servers::temporary(&programs.server, 1, &[&quota], false)?;
    servers.start_all().await?;
    let access = servers.access();
    fill(&access, (mib << 20) / VALUE_BYTES).await?;
    let mut client = access.client_for(&access.endpoints, TIMEOUT).await?;
    let hash = client.hash_kv(0).await?.hash();
    let size = client.status().await?.db_size() as f64;
    let endpoint = access.endpoints.first().context("no member")?;
    let mut results = Vec::new();
    for _ in 0..rounds {
        results.push(round(programs, endpoint, hash).await?);
    }
    for (index, job) in ["backup", "restore"].into_iter().enumerate() {
        let of = |figure: fn([Usage; 2]) -> f64| results.iter().map(move |round| figure(round[index]));
        let name = format!("{job} of {:.0} MiB", size / f64::from(1 << 20));
        let (theirs, ours) = (
            median(of(|[theirs, _]| theirs.seconds)),
            median(of(|[_, ours]| ours.seconds)),
        );
        let ratio = ours / theirs;
        report.figure(
            &name,
            format!("etcd's tools {theirs:.1} s, quorate {ours:.1} s, ratio {ratio:.2}x"),
        );
        let reads = of(|[_, ours]| ours.bytes_read as f64).fold(0.0, f64::max) / size;
        let memory = of(|[_, ours]| ours.peak_mib).fold(0.0, f64::max);
        report.check_that(
            &format!("{name} reads at most {READS_MAX} times its size, within {MEMORY_MAX_MIB} MiB"),
            reads <= READS_MAX && memory <= MEMORY_MAX_MIB,
            format!("{reads:.2} times, {memory:.0} MiB"),
        );
    }
    Ok(())
}

pub async fn suite(programs: &Programs, rounds: usize, is_quick: bool) -> anyhow::Result<bool> {
    let mut report = Report::new("bench, backup and restore");
    for &mib in &SIZES_MIB[..if is_quick { 1 } else { SIZES_MIB.len() }] {
        let compared = compare(programs, &mut report, mib, rounds).await;
        report.check(
            &format!("{mib} MiB of values are restored"),
            compared.map(|()| "with the member's hash"),
        );
    }
    Ok(report.finish())
}

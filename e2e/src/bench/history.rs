//! The cost of a continuous backup: the members' CPU time with a recorder, and time and memory of the commands that read a cluster or its archive.
//!
//! Invariant: times are printed, never asserted.

use crate::harness::local::{self, LocalCluster};
use crate::harness::process::{Programs, cpu_seconds, run};
use crate::harness::report::{Report, median};
use crate::harness::servers::Servers;
use crate::harness::usage::{Usage, measure};
use anyhow::ensure;
use etcd_client::{DeleteOptions, Txn, TxnOp};
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(1200);
const SPEC: &str = "replicas: 3\ntls: {insecure: true}";
const SIZES: [i64; 2] = [100_000, 1_000_000];
/// Transactions of the replay through the API, whose rate is constant.
const API_REVISIONS: u32 = 5000;

struct Bench<'a> {
    programs: &'a Programs,
    cluster: LocalCluster,
}

impl<'a> Bench<'a> {
    async fn create(programs: &'a Programs) -> anyhow::Result<Bench<'a>> {
        let cluster = LocalCluster::create(programs, SPEC, 3).await?;
        Ok(Bench { programs, cluster })
    }

    /// Writes 256 bytes to 10,000 keys. `rate` 0 is unlimited.
    async fn write(&self, total: i64, rate: u32) -> anyhow::Result<()> {
        let mut command = Command::new(self.programs.upstream("benchmark")?);
        command.arg(format!("--endpoints={}", self.cluster.access()?.endpoints.join(",")));
        command.args("--conns=9 --clients=300 put --key-size=16 --val-size=256 --key-space-size=10000".split(' '));
        command.arg("--sequential-keys");
        command.args([format!("--total={total}"), format!("--rate={rate}")]);
        run(command, TIMEOUT).await?.success().map(drop)
    }

    /// Switches the recorder, and waits until it has stopped or has archived everything.
    async fn record(&self, on: bool) -> anyhow::Result<()> {
        self.cluster.write_manifest(&format!(
            "{}---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: log}}\nspec: {{clusterRef: {{name: db}}, \
             schedule: '0 3 29 2 *', continuous: {{}}, suspend: {}, destination: {{directory: {{path: backups}}}}}}\n",
            local::manifest(SPEC),
            !on
        ))?;
        let (revision, end) = (self.cluster.access()?.revision().await?, Instant::now() + TIMEOUT);
        loop {
            let text = std::fs::read_to_string(self.cluster.cluster().join("backups/log.json")).unwrap_or_default();
            let archived =
                serde_json::from_str::<Value>(&text).unwrap_or_default()["status"]["archive"]["revision"].as_i64();
            if if on {
                archived >= Some(revision) && text.contains("\"Recording\"")
            } else {
                text.contains("\"Suspended\"")
            } {
                return Ok(());
            }
            ensure!(Instant::now() < end, "the recorder does not follow the spec: {text}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn members_cpu(&self) -> f64 {
        let names = self.cluster.member_names();
        names
            .iter()
            .filter_map(|name| cpu_seconds(self.cluster.pid(name)?))
            .sum()
    }
}

/// Revisions per second of one transaction after the other, on a single member of upstream etcd.
async fn api_rate(programs: &Programs) -> anyhow::Result<f64> {
    let mut servers = Servers::temporary(&programs.upstream("etcd")?, 1, &[], false)?;
    servers.start_all().await?;
    let (mut client, start) = (servers.access().client().await?, Instant::now());
    for number in 0..API_REVISIONS {
        client
            .txn(Txn::new().and_then([TxnOp::put(format!("{number:016}"), [0; 256], None)]))
            .await?;
    }
    Ok(f64::from(API_REVISIONS) / start.elapsed().as_secs_f64())
}

/// The ratio of the members' CPU time. Both clusters get the load at the same time, because the speed of a machine varies by more than
/// a recorder costs.
async fn recorder_cost(recorded: &Bench<'_>, control: &Bench<'_>, total: i64, rate: u32) -> anyhow::Result<f64> {
    tokio::try_join!(recorded.record(true), control.record(false))?;
    let before = (recorded.members_cpu(), control.members_cpu());
    tokio::try_join!(recorded.write(total, rate), control.write(total, rate))?;
    // The status shows only later that the recorder has everything.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let ratio = (recorded.members_cpu() - before.0) / (control.members_cpu() - before.1);
    recorded.record(true).await?;
    Ok(ratio)
}

pub async fn suite(programs: &Programs, rounds: usize) -> anyhow::Result<bool> {
    let mut report = Report::new("bench, continuous backup");
    let bench = Bench::create(programs).await?;
    let [directory, into] =
        [bench.cluster.root(), bench.cluster.scratch("restored.db")].map(|path| path.display().to_string());
    let backups = bench.cluster.manifest_path().with_file_name("backups");
    let source = serde_json::json!({ "directory": { "path": backups } }).to_string();
    bench.record(true).await?;
    for size in SIZES {
        let access = bench.cluster.access()?;
        bench.write(size - access.revision().await?, 0).await?;
        let time = async |name: &str, arguments: String| {
            let mut command = Command::new(&programs.quorate);
            command.args(arguments.split(' '));
            let Usage { seconds, peak_mib, .. } = measure(command).await?;
            report.figure(
                &format!("{name}, {size} revisions"),
                format!("{seconds:.2} s, {peak_mib:.0} MiB"),
            );
            anyhow::Ok(seconds)
        };
        for line in ["status", "top", "top --prefix=0", "diff --prefix= --from=1"] {
            time(line, format!("{line} --dir={directory}")).await?;
        }

        let mut client = access.client().await?;
        client.delete("", Some(DeleteOptions::new().with_all_keys())).await?;
        bench.record(true).await?;
        let replay = time(
            "restore",
            format!("download --source={source} --output-file={into} --at={size}"),
        )
        .await?;
        time(
            "undelete",
            format!("undelete --prefix= --settle=0s --stored --yes --dir={directory}"),
        )
        .await?;
        client.put("probe", "", None).await?;
        time("history", format!("history probe --stored --dir={directory}")).await?;
        let (ours, theirs) = (size as f64 / replay, api_rate(programs).await?);
        report.figure(
            "replay against the API",
            format!("{:.0}x: {ours:.0} and {theirs:.0} revisions/s", ours / theirs),
        );
    }
    report.check(
        "all members have the same hash",
        bench.cluster.access()?.check_equal_hashes().await,
    );
    drop(bench);
    let pair = [Bench::create(programs).await?, Bench::create(programs).await?];
    for (name, total, rate) in [("at full rate", 75_000, 0), ("at 1,000 writes/s", 5000, 1000)] {
        let mut ratios = Vec::new();
        for round in 0..rounds {
            ratios.push(recorder_cost(&pair[round % 2], &pair[1 - round % 2], total, rate).await?);
        }
        report.figure(
            &format!("members' CPU time with a recorder, {name}"),
            format!("{:.2}x, of {ratios:.2?}", median(ratios.iter().copied())),
        );
    }
    Ok(report.finish())
}

//! Kills the job that recovers a survivor after each of its file operations, together with its child processes.
//!
//! Invariant: the next attempt succeeds, and the member then has every write exactly once, at the reported revision.

use crate::harness::process::{Programs, run};
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use etcd_client::{Client, GetOptions};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use test_support::{Identity, Process, eventually, initial_cluster};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

const KEYS: usize = 50;
const TIMEOUT: Duration = Duration::from_secs(120);
const OPERATIONS: &str = "/^(rename|link|unlink|mkdir|rmdir|ftruncate|fallocate|fsync|fdatasync)";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// The quorate binary of an earlier release, which makes the attempts that are killed
    #[arg(long)]
    previous: Option<PathBuf>,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("killed-recovery");
    report.check("every operation", kill_everywhere(programs, options).await);
    Ok(report.finish())
}

async fn kill_everywhere(programs: &Programs, options: &Options) -> anyhow::Result<String> {
    let (original, member) = (tempfile::tempdir()?, Identity::new("survivor"));
    create_survivor(programs, &member, original.path()).await?;
    let first_binary = options.previous.as_ref().unwrap_or(&programs.quorate);

    for operations in 1..1000 {
        let volume = tempfile::tempdir()?;
        let mut copy = Command::new("cp");
        copy.args(["-a", "--sparse=always"])
            .arg(original.path().join("data"))
            .arg(volume.path());
        run(copy, TIMEOUT).await?.success()?;

        let was_killed = kill_after(first_binary, &member, volume.path(), operations).await?;
        let finished = finish(programs, &member, volume.path()).await;
        finished.with_context(|| format!("after {operations} operations"))?;
        if !was_killed {
            ensure!(operations > 20, "strace has reported only {operations} operations");
            return Ok(format!("finished after each of {} kills", operations - 1));
        }
        if operations % 10 == 0 {
            println!("    {operations} kills");
        }
    }
    anyhow::bail!("the recovery does not end")
}

fn start(programs: &Programs, member: &Identity, volume: &Path, cluster: &str) -> Process {
    let mut server = std::process::Command::new(&programs.server);
    member.start(
        &mut server,
        &volume.join("data"),
        cluster,
        &["--backend-batch-interval=1h"],
    )
}

async fn connect(member: &Identity) -> Client {
    let serves = async || {
        let mut client = Client::connect([member.client.url()], None).await.ok()?;
        client.get("any", None).await.ok().map(|_| client)
    };
    eventually("the member serves", serves).await
}

/// Leaves the data of one of two members, which was killed while its writes were only in its log.
async fn create_survivor(programs: &Programs, member: &Identity, volume: &Path) -> anyhow::Result<()> {
    let (other, other_volume) = (Identity::new("lost"), tempfile::tempdir()?);
    let cluster = initial_cluster([member, &other]);
    let _processes = [
        start(programs, member, volume, &cluster),
        start(programs, &other, other_volume.path(), &cluster),
    ];

    let mut client = connect(member).await;
    for number in 0..KEYS {
        client.put(number.to_string(), number.to_string(), None).await?;
    }
    Ok(())
}

/// Like a pod, the job has its own network, and its processes end together.
fn job(wrapper: &[&str], binary: &Path, member: &Identity, volume: &Path) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .args(["sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"])
        .args(wrapper)
        .arg(binary)
        .args(["volume", "recover", "--token=new", "--above-revision=100", "--mark=a1"])
        .args(["--name", &member.name, "--peer-url", &member.peer.url(), "--root"])
        .arg(volume)
        .kill_on_drop(true);
    command
}

/// Returns `false` if the job has ended earlier.
async fn kill_after(binary: &Path, member: &Identity, volume: &Path, operations: usize) -> anyhow::Result<bool> {
    // Each operation is delayed, so that the kill comes before the next one.
    let (trace, delay) = (
        format!("--trace={OPERATIONS}"),
        format!("--inject={OPERATIONS}:delay_enter=20ms"),
    );
    let strace = ["strace", "-f", "--seccomp-bpf", "--successful-only", &trace, &delay];
    let mut child = job(&strace, binary, member, volume)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;

    let (mut lines, mut seen) = (BufReader::new(child.stderr.take().context("no pipe")?).lines(), 0);
    while let Some(line) = lines.next_line().await? {
        seen += usize::from(line.contains("(DELAYED)"));
        if seen == operations {
            child.start_kill()?;
        }
    }
    let status = child.wait().await?;
    ensure!(
        seen >= operations || status.success(),
        "the recovery has failed with {status}"
    );
    Ok(seen >= operations)
}

async fn finish(programs: &Programs, member: &Identity, volume: &Path) -> anyhow::Result<()> {
    let result = run(job(&[], &programs.quorate, member, volume), TIMEOUT)
        .await?
        .success()?;
    let result: serde_json::Value = serde_json::from_str(&result)?;
    ensure!(result["revision"] == KEYS + 1, "{result}");
    for name in ["data.before", "data.after", "snapshot.db", "data/recovery"] {
        ensure!(!volume.join(name).exists(), "{name} is left");
    }

    let _process = start(programs, member, volume, &initial_cluster([member]));
    let mut client = connect(member).await;
    let all = client.get("", Some(GetOptions::new().with_all_keys())).await?;
    let intact = all
        .kvs()
        .iter()
        .filter(|kv| kv.key() == kv.value() && kv.version() == 1)
        .count();
    ensure!(intact == KEYS, "{intact} of {KEYS} keys are intact");
    let revision = all.header().context("no header")?.revision();
    ensure!(
        result["startRevision"] == revision,
        "revision {revision} after {result}"
    );
    client.put("after", "", None).await?;
    Ok(())
}

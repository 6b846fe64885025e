//! `quorate demo`: runs clusters on this machine through failures, scaling, backup and restore, and checks each result.
//!
//! It uses only what users have: a manifest, the files in the directory and the etcd API. The operator runs in this
//! process as in `quorate local up`; members are child processes.
//!
//! Invariants:
//! 1. The exit code is 0 only if all checks passed.
//! 2. One writer writes during all steps, and every acknowledged write is read back.
//! 3. The members are always stopped, and the directory is removed unless `--keep` is set.

mod continuous;
mod damage;
mod stage;
mod writer;

use crate::operator::runtime::local::arguments::member_process;
use crate::system::process::Process;
use crate::system::stdout::print_line;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use stage::{Stage, ready};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use writer::Writer;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Keep the directory with all data, logs and events
    #[arg(long)]
    pub keep: bool,
    /// Also print the operator's events and the output of commands
    #[arg(short, long)]
    pub verbose: bool,
    /// Working directory [default: a new directory in the system's temporary directory]
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

/// Exit code after Ctrl-C, as in shells.
const INTERRUPTED: u8 = 130;

const NEXT_STEPS: &str = "
What to try next:
  quorate demo --verbose                                 shows what the operator does at each step
  quorate local up -f config/samples/quick-start.yaml    runs your own cluster on this machine, with a status page
  docs/tutorial.md                                       takes you through a repair and an undelete on Kubernetes";

/// Fails at the first check that does not pass.
pub async fn run(options: &Options, exe: &Path) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    let directory = options
        .dir
        .clone()
        .unwrap_or_else(|| std::env::temp_dir().join(format!("quorate-demo-{}", std::process::id())));
    print_line(format_args!(
        "quorate demo: etcd clusters on this machine, in {}\n",
        directory.display()
    ));

    let mut stage = Stage::open(&directory, exe, options.verbose).await?;
    let result = tokio::select! {
        result = run_steps(&mut stage) => Some(result),
        _ = tokio::signal::ctrl_c() => None,
    };
    match &result {
        None => print_line("\ninterrupted: stopping all members"),
        Some(Err(_)) => stage.print_diagnostics(),
        Some(Ok(_)) => {}
    }

    stage.close().await;
    if options.keep {
        print_line(format_args!("\nkept {}", directory.display()));
    } else {
        std::fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }

    let Some(result) = result else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    let checks = result?;
    print_line(format_args!(
        "\nall {checks} checks passed in {:.0} s",
        started.elapsed().as_secs_f64()
    ));
    print_line(NEXT_STEPS);
    Ok(ExitCode::SUCCESS)
}

/// Returns the number of checks.
async fn run_steps(stage: &mut Stage) -> anyhow::Result<usize> {
    create_cluster(stage).await?;

    stage.step("Start a writer that records every acknowledged write");
    let mut writer = Writer::start(stage.layout().clone());
    writer.wait_for_writes(50, Duration::from_secs(20)).await?;
    stage.passed(format!("{} writes acknowledged", writer.acknowledged()));

    kill_leader(stage, &mut writer).await?;
    delete_member_data(stage).await?;
    damage::run_step(stage, &mut writer).await?;
    scale_under_load(stage, &mut writer).await?;

    let backup_revision = back_up(stage).await?;
    lose_quorum(stage, &mut writer).await?;
    restore_backup(stage, &mut writer, backup_revision).await?;
    continuous::run_steps(stage, &mut writer).await?;

    writer.pause().await;
    writer
        .check("acknowledged writes found in the first cluster")
        .await
        .map(|what| stage.passed(what))?;
    Ok(stage.checks())
}

async fn create_cluster(stage: &mut Stage) -> anyhow::Result<()> {
    stage.step("Create a cluster with three members and TLS from a manifest");
    stage.write_manifest()?;
    stage
        .wait("three healthy members", Duration::from_secs(60), ready(3))
        .await?;
    let status = stage.status()?;
    stage.passed(format!(
        "cluster {} is running; the leader is {}",
        or_none(&status.cluster_id),
        or_none(&status.leader)
    ));

    ensure!(
        stage.plain_text_is_refused().await?,
        "a client without a certificate was accepted"
    );
    stage.passed("clients without a certificate are refused".to_owned());
    Ok(())
}

async fn kill_leader(stage: &mut Stage, writer: &mut Writer) -> anyhow::Result<()> {
    stage.step("Kill the leader");
    let leader = stage.status()?.leader.context("no leader in status")?;
    let pid = process_of(stage, &leader)?.pid;
    writer.reset_gap();
    process_of(stage, &leader)?.signal(Signal::SIGKILL);
    writer.wait_for_writes(20, Duration::from_secs(30)).await?;
    stage.passed(format!(
        "writes continued after {:.1} s",
        writer.longest_gap().as_secs_f64()
    ));

    let resumed = process_resumed(stage, &leader, pid);
    let name = leader.clone();
    stage
        .wait(
            "the restart of the killed member",
            Duration::from_secs(60),
            move |status| resumed() && ready(3)(status) && status.members.iter().any(|member| member.name == name),
        )
        .await?;
    stage.passed(format!("{leader} restarted with its data"));
    Ok(())
}

async fn delete_member_data(stage: &mut Stage) -> anyhow::Result<()> {
    stage.step("Delete the data directory of a member");
    let lost = stage.follower()?;
    let since = Instant::now();
    delete(stage, &lost)?;
    stage.wait_for_replacement(&lost).await?;
    stage.passed(format!(
        "replaced by a new member after {:.1} s",
        since.elapsed().as_secs_f64()
    ));
    Ok(())
}

async fn scale_under_load(stage: &mut Stage, writer: &mut Writer) -> anyhow::Result<()> {
    stage.step("Scale from three members to five and back under load");
    writer.reset_gap();
    stage.replicas = 5;
    stage.write_manifest()?;
    stage.wait("five voters", Duration::from_secs(90), ready(5)).await?;
    stage.replicas = 3;
    stage.write_manifest()?;
    stage.wait("three voters", Duration::from_secs(60), ready(3)).await?;

    writer.wait_for_writes(20, Duration::from_secs(20)).await?;
    stage.passed(format!(
        "scaled 3 -> 5 -> 3; the longest gap between two writes was {:.1} s",
        writer.longest_gap().as_secs_f64()
    ));
    writer
        .check("acknowledged writes found")
        .await
        .map(|what| stage.passed(what))?;
    Ok(())
}

/// Returns the revision of the backup.
async fn back_up(stage: &mut Stage) -> anyhow::Result<i64> {
    stage.step("Back up to an S3 store over TLS and verify the backup");
    stage.with_backup().await?;
    stage.write_manifest()?;
    let backup = stage.wait_for_backup(Duration::from_secs(60)).await?;
    stage.passed(format!(
        "{} has revision {} and hash {}",
        backup.uri, backup.revision, backup.hash
    ));
    Ok(backup.revision)
}

async fn lose_quorum(stage: &mut Stage, writer: &mut Writer) -> anyhow::Result<()> {
    stage.step("Lose quorum: kill two of three members and delete their data");
    // The recovery keeps only the survivor's data, so it must have every acknowledged write first.
    writer.pause().await;
    stage.wait_for_equal_members(Duration::from_secs(20)).await?;
    let survivor = stage.status()?.leader.context("no leader in status")?;
    let lost: Vec<String> = stage
        .status()?
        .members
        .into_iter()
        .map(|member| member.name)
        .filter(|name| *name != survivor)
        .collect();
    for name in &lost {
        delete(stage, name)?;
    }

    let since = Instant::now();
    let names = lost.clone();
    stage
        .wait("recovery and two new members", Duration::from_secs(90), move |status| {
            ready(3)(status) && status.members.iter().all(|member| !names.contains(&member.name))
        })
        .await?;
    stage.passed(format!(
        "recovered from {survivor} and scaled back to three members after {:.0} s",
        since.elapsed().as_secs_f64()
    ));
    writer
        .check("acknowledged writes survived")
        .await
        .map(|what| stage.passed(what))?;

    writer.resume();
    writer.wait_for_writes(20, Duration::from_secs(20)).await?;
    stage.passed("new writes succeed, at higher revisions".to_owned());
    Ok(())
}

async fn restore_backup(stage: &mut Stage, writer: &mut Writer, backup_revision: i64) -> anyhow::Result<()> {
    stage.step("Restore the backup as a new cluster");
    stage.with_restored();
    stage.write_manifest()?;
    stage
        .wait_other(
            "three healthy members of the new cluster",
            Duration::from_secs(90),
            ready(3),
        )
        .await?;

    let what = writer
        .compare_restored(&stage.restored_layout(), backup_revision)
        .await?;
    stage.passed(what);
    Ok(())
}

fn or_none(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or("(none)")
}

fn process_of(stage: &Stage, member: &str) -> anyhow::Result<Process> {
    stage
        .process(member)
        .with_context(|| format!("{member} is not running"))
}

/// Returns a function that checks whether the member runs with a new PID.
fn process_resumed(stage: &Stage, member: &str, pid: i32) -> impl Fn() -> bool + use<> {
    let (layout, member) = (stage.layout().clone(), member.to_owned());
    move || member_process(&layout, &member).is_some_and(|process| process.pid != pid)
}

/// Simulates a lost disk: kills the member and deletes its directory.
fn delete(stage: &Stage, member: &str) -> anyhow::Result<()> {
    let process = process_of(stage, member)?;
    process.signal(Signal::SIGKILL);
    // Renamed first, because the operator may still write into the directory.
    let (path, deleted) = (stage.layout().member(member), stage.layout().file("deleted"));
    std::fs::rename(&path, &deleted).with_context(|| format!("cannot remove {}", path.display()))?;
    std::fs::remove_dir_all(&deleted).with_context(|| format!("cannot remove {}", deleted.display()))
}

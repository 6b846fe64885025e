//! Members are killed and stalled under a steady load: no acknowledged write may be lost.

use crate::harness::load::Load;
use crate::harness::local::LocalCluster;
use crate::harness::process::Programs;
use crate::harness::report::{Report, summarize};
use anyhow::Context;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of times that a random member is killed
    #[arg(long, default_value_t = 50)]
    kills: usize,
    /// Number of times that the leader is stopped for five seconds
    #[arg(long, default_value_t = 10)]
    stalls: usize,
    /// Number of times that all members are killed at once
    #[arg(long, default_value_t = 10)]
    blackouts: usize,
    /// Writes per second
    #[arg(long, default_value_t = 100)]
    rate: u32,
    /// No fault is injected after this many seconds
    #[arg(long, default_value_t = 1800)]
    seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Stall,
    Blackout,
}

/// Time until the next acknowledged write, by fault.
#[derive(Debug, Default)]
struct RecoveryTimes {
    leader_killed: Vec<Duration>,
    follower_killed: Vec<Duration>,
    leader_stalled: Vec<Duration>,
    blackout: Vec<Duration>,
    /// Until all members have a leader again, after any fault.
    all_members: Vec<Duration>,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("chaos");
    let local = match LocalCluster::create(programs, "replicas: 3", 3).await {
        Ok(local) => local,
        Err(error) => {
            report.check::<String>("three members with TLS", Err(error));
            return Ok(report.finish());
        }
    };
    let interval = Duration::from_secs(1) / options.rate.max(1);
    let load = Load::start(local.target(), "load/", interval)?;
    tokio::time::sleep(Duration::from_secs(1)).await;

    let mut faults = Vec::new();
    faults.extend(std::iter::repeat_n(Fault::Kill, options.kills));
    faults.extend(std::iter::repeat_n(Fault::Stall, options.stalls));
    faults.extend(std::iter::repeat_n(Fault::Blackout, options.blackouts));
    // In random order, because a fault may depend on what the last one left behind.
    for n in (1..faults.len()).rev() {
        faults.swap(n, rand::random_range(0..=n));
    }
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let mut times = RecoveryTimes::default();
    let mut done = [0; 3];
    let mut result = Ok(());
    for fault in &faults {
        if Instant::now() > end {
            break;
        }
        result = inject(&local, &load, *fault, &mut times).await;
        if result.is_err() {
            break;
        }
        done[*fault as usize] += 1;
    }
    let counts = format!("{} kills, {} stalls, {} blackouts", done[0], done[1], done[2]);
    report.check(
        "writes and all members recover after every fault",
        result.map(|()| counts),
    );
    let summary = load.stop().await;
    let access = local.access()?;
    report.check(
        "no acknowledged write is lost, no revision is reused",
        summary.check(&access).await,
    );
    report.check("all members have the same content", access.check_equal_hashes().await);
    for (name, times) in [
        ("next write after the leader was killed", &times.leader_killed),
        ("next write after a follower was killed", &times.follower_killed),
        ("next write after the leader was stopped", &times.leader_stalled),
        ("next write after all were killed", &times.blackout),
        ("all members back after a fault", &times.all_members),
    ] {
        report.figure(name, summarize(times));
    }
    report.figure(
        "longest time without an acknowledgement",
        format!("{:.2} s", summary.longest_gap.as_secs_f64()),
    );
    report.figure("writes skipped because too many were in flight", summary.skipped);
    Ok(report.finish())
}

async fn inject(local: &LocalCluster, load: &Load, fault: Fault, times: &mut RecoveryTimes) -> anyhow::Result<()> {
    let leader = local.access()?.wait_for_leader(3, Duration::from_secs(30)).await?.name;
    let names = local.member_names();
    let timeout = Duration::from_secs(30);
    load.reset();
    let start = Instant::now();
    let next_write = |fault: String| async move {
        load.wait_for_write(timeout)
            .await
            .with_context(|| format!("after {fault}\n{}", local.log_tail()))
    };
    match fault {
        Fault::Kill => {
            let victim = names.get(rand::random_range(0..names.len())).context("no members")?;
            anyhow::ensure!(local.signal(victim, Signal::SIGKILL), "{victim} has no process");
            let time = next_write(format!("the kill of {victim}, leader {leader}")).await?;
            if *victim == leader {
                times.leader_killed.push(time)
            } else {
                times.follower_killed.push(time)
            }
        }
        Fault::Stall => {
            anyhow::ensure!(local.signal(&leader, Signal::SIGSTOP), "{leader} has no process");
            let time = next_write(format!("the stop of {leader}")).await;
            tokio::time::sleep(Duration::from_secs(5).saturating_sub(start.elapsed())).await;
            local.signal(&leader, Signal::SIGCONT);
            times.leader_stalled.push(time?);
        }
        Fault::Blackout => {
            for name in &names {
                anyhow::ensure!(local.signal(name, Signal::SIGKILL), "{name} has no process");
            }
            times.blackout.push(next_write("the kill of all".to_owned()).await?);
        }
    }
    local
        .access()?
        .wait_for_leader(3, timeout)
        .await
        .with_context(|| format!("after {fault:?}\n{}", local.log_tail()))?;
    times.all_members.push(start.elapsed());
    // A random pause, so that faults hit different moments.
    tokio::time::sleep(Duration::from_millis(rand::random_range(100..1000))).await;
    Ok(())
}

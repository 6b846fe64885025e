//! The same clients on etcd and on our server, with slow and stalled disks, long entries, starved CPUs, slow links, partitions and
//! crashes. It counts what the clients notice. Needs root, strace and iproute2.
//!
//! Invariants:
//! - Our server must lose no lease and cause no second holder. Only if an election has to time out may it do so where etcd does too.
//! - A cancelled write may return only if the network has delayed it.
//! - While a disk never returns, the healthy majority must write, and the other members must fail their health checks.
//! - Failed calls, pauses and latencies are printed, never asserted.

mod conditions;
mod day;
mod health;
mod users;

use self::conditions::Condition;
use self::users::{Outcome, REMOTE_ADDRESS};
use crate::harness::namespace::{Private, rerun_in_namespace};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use clap::ValueEnum as _;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// [default: all]
    #[arg(value_enum)]
    conditions: Vec<Condition>,
    /// Runs of each condition on each server
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// The clients' seed in the first round
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// The sum of all rounds of a condition.
struct Row {
    condition: Condition,
    etcd: Outcome,
    quorate: Outcome,
}

impl Row {
    fn check(&self, report: &mut Report) {
        let has_election = self.condition.needs_election_timeout();
        let is_harmless =
            |count: fn(&Outcome) -> usize| count(&self.quorate) == 0 || (has_election && count(&self.etcd) > 0);
        let is_no_worse = is_harmless(|outcome| outcome.lost_leases)
            && is_harmless(|outcome| outcome.second_holders)
            && (self.quorate.returned_writes == 0 || self.condition.delays_messages())
            && self.quorate.wrong_events == 0
            && !self.quorate.is_stuck;
        let details = format!("\n          etcd: {}\n       quorate: {}", self.etcd, self.quorate);
        report.check_that(self.condition.description(), is_no_worse, details);
    }

    fn pair(&self, cell: fn(&Outcome) -> String) -> String {
        format!("{} / {}", cell(&self.etcd), cell(&self.quorate))
    }

    fn latency_to_markdown(&self) -> String {
        let p99 = self.pair(|outcome| format!("{:.0}", outcome.settled_p99_ms));
        let failed = self.pair(|outcome| outcome.settled_failed_calls.to_string());
        format!("| {} | {p99} | {failed} |", self.condition.description())
    }

    fn to_markdown(&self) -> String {
        let cells = [
            self.condition.description().to_owned(),
            self.pair(|outcome| outcome.lost_leases.to_string()),
            self.pair(|outcome| outcome.second_holders.to_string()),
            self.pair(|outcome| outcome.returned_writes.to_string()),
            self.pair(|outcome| outcome.failed_calls.values().sum::<usize>().to_string()),
            self.pair(|outcome| format!("{:.1}", outcome.longest_pause_ms / 1000.0)),
            self.pair(|outcome| outcome.misleading_seconds.to_string()),
        ];
        format!("| {} |", cells.join(" | "))
    }
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    if let Some(passed) = rerun_in_namespace(Private::Network).await? {
        return Ok(passed);
    }
    ip(&["link", "set", "lo", "up"]).await?;
    ip(&["address", "add", REMOTE_ADDRESS, "dev", "lo"]).await?;

    let mut report = Report::new("bad-days");
    let etcd = programs.upstream("etcd")?;
    let conditions = match options.conditions.as_slice() {
        [] => Condition::value_variants(),
        conditions => conditions,
    };
    let mut rows = Vec::new();
    for &condition in conditions {
        let mut row = Row {
            condition,
            etcd: Outcome::default(),
            quorate: Outcome::default(),
        };
        for seed in (options.seed..).take(options.rounds as usize) {
            let theirs = day::run(programs, &etcd, condition, seed);
            let ours = day::run(programs, &programs.server, condition, seed);
            // At the same time, the noise of the machine is the same for both. Long entries would be that noise.
            let (theirs, ours) = if condition == Condition::LongEntries {
                (theirs.await, ours.await)
            } else {
                tokio::join!(theirs, ours)
            };
            row.etcd.add(theirs?);
            row.quorate.add(ours?);
        }
        row.check(&mut report);
        rows.push(row);
    }
    println!(
        "\n| etcd / Quorate | Leases lost | Second holders | Cancelled writes that returned | Failed calls \
         | Longest pause, s | Healthy while writes fail, s |"
    );
    println!("|---|---|---|---|---|---|---|");
    for row in &rows {
        println!("{}", row.to_markdown());
    }

    rows.retain(|row| row.condition.is_sickness());
    if !rows.is_empty() {
        println!("\n| etcd / Quorate, from 10 s after the fault | p99, ms | Failed calls |\n|---|---|---|");
    }
    for row in &rows {
        println!("{}", row.latency_to_markdown());
    }
    Ok(report.finish())
}

async fn ip(arguments: &[&str]) -> anyhow::Result<()> {
    let status = tokio::process::Command::new("ip").args(arguments).status().await;
    let status = status.context("cannot run ip (package iproute2)")?;
    ensure!(status.success(), "ip {} has failed", arguments.join(" "));
    Ok(())
}

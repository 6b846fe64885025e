//! Runs `users` (e2e/tools/etcd/users), whose clients use etcd's Go library.

use crate::harness::process::Programs;
use anyhow::Context;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// The address of the client that knows all members. A member sends no client away that calls from loopback.
pub const REMOTE_ADDRESS: &str = "192.0.2.1";

/// What the clients have noticed.
#[derive(Debug, Default, Deserialize)]
pub struct Outcome {
    pub lost_leases: usize,
    pub second_holders: usize,
    pub returned_writes: usize,
    pub wrong_events: usize,
    /// By gRPC code.
    pub failed_calls: BTreeMap<String, usize>,
    pub longest_pause_ms: f64,
    /// Of the calls from 10 s after the start of the fault until its end.
    pub settled_p99_ms: f64,
    pub settled_failed_calls: usize,
    /// Seconds in which a member passed a health check and failed a write.
    #[serde(skip)]
    pub misleading_seconds: usize,
    /// At the end of a permanent fault, a healthy member still failed writes, or a check was still misleading.
    #[serde(skip)]
    pub is_stuck: bool,
}

impl Outcome {
    pub fn add(&mut self, round: Outcome) {
        self.lost_leases += round.lost_leases;
        self.second_holders += round.second_holders;
        self.returned_writes += round.returned_writes;
        self.wrong_events += round.wrong_events;
        self.misleading_seconds += round.misleading_seconds;
        self.is_stuck |= round.is_stuck;
        for (code, calls) in round.failed_calls {
            *self.failed_calls.entry(code).or_default() += calls;
        }
        self.settled_failed_calls += round.settled_failed_calls;
        self.settled_p99_ms = self.settled_p99_ms.max(round.settled_p99_ms);
        self.longest_pause_ms = self.longest_pause_ms.max(round.longest_pause_ms);
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} leases lost, {} second holders, {} writes returned, {} wrong events, longest pause {:.0} ms",
            self.lost_leases, self.second_holders, self.returned_writes, self.wrong_events, self.longest_pause_ms
        )?;
        write!(f, ", healthy without writes for {} s", self.misleading_seconds)?;
        if self.is_stuck {
            f.write_str(", stuck until the end")?;
        }
        self.failed_calls
            .iter()
            .try_for_each(|(code, calls)| write!(f, ", {calls} {code}"))
    }
}

pub struct Settings {
    pub endpoints: Vec<String>,
    /// The endpoints for clients with sessions.
    pub reachable: Vec<String>,
    pub seed: u64,
    pub sends_long_entries: bool,
}

pub struct Users {
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Users {
    /// Returns once all clients run.
    pub async fn start(programs: &Programs, settings: &Settings) -> anyhow::Result<Users> {
        let mut process = Command::new(programs.upstream("users")?)
            .arg(format!("-endpoints={}", settings.endpoints.join(",")))
            .arg(format!("-reachable={}", settings.reachable.join(",")))
            .arg(format!("-from={REMOTE_ADDRESS}"))
            .arg(format!("-seed={}", settings.seed))
            .arg(format!("-long-entries={}", settings.sends_long_entries))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let input = process.stdin.take().context("users has no input")?;
        let mut output = BufReader::new(process.stdout.take().context("users has no output")?).lines();
        output.next_line().await?.context("the clients could not start")?;
        Ok(Users {
            _process: process,
            input,
            output,
        })
    }

    /// Tells the clients that the bad time starts, or that it ends.
    pub async fn toggle_bad_time(&mut self) -> anyhow::Result<()> {
        Ok(self.input.write_all(b"\n").await?)
    }

    pub async fn finish(mut self) -> anyhow::Result<Outcome> {
        drop(self.input);
        let summary = self
            .output
            .next_line()
            .await?
            .context("users exited without a summary")?;
        Ok(serde_json::from_str(&summary)?)
    }
}

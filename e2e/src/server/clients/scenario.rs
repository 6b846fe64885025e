//! The process that runs one scenario with one library: `scenarios-LIBRARY SCENARIO URL,URL,...`.
//!
//! The scenario uses keys below `/SCENARIO/`. At its midpoint, with its watches, leases and locks open, it prints a
//! line and reads one. That line is the URL of the member that has just been killed, or empty. The scenario compares
//! what it reads with its own record, and exits with 0 only if they agree. Otherwise the last line of its standard
//! error has the reason.

use super::library::Scenario;
use crate::harness::process::tail;
use anyhow::{Context, ensure};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use test_support::TIMEOUT;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout_at};

pub struct RunningScenario {
    process: Child,
    log: PathBuf,
    deadline: Instant,
    has_reached_midpoint: bool,
}

impl RunningScenario {
    pub fn start(
        program: &Path,
        scenario: Scenario,
        endpoints: &[String],
        directory: &Path,
    ) -> anyhow::Result<RunningScenario> {
        let name = super::name(&scenario);
        let log = directory.join(format!("{name}.log"));
        let process = Command::new(program)
            .args([name, endpoints.join(",")])
            // The libraries would otherwise send calls for loopback to a proxy of the environment.
            .envs(["no_proxy", "NO_PROXY", "no_grpc_proxy"].map(|variable| (variable, "127.0.0.1")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;
        Ok(RunningScenario {
            process,
            log,
            deadline: Instant::now() + TIMEOUT,
            has_reached_midpoint: false,
        })
    }

    /// Also returns if the scenario exits or hangs, which [`RunningScenario::finish`] reports.
    pub async fn wait_for_midpoint(&mut self) {
        let Some(output) = &mut self.process.stdout else { return };
        let line = timeout_at(self.deadline, BufReader::new(output).lines().next_line()).await;
        self.has_reached_midpoint = matches!(line, Ok(Ok(Some(_))));
    }

    pub async fn resume(&mut self, killed_endpoint: &str) {
        if let Some(input) = &mut self.process.stdin {
            // The scenario may have exited.
            input.write_all(format!("{killed_endpoint}\n").as_bytes()).await.ok();
        }
        if self.has_reached_midpoint {
            self.deadline = Instant::now() + TIMEOUT;
        }
    }

    pub async fn finish(mut self) -> anyhow::Result<()> {
        let status = timeout_at(self.deadline, self.process.wait()).await;
        let reason = tail(&String::from_utf8_lossy(&std::fs::read(&self.log)?), 1);

        let status = status.with_context(|| format!("still running after {TIMEOUT:?}: {reason}"))??;
        ensure!(status.success(), "{status}: {reason}");
        ensure!(self.has_reached_midpoint, "the scenario exited before its midpoint");
        Ok(())
    }
}

//! Runs one scenario of etcd's robustness suite in namespaces of its own.

use super::verdict::{Outcome, Verdict};
use crate::harness::isolation::Isolation;
use crate::harness::process::Programs;
use anyhow::{Context, bail, ensure};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const REMEDY: &str = "etcd's robustness suite is not built: run e2e/tools/build.sh DIR etcd suite robustness";

#[derive(Debug)]
pub struct Runner {
    test: PathBuf,
    certificates: String,
    /// The tested programs under etcd's names.
    programs: tempfile::TempDir,
    logs: PathBuf,
    limit: Duration,
    isolation: Isolation,
}

impl Runner {
    pub async fn new(programs: &Programs, logs: &Path, limit: Duration) -> anyhow::Result<Runner> {
        let isolation = Isolation::detect().await;
        if let Isolation::None { reason } = &isolation {
            bail!("the suite needs namespaces, which this user cannot create: {reason}");
        }
        let test = std::fs::canonicalize(programs.upstream("robustness.test").context(REMEDY)?)?;
        let certificates = std::fs::read_to_string(test.with_file_name("../etcd-fixtures")).context(REMEDY)?;

        let directory = tempfile::Builder::new().prefix("quorate-robustness-").tempdir()?;
        for (name, program) in [
            ("etcd", programs.server.clone()),
            ("etcdctl", programs.upstream("etcdctl")?),
            // With it, the suite mixes two in five clusters of three members, and downgrades others.
            ("etcd-last-release", programs.upstream("etcd-3.6-failpoints")?),
        ] {
            let program = std::fs::canonicalize(&program).with_context(|| format!("find {}", program.display()))?;
            symlink(program, directory.path().join(name))?;
        }

        std::fs::create_dir_all(logs)?;
        Ok(Runner {
            test,
            certificates: certificates.trim().to_owned(),
            programs: directory,
            logs: std::fs::canonicalize(logs)?,
            limit,
            isolation,
        })
    }

    /// The suite passes the variables whose names start with `ETCD_` to its members, so it inherits none.
    fn command(&self, directory: &Path) -> Command {
        let mut command = self.isolation.command(&self.test);
        command
            .current_dir(directory)
            .arg("-test.v")
            .arg(format!("-bin-dir={}", self.programs.path().display()))
            .arg(format!("-cert-dir={}", self.certificates))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .stdin(Stdio::null());
        command
    }

    /// Go lists no subtests. With an invalid setting for its members, each of them prints its name and fails at once.
    pub async fn list_scenarios(&self) -> anyhow::Result<Vec<String>> {
        let directory = tempfile::tempdir()?;
        let mut command = self.command(directory.path());
        command
            .env("TMPDIR", directory.path())
            .env("ETCD_THREAD_LAYOUT", "none");
        let output = command.output().await?;

        let text = String::from_utf8_lossy(&output.stdout);
        let names = text
            .lines()
            .filter_map(|line| line.strip_prefix("=== RUN"))
            .map(str::trim);
        let names: Vec<String> = names.filter(|name| name.contains('/')).map(str::to_owned).collect();
        ensure!(
            ["Exploratory", "Regression"]
                .iter()
                .all(|kind| names.iter().any(|name| name.contains(kind))),
            "cannot list the scenarios: {text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(names)
    }

    /// Unless the run was validated, also returns the directory with its log and the suite's report.
    pub async fn run(&self, scenario: &str, layout: &str) -> anyhow::Result<(Outcome, Option<PathBuf>)> {
        let data = tempfile::Builder::new().prefix("quorate-robustness-").tempdir()?;
        let results = tempfile::Builder::new().prefix("run-").tempdir_in(&self.logs)?;
        let log_path = results.path().join("log");
        let log = std::fs::File::create(&log_path)?;

        let mut command = self.command(data.path());
        command
            .arg(format!("-test.run=^{}$", scenario.replace('/', "$/^")))
            .env("TMPDIR", data.path())
            .env("RESULTS_DIR", results.path())
            .env("ETCD_THREAD_LAYOUT", layout)
            // Adds the output of the members to the log.
            .env("EXPECT_DEBUG", "1")
            .stdout(log.try_clone()?)
            .stderr(log);
        let status = tokio::time::timeout(self.limit, command.status())
            .await
            .ok()
            .transpose()?;

        let log = std::fs::read(&log_path)?;
        let outcome = Outcome::read(&String::from_utf8_lossy(&log), status.map(|status| status.success()));
        let kept = (outcome.verdict != Verdict::Validated).then(|| results.keep());
        Ok((outcome, kept))
    }
}

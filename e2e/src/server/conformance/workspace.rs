//! The programs and files that etcd's tests expect around them, and the run of a single test.

use super::{Ctl, Package};
use crate::harness::isolation::Isolation;
use crate::harness::process::Programs;
use anyhow::{Context, bail};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

/// A test ends itself at its limit, and prints where it hangs.
const GRACE: Duration = Duration::from_secs(20);
/// The package reports at its end what is still running, and fails. Some tests do not wait for the exit of a server that they stop, which
/// goes unnoticed where other tests follow.
const STILL_STOPPING: &str = "Unexpected goroutines running after all test(s).";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed,
    Skipped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Ours,
    Etcd,
}

impl Server {
    fn name(self) -> &'static str {
        match self {
            Server::Ours => "ours",
            Server::Etcd => "etcd",
        }
    }
}

#[derive(Debug)]
pub struct Workspace {
    /// The compiled tests of the package.
    test: PathBuf,
    package: Package,
    /// Certificates, and the sample of a configuration file.
    fixtures: PathBuf,
    sample: PathBuf,
    /// Contains a directory of programs for each server.
    programs: tempfile::TempDir,
    logs: PathBuf,
    ctl: Ctl,
    isolation: Isolation,
    minimal: bool,
}

/// Links the tested programs under etcd's names.
fn link_programs(programs: &Programs, ctl: Ctl, server: Server, directory: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(directory)?;
    let ours = std::fs::canonicalize(&programs.server)
        .with_context(|| format!("{} is missing: run make release", programs.server.display()))?;
    for name in ["etcd", "etcdctl", "etcdutl"] {
        let program = match (server, name, ctl) {
            (Server::Ours, "etcd", _) | (Server::Ours, _, Ctl::Ours) => ours.clone(),
            _ => std::fs::canonicalize(programs.upstream(name)?)?,
        };
        symlink(program, directory.join(name))?;
    }
    // Without it, tests of upgrades and downgrades skip themselves.
    if let Ok(previous) = programs.upstream("etcd-3.6") {
        symlink(std::fs::canonicalize(previous)?, directory.join("etcd-last-release"))?;
    }
    Ok(())
}

impl Workspace {
    pub fn new(
        programs: &Programs,
        package: Package,
        ctl: Ctl,
        logs: &Path,
        isolation: Isolation,
        minimal: bool,
    ) -> anyhow::Result<Workspace> {
        const REMEDY: &str = "etcd's suite is not built: run e2e/tools/build.sh DIR suite";
        let test = programs.upstream(&format!("{}.test", package.name())).context(REMEDY)?;
        let test = std::fs::canonicalize(test)?;
        let tools = test
            .parent()
            .and_then(Path::parent)
            .context("the tests are not in DIR/bin")?;
        let fixtures = std::fs::read_to_string(tools.join("etcd-fixtures")).context(REMEDY)?;
        let directory = tempfile::Builder::new().prefix("quorate-conformance-").tempdir()?;
        for server in [Server::Ours, Server::Etcd] {
            link_programs(programs, ctl, server, &directory.path().join(server.name()))?;
        }
        std::fs::create_dir_all(logs)?;
        Ok(Workspace {
            sample: tools.join("etcd.conf.yml.sample"),
            test,
            package,
            fixtures: PathBuf::from(fixtures.trim()),
            programs: directory,
            logs: logs.to_owned(),
            ctl,
            isolation,
            minimal,
        })
    }

    /// The directory in which the tests of the package run: they find files by relative paths, as in etcd's repository.
    fn checkout(&self, root: &Path) -> anyhow::Result<PathBuf> {
        let directory = root.join("tests").join(self.package.name());
        std::fs::create_dir_all(&directory)?;
        symlink(&self.fixtures, root.join("tests/fixtures"))?;
        symlink(&self.sample, root.join("etcd.conf.yml.sample"))?;
        Ok(directory)
    }

    pub async fn list_tests(&self, only: &str) -> anyhow::Result<Vec<String>> {
        let root = tempfile::tempdir()?;
        let output = tokio::process::Command::new(&self.test)
            .current_dir(self.checkout(root.path())?)
            .args(["-test.list", only])
            .output()
            .await
            .with_context(|| format!("run {}", self.test.display()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let names: Vec<String> = text
            .lines()
            .filter(|line| line.starts_with("Test"))
            .map(str::to_owned)
            .collect();
        if names.is_empty() {
            bail!("no test matches {only:?}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(names)
    }

    fn log(&self, name: &str, server: Server) -> PathBuf {
        let log = match server {
            Server::Ours => format!("{name}-{:?}.log", self.ctl),
            Server::Etcd => format!("{name}-etcd.log"),
        };
        self.logs.join(log.to_lowercase())
    }

    /// Why a test failed with our server: its first failed assertion, or its last lines. CI keeps no files.
    pub fn failure(&self, name: &str) -> String {
        const LINES: usize = 15;
        let log = std::fs::read(self.log(name, Server::Ours)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let assertion = lines.iter().position(|line| line.contains("Error Trace:"));
        let from = assertion.unwrap_or(lines.len().saturating_sub(LINES));
        let excerpt = lines[from..].iter().take(LINES);
        excerpt.map(|line| format!("\n      {line:.300}")).collect()
    }

    /// Runs one test. Its log, with the output of all servers, is kept if it fails.
    pub async fn run(&self, name: &str, server: Server) -> anyhow::Result<Outcome> {
        let root = tempfile::Builder::new().prefix("quorate-conformance-").tempdir()?;
        let directory = self.checkout(root.path())?;
        let data = root.path().join("data");
        std::fs::create_dir(&data)?;
        let log = self.log(name, server);
        let mut file = std::fs::File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let mut command = self.isolation.command(&self.test);
        command
            .current_dir(directory)
            .args(["-test.v", "-test.run", &format!("^{name}$")])
            .arg(format!("-test.timeout={}s", self.package.time_limit().as_secs()))
            .arg(format!(
                "-bin-dir={}",
                self.programs.path().join(server.name()).display()
            ))
            .arg(format!("-cert-dir={}", self.fixtures.display()))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(file.try_clone()?);
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("ETCD") {
                command.env_remove(&variable);
            }
        }
        command.env("TMPDIR", &data).env("EXPECT_DEBUG", "1");
        // This test damages the keys in a killed member's file. With our default interval, it may have none yet.
        if name == "TestHTTPLivezReadyzHandler" {
            command.env("ETCD_BACKEND_BATCH_INTERVAL", "100ms");
        }
        if self.minimal {
            command.env("E2E_TEST_MINIMAL", "1");
        }
        let mut child = command
            .spawn()
            .with_context(|| format!("run {}", self.test.display()))?;
        let group = child.id();
        let mut lines = BufReader::new(child.stdout.take().context("no stdout")?).split(b'\n');
        let (mut passed, mut skipped) = (false, false);
        let finished = async {
            while let Some(line) = lines.next_segment().await? {
                file.write_all(&line)?;
                file.write_all(b"\n")?;
                // It may follow an unfinished line of a server.
                let text = String::from_utf8_lossy(&line);
                passed |= text.contains(&format!("--- PASS: {name} ("));
                skipped |= text.contains(&format!("--- SKIP: {name} ("));
            }
            anyhow::Ok(child.wait().await?.success())
        };
        let success = match tokio::time::timeout(self.package.time_limit() + GRACE, finished).await {
            Ok(success) => success?,
            Err(_) => false,
        };
        // A test that panicked leaves its servers running, if it had no namespace.
        if let Some(group) = group.and_then(|group| i32::try_from(group).ok()) {
            let group = nix::unistd::Pid::from_raw(group);
            // The group is usually empty by now.
            let _ = nix::sys::signal::killpg(group, nix::sys::signal::Signal::SIGKILL);
        }
        let success =
            success || (passed && std::fs::read_to_string(&log).is_ok_and(|text| text.contains(STILL_STOPPING)));
        let outcome = match (success, passed, skipped) {
            (true, true, _) => Outcome::Passed,
            (true, false, true) => Outcome::Skipped,
            _ => Outcome::Failed,
        };
        if outcome != Outcome::Failed {
            std::fs::remove_file(&log)?;
        }
        Ok(outcome)
    }
}

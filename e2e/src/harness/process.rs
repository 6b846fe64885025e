//! Child processes and other processes of a suite.
//!
//! Invariants:
//! 1. Only processes that this program started, or whose arguments name a directory that it made, are ever signalled.
//! 2. Children are killed when their value is dropped.

use super::wait::retry;
use anyhow::{Context, bail};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// Paths of the tested programs.
#[derive(Debug, Clone)]
pub struct Programs {
    pub quorate: PathBuf,
    pub server: PathBuf,
    /// Directory of etcd, etcdctl, etcdutl and benchmark.
    pub etcd_bin_dir: Option<PathBuf>,
}

impl Programs {
    /// One of etcd's own programs.
    pub fn upstream(&self, name: &str) -> anyhow::Result<PathBuf> {
        let dir = self.etcd_bin_dir.as_ref().context(
            "QUORATE_ETCD_BIN_DIR is not set: build etcd's programs with e2e/tools/build.sh DIR and set it to DIR/bin",
        )?;
        let path = dir.join(name);
        if !path.is_file() {
            bail!("{} is missing: build it with e2e/tools/build.sh", path.display());
        }
        Ok(path)
    }
}

/// A child process whose output goes to a file.
#[derive(Debug)]
pub struct BackgroundProcess {
    child: Child,
    log: PathBuf,
}

impl BackgroundProcess {
    pub fn start(mut command: Command, log: &Path) -> anyhow::Result<BackgroundProcess> {
        let stdout = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        let stderr = stdout.try_clone()?;
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("ETCD") {
                command.env_remove(&name);
            }
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", command.as_std().get_program().display()))?;
        Ok(BackgroundProcess {
            child,
            log: log.to_owned(),
        })
    }

    /// `None` once its exit was observed.
    pub fn pid(&self) -> Option<i32> {
        self.child.id().and_then(|pid| i32::try_from(pid).ok())
    }

    /// Sends a signal, if the process still runs.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // It may exit at this moment.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Sends a signal and waits for the exit. After `grace` the process is killed, which is an error.
    pub async fn stop(&mut self, signal: Signal, grace: Duration) -> anyhow::Result<()> {
        self.signal(signal);
        if tokio::time::timeout(grace, self.child.wait()).await.is_err() {
            self.signal(Signal::SIGKILL);
            self.child.wait().await?;
            bail!("did not exit within {grace:?} of {signal}\n{}", self.log_tail(5));
        }
        Ok(())
    }

    /// Waits until the process exits by itself.
    pub async fn wait(&mut self, timeout: Duration) -> anyhow::Result<()> {
        match tokio::time::timeout(timeout, self.child.wait()).await {
            Ok(status) => status.map(drop).map_err(Into::into),
            Err(_) => bail!("still running after {timeout:?}\n{}", self.log_tail(5)),
        }
    }

    /// Waits until an address accepts connections.
    pub async fn wait_listening(&self, address: &str, timeout: Duration) -> anyhow::Result<()> {
        let connected = retry(timeout, async || Ok(tokio::net::TcpStream::connect(address).await?)).await;
        connected
            .map(drop)
            .with_context(|| format!("nothing listens on {address}: {}", self.log_tail(5)))
    }

    /// Everything printed so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.log(), lines)
    }
}

/// The last lines of a text.
pub fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

#[derive(Debug)]
pub struct CommandOutput {
    /// `None` after a signal.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Standard output of a successful command.
    pub fn success(self) -> anyhow::Result<String> {
        match self.code {
            Some(0) => Ok(self.stdout),
            code => bail!("exit code {code:?}: {} {}", self.stdout.trim(), self.stderr.trim()),
        }
    }
}

/// Runs a program until it exits.
pub async fn run(mut command: Command, timeout: Duration) -> anyhow::Result<CommandOutput> {
    let name = command.as_std().get_program().display().to_string();
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(timeout, output)
        .await
        .with_context(|| format!("{name} did not exit within {timeout:?}"))?
        .with_context(|| format!("cannot run {name}"))?;
    Ok(CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// Pids of all processes but this one.
pub fn other_pids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| u32::try_from(*pid) != Ok(std::process::id()))
}

/// Whether a process has `directory` in its arguments. A zombie has no arguments.
pub fn uses_directory(pid: i32, directory: &Path) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline"))
        .is_ok_and(|line| String::from_utf8_lossy(&line).contains(&*directory.to_string_lossy()))
}

/// Signals a process if it has `directory`, which a suite made, in its arguments. Returns whether it did.
pub fn signal_user_of(directory: &Path, pid: i32, signal: Signal) -> bool {
    uses_directory(pid, directory) && kill(Pid::from_raw(pid), signal).is_ok()
}

/// A command that may use only these processors, given as for `taskset -c`.
pub fn command_on(cores: Option<&str>, program: &Path) -> Command {
    let Some(cores) = cores else {
        return Command::new(program);
    };
    let mut command = Command::new("taskset");
    command.args(["-c", cores]).arg(program);
    command
}

/// The time that each thread of a process has run, in nanoseconds, by thread id.
fn run_times(pid: i32) -> BTreeMap<String, u64> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let run_time = |thread: std::fs::DirEntry| {
        // Time on the processor, time in its queue, and the number of time slices (kernel's scheduler/sched-stats).
        let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let nanoseconds = text.split_ascii_whitespace().next()?.parse().ok()?;
        Some((thread.file_name().to_string_lossy().into_owned(), nanoseconds))
    };
    threads.filter_map(run_time).collect()
}

/// The run time of all threads of some processes.
pub struct CpuTimer {
    pids: Vec<i32>,
    start: BTreeMap<String, u64>,
}

impl CpuTimer {
    pub fn start(pids: Vec<i32>) -> CpuTimer {
        let start = pids.iter().flat_map(|pid| run_times(*pid)).collect();
        CpuTimer { pids, start }
    }

    /// Seconds by the name of the thread. Threads that have ended are missing.
    pub fn by_thread(&self) -> BTreeMap<String, f64> {
        let mut seconds = BTreeMap::new();
        for (thread, time) in self.pids.iter().flat_map(|pid| run_times(*pid)) {
            let name = std::fs::read_to_string(format!("/proc/{thread}/comm")).unwrap_or_default();
            let used = time.saturating_sub(self.start.get(&thread).copied().unwrap_or(0));
            *seconds.entry(name.trim().to_owned()).or_default() += used as f64 / 1e9;
        }
        seconds
    }

    pub fn seconds(&self) -> f64 {
        self.by_thread().values().sum()
    }
}

/// CPU time that a process has used, user and system, including its threads that have ended.
pub fn cpu_seconds(pid: i32) -> Option<f64> {
    let time = nix::time::clock_getcpuclockid(Pid::from_raw(pid)).ok()?.now().ok()?;
    Some(Duration::from(time).as_secs_f64())
}

/// Lets this process and its children open as many files as the hard limit allows.
pub fn raise_file_limit() -> anyhow::Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?)
}

/// Resident memory of a process.
pub fn rss_mib(pid: i32) -> Option<f64> {
    memory_mib(pid, "VmRSS:")
}

/// Resident memory that no file backs. The kernel cannot reclaim it.
pub fn own_memory_mib(pid: i32) -> Option<f64> {
    memory_mib(pid, "RssAnon:")
}

/// The most resident memory since the start, or since [`reset_peak_memory`].
pub fn peak_memory_mib(pid: i32) -> Option<f64> {
    memory_mib(pid, "VmHWM:")
}

pub fn reset_peak_memory(pid: i32) -> std::io::Result<()> {
    // proc(5), /proc/pid/clear_refs
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5")
}

fn memory_mib(pid: i32, field: &str) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.trim().trim_end_matches(" kB").parse::<f64>().ok()? / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn signals_only_processes_of_own_directory() {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", "echo started; while :; do sleep 0.1; done"])
            .arg(dir.path());
        let mut child = BackgroundProcess::start(command, &dir.path().join("log")).expect("starts");
        let pid = child.pid().expect("is running");
        while child.log().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(!signal_user_of(Path::new("/some/where/else"), pid, Signal::SIGKILL));
        assert!(signal_user_of(dir.path(), pid, Signal::SIGTERM));
        child.wait(Duration::from_secs(60)).await.expect("exits");
        assert_eq!(child.log_tail(3), "started");
        assert!(cpu_seconds(pid).is_none());
    }

    #[test]
    fn reads_memory_and_cpu_time() {
        let pid = i32::try_from(std::process::id()).expect("a pid");
        assert!(rss_mib(pid).is_some_and(|mib| mib > 0.1));
        assert!(cpu_seconds(pid).is_some());
        assert!(run_times(pid).values().sum::<u64>() > 0);
    }
}

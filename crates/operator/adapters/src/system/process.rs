//! Member processes: start, find after an operator restart, stop, and read their last log lines.
//!
//! Invariants:
//! 1. A member outlives the operator: it has its own process group and log.
//! 2. A process is identified by its pid and its start time: a reused pid is never signalled.
//! 3. There is never a second process on one data directory: [`find`] also finds one whose pid was not written because
//!    the operator died.

use crate::system::files::{self, failed};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A longer log is rotated, so that it does not fill a laptop's disk.
const LOG_BYTES_MAX: u64 = 32 << 20;

/// A program with the arguments that always come first (`quorate etcdutl ...`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    pub path: PathBuf,
    pub first: Vec<OsString>,
}

impl Program {
    /// The program that the environment variable `name` points to, else `exe` itself with `first` as its argument.
    fn from_env(name: &str, exe: &Path, first: &str) -> Program {
        match std::env::var_os(name).filter(|path| !path.is_empty()) {
            Some(path) => Program {
                path: std::path::absolute(&path).unwrap_or_else(|_| path.into()),
                first: Vec::new(),
            },
            None => Program::subcommand(exe, first),
        }
    }

    fn subcommand(exe: &Path, first: &str) -> Program {
        Program {
            path: exe.to_owned(),
            first: vec![first.into()],
        }
    }
}

/// The programs that run members and work on their data.
#[derive(Debug, Clone)]
pub struct Programs {
    /// The server: takes etcd's flags.
    pub server: Program,
    /// The server of members with engine `etcd`. `None`: the one on PATH that has the version of the spec.
    pub upstream: Option<Program>,
    /// Takes etcdutl's commands.
    pub etcdutl: Program,
    /// Runs `etcdutl inspect`, which upstream's tool does not have.
    pub inspector: Program,
}

impl Programs {
    /// All of them are subcommands of `exe`.
    pub fn bundled(exe: &Path) -> Programs {
        let etcdutl = Program::subcommand(exe, "etcdutl");
        Programs {
            server: Program::subcommand(exe, "server"),
            upstream: None,
            inspector: etcdutl.clone(),
            etcdutl,
        }
    }

    /// As [`Programs::bundled`], unless QUORATE_SERVER_BIN (for both engines) or QUORATE_ETCDUTL_BIN name others.
    pub fn from_env(exe: &Path) -> Programs {
        let server = Program::from_env("QUORATE_SERVER_BIN", exe, "server");
        Programs {
            upstream: server.first.is_empty().then(|| server.clone()),
            server,
            etcdutl: Program::from_env("QUORATE_ETCDUTL_BIN", exe, "etcdutl"),
            ..Programs::bundled(exe)
        }
    }
}

/// A process, distinguishable from a later one with the same pid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The pid.
    pub pid: i32,
    /// Its start time as the system prints it. Compared, never parsed.
    pub started: String,
}

/// How a child process ended; shared with the task that waits for it.
#[derive(Debug, Clone, Default)]
pub struct Exit(Arc<Mutex<Option<ExitStatus>>>);

impl Exit {
    pub fn was_killed(&self) -> bool {
        self.0.lock().is_some_and(|status| status.signal().is_some())
    }

    /// Whether it has exited with an error, or aborted.
    pub fn has_crashed(&self) -> bool {
        self.0.lock().is_some_and(|status| {
            status.code().is_some_and(|code| code != 0) || status.signal() == Some(Signal::SIGABRT as i32)
        })
    }

    /// How it ended. `None` while it runs, or if it was not our child.
    pub fn describe(&self) -> Option<String> {
        let status = (*self.0.lock())?;
        Some(match (status.code(), status.signal()) {
            (Some(code), _) => format!("exited with code {code}"),
            (None, Some(signal)) => match Signal::try_from(signal) {
                Ok(signal) => format!("was killed by {signal}"),
                Err(_) => format!("was killed by signal {signal}"),
            },
            (None, None) => "ended".to_owned(),
        })
    }
}

/// A member's process and, if it is our child, how it ended.
#[derive(Debug)]
pub struct RunningProcess {
    pub process: Process,
    pub exit: Exit,
}

/// Starts `program` with `arguments` and `variables`; stdout and stderr go to `log`, the pid to `pid_file`. `ended` is
/// notified when it exits.
pub fn start(
    program: &Program,
    arguments: &[String],
    variables: &[(&str, String)],
    log: &Path,
    pid_file: &Path,
    ended: Arc<Notify>,
) -> Result<(Process, Exit), files::Error> {
    rotate_log(log);
    let output = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(log)
        .map_err(failed("open", log))?;
    let errors = output.try_clone().map_err(failed("open", log))?;

    let mut command = tokio::process::Command::new(&program.path);
    command
        .args(&program.first)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        .process_group(0)
        .kill_on_drop(false);

    // A member is configured by the caller alone: ETCD_ variables of the user's shell, or those of a sourced
    // client.env, must not reach it.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("ETCD_") || text.starts_with("ETCDCTL_") {
            command.env_remove(&name);
        }
    }
    command.envs(variables.iter().cloned());

    let mut child = command.spawn().map_err(failed("run", &program.path))?;
    let exit = Exit::default();
    // A child that exited before its pid was read has none to store.
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let process = Process {
        pid,
        started: started(pid).unwrap_or_default(),
    };
    let wrote = files::write_json(pid_file, &process);

    let report = exit.clone();
    // Without a wait, an exited child stays in the process table as a zombie.
    tokio::spawn(async move {
        if let Ok(status) = child.wait().await {
            *report.0.lock() = Some(status);
        }
        ended.notify_one();
    });
    wrote.map(|_| (process, exit))
}

/// The process in `pid_file` if it is running, else one that has `marker` among its arguments.
pub fn find(pid_file: &Path, marker: &str) -> Option<Process> {
    let known = files::read_json::<Process>(pid_file).ok().flatten();
    known.filter(Process::alive).or_else(|| holder(marker))
}

impl Process {
    /// Its command line.
    pub fn arguments(&self) -> Option<Vec<String>> {
        let command = fs::read_to_string(format!("/proc/{}/cmdline", self.pid)).ok()?;
        (!command.is_empty()).then(|| command.split_terminator('\0').map(str::to_owned).collect())
    }

    /// Whether it is running. A zombie is not.
    pub fn alive(&self) -> bool {
        self.pid > 0 && !self.started.is_empty() && started(self.pid).is_some_and(|now| now == self.started)
    }

    /// Sends a signal, if it is still this process.
    pub fn signal(&self, signal: Signal) {
        if self.alive() {
            // It may exit before the signal arrives, which is fine.
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }

    /// Sends SIGTERM, and SIGKILL after `grace`. Returns when the process is gone.
    pub async fn stop(&self, grace: Duration) {
        self.signal(Signal::SIGTERM);
        // A process that was stopped by SIGSTOP handles the signal only after it continues.
        self.signal(Signal::SIGCONT);
        if self.gone_within(grace).await {
            return;
        }
        self.signal(Signal::SIGKILL);
        self.gone_within(Duration::from_secs(10)).await;
    }

    /// Sends SIGKILL and waits.
    pub async fn kill(&self) {
        self.signal(Signal::SIGKILL);
        self.gone_within(Duration::from_secs(10)).await;
    }

    async fn gone_within(&self, time: Duration) -> bool {
        let end = tokio::time::Instant::now() + time;
        while self.alive() {
            if tokio::time::Instant::now() >= end {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        true
    }
}

/// The start time of a process; `None` if it is not running or is a zombie.
fn started(pid: i32) -> Option<String> {
    if pid <= 0 {
        return None;
    }
    if Path::new("/proc/self/stat").exists() {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        return start_time(&stat);
    }
    // Without /proc (macOS): the same facts from ps.
    let output = std::process::Command::new("ps")
        .args(["-o", "stat=,lstart=", "-p", &pid.to_string()])
        .output()
        .ok()?;
    let line = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let (state, since) = line.split_once(char::is_whitespace)?;
    (!state.starts_with('Z')).then(|| since.trim().to_owned())
}

/// Field 22 of /proc/PID/stat (start time in clock ticks since boot, proc(5)); `None` for a zombie or a dead process.
/// The second field is the program's name in parentheses and may contain anything, so fields are counted from its end.
fn start_time(stat: &str) -> Option<String> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace();
    let state = fields.next()?;
    (!matches!(state, "Z" | "X" | "x")).then(|| fields.nth(18).map(str::to_owned))?
}

/// A process with exactly `marker` among its arguments. Linux only: other systems rely on the pid file.
fn holder(marker: &str) -> Option<Process> {
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let Ok(command) = fs::read(entry.path().join("cmdline")) else {
            continue;
        };
        if command
            .split(|byte| *byte == 0)
            .any(|argument| argument == marker.as_bytes())
            && let Some(started) = started(pid)
        {
            return Some(Process { pid, started });
        }
    }
    None
}

/// The last non-empty lines of a log.
pub fn last_lines(log: &Path, lines: usize) -> Vec<String> {
    let text = read(log, length(log).saturating_sub(16 << 10));
    let all: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    all[all.len().saturating_sub(lines)..]
        .iter()
        .map(|line| (*line).to_owned())
        .collect()
}

/// The length of a log in bytes; 0 if there is none.
pub fn length(log: &Path) -> u64 {
    fs::metadata(log).map_or(0, |meta| meta.len())
}

/// Whether `text` is in the first MiB that was written to a log since it was `from` bytes long.
pub fn log_contains(log: &Path, from: u64, text: &str) -> bool {
    read(log, if length(log) < from { 0 } else { from }).contains(text)
}

/// At most a MiB of a log; empty if it cannot be read.
fn read(log: &Path, from: u64) -> String {
    let bytes = || -> io::Result<Vec<u8>> {
        let mut file = fs::File::open(log)?;
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(1 << 20).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    String::from_utf8_lossy(&bytes().unwrap_or_default()).into_owned()
}

/// Keeps one previous log. The writing process has the file open for appending, so it is copied and truncated.
pub fn rotate_log(log: &Path) {
    if length(log) > LOG_BYTES_MAX {
        let older = log.with_extension("log.1");
        // A log that cannot be rotated grows, which is no reason to fail.
        if fs::copy(log, &older).is_ok() {
            let _ = fs::OpenOptions::new()
                .write(true)
                .open(log)
                .and_then(|file| file.set_len(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper() -> Program {
        Program {
            path: "/bin/sh".into(),
            first: vec!["-c".into()],
        }
    }

    #[tokio::test]
    async fn finds_and_stops_a_process_and_reports_its_exit() {
        let dir = tempfile::tempdir().expect("temp dir");
        let (log, pid_file) = (dir.path().join("log"), dir.path().join("pid"));
        let marker = format!("--marker={}", dir.path().display());
        let script = "echo started; while :; do sleep 1; done".to_owned();
        let (process, exit) = start(
            &sleeper(),
            &[script, marker.clone()],
            &[],
            &log,
            &pid_file,
            Arc::default(),
        )
        .expect("starts");
        assert!(process.alive());
        assert_eq!(find(&pid_file, &marker), Some(process.clone()));
        fs::remove_file(&pid_file).expect("removes");
        if Path::new("/proc/self/stat").exists() {
            assert_eq!(
                find(&pid_file, &marker),
                Some(process.clone()),
                "found by its arguments"
            );
        }
        for _ in 0..1000 {
            if log_contains(&log, 0, "started") {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let another = Process {
            started: "1".to_owned(),
            ..process.clone()
        };
        assert!(!another.alive(), "same pid, different start time");
        process.stop(Duration::from_secs(5)).await;
        assert!(!process.alive());
        assert_eq!(find(&pid_file, &marker), None);
        for _ in 0..100 {
            if exit.describe().is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(exit.describe().as_deref(), Some("was killed by SIGTERM"));
        assert_eq!(last_lines(&log, 3), ["started"]);
        assert!(log_contains(&log, 0, "started"));
        assert!(
            !log_contains(&log, length(&log), "started"),
            "written by an earlier process"
        );
        assert!(log_contains(&log, length(&log) + 1, "started"), "the log was rotated");
    }

    #[tokio::test]
    async fn terminates_a_suspended_process() {
        let dir = tempfile::tempdir().expect("temp dir");
        let (process, _) = start(
            &sleeper(),
            &["while :; do sleep 1; done".into()],
            &[],
            &dir.path().join("log"),
            &dir.path().join("pid"),
            Arc::default(),
        )
        .expect("starts");
        process.signal(Signal::SIGSTOP);
        process.stop(Duration::from_secs(5)).await;
        assert!(!process.alive());
    }

    #[test]
    fn parses_stat_after_any_program_name() {
        let fields = (4..=52).map(|field| field.to_string()).collect::<Vec<_>>().join(" ");
        assert_eq!(start_time(&format!("17 (a) R b) S {fields}")).as_deref(), Some("22"));
        assert_eq!(start_time(&format!("17 (etcd) Z {fields}")), None);
        assert_eq!(start_time("garbage"), None);
    }
}

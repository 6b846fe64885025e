//! Runs commands to completion or in the background.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{Attempt, wait_for};

const LOG_TAIL_LINES: usize = 40;

/// Stdout followed by stderr.
pub fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a command with this input. Returns its stdout, or all of its output if it fails.
pub fn try_run(command: &mut Command, stdin: &str) -> Result<String, String> {
    // Unlike a pipe, a file neither fills up nor breaks when the command exits early.
    let mut input = tempfile::tempfile().expect("a temporary file");
    input
        .write_all(stdin.as_bytes())
        .and_then(|()| input.rewind())
        .expect("writes the input");
    let output = command.stdin(input).output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(output_text(&output))
    }
}

/// Runs a command that must succeed, and returns its stdout.
pub fn run(command: &mut Command) -> String {
    try_run(command, "").unwrap_or_else(|output| panic!("{command:?} failed:\n{output}"))
}

/// A background process that is killed when it is dropped.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a process, and appends its output to the file `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Process {
        let open = || {
            File::options()
                .create(true)
                .append(true)
                .open(log)
                .expect("opens the log")
        };
        let child = command.stdin(Stdio::null()).stdout(open()).stderr(open()).spawn();
        Process {
            child: child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}")),
            log: log.to_owned(),
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// As [`wait_for`], but fails as soon as the process exits.
    pub fn wait_for<A: Attempt>(&mut self, description: &str, mut attempt: impl FnMut() -> A) -> A::Value {
        wait_for(description, || {
            assert_eq!(
                self.exit_status(),
                None,
                "the process exited while the test waited: {description}"
            );
            attempt()
        })
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("queries the process")
    }

    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for("the process exits", || self.exit_status())
    }

    /// Suspends the process. It no longer responds, but its connections stay open.
    pub fn freeze(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// Stops the process gracefully.
    pub fn stop(mut self) -> ExitStatus {
        if self.exit_status().is_none() {
            self.signal(Signal::SIGTERM);
        }
        self.wait_for_exit()
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).expect("sends the signal");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        self.child.kill().ok();
        self.child.wait().ok();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            eprintln!("--- end of {}\n{tail}", self.log.display());
        }
    }
}

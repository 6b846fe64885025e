//! A directory of the local platform with the cluster `db`, and the operator that manages it.

use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;

use crate::{LocalDirectory, Process, output_text, wait_for};

pub struct LocalCluster {
    quorate: PathBuf,
    pub directory: LocalDirectory,
    pub operator: Option<Process>,
    /// Runs the members instead of our server.
    pub server: Option<PathBuf>,
}

/// Returns whether the command succeeded, and all that it printed.
fn outcome(command: &mut Command) -> (bool, String) {
    let output = command.output().expect("runs quorate");
    (output.status.success(), output_text(&output))
}

impl LocalCluster {
    /// Creates an empty directory. `quorate` is the binary under test.
    pub fn new(quorate: impl Into<PathBuf>) -> LocalCluster {
        LocalCluster {
            quorate: quorate.into(),
            directory: LocalDirectory::new(tempfile::tempdir().expect("a directory")),
            operator: None,
            server: None,
        }
    }

    pub fn write_manifest(&self, text: &str) {
        self.directory.write_manifest(text).expect("writes the manifest");
    }

    fn environment(&self) -> Option<(&str, &PathBuf)> {
        self.server.as_ref().map(|server| ("QUORATE_SERVER_BIN", server))
    }

    /// Runs `quorate` with the directory as its last argument. Returns whether it succeeded, and all that it printed.
    pub fn quorate(&self, arguments: &[&str]) -> (bool, String) {
        let mut command = Command::new(&self.quorate);
        outcome(command.args(arguments).arg(self.root()).envs(self.environment()))
    }

    /// Runs our `etcdctl` as a user with `client.env`. Returns whether it succeeded, and all that it printed.
    pub fn etcdctl(&self, arguments: &[&str]) -> (bool, String) {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#". "$0" && exec "$@""#]).arg(self.client_env());
        outcome(shell.arg(&self.quorate).arg("etcdctl").args(arguments))
    }

    pub fn start_operator(&mut self) {
        let log = self.log_path();
        std::fs::write(&log, "").expect("empties the log");
        let mut command = self.up_command(&self.quorate);
        command.envs(self.environment());
        self.operator = Some(Process::spawn(&mut command, &log));
    }

    /// Kills the operator. The members keep running.
    pub fn kill_operator(&mut self) {
        self.operator.take().expect("the operator runs");
    }

    /// Output of the operator since its last start.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits for a text in the operator's output.
    pub fn wait_for_log(&self, text: &str) {
        wait_for(&format!("the operator logs {text:?}"), || self.log().contains(text));
    }
}

impl Deref for LocalCluster {
    type Target = LocalDirectory;

    fn deref(&self) -> &LocalDirectory {
        &self.directory
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.operator = None;
        if std::thread::panicking() {
            let backups = std::fs::read_dir(self.cluster().join("backups"))
                .into_iter()
                .flatten()
                .flatten();
            for path in backups.map(|entry| entry.path()).chain([self.status_path()]) {
                eprintln!(
                    "--- {}\n{}",
                    path.display(),
                    std::fs::read_to_string(&path).unwrap_or_default()
                );
            }
        }
        self.quorate(&["local", "down", "--dir"]);
    }
}

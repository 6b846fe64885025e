//! The files and the command line of `quorate local up` with the cluster `db`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use tempfile::TempDir;

/// A temporary directory with the operator's manifest, log and data. Tests may add their own files.
#[derive(Debug)]
pub struct LocalDirectory(TempDir);

impl LocalDirectory {
    pub fn new(directory: TempDir) -> LocalDirectory {
        LocalDirectory(directory)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Leaves the files in place when this value is dropped.
    pub fn keep(&mut self) {
        self.0.disable_cleanup(true);
    }

    /// The command that runs the operator.
    pub fn up_command(&self, quorate: &Path) -> Command {
        let mut command = Command::new(quorate);
        command.args(["local", "up", "-f"]).arg(self.manifest_path());
        command.arg("--dir").arg(self.root());
        command
    }

    pub fn manifest_path(&self) -> PathBuf {
        self.path().join("db.yaml")
    }

    /// Replaces the manifest atomically, because the operator may be reading it.
    pub fn write_manifest(&self, text: &str) -> io::Result<()> {
        let new = self.manifest_path().with_extension("new");
        fs::write(&new, text)?;
        fs::rename(&new, self.manifest_path())
    }

    /// The file for the operator's output.
    pub fn log_path(&self) -> PathBuf {
        self.path().join("up.log")
    }

    /// The value of `--dir`.
    pub fn root(&self) -> PathBuf {
        self.path().join("data")
    }

    /// The directory of the cluster `db`.
    pub fn cluster(&self) -> PathBuf {
        self.root().join("db")
    }

    pub fn client_env(&self) -> PathBuf {
        self.cluster().join("client.env")
    }

    pub fn status_path(&self) -> PathBuf {
        self.cluster().join("status.yaml")
    }

    pub fn member_directory(&self, name: &str) -> PathBuf {
        self.cluster().join("members").join(name)
    }

    /// The sorted names of the members that have a directory.
    pub fn member_names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.cluster().join("members")).into_iter().flatten();
        let mut names: Vec<String> = entries
            .flatten()
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    /// Reads a member's pid file. The process may have exited.
    pub fn pid(&self, member: &str) -> Option<i32> {
        let text = fs::read(self.member_directory(member).join("pid")).ok()?;
        let file: serde_json::Value = serde_json::from_slice(&text).ok()?;
        file["pid"].as_i64()?.try_into().ok()
    }
}

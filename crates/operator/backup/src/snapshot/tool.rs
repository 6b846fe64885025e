//! Runs `etcdutl`, ours or upstream's, for a trial restore and to check a snapshot without a manifest.
//!
//! Invariants: the process is killed when the caller is cancelled; errors contain its output.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;

use serde::Deserialize;
use tokio::process::Command;

use crate::Error;
use quorate_adapters::system::process::Program;

/// A program with leading arguments, such as `quorate etcdutl`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Etcdutl {
    pub program: OsString,
    pub leading: Vec<OsString>,
}

impl From<Program> for Etcdutl {
    fn from(program: Program) -> Etcdutl {
        Etcdutl {
            program: program.path.into_os_string(),
            leading: program.first,
        }
    }
}

/// Output of `etcdutl snapshot status`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotStatus {
    /// Hash of the whole file.
    pub hash: u32,
    pub revision: i64,
    /// Keys in all buckets.
    pub total_key: u64,
}

impl Etcdutl {
    /// Opens a snapshot file and checks its trailer.
    pub async fn status(&self, file: &Path) -> Result<SnapshotStatus, Error> {
        self.json(&[
            "snapshot".into(),
            "status".into(),
            file.into(),
            "-w".into(),
            "json".into(),
        ])
        .await
    }

    /// Adds the log beside `original` to a copy of that database file. Returns sentences on what may still be missing.
    pub(super) async fn replay(&self, copy: &Path, original: Option<&Path>) -> Result<Vec<String>, Error> {
        #[derive(Deserialize)]
        struct Replayed {
            uncertain: Vec<String>,
        }
        let mut args = vec!["replay".into(), copy.into()];
        args.extend(original.into_iter().flat_map(|path| ["--original".into(), path.into()]));
        Ok(self.json::<Replayed>(&args).await?.uncertain)
    }

    /// Restores a snapshot into a new data directory.
    pub async fn restore_to(&self, file: &Path, data_dir: &Path) -> Result<(), Error> {
        let data_dir = data_dir.as_os_str().to_owned();
        self.run(&[
            "snapshot".into(),
            "restore".into(),
            file.into(),
            "--data-dir".into(),
            data_dir,
        ])
        .await
        .map(|_| ())
    }

    async fn json<T: for<'de> Deserialize<'de>>(&self, args: &[OsString]) -> Result<T, Error> {
        let printed = self.run(args).await?;
        serde_json::from_slice(&printed).map_err(|error| {
            Error::Tool(format!(
                "{} did not print JSON ({error}): {}",
                self.call(args),
                String::from_utf8_lossy(&printed)
            ))
        })
    }

    async fn run(&self, args: &[OsString]) -> Result<Vec<u8>, Error> {
        let output = Command::new(&self.program)
            .args(&self.leading)
            .args(args)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .map_err(|error| Error::Tool(format!("{}: {error}", self.call(args))))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let said = [output.stderr, output.stdout].concat();
        Err(Error::Tool(format!(
            "{}: {}",
            self.call(args),
            String::from_utf8_lossy(&said).trim()
        )))
    }

    fn call(&self, args: &[OsString]) -> String {
        let words = args
            .iter()
            .take_while(|arg| !arg.to_string_lossy().starts_with(['-', '/']));
        let words: Vec<_> = words.map(|arg| arg.to_string_lossy()).collect();
        format!("etcdutl {}", words.join(" "))
    }
}

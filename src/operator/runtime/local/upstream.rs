//! Finds the programs of upstream etcd on PATH, by their version.

use crate::system::process::Program;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
#[error(
    "etcd {version} is not on PATH{}: add its binary as etcd or etcd-{version}, or change spec.version",
    if .others.is_empty() { String::new() } else { format!(" ({})", .others.join(", ")) }
)]
pub(super) struct EtcdNotFound {
    version: String,
    /// The binaries that were found, each with its version.
    others: Vec<String>,
}

/// The versions of all programs that were asked.
#[derive(Debug, Default)]
pub(super) struct UpstreamEtcd {
    /// By path and time of the last change. `None`: it does not print one.
    versions: BTreeMap<(PathBuf, Option<SystemTime>), Option<String>>,
}

impl UpstreamEtcd {
    /// The etcd with this version, which may be called `etcd`, `etcd-3.6` or `etcd-v3.6.8`.
    pub async fn find(&mut self, version: &str) -> Result<Program, EtcdNotFound> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        self.find_in(&path, version).await
    }

    async fn find_in(&mut self, path: &OsStr, version: &str) -> Result<Program, EtcdNotFound> {
        let minor = version.rsplit_once('.').map_or(version, |(minor, _)| minor);
        let names = [
            format!("etcd-v{version}"),
            format!("etcd-{version}"),
            format!("etcd-v{minor}"),
            format!("etcd-{minor}"),
            "etcd".to_owned(),
        ];
        let mut others = Vec::new();
        for directory in std::env::split_paths(path).filter(|directory| directory.is_absolute()) {
            for program in names.iter().map(|name| directory.join(name)) {
                match self.version(&program).await {
                    Some(found) if found == version => {
                        return Ok(Program {
                            path: program,
                            first: Vec::new(),
                        });
                    }
                    Some(found) => others.push(format!("{} is {found}", program.display())),
                    None => {}
                }
            }
        }
        Err(EtcdNotFound {
            version: version.to_owned(),
            others,
        })
    }

    async fn version(&mut self, program: &Path) -> Option<String> {
        let file = std::fs::metadata(program).ok().filter(std::fs::Metadata::is_file)?;
        let key = (program.to_owned(), file.modified().ok());
        if let Some(known) = self.versions.get(&key) {
            return known.clone();
        }
        let output = tokio::process::Command::new(program)
            .arg("--version")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(VERSION_TIMEOUT, output).await.ok()?.ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
        let version = version.map(|version| version.trim().to_owned());
        self.versions.insert(key, version.clone());
        version
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn program(directory: &Path, name: &str, version: &str) {
        let path = directory.join(name);
        std::fs::write(&path, format!("#!/bin/sh\necho 'etcd Version: {version}'\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    #[tokio::test]
    async fn finds_programs_by_version() {
        let dir = tempfile::tempdir().unwrap();
        program(dir.path(), "etcd", "3.7.3");
        program(dir.path(), "etcd-3.6", "3.6.8");
        let path = dir.path().as_os_str();
        let mut upstream = UpstreamEtcd::default();
        for (version, name) in [("3.7.3", "etcd"), ("3.6.8", "etcd-3.6")] {
            let found = upstream.find_in(path, version).await.unwrap();
            assert_eq!(found.path, dir.path().join(name));
        }
        let error = upstream.find_in(path, "3.6.9").await.unwrap_err().to_string();
        assert!(
            error.contains("etcd-3.6 is 3.6.8") && error.contains("spec.version"),
            "{error}"
        );
        // A program that was replaced is asked again.
        std::fs::remove_file(dir.path().join("etcd-3.6")).unwrap();
        program(dir.path(), "etcd-v3.6.9", "3.6.9");
        assert!(upstream.find_in(path, "3.6.9").await.is_ok());
    }
}

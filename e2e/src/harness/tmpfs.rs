//! Small file systems, to run out of space.

use crate::harness::process::run;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

/// A mounted tmpfs. It is unmounted when this value is dropped.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Creates `directory` and mounts a file system of this size there. Needs root.
    pub async fn mount(directory: &Path, mib: u32) -> anyhow::Result<Tmpfs> {
        std::fs::create_dir(directory)?;
        let mut command = Command::new("mount");
        command
            .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "quorate-e2e"])
            .arg(directory);
        run(command, Duration::from_secs(10)).await?.success()?;
        Ok(Tmpfs(directory.to_owned()))
    }

    /// Uses up all free space.
    pub fn fill(&self) -> anyhow::Result<()> {
        let mut file = std::fs::File::create(self.0.join("filler"))?;
        let block = vec![1u8; 64 << 10];
        loop {
            match file.write_all(&block) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub fn free(&self) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.0.join("filler"))?)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazily, because the process that uses it may still be running.
        let _ = std::process::Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

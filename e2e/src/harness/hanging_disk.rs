//! A disk that stops responding for some time, as network storage does.

use crate::harness::process::run;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// A file system of its own in an image file. It is unmounted when this value is dropped.
#[derive(Debug)]
pub struct HangingDisk {
    directory: PathBuf,
    /// Ends the last hang.
    hang: Option<Child>,
}

impl HangingDisk {
    /// Creates `directory` and mounts a file system of this size there. Needs root.
    pub async fn mount(directory: &Path, mib: u64) -> anyhow::Result<HangingDisk> {
        std::fs::create_dir_all(directory)?;
        let image = directory.with_extension("img");
        std::fs::File::create(&image)?.set_len(mib << 20)?;
        let mut format = Command::new("mkfs.ext4");
        format.arg("-q").arg(&image);
        run(format, Duration::from_secs(60)).await?.success()?;
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(&image).arg(directory);
        run(mount, Duration::from_secs(10)).await?.success()?;
        Ok(HangingDisk {
            directory: directory.to_owned(),
            hang: None,
        })
    }

    /// All writes and syncs wait for `duration`. A process of its own ends that, even if this one is killed.
    pub fn hang(&mut self, duration: Duration) -> anyhow::Result<()> {
        let script = format!("fsfreeze -f \"$0\" && sleep {}; fsfreeze -u \"$0\"", duration.as_secs());
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", &script]).arg(&self.directory);
        self.hang = Some(command.stdin(Stdio::null()).spawn()?);
        Ok(())
    }

    pub async fn wait_until_it_responds(&mut self) -> anyhow::Result<()> {
        if let Some(mut hang) = self.hang.take() {
            let status = hang.wait().await?;
            anyhow::ensure!(status.success(), "fsfreeze failed: {status}");
        }
        Ok(())
    }
}

impl Drop for HangingDisk {
    fn drop(&mut self) {
        // Lazily, because the process that uses it may still be running.
        let _ = std::process::Command::new("umount")
            .arg("-l")
            .arg(&self.directory)
            .status();
    }
}

//! A journaled file system on a block device with limited operations and bytes. Needs root.

use anyhow::{Context, ensure};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub iops: u32,
    pub megabytes_per_second: u32,
    pub latency_ms: u32,
}

#[derive(Debug, Clone, Copy)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    fn mkfs(self) -> &'static str {
        match self {
            // Otherwise the kernel initializes the file system during the measurement.
            FileSystem::Ext4 => "mkfs.ext4 -q -N 1024 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0",
            FileSystem::Xfs => "mkfs.xfs -q -K",
        }
    }
}

pub struct Volume {
    pub directory: PathBuf,
    /// The FUSE mount with the file behind the loop device.
    backing: PathBuf,
    /// The name of the loop device.
    device: Option<String>,
    model: Child,
}

/// Runs a command line, whose last argument is a path.
fn run(line: &str, path: &Path) -> anyhow::Result<String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    let output = command.args(words).arg(path).output().context(line.to_owned())?;
    ensure!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl Volume {
    /// Mounts a new volume at `directory`. It has no limits until [`Volume::limit`].
    pub fn mount(model: &Path, directory: &Path, kind: FileSystem, limits: Limits) -> anyhow::Result<Volume> {
        let backing = directory.with_extension("fuse");
        std::fs::create_dir_all(directory)?;
        std::fs::create_dir_all(&backing)?;
        let model = Command::new(model)
            .arg(format!("-iops={}", limits.iops))
            .arg(format!("-mbps={}", limits.megabytes_per_second))
            .arg(format!("-latency={}ms", limits.latency_ms))
            .arg(&backing)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut volume = Volume {
            directory: directory.to_owned(),
            backing,
            device: None,
            model,
        };
        let output = volume.model.stdout.take().context("the model has no output")?;
        let is_mounted = BufReader::new(output).lines().next().is_some();
        ensure!(
            is_mounted,
            "cannot mount the model of a volume: it needs root and /dev/fuse"
        );
        let attach = "losetup --find --show --direct-io=on --sector-size=4096";
        let device = run(attach, &volume.backing.join("device"))?;
        volume.device = Some(device.trim_start_matches("/dev/").to_owned());
        // A cloud volume has no volatile cache, so the kernel sends it no flushes.
        std::fs::write(volume.attribute("queue/write_cache"), "write through")?;
        run(kind.mkfs(), device.as_ref())?;
        run(&format!("mount {device}"), directory)?;
        Ok(volume)
    }

    fn attribute(&self, name: &str) -> PathBuf {
        format!("/sys/block/{}/{name}", self.device.as_deref().unwrap_or_default()).into()
    }

    pub fn limit(&mut self) -> anyhow::Result<()> {
        run("sync --file-system", &self.directory)?;
        let input = self.model.stdin.as_mut().context("the model has no input")?;
        Ok(input.write_all(b"\n")?)
    }

    /// The reads and writes that the device has completed.
    pub fn operations(&self) -> anyhow::Result<f64> {
        let stat = std::fs::read_to_string(self.attribute("stat"))?;
        let fields: Vec<f64> = stat.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(fields.len() > 4, "unexpected statistics of a block device: {stat}");
        Ok(fields[0] + fields[4])
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if let Some(device) = &self.device {
            let _ = run("umount --lazy", &self.directory);
            // The setting would stay with the device's number.
            let _ = std::fs::write(self.attribute("queue/write_cache"), "write back");
            let _ = run("losetup --detach", &Path::new("/dev").join(device));
        }
        let _ = run("umount --lazy", &self.backing);
        drop(self.model.stdin.take());
        let _ = self.model.wait();
    }
}

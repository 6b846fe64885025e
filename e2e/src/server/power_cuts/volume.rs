//! File systems on loop devices, with simulated power cuts.
//!
//! Invariant: a volume is mounted only in this program's own mount namespace, and unmounted when it is dropped.

use anyhow::{Context, bail};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A file system with its options.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    pub name: &'static str,
    /// mkfs with its arguments.
    mkfs: &'static [&'static str],
    mount_options: &'static str,
}

const EXT4: &[&str] = &["mkfs.ext4", "-q", "-F"];
/// Enough for several log files, the first two of which take 64 MiB each. Most of the image stays sparse.
const IMAGE_BYTES: u64 = 512 << 20;

/// Only used if it is selected: on Linux 6.18, one in a hundred cuts under a program that only writes and syncs a file leaves
/// a file system that cannot be mounted, or loses synced writes.
const UNRELIABLE: &str = "ext4 fast_commit";

const KINDS: &[Kind] = &[
    ext4("ext4", ""),
    ext4("ext4 commit=1", "commit=1"),
    ext4("ext4 commit=1000", "commit=1000"),
    ext4("ext4 data=writeback", "data=writeback"),
    ext4("ext4 data=journal", "data=journal"),
    ext4("ext4 nodelalloc", "nodelalloc"),
    Kind {
        name: UNRELIABLE,
        mkfs: &["mkfs.ext4", "-q", "-F", "-O", "fast_commit"],
        mount_options: "",
    },
    Kind {
        name: "xfs",
        mkfs: &["mkfs.xfs", "-q", "-f"],
        mount_options: "",
    },
];

const fn ext4(name: &'static str, mount_options: &'static str) -> Kind {
    Kind {
        name,
        mkfs: EXT4,
        mount_options,
    }
}

impl Kind {
    fn kernel_name(self) -> &'static str {
        self.name.split_once(' ').map_or(self.name, |(name, _)| name)
    }
}

/// Supported file systems whose name contains `filter`.
pub fn kinds(filter: &str) -> Vec<Kind> {
    let supported = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    let is_supported = |kind: &&Kind| {
        let mut names = supported.lines().filter_map(|line| line.split_whitespace().last());
        names.any(|name| name == kind.kernel_name())
    };
    let is_selected = |kind: &&Kind| match filter {
        "" => kind.name != UNRELIABLE,
        filter => kind.name.contains(filter),
    };
    KINDS.iter().filter(is_supported).filter(is_selected).copied().collect()
}

/// Fails if volumes cannot be created, with the remedy.
pub fn check_requirements() -> anyhow::Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        bail!("power cuts mount and shut down file systems: run this as root");
    }
    for (program, package) in [
        ("unshare", "util-linux"),
        ("mount", "mount"),
        ("mkfs.ext4", "e2fsprogs"),
        ("xfs_io", "xfsprogs"),
    ] {
        if Command::new(program)
            .arg("-V")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .is_err()
        {
            bail!("{program} is missing: install the package {package}");
        }
    }
    if !Path::new("/dev/loop-control").exists() {
        bail!("/dev/loop-control is missing: power cuts need loop devices (modprobe loop)");
    }
    if kinds("").is_empty() {
        bail!("/proc/filesystems lists neither ext4 nor xfs: power cuts need one of them");
    }
    Ok(())
}

#[derive(Debug)]
pub struct Volume {
    image: PathBuf,
    /// The mount point.
    pub dir: PathBuf,
    kind: Kind,
    mounted: bool,
}

impl Volume {
    /// Creates and mounts a volume below `root`.
    pub fn create(root: &Path, kind: Kind) -> anyhow::Result<Volume> {
        let (image, dir) = (root.join("image"), root.join("mnt"));
        std::fs::create_dir_all(&dir)?;
        std::fs::File::create(&image)?.set_len(IMAGE_BYTES)?;
        let mut mkfs = Command::new(kind.mkfs[0]);
        run(mkfs.args(&kind.mkfs[1..]).arg(&image))?;
        let mut volume = Volume {
            image,
            dir,
            kind,
            mounted: false,
        };
        volume.mount()?;
        Ok(volume)
    }

    /// Mounts the volume. The file system replays its journal, as after a boot.
    pub fn mount(&mut self) -> anyhow::Result<()> {
        let options = format!("loop,{}", self.kind.mount_options);
        let mut command = Command::new("mount");
        command.args(["-t", self.kind.kernel_name(), "-o", options.trim_end_matches(',')]);
        run(command.arg(&self.image).arg(&self.dir))?;
        self.mounted = true;
        Ok(())
    }

    /// Unmounts the volume, which must not be in use any more.
    pub fn unmount(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            match run(Command::new("umount").arg(&self.dir)) {
                Ok(()) => {
                    self.mounted = false;
                    return Ok(());
                }
                Err(error) if Instant::now() > end => return Err(error),
                // The kernel may need a moment to release the files of a process that has just exited.
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }

    /// Prepares a cut, so that it takes effect at once.
    pub fn prepare_cut(&self) -> anyhow::Result<PowerCut> {
        let child = Command::new("xfs_io")
            .arg("-x")
            .arg(&self.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run xfs_io")?;
        Ok(PowerCut {
            child,
            dir: self.dir.clone(),
        })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if self.mounted {
            // If this fails, the end of the namespace unmounts it.
            let _ = run(Command::new("umount").arg("--lazy").arg(&self.dir));
        }
        let _ = std::fs::remove_file(&self.image);
    }
}

/// A prepared power cut of a volume.
#[derive(Debug)]
pub struct PowerCut {
    child: Child,
    dir: PathBuf,
}

impl PowerCut {
    /// Discards unsynced data. All further use of the volume fails.
    pub fn execute(mut self) -> anyhow::Result<()> {
        let mut stdin = self.child.stdin.take().context("xfs_io has no input")?;
        stdin.write_all(b"shutdown\nquit\n")?;
        drop(stdin);
        let output = self.child.wait_with_output()?;
        // xfs_io succeeds even if the shutdown failed.
        if std::fs::File::create(self.dir.join("after-the-cut")).is_ok() {
            bail!(
                "xfs_io could not shut {} down: {}",
                self.dir.display(),
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(())
    }
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        bail!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

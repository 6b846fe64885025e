//! The file that `download` writes.
//!
//! Invariants:
//! - It gets nothing but a complete snapshot.
//! - Only a regular file is replaced. A link, a pipe or a device stays what it is.

use anyhow::{Context, bail};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

pub(super) struct OutputFile {
    target: PathBuf,
    partial: PathBuf,
    /// The directory of `partial`, if the target is a stream. The directory of a device is no place for data.
    scratch: Option<TempDir>,
}

impl OutputFile {
    pub fn new(path: &Path) -> anyhow::Result<OutputFile> {
        let mut target = path.to_owned();
        let scratch = match fs::metadata(path).map(|found| found.file_type()) {
            Ok(kind) if kind.is_fifo() || kind.is_char_device() => {
                Some(tempfile::tempdir().context("creating a temporary file; TMPDIR selects its directory")?)
            }
            Ok(kind) if kind.is_file() => {
                target = path.canonicalize().unwrap_or(target);
                None
            }
            Ok(_) => bail!(
                "--output-file {} is neither a file nor a pipe: name a file",
                path.display()
            ),
            Err(_) => None,
        };
        let partial = match &scratch {
            Some(directory) => directory.path().join("snapshot.db"),
            None => target.with_added_extension("partial"),
        };
        Ok(OutputFile {
            target,
            partial,
            scratch,
        })
    }

    /// Where the snapshot is written until it is verified.
    pub fn partial(&self) -> &Path {
        &self.partial
    }

    pub fn finish(self) -> anyhow::Result<()> {
        let stream = || {
            let mut target = File::options().write(true).open(&self.target)?;
            io::copy(&mut File::open(&self.partial)?, &mut target).map(drop)
        };
        let written = match self.scratch {
            Some(_) => stream(),
            None => fs::rename(&self.partial, &self.target),
        };
        written.with_context(|| format!("cannot write {}", self.target.display()))
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        fs::remove_file(&self.partial).ok();
    }
}

#[test]
fn links_and_pipes_stay_what_they_are() {
    let directory = tempfile::tempdir().unwrap();
    let [file, link, pipe] = ["file", "link", "pipe"].map(|name| directory.path().join(name));
    let write = |path: &Path| {
        let output = OutputFile::new(path).unwrap();
        fs::write(output.partial(), "snapshot").unwrap();
        output.finish().unwrap();
    };

    fs::write(&file, "old").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    write(&link);
    assert!(link.is_symlink() && fs::read(&file).unwrap() == b"snapshot");

    assert!(
        std::process::Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    std::thread::scope(|scope| {
        scope.spawn(|| write(&pipe));
        assert_eq!(fs::read(&pipe).unwrap(), b"snapshot");
    });
    assert!(fs::metadata(&pipe).unwrap().file_type().is_fifo());
    assert!(OutputFile::new(directory.path()).is_err());
}

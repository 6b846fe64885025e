//! The file system of the operating system.
//!
//! Invariants:
//! - Directories have mode 0700 and files 0600, so that other users cannot read keys.
//! - The empty path, which is the parent of a bare name, is the working directory.

mod read_queue;
#[cfg_attr(target_os = "linux", path = "real/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "real/portable.rs")]
mod system;

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use self::read_queue::ReadQueue;
use crate::{Disk, File, LockKind, Open, Upcoming, cached};

/// The file system of the operating system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

static SYNC_DISABLED: AtomicBool = AtomicBool::new(false);

/// Disables all syncs in this process (`--unsafe-no-fsync`). This is fast, but a power failure or system crash can lose
/// or corrupt data. For tests on machines with slow disks.
pub fn disable_sync() {
    SYNC_DISABLED.store(true, Ordering::Relaxed);
}

static READS: AtomicU64 = AtomicU64::new(0);

/// A count that grows whenever a read that may wait for the device has finished, in any file of this process.
pub fn finished_reads() -> u64 {
    READS.load(Ordering::Relaxed)
}

fn sync_enabled() -> bool {
    !SYNC_DISABLED.load(Ordering::Relaxed)
}

fn or_working_dir(dir: &Path) -> &Path {
    if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    }
}

#[derive(Debug)]
pub struct RealFile {
    file: fs::File,
    /// `None` while the system reads ahead.
    read_queue: Option<ReadQueue>,
    lock: OnceLock<LockKind>,
}

impl Drop for RealFile {
    /// Closing does not release a lock while a copy of the descriptor exists. A child process that another thread is
    /// starting has such a copy until it calls exec.
    fn drop(&mut self) {
        let _released_by_the_last_close = match self.lock.get() {
            Some(LockKind::Flock) => self.file.unlock(),
            Some(LockKind::OpenFileDescription) => system::unlock_description(&self.file),
            None => Ok(()),
        };
    }
}

impl Disk for RealDisk {
    type File = RealFile;

    fn skips_syncs(&self) -> bool {
        !sync_enabled()
    }

    fn open(&self, path: &Path, mode: Open) -> io::Result<RealFile> {
        let mut options = fs::OpenOptions::new();
        options.read(true).mode(0o600);
        match mode {
            Open::Read => &mut options,
            Open::Write => options.write(true),
            Open::WriteOrCreate => options.write(true).create(true),
            Open::CreateNew => options.write(true).create_new(true),
        };
        Ok(RealFile {
            file: options.open(path)?,
            read_queue: None,
            lock: OnceLock::new(),
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(or_working_dir(dir))? {
            // Our names are always valid UTF-8.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let space = nix::sys::statvfs::statvfs(or_working_dir(dir))?;
        let bytes = u128::from(space.blocks_available()) * u128::from(space.fragment_size());
        Ok(u64::try_from(bytes).unwrap_or(u64::MAX))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if sync_enabled() {
            fs::File::open(or_working_dir(dir))?.sync_all()
        } else {
            Ok(())
        }
    }

    /// The last close frees the cached pages and the blocks of a file, which takes about 10 ms for a segment of the
    /// log.
    fn close_removed(&self, files: Vec<RealFile>) {
        // If no thread can start, the closure is dropped here, and the files with it.
        let thread = std::thread::Builder::new().name("close".to_owned());
        thread.spawn(move || drop(files)).ok();
    }
}

impl File for RealFile {
    fn read_uncached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if system::read_direct(&self.file, buf, offset).is_ok() {
            return Ok(buf.len());
        }
        // Not every file system supports direct I/O. An error of the device occurs again here.
        self.evict(offset, buf.len() as u64);
        self.read_at(buf, offset)
    }

    fn scan_at(&self, buf: &mut [u8], offset: u64, upcoming: Upcoming<'_>) -> io::Result<usize> {
        if let Some(queue) = &self.read_queue
            && cached::may_wait()
        {
            match system::read_cached(&self.file, buf, offset) {
                Some(read) => {
                    READS.fetch_add(1, Ordering::Relaxed);
                    return Ok(read);
                }
                None => queue.load(&self.file, upcoming),
            }
        }
        self.read_at(buf, offset)
    }

    fn limit_read_ahead(&mut self) {
        self.read_queue = system::disable_read_ahead(&self.file).then(ReadQueue::new);
    }

    fn evict(&self, offset: u64, len: u64) {
        system::evict(&self.file, offset, len);
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if !cached::may_wait() {
            cached::spend(buf.len())?;
            // Other errors occur again when the read is repeated.
            return system::read_cached(&self.file, buf, offset).ok_or_else(cached::miss);
        }
        let mut done = 0;
        while done < buf.len() {
            match self.file.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        READS.fetch_add(1, Ordering::Relaxed);
        Ok(done)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(buf, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        match system::allocate(&self.file, len) {
            // Like etcd, only set the length if the file system does not support fallocate.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                if self.file.metadata()?.len() < len {
                    self.file.set_len(len)?;
                }
                Ok(())
            }
            result => result,
        }
    }

    fn zero(&self, from: u64, to: u64) -> io::Result<()> {
        if from >= to || system::zero(&self.file, from, to - from).is_err() {
            self.set_len(from)?;
            self.preallocate(to)?;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        if sync_enabled() { self.file.sync_data() } else { Ok(()) }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<()> {
        match kind {
            LockKind::Flock => self.file.try_lock()?,
            LockKind::OpenFileDescription => system::try_lock_description(&self.file)?,
        }
        self.lock.get_or_init(|| kind);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_exclude_other_open_files() {
        let dir = tempfile::tempdir().unwrap();
        for (name, kind) in [("a", LockKind::Flock), ("b", LockKind::OpenFileDescription)] {
            let path = dir.path().join(name);
            let first = RealDisk.open(&path, Open::CreateNew).unwrap();
            first.try_lock(kind).unwrap();
            let second = RealDisk.open(&path, Open::Write).unwrap();
            assert_eq!(
                second.try_lock(kind).unwrap_err().kind(),
                io::ErrorKind::WouldBlock,
                "{kind:?}"
            );
            let _inherited_by_a_child = first.file.try_clone().unwrap();
            drop(first);
            second.try_lock(kind).unwrap();
        }
    }

    #[test]
    fn the_parent_of_a_bare_name_is_the_working_directory() {
        let parent = Path::new("Cargo.toml").parent().unwrap();
        RealDisk.sync_dir(parent).unwrap();
        assert!(RealDisk.list(parent).unwrap().contains(&"Cargo.toml".to_owned()));
    }

    #[test]
    fn uncached_reads_return_any_range_and_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let file = RealDisk.open(&path, Open::CreateNew).unwrap();
        file.try_lock(LockKind::Flock).unwrap();
        let content: Vec<u8> = (0..20_000).map(|n| (n % 251) as u8).collect();
        file.write_all_at(&content, 0).unwrap();
        for (offset, len) in [(0, 8192), (512, 512), (4000, 5000), (19_000, 4096)] {
            let mut buf = vec![0; len];
            let read = file.read_uncached_at(&mut buf, offset as u64).unwrap();
            assert_eq!(buf[..read], content[offset..content.len().min(offset + len)]);
        }
        assert!(
            RealDisk
                .open(&path, Open::Read)
                .unwrap()
                .try_lock(LockKind::Flock)
                .is_err()
        );
    }

    #[test]
    fn read_without_waiting_returns_the_data_or_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), Open::CreateNew).unwrap();
        file.write_all_at(&[7; 8192], 0).unwrap();
        let read = |offset| {
            let mut buf = [0; 4096];
            file.read_exact_at(&mut buf, offset).map(|()| buf).ok()
        };
        // It depends on the file system whether the first read can succeed.
        assert!(crate::without_waiting(|| read(100)).is_none_or(|buf| buf == Some([7; 4096])));
        assert_eq!(crate::without_waiting(|| read(8000)), None);
        assert_eq!(read(100), Some([7; 4096]));
    }

    #[test]
    fn zero_clears_the_end_of_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), Open::CreateNew).unwrap();
        file.write_all_at(&[7; 20_000], 0).unwrap();
        for (from, to) in [(20_000, 20_000), (9_999, 20_000), (100, 30_000)] {
            file.zero(from, to).unwrap();
            assert_eq!(file.len().unwrap(), to);
            let mut content = vec![1; to as usize];
            file.read_exact_at(&mut content, 0).unwrap();
            assert!(content[..from as usize].iter().all(|byte| *byte == 7));
            assert!(content[from as usize..].iter().all(|byte| *byte == 0));
        }
    }

    #[test]
    fn preallocate_extends_with_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), Open::CreateNew).unwrap();
        file.preallocate(8192).unwrap();
        assert_eq!(file.len().unwrap(), 8192);
        let mut buf = [1u8; 16];
        file.read_exact_at(&mut buf, 8176).unwrap();
        assert_eq!(buf, [0; 16]);
        assert_eq!(file.read_at(&mut buf, 8192).unwrap(), 0);
    }
}

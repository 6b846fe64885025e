//! File operations that only Linux has.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, PosixFadviseAdvice, fcntl, posix_fadvise};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use rustix::io::{ReadWriteFlags, preadv2};

/// Direct I/O needs buffers, offsets and lengths that are multiples of the device's block size.
const DIRECT_ALIGNMENT: usize = 4096;
/// The page cache drops only whole folios, which have up to this size.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// Reads with `O_DIRECT`, which neither uses nor fills the page cache. A short read is an error.
pub fn read_direct(file: &File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    // The flag applies to an open file as a whole, and the name may belong to another file by now.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let direct = OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_DIRECT)
        .open(path)?;
    let skipped = (offset % DIRECT_ALIGNMENT as u64) as usize;
    let len = (skipped + buf.len()).next_multiple_of(DIRECT_ALIGNMENT);
    let mut space = vec![0; len + DIRECT_ALIGNMENT];
    let address = space.as_ptr().addr();
    let aligned = &mut space[address.next_multiple_of(DIRECT_ALIGNMENT) - address..][..len];
    direct.read_exact_at(aligned, offset - skipped as u64)?;
    buf.copy_from_slice(&aligned[skipped..][..buf.len()]);
    Ok(())
}

/// Fills the buffer from the page cache, or returns `None`. Not every file system supports that: ext4, XFS and Btrfs
/// do.
pub fn read_cached(file: &File, buf: &mut [u8], offset: u64) -> Option<usize> {
    let len = buf.len();
    let read = match preadv2(file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) {
        Err(rustix::io::Errno::NOTSUP) if fstatfs(file).ok()?.filesystem_type() == TMPFS_MAGIC => {
            file.read_at(buf, offset).ok()?
        }
        read => read.ok()?,
    };
    (read == len).then_some(len)
}

/// Returns `false`, and changes nothing, if the file system cannot tell which reads would wait.
pub fn disable_read_ahead(file: &File) -> bool {
    let probe = preadv2(file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
    matches!(probe, Ok(_) | Err(rustix::io::Errno::AGAIN))
        && posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM).is_ok()
}

/// Starts to read a range into the page cache.
pub fn load(file: &File, offset: u64, len: u64) {
    advise(file, offset, len, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
}

pub fn evict(file: &File, offset: u64, len: u64) {
    let start = offset - offset % FOLIO_BYTES_MAX;
    let len = (offset + len).next_multiple_of(FOLIO_BYTES_MAX) - start;
    advise(file, start, len, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

fn advise(file: &File, offset: u64, len: u64, advice: PosixFadviseAdvice) {
    if let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) {
        posix_fadvise(file, offset, len, advice).ok();
    }
}

pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    fallocate(file, FallocateFlags::empty(), 0, len)
}

pub fn zero(file: &File, offset: u64, len: u64) -> io::Result<()> {
    fallocate(file, FallocateFlags::FALLOC_FL_ZERO_RANGE, offset, len)
}

fn fallocate(file: &File, flags: FallocateFlags, offset: u64, len: u64) -> io::Result<()> {
    let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    nix::fcntl::fallocate(file, flags, offset, len).map_err(|error| match error {
        Errno::EOPNOTSUPP | Errno::ENOSYS => io::ErrorKind::Unsupported.into(),
        other => other.into(),
    })
}

pub fn try_lock_description(file: &File) -> io::Result<()> {
    set_description_lock(file, nix::libc::F_WRLCK as i16)
}

pub fn unlock_description(file: &File) -> io::Result<()> {
    set_description_lock(file, nix::libc::F_UNLCK as i16)
}

fn set_description_lock(file: &File, l_type: i16) -> io::Result<()> {
    let lock = nix::libc::flock {
        l_type,
        l_whence: nix::libc::SEEK_SET as i16,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    match fcntl(file, FcntlArg::F_OFD_SETLK(&lock)) {
        Ok(_) => Ok(()),
        Err(Errno::EAGAIN | Errno::EACCES) => Err(io::ErrorKind::WouldBlock.into()),
        Err(other) => Err(other.into()),
    }
}

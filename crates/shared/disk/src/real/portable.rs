//! Replaces `linux.rs` on other Unix systems. No space is reserved there, and a scrub may read from the page cache.

use std::fs::File;
use std::io;

pub fn read_direct(_file: &File, _buf: &mut [u8], _offset: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn read_cached(_file: &File, _buf: &mut [u8], _offset: u64) -> Option<usize> {
    None
}

pub fn disable_read_ahead(_file: &File) -> bool {
    false
}

pub fn load(_file: &File, _offset: u64, _len: u64) {}

pub fn evict(_file: &File, _offset: u64, _len: u64) {}

pub fn allocate(_file: &File, _len: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn zero(_file: &File, _offset: u64, _len: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// etcd also uses flock on these systems.
pub fn try_lock_description(file: &File) -> io::Result<()> {
    Ok(file.try_lock()?)
}

pub fn unlock_description(file: &File) -> io::Result<()> {
    file.unlock()
}

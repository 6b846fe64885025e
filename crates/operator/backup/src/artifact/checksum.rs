//! Computes the size and the SHA-256 of a stream while it is written.

use ring::digest::{self, SHA256};
use std::io::{self, Write};

/// Size of the SHA-256 at the end of a snapshot.
const TRAILER: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub bytes: u64,
    /// In hexadecimal.
    pub sha256: String,
    /// The stream ends with the SHA-256 of its other bytes, as an intact snapshot does.
    pub has_trailer: bool,
}

pub(crate) struct Hashing<W> {
    target: W,
    /// Covers all bytes except for `tail`, so that one pass yields both hashes.
    hash: digest::Context,
    tail: Vec<u8>,
    bytes: u64,
}

impl<W> Hashing<W> {
    pub fn new(target: W) -> Hashing<W> {
        Hashing {
            target,
            hash: digest::Context::new(&SHA256),
            tail: Vec::new(),
            bytes: 0,
        }
    }

    /// Counts bytes without writing them.
    pub fn update(&mut self, bytes: &[u8]) {
        let (body, end) = bytes.split_at(bytes.len().saturating_sub(TRAILER));
        let settled = (self.tail.len() + end.len()).saturating_sub(TRAILER);
        self.hash.update(self.tail.drain(..settled).as_slice());
        self.hash.update(body);
        self.tail.extend_from_slice(end);
        self.bytes += bytes.len() as u64;
    }

    pub fn finish(mut self) -> Checksum {
        let has_trailer = self.hash.clone().finish().as_ref() == self.tail;
        self.hash.update(&self.tail);
        Checksum {
            bytes: self.bytes,
            sha256: hex::encode(self.hash.finish()),
            has_trailer,
        }
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.target.write(bytes)?;
        self.update(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.target.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_does_not_depend_on_the_size_of_the_pieces() {
        let mut snapshot: Vec<u8> = (0..=200).collect();
        snapshot.extend(digest::digest(&SHA256, &snapshot).as_ref());
        for (length, size) in (snapshot.len() - 2..=snapshot.len()).flat_map(|end| (1..70).map(move |size| (end, size)))
        {
            let mut hashing = Hashing::new(());
            snapshot[..length].chunks(size).for_each(|piece| hashing.update(piece));
            let expected = Checksum {
                bytes: length as u64,
                sha256: hex::encode(digest::digest(&SHA256, &snapshot[..length])),
                has_trailer: length == snapshot.len(),
            };
            assert_eq!(hashing.finish(), expected, "pieces of {size}");
        }
    }
}

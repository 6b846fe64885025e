//! Validates snapshot files (etcdutl/snapshot/v3_snapshot.go).
//!
//! Invariant: the length of a database is a multiple of 512 bytes. A snapshot received over the network ends with a
//! SHA-256 checksum of 32 bytes. The length therefore determines the type of a file; all other lengths mean that it is
//! truncated.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use ring::digest::{self, SHA256};

const SECTOR: u64 = 512;
const HASH: u64 = 32;

/// Why a snapshot file is rejected.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("read snapshot {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("write the database to the data directory: {0}")]
    Write(#[source] io::Error),
    #[error(
        "snapshot {} is truncated: {len} bytes are neither a database nor a database with its checksum; take the \
         snapshot again or use another copy",
        path.display()
    )]
    Truncated { path: PathBuf, len: u64 },
    #[error(
        "snapshot {} is compressed: unpack it with {tool}, or with quorate download --source FILE --output-file \
         snapshot.db",
        path.display()
    )]
    Compressed { path: PathBuf, tool: &'static str },
    #[error("expected sha256 {expected}, got {actual}: snapshot {} is damaged; use another copy of it", path.display())]
    ChecksumMismatch {
        path: PathBuf,
        /// The checksum in the file, in hex.
        expected: String,
        /// The checksum of its contents, in hex.
        actual: String,
    },
    #[error(
        "snapshot missing hash but --skip-hash-check=false: {} was either copied from a data directory (pass \
         --skip-hash-check in this case) or truncated",
        path.display()
    )]
    NoHash { path: PathBuf },
}

/// The parts of a snapshot file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Layout {
    pub database_len: u64,
    pub has_hash: bool,
}

/// Determines the layout of a file from its length.
pub(crate) fn layout(path: &Path) -> Result<Layout, FileError> {
    let metadata = fs::metadata(path).map_err(|source| FileError::Io {
        path: path.to_owned(),
        source,
    })?;
    let len = metadata.len();
    if let Some(tool) = unpacker(path) {
        let path = path.to_owned();
        return Err(FileError::Compressed { path, tool });
    }

    match len % SECTOR {
        0 if len > 0 => Ok(Layout {
            database_len: len,
            has_hash: false,
        }),
        HASH if len > HASH => Ok(Layout {
            database_len: len - HASH,
            has_hash: true,
        }),
        _ => Err(FileError::Truncated {
            path: path.to_owned(),
            len,
        }),
    }
}

/// The command that unpacks the file, if it is compressed. A database starts with the number of its first page, which
/// is 0.
fn unpacker(path: &Path) -> Option<&'static str> {
    let mut magic = [0; 4];
    fs::File::open(path).ok()?.read_exact(&mut magic).ok()?;
    match magic {
        [0x28, 0xb5, 0x2f, 0xfd] => Some("zstd -d"),
        [0x1f, 0x8b, ..] => Some("gzip -d"),
        [b'P', b'K', 3, 4] => Some("unzip"),
        _ => None,
    }
}

/// Copies the database to `out` and verifies the checksum, if there is one.
pub(crate) fn copy_verified(path: &Path, layout: Layout, out: &mut impl Write) -> Result<(), FileError> {
    let error = |source| FileError::Io {
        path: path.to_owned(),
        source,
    };
    let mut file = fs::File::open(path).map_err(error)?;

    let mut hash = digest::Context::new(&SHA256);
    let mut left = layout.database_len;
    let mut chunk = vec![0; 1 << 20];
    while left > 0 {
        let want = chunk.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        file.read_exact(&mut chunk[..want]).map_err(error)?;
        hash.update(&chunk[..want]);
        out.write_all(&chunk[..want]).map_err(FileError::Write)?;
        left -= want as u64;
    }

    if layout.has_hash {
        let mut expected = [0; HASH as usize];
        file.read_exact(&mut expected).map_err(error)?;
        let actual = hash.finish();
        if actual.as_ref() != expected {
            let (expected, actual) = (hex::encode(expected), hex::encode(actual));
            return Err(FileError::ChecksumMismatch {
                path: path.to_owned(),
                expected,
                actual,
            });
        }
    }
    Ok(())
}

/// Verifies the checksum of a file. A file without one is valid if it has the length of a database.
pub(crate) fn verify(path: &Path) -> Result<(), FileError> {
    let layout = layout(path)?;
    if layout.has_hash {
        copy_verified(path, layout, &mut io::sink())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(bytes: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), bytes).unwrap();
        file
    }

    fn verify(bytes: &[u8]) -> Result<Vec<u8>, FileError> {
        let file = write(bytes);
        let mut out = Vec::new();
        copy_verified(file.path(), layout(file.path())?, &mut out)?;
        Ok(out)
    }

    #[test]
    fn full_destination_is_not_blamed_on_the_snapshot() {
        let file = write(&[0; 1 << 16]);
        let copied = copy_verified(file.path(), layout(file.path()).unwrap(), &mut &mut [0; 1][..]);
        assert!(matches!(copied, Err(FileError::Write(_))), "{copied:?}");
    }

    #[test]
    fn a_compressed_file_is_not_called_truncated() {
        let error = verify(b"\x1f\x8b\x08\x00 and more").unwrap_err().to_string();
        assert!(error.contains("unpack it with gzip -d"), "{error}");
    }

    /// Truncates the file to every length and flips bits.
    #[test]
    fn rejects_truncated_and_modified_files() {
        let body: Vec<u8> = (0..1024u32).map(|i| (i * 7) as u8).collect();
        let mut whole = body.clone();
        whole.extend_from_slice(digest::digest(&SHA256, &body).as_ref());
        assert_eq!(verify(&whole).unwrap(), body);
        for len in 0..whole.len() {
            let cut = &whole[..len];
            match verify(cut) {
                Ok(_) => assert!(len > 0 && len % 512 == 0, "{len} bytes pass"),
                Err(FileError::Truncated { .. } | FileError::ChecksumMismatch { .. }) => {}
                Err(other) => panic!("{len}: {other}"),
            }
        }
        for at in (0..whole.len()).step_by(97).chain([whole.len() - 1]) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            assert!(
                matches!(verify(&flipped), Err(FileError::ChecksumMismatch { .. })),
                "byte {at}"
            );
        }
    }
}

//! Turns a stored file into a snapshot: decrypts it and decompresses zstd, gzip or zip. The format is recognized by its content.
//!
//! Invariant: a local failure, such as a full disk, is never reported as damage of the backup.

use super::Error;
use super::seal::{self, Opener};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Cursor, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

const CHUNK: usize = 256 * 1024;
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const GZIP: &[u8] = &[0x1f, 0x8b, 0x08];
const ZIP: &[u8] = b"PK\x03\x04";

/// Writes the snapshot in the file `from` to `into`, which only its owner can read. `from` may be moved.
pub(super) fn unpack(from: &Path, into: &Path, keys: &[seal::Key], uri: &str) -> Result<(), Error> {
    let damaged = |error: io::Error| match error.raw_os_error() {
        Some(_) => Error::Spool {
            what: "reading",
            path: from.into(),
            source: error,
        },
        None => Error::Damaged {
            uri: uri.to_owned(),
            what: error.to_string(),
        },
    };
    let unwritable = |source| Error::Spool {
        what: "writing",
        path: into.into(),
        source,
    };
    let open = || {
        File::open(from)
            .map(|file| BufReader::with_capacity(CHUNK, file))
            .map_err(damaged)
    };
    let copy = |snapshot: &mut dyn Read| {
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(into)
            .map_err(unwritable)?;
        let mut buffer = vec![0; CHUNK];
        loop {
            match snapshot.read(&mut buffer).map_err(damaged)? {
                0 => return file.sync_all().map_err(unwritable),
                length => file.write_all(&buffer[..length]).map_err(unwritable)?,
            }
        }
    };

    let mut file = open()?;
    let start = file.fill_buf().map_err(damaged)?;
    if start.starts_with(ZIP) {
        let mut archive = zip::ZipArchive::new(file).map_err(|error| damaged(error.into()))?;
        let files: Vec<usize> = (0..archive.len())
            .filter(|index| archive.by_index_raw(*index).is_ok_and(|entry| entry.is_file()))
            .collect();
        let [index] = files[..] else {
            return Err(damaged(io::Error::other(format!(
                "the zip archive holds {} files instead of one snapshot",
                files.len()
            ))));
        };
        return copy(&mut archive.by_index(index).map_err(|error| damaged(error.into()))?);
    }
    if start.starts_with(ZSTD) || start.starts_with(GZIP) {
        return copy(&mut decompress(file).map_err(damaged)?);
    }
    if !start.starts_with(seal::MAGIC) {
        return fs::rename(from, into).map_err(unwritable);
    }
    for key in keys {
        let mut content = Decrypted {
            file: open()?,
            opener: Some(Opener::new(key.clone())),
            ready: Cursor::default(),
        };
        if content.fill_buf().is_ok() {
            return copy(&mut decompress(content).map_err(damaged)?);
        }
    }
    let found = "and none of the given keys decrypts it".to_owned();
    Err(Error::Sealed {
        uri: uri.to_owned(),
        key_id: "(of unknown id)".to_owned(),
        found,
    })
}

fn decompress<'a>(mut reader: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let start = reader.fill_buf()?;
    Ok(match (start.starts_with(ZSTD), start.starts_with(GZIP)) {
        (true, _) => Box::new(zstd::Decoder::with_buffer(reader)?),
        (_, true) => Box::new(flate2::bufread::MultiGzDecoder::new(reader)),
        _ => Box::new(reader),
    })
}

/// The content of a sealed file.
struct Decrypted {
    file: BufReader<File>,
    /// `None` after the last chunk.
    opener: Option<Opener>,
    ready: Cursor<Vec<u8>>,
}

impl BufRead for Decrypted {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.ready.fill_buf()?.is_empty()
            && let Some(opener) = &mut self.opener
        {
            let piece = self.file.fill_buf()?;
            let length = piece.len();
            self.ready = Cursor::new(if length == 0 {
                opener.finish()?
            } else {
                opener.push(piece)?
            });
            self.file.consume(length);
            self.opener.take_if(|_| length == 0);
        }
        self.ready.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.ready.consume(amount);
    }
}

impl Read for Decrypted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.ready.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unpacked(stored: &[u8], keys: &[seal::Key]) -> Result<Vec<u8>, Error> {
        let directory = tempfile::tempdir().unwrap();
        let (from, into) = (directory.path().join("stored"), directory.path().join("snapshot"));
        fs::write(&from, stored).unwrap();
        unpack(&from, &into, keys, "u").map(|()| fs::read(into).unwrap())
    }

    #[test]
    fn reads_every_format_and_detects_truncation() {
        let snapshot: Vec<u8> = (0..200_000u32)
            .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
            .collect();
        let keys = [seal::Key::new([1; 32]), seal::Key::new([2; 32])];
        let zstd = zstd::encode_all(&snapshot[..], 1).unwrap();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&snapshot).unwrap();
        let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
        zip.start_file("snapshot", zip::write::SimpleFileOptions::default())
            .unwrap();
        zip.write_all(&snapshot).unwrap();
        let mut sealed = seal::Sealer::new(Vec::new(), &keys[1]).unwrap();
        sealed.write_all(&zstd).unwrap();
        let sealed = sealed.finish().unwrap();
        assert_eq!(unpacked(&sealed, &keys[..1]).unwrap_err().defect(), Some("KeyMissing"));
        assert!(unpacked(&snapshot, &[]).unwrap() == snapshot);
        for stored in [zstd, gzip.finish().unwrap(), zip.finish().unwrap().into_inner(), sealed] {
            assert!(unpacked(&stored, &keys).unwrap() == snapshot);
            assert_eq!(
                unpacked(&stored[..stored.len() - 100], &keys).unwrap_err().defect(),
                Some("Damaged")
            );
        }
    }

    #[test]
    fn a_local_failure_is_no_damage() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("stored");
        fs::write(&from, zstd::encode_all(&b"data"[..], 1).unwrap()).unwrap();
        let error = unpack(&from, &directory.path().join("absent/snapshot"), &[], "u").unwrap_err();
        assert_eq!(error.defect(), None);
    }
}

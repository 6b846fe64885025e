//! Turns a stored object into a snapshot while it arrives: decrypts it and decompresses zstd, gzip or zip. The format
//! is recognized by its content.
//!
//! Invariant: a local failure, such as a full disk, is never reported as damage of the backup.

use super::key_origin::KeyOrigin;
use super::seal::{self, Opener};
use super::worker::PIECE;
use crate::Error;
use std::io::{self, BufRead, BufReader, Cursor, Read, Write};
use std::path::PathBuf;

/// This much of an object contains its first encrypted chunk.
const START: u64 = 128 << 10;
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const GZIP: &[u8] = &[0x1f, 0x8b, 0x08];
const ZIP: &[u8] = b"PK\x03\x04";

pub(crate) struct Unpacker {
    pub uri: String,
    pub keys: Vec<seal::Key>,
    pub key_origin: KeyOrigin,
    /// Unencrypted content is refused.
    pub is_encrypted: bool,
    /// The size of the snapshot, if it is known. It keeps a damaged object from filling the disk.
    pub bytes_max: Option<u64>,
    /// The file that is written. A zip archive is kept beside it, because its index is at its end.
    pub path: PathBuf,
}

impl Unpacker {
    pub fn unpack(&self, mut stored: impl BufRead, into: &mut dyn Write) -> Result<(), Error> {
        let mut start = Vec::new();
        let read = stored.by_ref().take(START).read_to_end(&mut start);
        read.map_err(|error| self.failure(error))?;
        let stored = start.chain(stored);
        if start.starts_with(seal::MAGIC) {
            let decrypts = |key: &&seal::Key| Decrypted::new(&start[..], key).fill_buf().is_ok();
            let key = self.keys.iter().find(decrypts).ok_or_else(|| Error::Sealed {
                uri: self.uri.clone(),
                remedy: self.key_origin.remedy("(of unknown id)"),
                found: "and none of the given keys decrypts it".to_owned(),
            })?;
            self.copy(decompress(Decrypted::new(stored, key)), into)
        } else if self.is_encrypted {
            Err(self.key_origin.unencrypted(self.uri.clone()))
        } else if start.starts_with(ZIP) {
            self.unzip(stored, into)
        } else {
            self.copy(decompress(stored), into)
        }
    }

    fn unzip(&self, mut stored: impl Read, into: &mut dyn Write) -> Result<(), Error> {
        let unwritable = Error::unwritable(&self.path);
        let directory = std::path::absolute(&self.path).map_err(&unwritable)?.with_file_name("");
        let mut file = tempfile::tempfile_in(directory).map_err(&unwritable)?;
        io::copy(&mut stored, &mut file).map_err(&unwritable)?;
        let archive = zip::ZipArchive::new(BufReader::with_capacity(PIECE, file));
        let mut archive = archive.map_err(|error| self.failure(error.into()))?;
        let files: Vec<usize> = (0..archive.len())
            .filter(|index| archive.by_index_raw(*index).is_ok_and(|entry| entry.is_file()))
            .collect();
        let [index] = files[..] else {
            let count = files.len();
            return Err(self.damaged(format!("the zip archive holds {count} files instead of one snapshot")));
        };
        self.copy(archive.by_index(index).map_err(Into::into), into)
    }

    fn copy(&self, snapshot: io::Result<impl Read>, into: &mut dyn Write) -> Result<(), Error> {
        let mut snapshot = snapshot.map_err(|error| self.failure(error))?;
        let (mut buffer, mut bytes, unwritable) = (vec![0; PIECE], 0, Error::unwritable(&self.path));
        loop {
            let length = snapshot.read(&mut buffer).map_err(|error| self.failure(error))?;
            if length == 0 {
                return Ok(());
            }
            bytes += length as u64;
            if let Some(limit) = self.bytes_max.filter(|limit| bytes > *limit) {
                return Err(self.damaged(format!("it holds more than the {limit} bytes in its manifest")));
            }
            into.write_all(&buffer[..length]).map_err(&unwritable)?;
        }
    }

    /// Converts a read error. Only the operating system's errors are local ones.
    fn failure(&self, error: io::Error) -> Error {
        match error.raw_os_error() {
            Some(_) => Error::Spool {
                what: "reading",
                path: self.path.clone(),
                source: error,
            },
            None => self.damaged(error.to_string()),
        }
    }

    fn damaged(&self, what: String) -> Error {
        let uri = self.uri.clone();
        Error::Damaged { uri, what }
    }
}

fn decompress<'a>(mut reader: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let start = reader.fill_buf()?;
    Ok(match (start.starts_with(ZSTD), start.starts_with(GZIP)) {
        (true, _) => Box::new(zstd::Decoder::with_buffer(reader)?),
        (_, true) => Box::new(flate2::bufread::MultiGzDecoder::new(reader)),
        _ => Box::new(reader),
    })
}

/// The content of a sealed object.
struct Decrypted<R> {
    stored: R,
    /// `None` after the last chunk.
    opener: Option<Opener>,
    ready: Cursor<Vec<u8>>,
}

impl<R> Decrypted<R> {
    fn new(stored: R, key: &seal::Key) -> Decrypted<R> {
        Decrypted {
            stored,
            opener: Some(Opener::new(key.clone())),
            ready: Cursor::default(),
        }
    }
}

impl<R: BufRead> BufRead for Decrypted<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.ready.fill_buf()?.is_empty()
            && let Some(opener) = &mut self.opener
        {
            let piece = self.stored.fill_buf()?;
            let length = piece.len();
            self.ready = Cursor::new(if length == 0 {
                opener.finish()?
            } else {
                opener.push(piece)?
            });
            self.stored.consume(length);
            self.opener.take_if(|_| length == 0);
        }
        self.ready.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.ready.consume(amount);
    }
}

impl<R: BufRead> Read for Decrypted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.ready.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unpacker(directory: &tempfile::TempDir, keys: &[seal::Key]) -> Unpacker {
        Unpacker {
            uri: "u".to_owned(),
            keys: keys.to_vec(),
            key_origin: KeyOrigin::Secret,
            is_encrypted: false,
            bytes_max: None,
            path: directory.path().join("snapshot"),
        }
    }

    fn unpacked(stored: &[u8], keys: &[seal::Key]) -> Result<Vec<u8>, Error> {
        let (directory, mut snapshot) = (tempfile::tempdir().unwrap(), Vec::new());
        let stored = BufReader::with_capacity(7001, stored);
        unpacker(&directory, keys).unpack(stored, &mut snapshot)?;
        Ok(snapshot)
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
        let (directory, stored) = (tempfile::tempdir().unwrap(), zstd::encode_all(&b"data"[..], 1).unwrap());
        let full_disk = &mut &mut [0_u8; 2][..];
        let error = unpacker(&directory, &[]).unpack(&stored[..], full_disk).unwrap_err();
        assert_eq!(error.defect(), None);
    }

    #[test]
    fn rejects_an_object_that_contradicts_its_manifest() {
        let (directory, stored) = (tempfile::tempdir().unwrap(), zstd::encode_all(&b"data"[..], 1).unwrap());
        for (is_encrypted, bytes, expected) in [
            (true, 4, Some("Damaged")),
            (false, 3, Some("Damaged")),
            (false, 4, None),
        ] {
            let unpacker = Unpacker {
                is_encrypted,
                bytes_max: Some(bytes),
                ..unpacker(&directory, &[])
            };
            let result = unpacker.unpack(&stored[..], &mut io::sink());
            assert_eq!(result.err().map(|error| error.defect().unwrap()), expected);
        }
    }
}

//! Client-side encryption of artifacts.
//!
//! ```text
//! "QRSEAL1\n"  salt (32)  chunk...      chunk: up to 64 KiB, encrypted with ChaCha20-Poly1305, and its tag (16)
//! ```
//! The key of an artifact is derived from the Secret's key and the salt with HKDF-SHA256, so nonces can count from 0. A
//! nonce contains the number of the chunk and whether it is the last one (the STREAM construction), which detects
//! modified, missing, repeated, reordered and truncated chunks.
//!
//! Invariants:
//! - No content is returned before its tag was verified, and [`Opener::finish`] fails if the end is missing.
//! - Only one chunk is in memory at a time.
//! - Keys never appear in errors, logs or `Debug` output. A key is identified by its id, which does not reveal it.
//!
//! The format is our own, because the crate `age` brings about a hundred crates and a second crypto provider beside
//! ring. `age -d` therefore cannot decrypt a backup, but `quorate download` can. A snapshot is compressed before it is
//! encrypted. Its manifest names the scheme and the key id, so that a wrong key is distinguished from damage.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::digest;
use ring::hkdf::{HKDF_SHA256, KeyType, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use std::collections::BTreeMap;
use std::io::{self, Write};

/// Entry of the Secret with the key.
pub const ENTRY: &str = "key";
pub(crate) const MAGIC: &[u8; 8] = b"QRSEAL1\n";
const SALT: usize = 32;
const HEADER: usize = MAGIC.len() + SALT;
const CHUNK: usize = 64 << 10;
const TAG: usize = 16;

/// A 256-bit key.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    bytes: [u8; 32],
    id: String,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key").field("id", &self.id).finish_non_exhaustive()
    }
}

const KEY_REMEDY: &str =
    "create one with: kubectl create secret generic NAME --from-literal=key=$(head -c32 /dev/urandom | base64)";

/// The messages complete a sentence about the Secret.
#[derive(Debug, thiserror::Error)]
pub enum InvalidKey {
    #[error("has no entry {ENTRY}: {KEY_REMEDY}")]
    Missing,
    #[error("entry {ENTRY} is not 32 bytes, nor 32 bytes in base64: {KEY_REMEDY}")]
    WrongLength,
}

impl Key {
    /// Reads the key from a Secret: 32 bytes, raw or in base64.
    pub fn from_secret(entries: &BTreeMap<String, Vec<u8>>) -> Result<Key, InvalidKey> {
        let value = entries.get(ENTRY).ok_or(InvalidKey::Missing)?;
        Key::parse(value).ok_or(InvalidKey::WrongLength)
    }

    /// The keys that earlier backups may be encrypted with: other entries of the Secret whose names start with `key`.
    pub fn previous(entries: &BTreeMap<String, Vec<u8>>) -> Vec<Key> {
        let others = entries
            .iter()
            .filter(|(name, _)| name.starts_with(ENTRY) && *name != ENTRY);
        others.filter_map(|(_, value)| Key::parse(value)).collect()
    }

    /// The names of the entries that look like keys, but are none.
    pub fn unreadable(entries: &BTreeMap<String, Vec<u8>>) -> impl Iterator<Item = &String> {
        let is_unreadable =
            |(name, value): &(&String, &Vec<u8>)| name.starts_with(ENTRY) && Key::parse(value).is_none();
        entries.iter().filter(is_unreadable).map(|(name, _)| name)
    }

    /// Reads 32 bytes, raw or in base64.
    pub fn parse(value: &[u8]) -> Option<Key> {
        let decoded = || {
            STANDARD
                .decode(user_text::decode(value).ok()?.trim())
                .ok()?
                .try_into()
                .ok()
        };
        value.try_into().ok().or_else(decoded).map(Key::new)
    }

    pub fn new(bytes: [u8; 32]) -> Key {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(b"quorate backup key id");
        hash.update(&bytes);
        let id = hex::encode(&hash.finish().as_ref()[..8]);
        Key { bytes, id }
    }

    /// Identifies the key without revealing it; 16 hexadecimal digits.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Derives the cipher of one artifact.
    fn cipher(&self, header: &[u8]) -> io::Result<LessSafeKey> {
        struct Length;
        impl KeyType for Length {
            fn len(&self) -> usize {
                32
            }
        }
        let failed = |_| io::Error::other("deriving the key of an artifact failed");
        let mut derived = [0; 32];
        // The whole header is the salt, so it is authenticated, too.
        let extracted = Salt::new(HKDF_SHA256, header).extract(&self.bytes);
        extracted
            .expand(&[b"quorate backup artifact".as_slice()], Length)
            .and_then(|okm| okm.fill(&mut derived))
            .map_err(failed)?;
        let unbound = UnboundKey::new(&CHACHA20_POLY1305, &derived).map_err(failed)?;
        Ok(LessSafeKey::new(unbound))
    }
}

fn nonce(number: u64, last: bool) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes[11] = u8::from(last);
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts everything written to it. Call [`Sealer::finish`]: a truncated artifact cannot be decrypted.
pub struct Sealer<W> {
    target: W,
    cipher: LessSafeKey,
    chunk: Vec<u8>,
    number: u64,
}

impl<W: Write> Sealer<W> {
    pub fn new(mut target: W, key: &Key) -> io::Result<Sealer<W>> {
        let mut header = [0; HEADER];
        header[..MAGIC.len()].copy_from_slice(MAGIC);
        SystemRandom::new()
            .fill(&mut header[MAGIC.len()..])
            .map_err(|_| io::Error::other("the system's random number generator failed"))?;
        target.write_all(&header)?;
        Ok(Sealer {
            target,
            cipher: key.cipher(&header)?,
            chunk: Vec::with_capacity(CHUNK + TAG),
            number: 0,
        })
    }

    /// Writes the last chunk.
    pub fn finish(mut self) -> io::Result<W> {
        self.seal(true)?;
        Ok(self.target)
    }

    fn seal(&mut self, last: bool) -> io::Result<()> {
        self.cipher
            .seal_in_place_append_tag(nonce(self.number, last), Aad::empty(), &mut self.chunk)
            .map_err(|_| io::Error::other("encrypting failed"))?;
        self.target.write_all(&self.chunk)?;
        self.chunk.clear();
        self.number += 1;
        Ok(())
    }
}

impl<W: Write> Write for Sealer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Keep a full chunk until more data arrives: the last chunk is marked.
        if self.chunk.len() == CHUNK && !bytes.is_empty() {
            self.seal(false)?;
        }
        let taken = bytes.len().min(CHUNK - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decrypts the output of a [`Sealer`] incrementally.
pub struct Opener {
    key: Key,
    cipher: Option<LessSafeKey>,
    waiting: Vec<u8>,
    number: u64,
}

impl Opener {
    pub fn new(key: Key) -> Opener {
        Opener {
            key,
            cipher: None,
            waiting: Vec::new(),
            number: 0,
        }
    }

    /// Adds input of any length and returns the content decrypted so far.
    pub fn push(&mut self, piece: &[u8]) -> io::Result<Vec<u8>> {
        self.waiting.extend_from_slice(piece);
        if self.cipher.is_none() {
            if self.waiting.len() < HEADER {
                return Ok(Vec::new());
            }
            if &self.waiting[..MAGIC.len()] != MAGIC {
                return Err(io::Error::other(
                    "the stored backup is not encrypted, but its manifest says that it is",
                ));
            }
            self.cipher = Some(self.key.cipher(&self.waiting[..HEADER])?);
            self.waiting.drain(..HEADER);
        }
        let mut content = Vec::new();
        // Keep a complete chunk until more data arrives: it may be the last.
        while self.waiting.len() > CHUNK + TAG {
            let rest = self.waiting.split_off(CHUNK + TAG);
            let chunk = std::mem::replace(&mut self.waiting, rest);
            content.extend_from_slice(&self.open(chunk, false)?);
        }
        Ok(content)
    }

    /// Decrypts the last chunk.
    pub fn finish(&mut self) -> io::Result<Vec<u8>> {
        let chunk = std::mem::take(&mut self.waiting);
        self.open(chunk, true)
    }

    fn open(&mut self, mut chunk: Vec<u8>, last: bool) -> io::Result<Vec<u8>> {
        let wrong = || io::Error::other("it cannot be decrypted: it is damaged or was encrypted with another key");
        let cipher = self.cipher.as_ref().ok_or_else(wrong)?;
        let content = cipher
            .open_in_place(nonce(self.number, last), Aad::empty(), &mut chunk)
            .map_err(|_| wrong())?
            .len();
        chunk.truncate(content);
        self.number += 1;
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key::new([byte; 32])
    }

    fn sealed(content: &[u8]) -> Vec<u8> {
        let mut sealer = Sealer::new(Vec::new(), &key(1)).unwrap();
        // In pieces of an odd size.
        for piece in content.chunks(10_007) {
            sealer.write_all(piece).unwrap();
        }
        sealer.finish().unwrap()
    }

    fn opened(bytes: &[u8], key: Key) -> io::Result<Vec<u8>> {
        let mut opener = Opener::new(key);
        let mut content = Vec::new();
        for piece in bytes.chunks(8_191) {
            content.extend(opener.push(piece)?);
        }
        content.extend(opener.finish()?);
        Ok(content)
    }

    #[test]
    fn previous_keys_may_come_from_any_editor() {
        let text = format!("\u{feff}{}\r\n", STANDARD.encode([7; 32]));
        let entries = [("key.2026", text.into_bytes()), ("key.short", b"abc".to_vec())];
        let entries = BTreeMap::from(entries.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(Key::previous(&entries), [Key::new([7; 32])]);
        assert!(Key::unreadable(&entries).eq(["key.short"]));
    }

    #[test]
    fn round_trips_around_chunk_boundaries() {
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, 3 * CHUNK + 5] {
            let content: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            let bytes = sealed(&content);
            let chunks = length.div_ceil(CHUNK).max(1);
            assert_eq!(bytes.len(), HEADER + length + chunks * TAG);
            assert_eq!(opened(&bytes, key(1)).unwrap(), content, "{length} bytes");
        }
    }

    #[test]
    fn detects_tampering_truncation_and_wrong_keys() {
        let content = vec![7; 3 * CHUNK];
        let bytes = sealed(&content);
        for position in [0, MAGIC.len() + 3, HEADER + 5, bytes.len() - 1] {
            let mut bad = bytes.clone();
            bad[position] ^= 1;
            assert!(opened(&bad, key(1)).is_err(), "bit at {position}");
        }
        let whole = CHUNK + TAG;
        assert!(
            opened(&bytes[..HEADER + 2 * whole], key(1)).is_err(),
            "the last chunk is missing"
        );
        assert!(opened(&bytes[..HEADER], key(1)).is_err(), "all chunks are missing");
        let mut swapped = bytes[..HEADER].to_vec();
        swapped.extend(&bytes[HEADER + whole..HEADER + 2 * whole]);
        swapped.extend(&bytes[HEADER..HEADER + whole]);
        swapped.extend(&bytes[HEADER + 2 * whole..]);
        assert!(opened(&swapped, key(1)).is_err());
        assert!(opened(&bytes, key(2)).is_err());
    }

    #[test]
    fn parses_raw_and_base64_keys() {
        let entries = |value: &[u8]| BTreeMap::from([("key".to_owned(), value.to_vec())]);
        let plain = Key::from_secret(&entries(&[9; 32])).unwrap();
        let text = format!("{}\n", STANDARD.encode([9; 32]));
        assert_eq!(Key::from_secret(&entries(text.as_bytes())).unwrap(), plain);
        assert_eq!(plain.id().len(), 16);
        assert!(!format!("{plain:?}").contains("9, 9"));
        assert!(
            Key::from_secret(&entries(b"short"))
                .unwrap_err()
                .to_string()
                .contains("32 bytes")
        );
        assert!(
            Key::from_secret(&BTreeMap::new())
                .unwrap_err()
                .to_string()
                .contains("no entry key")
        );
    }
}

//! Reads backups: finds and parses manifests, and turns an artifact back into a snapshot.
//!
//! Invariant: a file written by [`fetch`] matches its manifest and the expected fingerprint, as far as there are any. Otherwise
//! it is removed, and the error says what differs.

use std::path::Path;

use sha2::{Digest, Sha256};
use tokio::fs;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::directory::create_private;
use super::location::StoreLocation;
use super::manifest::{SCHEME, SUFFIX};
use super::take::hex;
use super::{Error, Etcdutl, Manifest, Store, seal, store, unpack};
use crate::planner::backup::Fingerprint;

/// [`check`] reads artifacts up to this size completely. Larger ones would cost too much traffic every day.
const CHECK_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checksum {
    pub bytes: u64,
    /// SHA-256 in hex.
    pub sha256: String,
}

/// Reads the manifest of an artifact.
pub async fn read_manifest(store: &Store, artifact: &str) -> Result<Manifest, Error> {
    let key = format!("{artifact}{SUFFIX}");
    let bytes = store
        .get_small(&key)
        .await?
        .ok_or_else(|| Error::Missing { uri: store.uri(&key) })?;
    let mut manifest = Manifest::parse(&bytes).map_err(|reason| Error::Manifest {
        uri: store.uri(&key),
        reason,
    })?;
    // The artifact may have been moved together with its manifest.
    artifact.clone_into(&mut manifest.artifact);
    Ok(manifest)
}

/// Deletes a backup, the manifest first: an interrupted deletion leaves no backup behind. Neither does one whose data is
/// still locked.
pub async fn delete(store: &Store, artifact: &str) -> Result<(), Error> {
    let manifest = store.delete(&format!("{artifact}{SUFFIX}")).await;
    if !matches!(manifest, Ok(()) | Err(store::Error::Locked { .. })) {
        return Ok(manifest?);
    }
    store.delete(artifact).await?;
    Ok(manifest?)
}

/// The manifest of an artifact, which must be the expected one. With a fingerprint, a lost or unreadable manifest is not needed.
pub(super) async fn expected_manifest(
    store: &Store,
    key: &str,
    expected: Option<&Fingerprint>,
) -> Result<Option<Manifest>, Error> {
    match (read_manifest(store, key).await, expected) {
        (Ok(manifest), Some(expected)) if manifest.fingerprint() != *expected => Err(Error::Replaced {
            uri: store.uri(key),
            found: manifest.fingerprint().to_string(),
            expected: expected.to_string(),
        }),
        (Ok(manifest), _) => Ok(Some(manifest)),
        (Err(Error::Missing { .. }), _) | (Err(Error::Manifest { .. }), Some(_)) => Ok(None),
        (Err(error), _) => Err(error),
    }
}

/// Downloads a backup as a snapshot file for `etcdutl snapshot restore` and verifies it. Returns its manifest, if it has one.
pub async fn fetch(
    location: &StoreLocation,
    key: &str,
    expected: Option<&Fingerprint>,
    into: &Path,
    etcdutl: &Etcdutl,
) -> Result<Option<Manifest>, Error> {
    let manifest = expected_manifest(&location.store, key, expected).await?;
    match &manifest {
        Some(manifest) => fetch_described(location, manifest, into, etcdutl).await?,
        None => {
            download(
                location,
                key,
                (expected.map(|expected| expected.checksum.as_str()), false),
                into,
            )
            .await?
        }
    }
    Ok(manifest)
}

/// Downloads the artifact that a manifest describes, and compares its content.
pub(super) async fn fetch_described(
    location: &StoreLocation,
    manifest: &Manifest,
    into: &Path,
    etcdutl: &Etcdutl,
) -> Result<(), Error> {
    let uri = location.store.uri(&manifest.artifact);
    if let Some(encryption) = &manifest.encryption {
        if encryption.scheme != SCHEME {
            let reason = format!(
                "it is encrypted with {:?}, which this version does not support: upgrade quorate",
                encryption.scheme
            );
            return Err(Error::Manifest { uri, reason });
        }
        must_have_key(&location.keys, &encryption.key_id, &uri)?;
    }
    download(
        location,
        &manifest.artifact,
        (Some(&manifest.artifact_sha256), manifest.encryption.is_some()),
        into,
    )
    .await?;
    let compared = etcdutl
        .hash_kv(into, manifest.revision)
        .await
        .and_then(|found| match found.hash == manifest.hash {
            true => Ok(()),
            false => Err(Error::Damaged {
                uri,
                what: format!("its hash is {}, but its manifest has {}", found.hash, manifest.hash),
            }),
        });
    if compared.is_err() {
        fs::remove_file(into).await.ok();
    }
    compared
}

/// Checks that a backup is still in its store, and that its key is available.
pub async fn check(
    location: &StoreLocation,
    key: &str,
    expected: &Fingerprint,
    key_id: Option<&str>,
    bytes: u64,
) -> Result<(), Error> {
    let store = &location.store;
    expected_manifest(store, key, Some(expected)).await?;
    if let Some(id) = key_id {
        must_have_key(&location.keys, id, &store.uri(key))?;
    }
    match bytes <= CHECK_BYTES_MAX {
        true => {
            copy(
                store,
                key,
                Some(&expected.checksum),
                &mut tokio::io::sink(),
                Path::new(""),
            )
            .await
        }
        false => open(store, key).await.map(drop),
    }
}

pub(super) fn must_have_key(keys: &[seal::Key], id: &str, uri: &str) -> Result<(), Error> {
    let ids: Vec<&str> = keys.iter().map(seal::Key::id).collect();
    let found = match ids.as_slice() {
        _ if ids.contains(&id) => return Ok(()),
        [] => "and no key is given".to_owned(),
        _ => format!("and the Secret holds key {}", ids.join(", ")),
    };
    Err(Error::Sealed {
        uri: uri.to_owned(),
        key_id: id.to_owned(),
        found,
    })
}

async fn open(store: &Store, key: &str) -> Result<store::Reader, Error> {
    store
        .get(key)
        .await?
        .ok_or_else(|| Error::Missing { uri: store.uri(key) })
}

/// Writes the snapshot in an object to `into`. The stored bytes are compared with `sha256` before they are interpreted.
async fn download(
    location: &StoreLocation,
    key: &str,
    (sha256, is_encrypted): (Option<&str>, bool),
    into: &Path,
) -> Result<(), Error> {
    let stored = into.with_added_extension("download");
    for file in [&stored, into] {
        fs::remove_file(file).await.ok();
    }
    let unpacked = async {
        let mut file = create_private(&stored).await.map_err(unwritable(&stored))?;
        copy(&location.store, key, sha256, &mut file, &stored).await?;
        file.sync_all().await.map_err(unwritable(&stored))?;
        if is_encrypted && !starts_with(&stored, seal::MAGIC).await.map_err(unwritable(&stored))? {
            return Err(Error::Damaged {
                uri: location.store.uri(key),
                what: "it is not encrypted, although its manifest says so".to_owned(),
            });
        }
        let (from, to, keys, uri) = (
            stored.clone(),
            into.to_owned(),
            location.keys.clone(),
            location.store.uri(key),
        );
        let task = tokio::task::spawn_blocking(move || unpack::unpack(&from, &to, &keys, &uri));
        task.await
            .map_err(|error| Error::Tool(format!("unpacking the backup: {error}")))?
    };
    let unpacked = unpacked.await;
    fs::remove_file(&stored).await.ok();
    if unpacked.is_err() {
        fs::remove_file(into).await.ok();
    }
    unpacked
}

async fn starts_with(path: &Path, magic: &[u8]) -> std::io::Result<bool> {
    let mut start = Vec::new();
    fs::File::open(path)
        .await?
        .take(magic.len() as u64)
        .read_to_end(&mut start)
        .await?;
    Ok(start == magic)
}

fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> Error {
    move |source| Error::Spool {
        what: "writing",
        path: path.into(),
        source,
    }
}

/// Copies an object to the file at `path`, and compares its checksum.
async fn copy(
    store: &Store,
    key: &str,
    sha256: Option<&str>,
    to: &mut (impl AsyncWrite + Unpin),
    path: &Path,
) -> Result<(), Error> {
    let mut reader = open(store, key).await?;
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; 256 * 1024]);
    loop {
        // An interrupted download proves nothing about the object.
        let interrupted = |source| store::Error::File {
            what: "reading",
            path: store.uri(key).into(),
            source,
        };
        let length = reader.read(&mut buffer).await.map_err(interrupted)?;
        if length == 0 {
            break;
        }
        hash.update(&buffer[..length]);
        to.write_all(&buffer[..length]).await.map_err(unwritable(path))?;
    }
    to.flush().await.map_err(unwritable(path))?;
    let found = hex(&hash.finalize());
    match sha256.filter(|expected| *expected != found) {
        Some(expected) => Err(Error::Damaged {
            uri: store.uri(key),
            what: format!("its SHA-256 is {found} instead of {expected}"),
        }),
        None => Ok(()),
    }
}

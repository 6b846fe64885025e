//! Reads backups: finds and parses manifests, and turns an artifact back into a snapshot.
//!
//! Invariant: a file written by [`fetch`] matches its manifest and the expected fingerprint, as far as there are any.
//! Otherwise it is removed, and the error says what differs.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use bytes::BytesMut;
use tokio::fs;
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

use crate::artifact::checksum::{Checksum, Hashing};
use crate::artifact::key_origin::KeyOrigin;
use crate::artifact::manifest::{SCHEME, SUFFIX};
use crate::artifact::seal;
use crate::artifact::structure::examine_written;
use crate::artifact::unpack::Unpacker;
use crate::artifact::worker::{PIECE, Worker};
use crate::storage::directory::create_private;
use crate::storage::location::StoreLocation;
use crate::storage::store;
use crate::{Error, Manifest, Store};
use planner::ClusterId;
use planner::backup::Fingerprint;
use planner::resolver::Snapshot;

/// A download is synced this often, so that the disk works while the CPU does.
const SYNC_INTERVAL: Duration = Duration::from_millis(200);

/// Reads the manifest of an artifact.
pub async fn read_manifest(store: &Store, artifact: &str) -> Result<Manifest, Error> {
    let key = format!("{artifact}{SUFFIX}");
    let bytes = store
        .get_small(&key)
        .await?
        .ok_or_else(|| Error::Missing { uri: store.uri(&key) })?;
    let mut manifest = Manifest::parse(&bytes).map_err(|invalid| Error::Manifest {
        uri: store.uri(&key),
        reason: invalid.to_string(),
    })?;
    // The artifact may have been moved together with its manifest.
    artifact.clone_into(&mut manifest.artifact);
    Ok(manifest)
}

/// Deletes a backup, the manifest first: an interrupted deletion leaves no backup behind.
/// Neither does one whose data is still locked.
pub async fn delete(store: &Store, artifact: &str) -> Result<(), Error> {
    let manifest = store.delete(&format!("{artifact}{SUFFIX}")).await;
    if !matches!(manifest, Ok(()) | Err(store::Error::Locked { .. })) {
        return Ok(manifest?);
    }
    store.delete(artifact).await?;
    Ok(manifest?)
}

/// The manifest of an artifact, which must be the expected one.
/// With a fingerprint, a lost or unreadable manifest is not needed.
pub(crate) async fn expected_manifest(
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
        (Err(Error::Missing { .. }), _)
        | (Err(Error::Manifest { .. } | Error::Store(store::Error::Inaccessible { .. })), Some(_)) => Ok(None),
        // The artifact can be verified without it.
        // If the credentials are at fault, the request for the artifact shows that.
        (Err(error), _) if error.cause() == Some(store::ErrorCause::Undisclosed) => {
            tracing::warn!(%error, "continuing without the manifest, which is missing or may not be read");
            Ok(None)
        }
        (Err(error), _) => Err(error),
    }
}

/// Downloads a backup as a snapshot file for `etcdutl snapshot restore`. Returns its manifest, if it has one. Only such
/// a backup has been verified completely.
pub async fn fetch(location: &StoreLocation, snapshot: &Snapshot, into: &Path) -> Result<Option<Manifest>, Error> {
    let (key, expected) = (&snapshot.key, snapshot.fingerprint.as_ref());
    let manifest = expected_manifest(&location.store, key, expected).await?;
    if snapshot.is_encrypted && manifest.as_ref().is_some_and(|manifest| manifest.encryption.is_none()) {
        return Err(location.key_origin.unencrypted(location.store.uri(key)));
    }

    let unwritable = Error::unwritable(into);
    fs::remove_file(into).await.ok();
    let file = create_private(into).await.map_err(&unwritable)?;

    // The file is synced during the download, so that the disk works while the CPU does. Dropping `is_writing` starts
    // the final sync, also after an error.
    let written = CancellationToken::new();
    let write = async {
        let is_writing = written.clone().drop_guard();
        let target = file.try_clone().await.map_err(&unwritable)?.into_std().await;
        let Some(manifest) = &manifest else {
            let unpacker = Unpacker {
                uri: location.store.uri(key),
                keys: location.keys.clone(),
                key_origin: location.key_origin,
                is_encrypted: snapshot.is_encrypted,
                bytes_max: None,
                path: into.to_owned(),
            };
            let sha256 = expected.map(|expected| expected.checksum.as_str());
            return download(&location.store, key, sha256, unpacker, target).await.map(drop);
        };
        read_back(location, manifest, target, into).await?;
        drop(is_writing);
        compare_content(&location.store, manifest, into).await
    };
    let sync = async {
        while tokio::time::timeout(SYNC_INTERVAL, written.cancelled()).await.is_err() {
            file.sync_data().await?;
        }
        file.sync_all().await
    };

    let (result, synced) = tokio::join!(write, sync);
    let result = result.and(synced.map_err(&unwritable));
    if result.is_err() {
        fs::remove_file(into).await.ok();
    }
    result.map(|()| manifest)
}

/// Unpacks the artifact that a manifest describes into `target`,
/// and proves that the result is the snapshot that was taken.
pub(crate) async fn read_back(
    location: &StoreLocation,
    manifest: &Manifest,
    target: impl Write + Send + 'static,
    path: &Path,
) -> Result<(), Error> {
    let (store, key) = (&location.store, &manifest.artifact);
    let uri = store.uri(key);
    if let Some(encryption) = &manifest.encryption {
        if encryption.scheme != SCHEME {
            let reason = format!(
                "it is encrypted with {:?}, which this version does not support: upgrade quorate",
                encryption.scheme
            );
            return Err(Error::Manifest { uri, reason });
        }
        must_have_key(location, &encryption.key_id, &uri)?;
    }

    let unpacker = Unpacker {
        uri,
        keys: location.keys.clone(),
        key_origin: location.key_origin,
        is_encrypted: manifest.encryption.is_some(),
        bytes_max: Some(manifest.snapshot_bytes),
        path: path.to_owned(),
    };
    let found = download(store, key, Some(&manifest.artifact_sha256), unpacker, target).await?;
    compare(
        store,
        key,
        "SHA-256 after unpacking",
        &found.sha256,
        &manifest.snapshot_sha256,
    )
}

async fn compare_content(store: &Store, manifest: &Manifest, file: &Path) -> Result<(), Error> {
    let (snapshot, summary) = examine_written(file).await?;
    let key = &manifest.artifact;
    compare(store, key, "hash", &summary.hash, &manifest.hash)?;
    compare(store, key, "revision", &snapshot.last_record, &manifest.revision)
}

/// Fails if a fact about an artifact differs from its manifest.
pub(crate) fn compare<T: PartialEq + std::fmt::Display>(
    store: &Store,
    key: &str,
    what: &str,
    found: &T,
    expected: &T,
) -> Result<(), Error> {
    if found == expected {
        return Ok(());
    }
    Err(Error::Damaged {
        uri: store.uri(key),
        what: format!("its {what} is {found}, but its manifest has {expected}"),
    })
}

/// `what` is the object, or the objects, that are encrypted with the key `id`.
pub(crate) fn must_have_key(location: &StoreLocation, id: &str, what: &str) -> Result<(), Error> {
    let ids: Vec<&str> = location.keys.iter().map(seal::Key::id).collect();
    let found = match (ids.as_slice(), location.key_origin) {
        _ if ids.contains(&id) => return Ok(()),
        ([], _) => "and no key is given".to_owned(),
        (_, KeyOrigin::Secret) => format!("and the Secret holds key {}", ids.join(", ")),
        (_, KeyOrigin::Files) => format!("and the given keys are {}", ids.join(", ")),
    };
    Err(Error::Sealed {
        uri: what.to_owned(),
        remedy: location.key_origin.remedy(id),
        found,
    })
}

/// What a command does if it cannot check that its arguments agree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unchecked {
    /// It only reads.
    #[default]
    Warn,
    /// It writes, so it could put the data of one cluster into another.
    Refuse,
}

/// Compares the cluster id that a user has named together with a file with the one in the file's manifest.
pub(crate) fn must_be_of(
    requested: Option<ClusterId>,
    found: Option<ClusterId>,
    uri: &str,
    unchecked: Unchecked,
) -> Result<(), Error> {
    const UNKNOWN: &str = "has no manifest, so its cluster is unknown";
    let what = match (requested, found) {
        (Some(_), None) if unchecked == Unchecked::Warn => {
            tracing::warn!("--cluster-id is not checked: {uri} {UNKNOWN}");
            return Ok(());
        }
        (Some(_), None) => UNKNOWN.to_owned(),
        (Some(requested), Some(found)) if requested != found => format!("is a backup of cluster {found}"),
        _ => return Ok(()),
    };
    Err(Error::Search(format!(
        "{uri} {what}: remove --cluster-id, or name the prefix of the backups"
    )))
}

pub(crate) async fn open(store: &Store, key: &str) -> Result<store::Reader, Error> {
    store
        .get(key)
        .await?
        .ok_or_else(|| Error::Missing { uri: store.uri(key) })
}

type Unpacking = Worker<Result<Checksum, Error>>;

/// Writes the snapshot in an object to `target`, and returns the snapshot's checksum. If the stored bytes differ from
/// `sha256`, that is the error, whatever else they have caused.
async fn download(
    store: &Store,
    key: &str,
    sha256: Option<&str>,
    unpacker: Unpacker,
    target: impl Write + Send + 'static,
) -> Result<Checksum, Error> {
    let worker = Unpacking::start(move |stored| {
        let mut target = Hashing::new(target);
        unpacker.unpack(stored, &mut target).map(|()| target.finish())
    });
    read(store, key, sha256, Some(&worker)).await?;
    worker.finish().await
}

/// Reads an object to its end, and compares its checksum.
pub(crate) async fn read(
    store: &Store,
    key: &str,
    sha256: Option<&str>,
    worker: Option<&Unpacking>,
) -> Result<(), Error> {
    let (mut reader, mut hashing) = (open(store, key).await?, Hashing::new(()));
    let interrupted = |source| store.read_error(key, source);
    loop {
        let mut piece = BytesMut::with_capacity(PIECE);
        while piece.len() < PIECE && reader.read_buf(&mut piece).await.map_err(interrupted)? > 0 {}
        let is_last = piece.len() < PIECE;
        hashing.update(&piece);
        if let Some(worker) = worker {
            worker.send(piece.freeze()).await;
        }
        if is_last {
            break;
        }
    }
    let found = hashing.finish().sha256;
    match sha256.filter(|expected| *expected != found) {
        Some(expected) => Err(Error::Damaged {
            uri: store.uri(key),
            what: format!("its SHA-256 is {found} instead of {expected}"),
        }),
        None => Ok(()),
    }
}

//! Takes one backup: stream, check, store, read back.
//!
//! Invariants:
//! - The snapshot is opened and compared with the member's own hash before anything is stored.
//! - The manifest is written last. If the backup fails or runs out of time before that, its artifact is deleted.
//! - No object is replaced or deleted, except for what an earlier attempt at the same backup has left.
//! - At most two copies of the database are in the spool directory at a time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::fs;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use super::fetch::{self, Checksum, read_manifest};
use super::location::StoreLocation;
use super::manifest::{Encryption, FORMAT, SCHEME, SUFFIX};
use super::{Compression, Error, Etcdutl, Manifest, Progress, Store, Verification};
use super::{seal, store, trial};
use crate::etcd_client::Member;

/// Timeout between two chunks of the stream.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the SHA-256 at the end of a snapshot.
const TRAILER: usize = 32;

#[derive(Debug, Clone)]
pub struct BackupJob {
    pub name: String,
    /// UID of the EtcdBackup.
    pub uid: String,
    pub cluster: String,
    pub cluster_id: u64,
    pub cluster_uid: Option<String>,
    /// See [`Manifest::parent`].
    pub parent: Option<String>,
    pub location: StoreLocation,
    /// See [`StoreLocation::artifact_keys`].
    pub keys: Vec<String>,
    pub compression: Compression,
    /// `None`: no verification.
    pub verify: Option<Verification>,
    /// Time limit for the whole backup, see [`crate::clock::scaled_to_size`].
    pub timeout: Duration,
    pub spool: PathBuf,
    pub etcdutl: Etcdutl,
    pub server: trial::Server,
}

impl BackupJob {
    /// Takes the backup from a member. On failure the store contains no such backup.
    pub async fn take(&self, member: &Member, progress: &(dyn Fn(Progress) + Sync)) -> Result<Manifest, Error> {
        let db_bytes = member.status().await.map_or(0, |status| status.db_size);
        let timeout = crate::clock::scaled_to_size(self.timeout, db_bytes);
        let (store, end) = (&self.location.store, Instant::now() + timeout);
        let late = || Error::Timeout(timeout);
        let mut free = Vec::new();
        for key in &self.keys {
            match timeout_at(end, read_manifest(store, key)).await.map_err(|_| late())? {
                // An earlier attempt succeeded, and its result was lost.
                Ok(manifest) if manifest.backup_uid.as_ref() == Some(&self.uid) => return Ok(manifest),
                Ok(_) | Err(Error::Manifest { .. }) => {}
                Err(Error::Missing { .. }) => free.push(key),
                Err(error) => return Err(error),
            }
        }
        // Not every store refuses to replace an object, and only a key that the user has chosen may be in use.
        if let Some(key) = &self.location.key
            && store.get(key).await?.is_some()
        {
            free.clear();
        }
        let Some((last, preferred)) = free.split_last() else {
            return Err(store::Error::Exists {
                uri: store.uri(&self.keys[0]),
            }
            .into());
        };
        let spool = Spool::create(&self.spool, &self.name).await?;
        let (mut manifest, packed) = timeout_at(end, self.prepare(member, &spool, progress))
            .await
            .map_err(|_| late())??;
        progress(Progress {
            step: "storing",
            bytes: manifest.artifact_bytes,
        });
        manifest.artifact = match self.store(&packed, preferred, last, end).await {
            Err(store::Error::Late { .. }) => return Err(late()),
            stored => stored?,
        };
        spool.remove(&packed).await;
        let published = timeout_at(end, self.verify_and_publish(&mut manifest, &spool, progress)).await;
        let published = published.unwrap_or_else(|_| Err(late()));
        if published.is_err()
            && let Err(error) = self.clean_up(&manifest).await
        {
            tracing::warn!(%error, "could not delete the artifact of a failed backup");
        }
        published.map(|()| manifest)
    }

    /// Stores the artifact under the first key that is not in use, and returns that key.
    async fn store(
        &self,
        file: &Path,
        preferred: &[&String],
        last: &String,
        end: Instant,
    ) -> Result<String, store::Error> {
        let store = &self.location.store;
        let put = |key| store.put_file(key, file, end - Instant::now());
        for key in preferred {
            match put(key).await {
                Err(store::Error::Exists { .. }) => {}
                stored => return stored.map(|()| (*key).clone()),
            }
        }
        match put(last).await {
            // The key is unique, so an earlier attempt has left this object.
            Err(store::Error::Exists { .. }) if self.location.key.is_none() && self.keys.last() == Some(last) => {
                match store.delete(last).await {
                    Ok(()) | Err(store::Error::Locked { .. }) => put(last).await?,
                    Err(error) => return Err(error),
                }
            }
            stored => stored?,
        }
        Ok(last.clone())
    }

    /// Deletes what a failed attempt has stored, unless the key now belongs to another backup.
    async fn clean_up(&self, manifest: &Manifest) -> Result<(), Error> {
        let store = &self.location.store;
        fetch::expected_manifest(store, &manifest.artifact, Some(&manifest.fingerprint())).await?;
        fetch::delete(store, &manifest.artifact).await
    }

    /// Writes the checked snapshot into a file, as it will be stored, and describes it.
    async fn prepare(
        &self,
        member: &Member,
        spool: &Spool,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<(Manifest, PathBuf), Error> {
        let seal = self.location.keys.first();
        let stated = member.status().await?;
        let (snapshot, started_at) = (spool.path("snapshot.db"), Some(Timestamp::now()));
        let streamed = self.stream(member, &snapshot, progress).await?;
        let status = self.etcdutl.status(&snapshot).await?;
        let hash = self.etcdutl.hash_kv(&snapshot, status.revision).await?;
        self.compare_with_source(member, hash.hash, hash.hash_revision, hash.compact_revision)
            .await?;

        let packed = match (self.compression, seal) {
            (Compression::None, None) => snapshot,
            (compression, seal) => {
                let packed = pack(&snapshot, spool.path("packed"), compression, seal.cloned()).await?;
                spool.remove(&snapshot).await;
                packed
            }
        };
        let artifact = digest(&packed).await?;
        let manifest = Manifest {
            format: if seal.is_some() { FORMAT } else { 1 },
            backup: self.name.clone(),
            cluster: self.cluster.clone(),
            cluster_id: format!("{:x}", self.cluster_id),
            cluster_uid: self.cluster_uid.clone(),
            backup_uid: Some(self.uid.clone()),
            parent: self.parent.clone(),
            member_id: format!("{:x}", stated.member_id),
            etcd_version: stated.version.clone(),
            revision: status.revision,
            raft_term: stated.term,
            keys: status.total_key,
            live_keys: member.count_keys(status.revision).await.ok(),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            snapshot_bytes: streamed.bytes,
            snapshot_sha256: streamed.sha256,
            artifact: String::new(),
            artifact_bytes: artifact.bytes,
            artifact_sha256: artifact.sha256,
            compression: self.compression,
            encryption: seal.map(|key| Encryption {
                scheme: SCHEME.into(),
                key_id: key.id().to_owned(),
            }),
            started_at,
            taken_at: Timestamp::now(),
            verified: None,
        };
        Ok((manifest, packed))
    }

    /// Verifies the stored artifact, then writes the manifest.
    async fn verify_and_publish(
        &self,
        manifest: &mut Manifest,
        spool: &Spool,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<(), Error> {
        let (store, key) = (&self.location.store, &manifest.artifact.clone());
        if let Some(verification) = self.verify {
            progress(Progress {
                step: "verifying",
                bytes: manifest.artifact_bytes,
            });
            let back = spool.path("back.db");
            fetch::fetch_described(&self.location, manifest, &back, &self.etcdutl).await?;
            if verification == Verification::Restore {
                let data = spool.path("restored");
                self.etcdutl.restore_to(&back, &data).await?;
                spool.remove(&back).await;
                let found = self.server.inspect(&data, manifest.revision).await?;
                compare(store, key, "hash in a member", &found.hash, &manifest.hash)?;
                // The revision of an empty key space is 1 for a member, but 0 for the tool.
                let revision = manifest.revision.max(1);
                compare(store, key, "revision in a member", &found.revision, &revision)?;
                if let Some(keys) = manifest.live_keys {
                    compare(store, key, "count of keys in a member", &found.keys, &keys)?;
                }
            }
            manifest.verified = Some(Timestamp::now());
        }
        let file = spool.path("manifest.json");
        let json = serde_json::to_vec_pretty(manifest).map_err(|error| Error::Tool(format!("manifest: {error}")))?;
        fs::write(&file, json).await.map_err(|source| Error::Spool {
            what: "writing",
            path: file.clone(),
            source,
        })?;
        match store.put_file(&format!("{key}{SUFFIX}"), &file, self.timeout).await {
            // The client has retried a request whose response was lost.
            Err(store::Error::Exists { .. }) if read_manifest(store, key).await? == *manifest => Ok(()),
            stored => Ok(stored?),
        }
    }

    /// Writes the snapshot into a file and checks the SHA-256 at its end.
    async fn stream(
        &self,
        member: &Member,
        path: &Path,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<Checksum, Error> {
        let spool = |source| Error::Spool {
            what: "writing",
            path: path.into(),
            source,
        };
        let broken = |what: String| Error::Stream {
            endpoint: member.endpoint().into(),
            what,
        };
        let mut stream = member.snapshot().await?;
        let mut file = fs::File::create(path).await.map_err(spool)?;
        let (mut content, mut whole, mut bytes) = (Sha256::new(), Sha256::new(), 0u64);
        // The last 32 bytes so far: the trailer, unless more data follows.
        let mut tail: Vec<u8> = Vec::new();
        let mut complete = false;
        loop {
            let piece = tokio::time::timeout(CHUNK_TIMEOUT, stream.message()).await;
            let piece = piece.map_err(|_| broken(format!("stalled: no data for {CHUNK_TIMEOUT:?}")))?;
            let Some(piece) = piece.map_err(|error| broken(format!("interrupted: {error}")))? else {
                break;
            };
            let blob = piece.blob();
            file.write_all(blob).await.map_err(spool)?;
            whole.update(blob);
            tail.extend_from_slice(blob);
            if tail.len() > TRAILER {
                let settled = tail.len() - TRAILER;
                content.update(&tail[..settled]);
                tail.drain(..settled);
            }
            bytes += blob.len() as u64;
            complete = piece.remaining_bytes() == 0;
            progress(Progress { step: "reading", bytes });
        }
        file.flush().await.map_err(spool)?;
        if !complete || tail.len() != TRAILER {
            return Err(broken(format!("truncated after {bytes} bytes")));
        }
        if content.finalize().as_slice() != tail {
            return Err(broken("corrupt: its SHA-256 differs from the member's checksum".into()));
        }
        Ok(Checksum {
            bytes,
            sha256: hex(&whole.finalize()),
        })
    }

    /// Compares the hash with that of the running member at the same revision. After a compaction in between the hashes
    /// are not comparable, and only the SHA-256 has been checked.
    async fn compare_with_source(
        &self,
        member: &Member,
        hash: u32,
        revision: i64,
        compacted: i64,
    ) -> Result<(), Error> {
        match member.hash_kv(revision).await {
            Ok(live) if live.compact_revision == compacted && live.revision == revision && live.hash != hash => {
                Err(Error::Stream {
                    endpoint: member.endpoint().into(),
                    what: format!(
                        "inconsistent with the member: hash {hash} at revision {revision}, but the member reports {}",
                        live.hash
                    ),
                })
            }
            Ok(_) => Ok(()),
            Err(error) => {
                tracing::info!(%error, revision, "could not compare the snapshot with the member");
                Ok(())
            }
        }
    }
}

fn compare<T: PartialEq + std::fmt::Display>(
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

/// Compresses and encrypts a file, in this order.
async fn pack(from: &Path, to: PathBuf, compression: Compression, seal: Option<seal::Key>) -> Result<PathBuf, Error> {
    let (from, path) = (from.to_owned(), to.clone());
    let packed = tokio::task::spawn_blocking(move || {
        let source = std::fs::File::open(from)?;
        let file = std::fs::File::create(&to)?;
        match seal {
            None => compress(source, file, compression)?.sync_all(),
            Some(key) => compress(source, seal::Sealer::new(file, &key)?, compression)?
                .finish()?
                .sync_all(),
        }
    });
    let failed = |source| Error::Spool {
        what: "packing into",
        path: path.clone(),
        source,
    };
    packed
        .await
        .map_err(|error| failed(std::io::Error::other(error)))?
        .map_err(failed)?;
    Ok(path)
}

fn compress<W: std::io::Write>(source: std::fs::File, mut target: W, compression: Compression) -> std::io::Result<W> {
    let mut source = std::io::BufReader::with_capacity(256 * 1024, source);
    match compression {
        Compression::None => {
            std::io::copy(&mut source, &mut target)?;
            Ok(target)
        }
        Compression::Zstd => {
            let mut encoder = zstd::Encoder::new(target, 3)?;
            encoder.include_checksum(true)?;
            std::io::copy(&mut source, &mut encoder)?;
            encoder.finish()
        }
    }
}

async fn digest(path: &Path) -> Result<Checksum, Error> {
    let failed = |source| Error::Spool {
        what: "reading",
        path: path.into(),
        source,
    };
    let mut file = fs::File::open(path).await.map_err(failed)?;
    let (mut hash, mut bytes, mut buffer) = (Sha256::new(), 0, vec![0; 256 * 1024]);
    loop {
        let n = file.read(&mut buffer).await.map_err(failed)?;
        if n == 0 {
            return Ok(Checksum {
                bytes,
                sha256: hex(&hash.finalize()),
            });
        }
        hash.update(&buffer[..n]);
        bytes += n as u64;
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A directory for spool files, removed when dropped.
struct Spool {
    dir: PathBuf,
}

impl Spool {
    async fn create(parent: &Path, name: &str) -> Result<Spool, Error> {
        let dir = parent.join(format!("spool-{name}"));
        let failed = |source| Error::Spool {
            what: "creating",
            path: dir.clone(),
            source,
        };
        // Left over from a killed process.
        fs::remove_dir_all(&dir).await.ok();
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .await
            .map_err(failed)?;
        Ok(Spool { dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Frees disk space early. Files that cannot be removed are removed with the directory.
    async fn remove(&self, file: &Path) {
        fs::remove_file(file).await.ok();
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "could not remove spool files");
        }
    }
}

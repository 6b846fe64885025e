//! Takes one backup: stream, check, store, read back.
//!
//! The artifact is the snapshot as it is stored, after any compression and encryption. The manifest is a second object
//! that describes it. The spool is a local directory for temporary files. A snapshot's `support` compares the number of
//! members that have its hash with the largest number that share another hash.
//!
//! Invariants:
//! - The snapshot is opened and compared with the hashes of the members before anything is stored. One that they
//!   outvote is not stored, and one on which they cannot decide is stored, but not verified.
//! - The manifest is written last. If the backup fails or runs out of time before that, its artifact is deleted.
//! - No object is replaced or deleted, except for what an earlier attempt at the same backup has left.
//! - At most two copies of the database are in the spool directory at a time.
//! - The snapshot is read once to check it. The artifact is read once to store it, and once to verify it.

use planner::ClusterId;
use std::cmp::Ordering;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::OptionFuture;
use jiff::Timestamp;
use tokio::fs;
use tokio::time::{Instant, timeout_at};

use super::claim::Claim;
use super::trial_restore;
use super::witnesses::{self, HashVotes, Voter};
use crate::artifact::manifest::{Encryption, FORMAT, SCHEME, SUFFIX};
use crate::artifact::pack::{self, Received};
use crate::artifact::settings;
use crate::artifact::structure;
use crate::objects::fetch::{self, compare, read_manifest};
use crate::storage::location::StoreLocation;
use crate::storage::store;
use crate::storage::store::{CLEANUP_TIMEOUT, ErrorCause};
use crate::{Compression, Error, Etcdutl, Manifest, Verification};
use archive::database::Summary;
use quorate_adapters::etcd_client::{HashKv, Member};

#[derive(Debug, Clone)]
pub struct BackupJob {
    pub name: String,
    /// UID of the EtcdBackup.
    pub uid: String,
    pub cluster: String,
    pub namespace: Option<String>,
    /// See [`planner::survey::Stores::site`].
    pub site: Option<String>,
    pub cluster_id: ClusterId,
    pub cluster_uid: Option<String>,
    /// See [`Manifest::parent`].
    pub parent: Option<String>,
    /// See [`SourceCluster::undecided`](crate::jobs::run::SourceCluster::undecided).
    pub undecided: Vec<u64>,
    /// See [`settings::Settings::encode`].
    pub settings: Option<String>,
    pub location: StoreLocation,
    /// See [`StoreLocation::artifact_keys`].
    pub keys: Vec<String>,
    pub compression: Compression,
    /// `None`: no verification.
    pub verify: Option<Verification>,
    /// Time limit for the whole backup, see [`quorate_adapters::system::clock::scaled_to_size`].
    pub timeout: Duration,
    pub spool: PathBuf,
    pub etcdutl: Etcdutl,
    pub server: trial_restore::Server,
}

impl BackupJob {
    /// Takes the backup from a member, and compares it with the `others`. On failure the store contains no such backup.
    pub(crate) async fn take(
        &self,
        member: &Member,
        others: &[Voter],
        on_verify: &(dyn Fn() + Sync),
    ) -> Result<Manifest, Error> {
        let db_bytes = member.status().await.map_or(0, |status| status.db_size);
        let timeout = quorate_adapters::system::clock::scaled_to_size(self.timeout, db_bytes);
        let (store, end) = (&self.location.store, Instant::now() + timeout);
        let late = || Error::Timeout(timeout);

        // `self.keys` are the object keys that the artifact may get, in order of preference.
        let (mut free, claim) = (Vec::new(), Claim::of(store, &self.keys));
        for key in &self.keys {
            match timeout_at(end, read_manifest(store, key)).await.map_err(|_| late())? {
                // An earlier attempt succeeded, and its result was lost.
                Ok(manifest) if manifest.backup_uid.as_ref() == Some(&self.uid) => {
                    OptionFuture::from(claim.as_ref().map(Claim::release)).await;
                    return Ok(manifest);
                }
                // The key is in use: it has the manifest of another backup, or one that cannot be parsed.
                Ok(_) | Err(Error::Manifest { .. }) => {}
                Err(Error::Missing { .. }) => free.push(key),
                // Write-only credentials cannot see whether the key is in use. Unique keys and conditional writes then
                // protect existing objects.
                Err(error) if error.cause() == Some(ErrorCause::Undisclosed) => free.push(key),
                Err(error) => return Err(error),
            }
        }

        // A key that the user has chosen may name an object without a manifest, and not every store would refuse to
        // overwrite that object.
        if let Some(key) = &self.location.key {
            match store.get(key).await {
                Ok(None) => {}
                Err(error) if error.cause() == Some(ErrorCause::Undisclosed) => {}
                Ok(Some(_)) => free.clear(),
                Err(error) => return Err(error.into()),
            }
        }
        let Some((last, preferred)) = free.split_last() else {
            return Err(store::Error::Exists {
                uri: store.uri(&self.keys[0]),
            }
            .into());
        };

        let spool = Spool::create(&self.spool, &self.name).await?;
        let (mut manifest, files, support) = timeout_at(end, self.prepare(member, others, &spool))
            .await
            .map_err(|_| late())??;
        if let Some(claim) = &claim {
            let scratch = spool.path("claim");
            let renewed = timeout_at(end, claim.renew(&free, &scratch, timeout));
            renewed.await.map_err(|_| late())??;
        }
        manifest.artifact = match self.store(&files.artifact.0, preferred, last, end).await {
            Ok(key) => key,
            Err(error) => {
                OptionFuture::from(claim.as_ref().map(Claim::release)).await;
                return Err(if matches!(error, store::Error::Late { .. }) {
                    late()
                } else {
                    error.into()
                });
            }
        };
        let snapshot = &files.snapshot.0;
        // The spool may hold only two copies of the database, and a trial restore creates another one.
        if files.artifact.0 != *snapshot {
            spool.remove(&files.artifact.0).await;
        }

        let published = timeout_at(
            end,
            self.verify_and_publish(&mut manifest, support, snapshot, &spool, on_verify),
        )
        .await;
        let published = published.unwrap_or_else(|_| Err(late()));
        if published.is_err()
            && let Err(error) = self.clean_up(&manifest).await
        {
            tracing::warn!(%error, "could not delete the artifact of a failed backup");
        } else if let Some(claim) = &claim {
            claim.release().await;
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
            // The last of `self.keys` is unique to this backup, unless the user has chosen it. An object with that key
            // can only be left from an earlier attempt, so it may be deleted.
            Err(store::Error::Exists { .. }) if self.location.key.is_none() && self.keys.last() == Some(last) => {
                // That attempt may also have left a manifest, which these credentials cannot read.
                for key in [&format!("{last}{SUFFIX}"), last] {
                    match store.delete(key).await {
                        // Object Lock keeps the data, but the object is hidden, so its key is free again.
                        Ok(()) | Err(store::Error::Locked { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                put(last).await?;
            }
            stored => stored?,
        }
        Ok(last.clone())
    }

    /// Deletes what a failed attempt has stored, unless the key now belongs to another backup.
    async fn clean_up(&self, manifest: &Manifest) -> Result<(), Error> {
        let store = &self.location.store;
        let delete = async {
            fetch::expected_manifest(store, &manifest.artifact, Some(&manifest.fingerprint())).await?;
            fetch::delete(store, &manifest.artifact).await
        };
        let deleted = tokio::time::timeout(CLEANUP_TIMEOUT, delete).await;
        deleted.unwrap_or(Err(Error::Timeout(CLEANUP_TIMEOUT)))
    }

    /// Receives and checks the snapshot, and describes it. Also returns [`HashVotes::support`].
    async fn prepare(
        &self,
        member: &Member,
        others: &[Voter],
        spool: &Spool,
    ) -> Result<(Manifest, Received, Ordering), Error> {
        let seal = self.location.keys.first();
        let status = member.status().await?;
        let started_at = Some(Timestamp::now());
        let files = pack::receive(member, &spool.dir, self.compression, seal.cloned()).await?;
        let ((path, streamed), (_, artifact)) = (&files.snapshot, &files.artifact);
        let unusable = |error: archive::Error| Error::Stream {
            endpoint: member.endpoint().into(),
            what: format!("unusable: {error}"),
        };
        let snapshot = structure::open(path).await.map_err(unusable)?;

        let revision = snapshot.end.revision;
        let (summary, live, live_keys, mut responses) = tokio::join!(
            structure::examine(&snapshot),
            member.hash_kv(revision),
            member.count_keys(revision),
            witnesses::ask(if self.verify.is_some() { others } else { &[] }, revision),
        );
        let Summary { hash, compacted, keys } = summary.map_err(unusable)?;
        match live {
            // After a compaction in between the hashes are not comparable, and only the SHA-256 has been checked.
            Ok(live) if (live.compact_revision, live.revision) == (compacted, revision) && live.hash != hash => {
                return Err(Error::Stream {
                    endpoint: member.endpoint().into(),
                    what: format!(
                        "inconsistent with the member: hash {hash} at revision {revision}, but the member reports {}",
                        live.hash
                    ),
                });
            }
            Ok(_) => {}
            Err(error) => tracing::info!(%error, revision, "could not compare the snapshot with the member"),
        }

        // etcd's hash of an empty key space depends on the progress of its compaction, so without keys a different hash
        // is no vote against the snapshot.
        responses.retain(|(_, found)| found.hash == hash || !matches!(live_keys, Ok(0)));
        let own = HashKv {
            hash,
            revision,
            compact_revision: compacted,
        };
        let mut hash_votes = HashVotes::weigh(own, &responses);
        // `undecided` members are already known to disagree with others. The vote is a tie unless they all confirm the
        // snapshot.
        hash_votes.add_undecided(status.member_id, &self.undecided);
        let hexadecimal = |ids: &[u64]| ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>();
        if hash_votes.support == Ordering::Less {
            return Err(Error::Stream {
                endpoint: member.endpoint().into(),
                what: format!(
                    "different from the data of the members {} at revision {revision}",
                    hexadecimal(&hash_votes.disagreeing).join(", ")
                ),
            });
        }

        let settings = self
            .settings
            .as_ref()
            .map(|encoded| settings::seal(encoded, &streamed.sha256, seal));
        let settings = settings
            .transpose()
            .map_err(|error| Error::Tool(format!("encrypting the settings: {error}")))?;
        let manifest = Manifest {
            // Format 2 only adds encryption, and a reader rejects formats that it does not know.
            format: if seal.is_some() { FORMAT } else { 1 },
            backup: self.name.clone(),
            cluster: self.cluster.clone(),
            namespace: self.namespace.clone(),
            site: self.site.clone(),
            cluster_id: self.cluster_id,
            cluster_uid: self.cluster_uid.clone(),
            backup_uid: Some(self.uid.clone()),
            parent: self.parent.clone(),
            member_id: format!("{:x}", status.member_id),
            etcd_version: status.version.clone(),
            revision: snapshot.last_record,
            raft_term: status.term,
            raft_index: Some(status.applied_index),
            keys,
            live_keys: live_keys.ok(),
            hash,
            compact_revision: compacted,
            snapshot_bytes: streamed.bytes,
            snapshot_sha256: streamed.sha256.clone(),
            artifact: String::new(),
            artifact_bytes: artifact.bytes,
            artifact_sha256: artifact.sha256.clone(),
            compression: self.compression,
            encryption: seal.map(|key| Encryption {
                scheme: SCHEME.into(),
                key_id: key.id().to_owned(),
            }),
            started_at,
            taken_at: Timestamp::now(),
            confirmed_by: hexadecimal(&hash_votes.agreeing),
            disputed_by: hexadecimal(&hash_votes.disagreeing),
            verified: None,
            settings,
        };
        Ok((manifest, files, hash_votes.support))
    }

    /// Verifies the stored artifact, then writes the manifest.
    async fn verify_and_publish(
        &self,
        manifest: &mut Manifest,
        support: Ordering,
        snapshot: &Path,
        spool: &Spool,
        on_verify: &(dyn Fn() + Sync),
    ) -> Result<(), Error> {
        let (store, key) = (&self.location.store, &manifest.artifact.clone());
        if let Some(verification) = self.verify {
            on_verify();
            // This proves that the stored artifact contains the local snapshot, so the trial restore can use the file.
            fetch::read_back(&self.location, manifest, std::io::sink(), snapshot).await?;

            if verification == Verification::Restore {
                let data = spool.path("restored");
                self.etcdutl.restore_to(snapshot, &data).await?;
                spool.remove(snapshot).await;
                let revision = manifest.current_revision();
                let found = self.server.inspect(&data, revision).await?;
                compare(store, key, "hash in a member", &found.hash, &manifest.hash)?;
                compare(store, key, "revision in a member", &found.revision, &revision)?;
                if let Some(keys) = manifest.live_keys {
                    compare(store, key, "count of keys in a member", &found.keys, &keys)?;
                }
            }

            // After a tie, it is unknown whether the snapshot has the right data.
            manifest.verified = (support == Ordering::Greater).then(Timestamp::now);
        }

        let file = spool.path("manifest.json");
        let json = serde_json::to_vec_pretty(manifest).map_err(|error| Error::Tool(format!("manifest: {error}")))?;
        fs::write(&file, json).await.map_err(Error::unwritable(&file))?;
        match store.put_file(&format!("{key}{SUFFIX}"), &file, self.timeout).await {
            // The client has retried a request whose response was lost.
            Err(store::Error::Exists { .. }) if read_manifest(store, key).await? == *manifest => Ok(()),
            stored => Ok(stored?),
        }
    }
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

//! Makes a survivor the only member of a new cluster, without a second database on its volume.
//!
//! First the server commits the log. Then one transaction gives the database a new cluster id, so that it refuses a
//! previous member that comes back. Last, a directory with a new log takes the place of the old one.
//!
//! Invariants:
//! 1. The database changes only by commits, and always has a name below `data`. So no crash loses a key.
//! 2. The revisions are recorded before the database gets its new identity. From then on, the old log is not used.
//! 3. However often a recovery is retried, the cluster starts at the recorded revision.
//! 4. The survivor's revision is read before a server runs on it. Leases expire in that server, which adds revisions
//!    that would hide later writes in a store.

use super::{DataDir, Error, NewMember, RevisionFloor, SNAPSHOT, json, text};
use crate::etcd_client::{Connections, ServerError};
use crate::system::{files, process};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A recovered member serves alone within this time, however much of its log it has to apply.
const SERVES_ALONE: Duration = Duration::from_secs(300);
/// The time that the member gets to close its files.
const STOP_GRACE: Duration = Duration::from_secs(30);

/// The directory `member` while it is being replaced, and where it belongs. Earlier releases replaced all of `data`.
const MOVED: [(&str, &str); 2] = [("data.before", "data"), ("data/recovery/before", "data/member")];

/// Whether a recovery was interrupted after it moved the data in `root` away.
pub fn is_being_replaced(root: &Path) -> bool {
    MOVED
        .iter()
        .any(|(moved, place)| root.join(moved).is_dir() && !root.join(place).exists())
}

/// Loopback ports that no client knows.
#[derive(Debug, Clone, Copy)]
pub struct PrivatePorts {
    pub client: u16,
    pub peer: u16,
}

/// The result of a recovery from a survivor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovered {
    /// The revision of the survivor, after its whole log was applied.
    pub revision: i64,
    /// The revision at which the cluster continues.
    pub start_revision: i64,
}

impl DataDir {
    /// Makes this the only member of a new cluster that holds everything in its log. `hash` identifies the recovery,
    /// which is done once.
    pub async fn recover(
        &self,
        member: &NewMember,
        above_revision: i64,
        hash: &str,
        ports: PrivatePorts,
    ) -> Result<Option<Recovered>, Error> {
        let (member_dir, work, mark) = (self.data().join("member"), self.work_dir(), self.file("recovered"));
        // These have the hash in their names, so that the results of an earlier recovery are never read.
        let result = self.file(&format!("recovered-{hash}.json"));
        let revision_at_loss = self.file(&format!("revision-{hash}.json"));

        // Until the mark is written, every attempt starts over with the database, whichever directory has it.
        if files::read(&mark)?.is_none_or(|text| text != hash.as_bytes()) {
            for (moved, place) in MOVED.map(|(moved, place)| (self.file(moved), self.file(place))) {
                if moved.is_dir() && !place.exists() {
                    files::rename(&moved, &place)?;
                }
            }
            // Delete what earlier attempts have left.
            self.prepare_restore()?;
            self.remove_work_files()?;
            let at_loss = self.revision_at_loss(&revision_at_loss, &result).await?;
            self.create_new_data(member, above_revision, at_loss, ports, &result)
                .await?;
            files::rename(&member_dir, &work.join("before"))?;
            files::rename(&work.join("after/member"), &member_dir)?;
            files::write(&mark, hash.as_bytes())?;
        }

        self.remove_work_files()?;
        files::remove(&revision_at_loss)?;
        Ok(files::read_json(&result)?)
    }

    fn work_dir(&self) -> PathBuf {
        self.data().join("recovery")
    }

    fn remove_work_files(&self) -> Result<(), Error> {
        // Earlier releases used the last two.
        for path in [self.work_dir(), self.file("data.before"), self.file("data.after.mark")] {
            files::remove(&path)?;
        }
        Ok(())
    }

    /// The revision that the survivor's log leads to, as the first attempt has recorded it in `file`. `None` if the
    /// log cannot be evaluated without a server, or if `result` has the revisions already.
    async fn revision_at_loss(&self, file: &Path, result: &Path) -> Result<Option<i64>, Error> {
        if file.exists() || result.exists() {
            return Ok(files::read_json(file)?.flatten());
        }
        let mut arguments = vec!["revision".to_owned(), text(&self.database())];
        // Upstream etcd drops the entries that are not known to be committed.
        if self.programs.etcdutl == self.programs.inspector {
            arguments.push("--uncommitted".to_owned());
        }
        let revision: Option<i64> = json(&self.programs.inspector, &arguments).await?;
        files::write_json(file, &revision)?;
        Ok(revision)
    }

    fn database(&self) -> PathBuf {
        self.data().join("member/snap/db")
    }

    /// Creates the new data directory around the survivor's database, and records the revisions in `result`.
    async fn create_new_data(
        &self,
        member: &NewMember,
        above_revision: i64,
        revision_at_loss: Option<i64>,
        ports: PrivatePorts,
        result: &Path,
    ) -> Result<(), Error> {
        let database = self.database();
        let recorded: Option<Recovered> = files::read_json(result)?;
        let mut reported_revision = 0;
        // Once an attempt has recorded the revisions, the database may have its new identity, and the old log must not
        // be applied to it.
        if recorded.is_none() {
            reported_revision = self.commit_log(member, ports).await?;
            // On a slow disk, the member may have stopped before its last database commit.
            self.replay_log(&database, Some(&database)).await?;
        }

        let revision = self.verify(&database).await?;
        let floor = RevisionFloor {
            above: Some(above_revision),
            bump: None,
        };
        let recovered = recorded.unwrap_or(Recovered {
            // The database shows too low a revision if a compaction has removed its last record. A key space without
            // any record is at revision 1.
            revision: revision
                .max(reported_revision)
                .min(revision_at_loss.unwrap_or(i64::MAX))
                .max(1),
            start_revision: revision.saturating_add(floor.bump_from(revision, None)),
        });
        files::write_json(result, &recovered)?;

        // etcdutl deletes its input if it fails, so it gets a hard link to the database. A file system without hard
        // links needs a copy.
        let work = self.work_dir();
        files::make_directory(&work)?;
        let link = work.join(SNAPSHOT);
        if let Err(error) = std::fs::hard_link(&database, &link) {
            tracing::warn!(%error, "cannot link the database, so it is copied");
            tokio::fs::copy(&database, &link)
                .await
                .map_err(files::failed("copy", &database))?;
        }
        // An earlier attempt may have raised the revision already.
        let bump = recovered.start_revision - revision;
        // Unlike a snapshot, a member's database has no hash at its end.
        let skip_hash_check = true;
        self.create_data(&link, &work.join("after"), member, bump, skip_hash_check)
            .await?;
        // Only now, because a server would reject the entries of the old log after a change of the users.
        if let Some(users) = &member.users {
            users.apply(&work.join("after"), false)?;
        }
        Ok(files::remove(&link)?)
    }

    /// Runs the member alone until it has committed its log, then stops it.
    /// Returns the revision that the member then reports, or 0 if it requires a login for that. A compaction may have
    /// removed the last record, so the database alone can show a lower one.
    async fn commit_log(&self, member: &NewMember, ports: PrivatePorts) -> Result<i64, Error> {
        let client = format!("http://127.0.0.1:{}", ports.client);
        let arguments = [
            format!("--name={}", member.name),
            format!("--data-dir={}", self.data().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", ports.peer),
            format!("--initial-advertise-peer-urls={}", member.peer_url),
            format!("--initial-cluster={}={}", member.name, member.peer_url),
            "--initial-cluster-state=existing".to_owned(),
            "--force-new-cluster=true".to_owned(),
            // With the default quota, a larger database would get the alarm NOSPACE, and pass it on to the new cluster.
            "--quota-backend-bytes=-1".to_owned(),
            // A snapshot frees the room of the old log. It also keeps a server from applying that log a second time,
            // once the database has the index of the new one.
            "--snapshot-count=1".to_owned(),
            "--max-wals=1".to_owned(),
        ];

        // The same files as a running member's: an operator that takes over finds the process by them.
        let (log, pid) = (self.file("log"), self.file("pid"));
        let (process, _) = process::start(&self.programs.server, &arguments, &[], &log, &pid, Arc::default())?;
        let db_bytes = std::fs::metadata(self.database()).map_or(0, |file| file.len());
        let served = serves(
            &process,
            &client,
            crate::system::clock::scaled_to_size(SERVES_ALONE, db_bytes),
        )
        .await;
        let status = async { Connections::new().member(&client).await?.status().await };
        let revision = if served.is_ok() {
            status.await.map_or(0, |status| status.revision)
        } else {
            0
        };

        process.stop(STOP_GRACE).await;
        served.map(|()| revision).map_err(|why| Error::ServesNotAlone {
            name: member.name.clone(),
            why: format!("{why}; last log lines: {}", process::last_lines(&log, 3).join(" | ")),
        })
    }
}

#[derive(Debug, thiserror::Error)]
enum NotServing {
    #[error("it exited")]
    Exited,
    #[error(transparent)]
    NoResponse(crate::etcd_client::Error),
}

/// Waits until the member confirms a read, which it does once it has applied its log.
async fn serves(process: &process::Process, client: &str, timeout: Duration) -> Result<(), NotServing> {
    let connections = Connections::new();
    let end = tokio::time::Instant::now() + timeout;
    loop {
        let response = match connections.member(client).await {
            Ok(member) => member.linearizable().await,
            Err(error) => Err(error),
        };
        match response {
            Ok(()) => return Ok(()),
            // With etcd's auth enabled, the permission check comes after the confirmed read.
            Err(error) if error.is(ServerError::NoUser) || error.is(ServerError::PermissionDenied) => {
                return Ok(());
            }
            Err(_) if !process.alive() => return Err(NotServing::Exited),
            Err(error) if tokio::time::Instant::now() > end => return Err(NotServing::NoResponse(error)),
            Err(_) => {
                connections.forget(client);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

//! Work on the data directory of a stopped member: inspect, copy, recover, restore. The local runtime calls it directly, and
//! on Kubernetes it runs in a pod that mounts the member's volume.
//!
//! ```text
//! ROOT/data            the member's data directory
//!      data.after      the new data directory while it is being made; data.after.mark names its recovery once it is complete
//!      data.before     the previous data directory while it is being replaced
//!      recovered       the recovery that made `data`
//!      restored.json   what `data` was restored from
//! ```
//! Invariants:
//! 1. Every operation can be interrupted and repeated: a directory is complete before it is renamed into place.
//! 2. Only a recovery changes existing data, and only after it was copied.
//! 3. Revisions never go back. A recovered or restored key space starts above every revision that was ever seen, with its
//!    history marked as compacted, so that watchers get a compaction error instead of stale events.

use super::REVISION_MARGIN;
use super::etcd::error_contains;
use super::volume::{LogRecord, SalvageRecord};
use crate::backup::recovery::restore::Fetched;
use crate::etcd_client::Connections;
use crate::planner::backup::{Fingerprint, Provenance};
use crate::planner::cause::abridge;
use crate::planner::resolver::Defect;
use crate::planner::{ClusterId, MemberId};
use crate::system::files;
use crate::system::process::{self, Program, Programs};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A recovered member serves alone within this time, however much of its log it has to apply.
const SERVES_ALONE: Duration = Duration::from_secs(300);
const PROVENANCE: &str = "restored.json";
/// Time to close its files.
const STOP_GRACE: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error("etcdutl {command} failed: {output}")]
    Tool { command: String, output: String },
    #[error("the damaged data has changed since the plan was made: it now yields {0}")]
    Changed(Fingerprint),
    #[error("{name} does not start as a single member: {why}")]
    ServesNotAlone { name: String, why: String },
}

/// The directory that holds a member's `data`, and the programs that work on it.
#[derive(Debug, Clone)]
pub struct DataDir {
    pub root: PathBuf,
    pub programs: Programs,
}

/// The identity of the single member that a recovery or restore creates.
#[derive(Debug, Clone)]
pub struct NewMember {
    pub name: String,
    pub peer_url: String,
    /// `--initial-cluster-token`.
    pub token: String,
}

impl NewMember {
    pub fn new(name: &str, peer_url: &str, token: &str) -> NewMember {
        NewMember {
            name: name.to_owned(),
            peer_url: peer_url.to_owned(),
            token: token.to_owned(),
        }
    }
}

/// How far a restore raises revisions.
#[derive(Debug, Clone, Copy, Default)]
pub struct RevisionFloor {
    /// The highest revision that was seen of the cluster.
    pub above: Option<i64>,
    /// The increment that the owner asked for; replaces the computed one.
    pub bump: Option<u64>,
}

/// Loopback ports that no client knows.
#[derive(Debug, Clone, Copy)]
pub struct PrivatePorts {
    pub client: u16,
    pub peer: u16,
}

/// Whose data a directory holds, as `etcdutl inspect --identity` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Identity {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
}

/// The result of `etcdutl replay`.
#[derive(Deserialize)]
struct Replayed {
    uncertain: Vec<String>,
}

#[derive(Deserialize)]
struct SnapshotStatus {
    revision: i64,
}

impl DataDir {
    fn file(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn data(&self) -> PathBuf {
        self.file("data")
    }

    /// The end of the write-ahead log.
    pub async fn inspect(&self) -> Result<LogRecord, Error> {
        json(&self.programs.inspector, &["inspect".into(), text(&self.data())]).await
    }

    pub async fn identity(&self) -> Result<Identity, Error> {
        let arguments = ["inspect".into(), "--identity".into(), text(&self.data())];
        json(&self.programs.inspector, &arguments).await
    }

    /// Writes what can be read from the damaged data into the snapshot file `into`. The data is not changed.
    pub async fn salvage(&self, into: &Path, expected: Option<&Fingerprint>) -> Result<SalvageRecord, Error> {
        files::remove(into)?;
        let arguments = [
            "salvage".into(),
            format!("--data-dir={}", self.data().display()),
            "--allow-partial".into(),
            text(into),
        ];
        let mut record: SalvageRecord = json(&self.programs.inspector, &arguments).await?;
        if expected.is_some_and(|expected| *expected != record.fingerprint()) {
            return Err(Error::Changed(record.fingerprint()));
        }
        // It must fit into a termination message and an annotation.
        record.uncertain = vec![abridge(&record.uncertain.join(" "), 1000)];
        Ok(record)
    }

    /// As [`DataDir::salvage`], but keeps no snapshot. A failure of the tool is a result.
    pub async fn inspect_damage(&self, scratch: &Path) -> Result<SalvageRecord, Error> {
        let record = match self.salvage(scratch, None).await {
            Err(Error::Tool { output, .. }) => SalvageRecord::nothing(&output),
            other => other?,
        };
        files::remove(scratch)?;
        Ok(record)
    }

    /// Copies the data into `copies`, under the time in milliseconds behind `prefix`.
    pub async fn copy(&self, copies: PathBuf, prefix: &str) -> Result<(), Error> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let to = copies.join(format!("{prefix}{}", since.as_millis()));
        let partial = copies.join(format!(".{prefix}partial"));
        let data = self.data();
        let copy = move || {
            files::remove(&partial)?;
            files::copy_tree(&data, &partial)?;
            files::rename(&partial, &to)
        };
        match tokio::task::spawn_blocking(copy).await {
            Ok(copied) => Ok(copied?),
            Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
        }
    }

    /// Makes this the only member of a new cluster that holds everything in its log. `hash` identifies the recovery, which is
    /// done once.
    ///
    /// First the server itself commits the log, on ports that no client knows. Then the database becomes a cluster with a new
    /// id, which refuses a previous member that comes back.
    pub async fn recover(
        &self,
        member: &NewMember,
        above_revision: i64,
        hash: &str,
        ports: PrivatePorts,
    ) -> Result<Option<Recovered>, Error> {
        let (data, before, after) = (self.data(), self.file("data.before"), self.file("data.after"));
        let (complete, done) = (self.file("data.after.mark"), self.file("recovered"));
        let is_marked =
            |file: &Path| -> Result<bool, Error> { Ok(files::read(file)?.is_some_and(|text| text == hash.as_bytes())) };
        // It has the hash in its name, so that the result of an earlier recovery is never read.
        let result = self.file(&format!("recovered-{hash}.json"));
        if is_marked(&done)? {
            return Ok(files::read_json(&result)?);
        }
        if !is_marked(&complete)? || (!after.exists() && !data.exists()) {
            if !data.exists() && before.exists() {
                files::rename(&before, &data)?;
            }
            files::remove(&complete)?;
            files::remove(&after)?;
            let applied = self.commit_log(member, ports).await?;
            let database = data.join("member").join("snap").join("db");
            // On a slow disk, the member may have stopped before its last database commit.
            self.replay_log(&database, Some(&database)).await?;
            let floor = RevisionFloor {
                above: Some(above_revision),
                bump: None,
            };
            let revision = self
                .create_data(&database, Trust::SkipHashCheck, &after, member, floor)
                .await?;
            let recovered = Recovered {
                revision: revision.max(applied).max(1),
                start_revision: revision.saturating_add(floor.bump_from(revision)),
            };
            files::write_json(&result, &recovered)?;
            files::write(&complete, hash.as_bytes())?;
        }
        if after.exists() {
            if data.exists() {
                files::remove(&before)?;
                files::rename(&data, &before)?;
            }
            files::rename(&after, &data)?;
        }
        files::write(&done, hash.as_bytes())?;
        files::remove(&complete)?;
        // The previous data is among the copies.
        files::remove(&before)?;
        Ok(files::read_json(&result)?)
    }

    /// Creates `data` from a snapshot file, and removes the file. Returns `None` for an empty start.
    pub async fn restore(
        &self,
        member: &NewMember,
        snapshot: &Path,
        mut fetched: Fetched,
        floor: RevisionFloor,
        skip_hash_check: bool,
    ) -> Result<Option<Provenance>, Error> {
        let after = self.file("data.after");
        files::remove(&after)?;
        let floor = RevisionFloor {
            above: floor.above.max(fetched.highest_revision),
            bump: if fetched.is_empty { Some(0) } else { floor.bump },
        };
        let trust = match fetched.verified_revision {
            // Upstream's tool cannot take over a file.
            Some(revision) if self.programs.etcdutl == self.programs.inspector => Trust::Verified { revision },
            _ if skip_hash_check => Trust::SkipHashCheck,
            _ => Trust::Unverified,
        };
        if skip_hash_check && fetched.verified_revision.is_none() {
            let uncertain = self.replay_log(snapshot, fetched.original.as_deref()).await?;
            fetched.add_remarks(&uncertain);
        }
        let revision = self.create_data(snapshot, trust, &after, member, floor).await?;
        let provenance = (!fetched.is_empty).then(|| Provenance {
            revision: fetched.provenance.revision.max(revision),
            start_revision: revision.saturating_add(floor.bump_from(revision)),
            ..fetched.provenance
        });
        files::write_json(&self.file(PROVENANCE), &provenance)?;
        files::rename(&after, &self.data())?;
        files::remove(snapshot)?;
        Ok(provenance)
    }

    /// Adds the entries of the log beside `original` to a database file. Returns what may still be missing.
    async fn replay_log(&self, database: &Path, original: Option<&Path>) -> Result<Vec<String>, Error> {
        let mut arguments = vec!["replay".to_owned(), text(database)];
        arguments.extend(original.map(|original| format!("--original={}", original.display())));
        Ok(json::<Replayed>(&self.programs.inspector, &arguments).await?.uncertain)
    }

    /// Writes what can be read from the damaged data of `member` into a snapshot file. Other data than was planned is a defect.
    pub async fn fetch_salvaged(
        &self,
        member: &str,
        expected: &Fingerprint,
        into: &Path,
    ) -> Result<Result<Fetched, Defect>, Error> {
        let record = match self.salvage(into, Some(expected)).await {
            Err(error @ Error::Changed(_)) => {
                return Ok(Err(Defect {
                    key: String::new(),
                    cause: error.to_string(),
                }));
            }
            salvaged => salvaged?,
        };
        let mut fetched = Fetched::described(format!("revision {} in the damaged data of {member}", record.revision));
        fetched.provenance.cluster_id = expected.cluster_id.map(|id| id.to_string());
        fetched.provenance.revision = record.revision;
        Ok(Ok(fetched))
    }

    /// The result of the restore that made `data`.
    pub fn provenance(&self) -> Result<Option<Provenance>, Error> {
        Ok(files::read_json(&self.file(PROVENANCE))?.flatten())
    }

    /// Runs the member alone until it has committed its log, then stops it.
    /// Returns the revision that the member then reports, or 0 if it requires a login for that. A compaction may have removed the last
    /// record, so the database alone can show a lower one.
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
        ];
        // The same files as a running member's: an operator that takes over finds the process by them.
        let (log, pid) = (self.file("log"), self.file("pid"));
        let (process, _) = process::start(&self.programs.server, &arguments, &log, &pid, Arc::default())?;
        let db_bytes = std::fs::metadata(self.data().join("member/snap/db")).map_or(0, |file| file.len());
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

    /// Creates a data directory of a cluster with one member from a database. Returns the database's revision.
    async fn create_data(
        &self,
        database: &Path,
        trust: Trust,
        into: &Path,
        member: &NewMember,
        floor: RevisionFloor,
    ) -> Result<i64, Error> {
        let status = ["snapshot".to_owned(), "status".to_owned(), text(database)];
        let revision = match trust {
            Trust::Verified { revision } => revision,
            _ => json::<SnapshotStatus>(&self.programs.etcdutl, &status).await?.revision,
        };
        let bump = floor.bump_from(revision);
        let mut arguments = vec![
            "snapshot".to_owned(),
            "restore".to_owned(),
            text(database),
            format!("--data-dir={}", into.display()),
            format!("--name={}", member.name),
            format!("--initial-cluster={}={}", member.name, member.peer_url),
            format!("--initial-advertise-peer-urls={}", member.peer_url),
            format!("--initial-cluster-token={}", member.token),
        ];
        if bump > 0 {
            arguments.push(format!("--bump-revision={bump}"));
            arguments.push("--mark-compacted=true".to_owned());
        }
        match trust {
            Trust::Unverified => {}
            Trust::SkipHashCheck => arguments.push("--skip-hash-check=true".to_owned()),
            Trust::Verified { .. } => arguments.push("--move-verified".to_owned()),
        }
        run(&self.programs.etcdutl, &arguments).await?;
        Ok(revision)
    }
}

/// What is known about a file that becomes a member's data.
#[derive(Clone, Copy)]
enum Trust {
    Unverified,
    /// It need not end with a hash.
    SkipHashCheck,
    /// It has passed all checks, so it is moved instead of being read and copied.
    Verified {
        revision: i64,
    },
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

impl RevisionFloor {
    /// What to add to a key space at `revision`.
    pub fn bump_from(self, revision: i64) -> i64 {
        match self.bump {
            Some(bump) => i64::try_from(bump).unwrap_or(i64::MAX),
            None => self.above.unwrap_or(0).saturating_sub(revision).max(0) + REVISION_MARGIN,
        }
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
            Err(error)
                if error_contains(&error, "user name is empty") || error_contains(&error, "permission denied") =>
            {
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

fn text(path: &Path) -> String {
    path.display().to_string()
}

async fn json<T: for<'a> Deserialize<'a>>(tool: &Program, arguments: &[String]) -> Result<T, Error> {
    let mut all = arguments.to_vec();
    all.push("--write-out=json".to_owned());
    let output = run(tool, &all).await?;
    serde_json::from_slice(&output).map_err(|error| Error::Tool {
        command: arguments[0].clone(),
        output: format!("no JSON ({error}): {}", String::from_utf8_lossy(&output)),
    })
}

async fn run(tool: &Program, arguments: &[String]) -> Result<Vec<u8>, Error> {
    let output = tokio::process::Command::new(&tool.path)
        .args(&tool.first)
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .map_err(files::failed("run", &tool.path))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = errors.lines().collect();
    Err(Error::Tool {
        command: arguments.iter().take(2).cloned().collect::<Vec<_>>().join(" "),
        output: lines[lines.len().saturating_sub(3)..].join(" | "),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_revisions_exceed_every_revision_seen() {
        let floor = |above, bump| RevisionFloor { above, bump };
        assert_eq!(floor(None, None).bump_from(7), REVISION_MARGIN);
        assert_eq!(floor(Some(100), None).bump_from(40), 60 + REVISION_MARGIN);
        assert_eq!(floor(Some(100), None).bump_from(200), REVISION_MARGIN);
        assert_eq!(floor(Some(100), Some(5)).bump_from(40), 5);
    }
}

//! Work on the data directory of a stopped member: inspect, recover, restore. The local runtime calls it directly, and
//! on Kubernetes it runs in a pod that mounts the member's volume.
//!
//! ```text
//! ROOT/data            the member's data directory
//!      data.after      the data directory of a restore while it is being made
//!      snapshot.db     the file that becomes the database in data.after
//!      data/recovery   the files of a recovery: `after`, `before` and `snapshot.db`. `data` may be a mount point or a
//!                      link, so a recovery replaces only `data/member`
//!      revision-HASH.json   the survivor's revision at the loss of the quorum
//!      recovered-HASH.json  the revisions of a recovery, once the database has the whole log
//!      recovered       the recovery that made `data`
//!      restored.json   what `data` was restored from
//! ```
//! Invariants:
//! 1. Every operation can be interrupted and repeated: a directory is complete before it is renamed into place.
//! 2. Only a recovery changes existing data. No operation keeps two databases on a volume.
//! 3. Revisions never go back. A recovered or restored key space starts above every revision that was ever seen, with
//!    its history marked as compacted, so that watchers get a compaction error instead of stale events.
//! 4. If the cluster demands authentication, restored or recovered data has it enabled, and has the users of the
//!    spec, before a member can start from it.

mod recovery;
mod users;

use super::volume::SalvageRecord;
use super::{REVISION_MARGIN, exit_log};
use crate::backup::continuous::replay;
use crate::backup::recovery::restore::Fetched;
use crate::planner::backup::{Fingerprint, Provenance};
use crate::planner::cause::abridge;
use crate::planner::resolver::{Defect, REBUILD_MARGIN, age_margin};
use crate::planner::state::LogEnd;
use crate::planner::{ClusterId, MemberId};
use crate::system::environment::{Environment, SystemEnvironment};
use crate::system::files;
use crate::system::process::{Program, Programs};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

pub use recovery::{PrivatePorts, Recovered, is_being_replaced};
pub use users::Users;

const PROVENANCE: &str = "restored.json";
const NEW_DATA: &str = "data.after";
const SNAPSHOT: &str = "snapshot.db";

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
    #[error("cannot hash a password: {0}")]
    Hash(#[from] bcrypt::BcryptError),
    #[error("cannot give the data the users of the spec: {0}")]
    Authentication(archive::Error),
}

impl Error {
    /// Whether [`DataDir::inspect`] has failed because the data is invalid.
    pub fn is_damage(&self) -> bool {
        matches!(self, Error::Tool { output, .. } if exit_log::inspection_found_damage(output))
    }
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
    /// `None` leaves the users of the data as they are.
    pub users: Option<Users>,
}

impl NewMember {
    pub fn new(name: &str, peer_url: &str, token: &str, users: Option<Users>) -> NewMember {
        NewMember {
            name: name.to_owned(),
            peer_url: peer_url.to_owned(),
            token: token.to_owned(),
            users,
        }
    }
}

/// How far a restore raises revisions.
#[derive(Debug, Clone, Copy, Default)]
pub struct RevisionFloor {
    /// The highest revision that the operator has seen of the cluster. A new cluster has none.
    pub above: Option<i64>,
    /// The increment that the owner asked for; replaces the computed one.
    pub bump: Option<u64>,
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
    pub async fn inspect(&self) -> Result<LogEnd, Error> {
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

    /// Frees the room that an interrupted restore has taken. Returns the path for the snapshot file.
    pub fn prepare_restore(&self) -> Result<PathBuf, Error> {
        let snapshot = self.file(SNAPSHOT);
        files::remove(&self.file(NEW_DATA))?;
        files::remove(&snapshot)?;
        files::remove(&replay::base_path(&snapshot))?;
        Ok(snapshot)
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
        let after = self.file(NEW_DATA);
        files::remove(&after)?;

        // A file without a hash may be a copied database, which can lack the last entries of its member's log.
        if skip_hash_check && fetched.verified_revision.is_none() {
            let uncertain = self.replay_log(snapshot, fetched.original.as_deref()).await?;
            fetched.add_remarks(&uncertain);
        }
        let revision = match fetched.verified_revision {
            Some(revision) => revision,
            None => self.verify(snapshot).await?,
        };
        // An empty start continues no earlier history, so its revision is not raised.
        let bump = if fetched.is_empty {
            0
        } else {
            floor.bump_from(revision, fetched.highest_revision)
        };
        let age = fetched.taken.map(|taken| SystemEnvironment.timestamp().since(taken));
        let total = bump.saturating_add(floor.for_age(age.unwrap_or_default()));
        self.create_data(snapshot, &after, member, total, skip_hash_check)
            .await?;
        if let Some(users) = &member.users {
            users.apply(&after, fetched.is_empty)?;
        }

        let provenance = (!fetched.is_empty).then(|| Provenance {
            // A compaction may have removed the last record, so the database alone can show too low a revision.
            revision: fetched.provenance.revision.max(revision),
            start_revision: revision.saturating_add(bump),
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

    /// Writes what can be read from the damaged data of `member` into a snapshot file. Other data than was planned is a
    /// defect.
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

    /// Checks every page of a database, and the hash at its end if it has one. Returns the revision of its last record.
    async fn verify(&self, database: &Path) -> Result<i64, Error> {
        let arguments = ["snapshot".to_owned(), "status".to_owned(), text(database)];
        Ok(json::<SnapshotStatus>(&self.programs.etcdutl, &arguments)
            .await?
            .revision)
    }

    /// Turns a verified database into a new data directory, for a cluster with one member.
    async fn create_data(
        &self,
        database: &Path,
        into: &Path,
        member: &NewMember,
        bump: i64,
        skip_hash_check: bool,
    ) -> Result<(), Error> {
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

        // Revisions must never go back, and watchers must get a compaction error instead of stale events.
        if bump > 0 {
            arguments.push(format!("--bump-revision={bump}"));
            arguments.push("--mark-compacted=true".to_owned());
        }
        if skip_hash_check {
            arguments.push("--skip-hash-check=true".to_owned());
        }

        // The inspector is always Quorate's own etcdutl, which can move the database into place. Upstream's etcdutl
        // lacks this flag, and copies the database.
        let is_own_tool = self.programs.etcdutl == self.programs.inspector;
        if is_own_tool {
            arguments.push("--move-verified".to_owned());
        }

        run(&self.programs.etcdutl, &arguments).await.map(drop)
    }
}

impl RevisionFloor {
    /// What to add to a key space at `revision`. `stored` is the highest revision in the stores.
    pub fn bump_from(self, revision: i64, stored: Option<i64>) -> i64 {
        if let Some(bump) = self.bump {
            return i64::try_from(bump).unwrap_or(i64::MAX);
        }
        let margin = if self.above.is_some() {
            REVISION_MARGIN
        } else {
            REBUILD_MARGIN
        };
        let highest = self.above.max(stored).unwrap_or(0);
        highest.saturating_sub(revision).max(0).saturating_add(margin)
    }

    /// What to add beyond that for the age of the snapshot. A cluster with a record knows its highest revision.
    pub fn for_age(self, age: Duration) -> i64 {
        match (self.above, self.bump) {
            (None, None) => age_margin(age),
            _ => 0,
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
        assert_eq!(floor(None, None).bump_from(7, None), REBUILD_MARGIN);
        assert_eq!(floor(None, None).bump_from(7, Some(9)), 2 + REBUILD_MARGIN);
        assert_eq!(floor(Some(100), None).bump_from(40, Some(50)), 60 + REVISION_MARGIN);
        assert_eq!(floor(Some(100), None).bump_from(200, None), REVISION_MARGIN);
        assert_eq!(floor(None, Some(5)).bump_from(40, Some(100)), 5);
    }
}

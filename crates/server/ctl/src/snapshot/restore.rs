//! Restores a snapshot into the data directory of a member of a new cluster (etcdutl/snapshot/v3_snapshot.go, Restore).
//!
//! Invariants:
//! - Snapshots that fail validation are not restored. The result is renamed to `member/` once everything is durable, so
//!   a member never starts from partial data.
//! - Keys, leases, alarms, users and roles are preserved. The members are those of the new cluster and have new ids.
//! - The data of a cluster with several members depends only on the file and the flags. A database is refused for such
//!   a cluster if the log beside it has further committed entries. A single member gets those entries.
//! - A bumped revision leaves a gap that clients see as a compaction, so watchers cannot confuse the new history with
//!   the old one.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bolt::{Db, Options, WriteTx};
use disk::{Disk, RealDisk};
use state_machine::membership::Member;
use state_machine::mvcc::Revision;
use state_machine::schema::{self, Bucket};

use super::file::{FileError, copy_verified, layout};
use super::identity::{FlagError, Identity};
use super::new_cluster::{replace_members, write_log};
use crate::salvage::{self, CatchUp, Lag};

/// The directory in which a restore is prepared; it is then renamed to `member`. Leftovers of an interrupted restore
/// are removed.
const TEMPORARY_DIR: &str = "member.restoring";

#[derive(Debug, Clone)]
pub struct RestoreConfig {
    pub snapshot: PathBuf,
    /// The output directory, which must be missing or empty.
    pub data_dir: PathBuf,
    /// A log directory outside of the data directory, which must not exist.
    pub wal_dir: Option<PathBuf>,
    /// `name=url,…` for all members.
    pub initial_cluster: String,
    /// Makes the ids of this cluster differ from those of other clusters with the same URLs.
    pub initial_cluster_token: String,
    /// The peer URLs of this member, separated by commas; the same as in `initial_cluster`.
    pub initial_advertise_peer_urls: String,
    pub name: String,
    /// Whether to accept a snapshot without a checksum or with a wrong one.
    pub skip_hash_check: bool,
    /// The amount to add to the revision. If it is not 0, the new revision is also marked as compacted.
    pub bump_revision: u64,
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSummary {
    pub snapshot: PathBuf,
    pub data_dir: PathBuf,
    pub member_id: u64,
    pub cluster_id: u64,
    /// All members of the new cluster.
    pub members: Vec<Member>,
    /// The latest revision.
    pub revision: i64,
    /// What the log has added to a database file. Empty for a snapshot.
    pub catch_up: CatchUp,
}

/// Why a snapshot was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Flags(#[from] FlagError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("data-dir {:?} not empty or could not be read: choose another one", path)]
    DataDirNotEmpty { path: PathBuf },
    #[error("wal-dir {:?} exists: choose another one", path)]
    WalDirExists { path: PathBuf },
    /// The database in the snapshot is corrupt.
    #[error("snapshot {}: {problem}; use another copy of it", path.display())]
    Corrupt { path: PathBuf, problem: String },
    /// The new revision would exceed the largest possible one.
    #[error("--bump-revision={bump}: too large for revision {revision}")]
    BumpTooLarge {
        /// The latest revision in the snapshot.
        revision: i64,
        bump: u64,
    },
    #[error(
        "{} lacks {entries} committed entries of the log beside it, and all members must start with the same data: run \
         `{command}` once, and restore every member from that snapshot, also those that are restored already; to give \
         up those entries instead, restore every member from a copy of the file",
        path.display()
    )]
    BehindLog {
        path: PathBuf,
        entries: usize,
        command: String,
    },
    #[error(transparent)]
    Database(#[from] bolt::Error),
    #[error("replay the log: {0}")]
    Replay(#[from] salvage::Error),
    #[error(transparent)]
    Wal(#[from] wal::Error),
    #[error("{doing} {}: {source}", path.display())]
    Io {
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

pub(super) fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    move |source| RestoreError::Io {
        doing,
        path: path.to_owned(),
        source,
    }
}

/// Creates a data directory from a snapshot.
///
/// # Errors
/// See [`RestoreError`]. After an error, there is no data that a member could start from.
pub fn restore(config: &RestoreConfig) -> Result<RestoreSummary, RestoreError> {
    restore_by(config, copy)
}

/// Like [`restore`], for a snapshot that the caller has verified. The file is not copied: it becomes the member's
/// database, so it must be on the same file system. It may be gone after an error.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore_verified(config: &RestoreConfig) -> Result<RestoreSummary, RestoreError> {
    restore_by(config, move_file)
}

/// Prepares a copy of a member's database for a restore by any tool: see [`salvage::catch_up`]. A snapshot stays as it
/// is.
///
/// # Errors
/// See [`RestoreError`].
pub fn replay_log(copy: &Path, original: Option<&Path>) -> Result<CatchUp, RestoreError> {
    if layout(copy)?.has_hash {
        return Ok(CatchUp::default());
    }
    Ok(salvage::catch_up(copy, original)?)
}

/// Makes the database in the snapshot a durable file with this path.
type Transfer = fn(&RestoreConfig, &Path) -> Result<(), RestoreError>;

/// Validates the configuration and creates the data directory. `transfer` copies or moves the snapshot's database into
/// it.
fn restore_by(config: &RestoreConfig, transfer: Transfer) -> Result<RestoreSummary, RestoreError> {
    let identity = Identity::from_flags(
        &config.name,
        &config.initial_cluster,
        &config.initial_cluster_token,
        &config.initial_advertise_peer_urls,
    )?;

    let member_dir = config.data_dir.join("member");
    // Specifying the default log directory explicitly is allowed.
    let wal_dir = config.wal_dir.clone().filter(|dir| *dir != member_dir.join("wal"));
    check_directories(&config.data_dir, wal_dir.as_deref())?;

    let layout = layout(&config.snapshot)?;
    if !layout.has_hash && !config.skip_hash_check {
        return Err(FileError::NoHash {
            path: config.snapshot.clone(),
        }
        .into());
    }

    // The directory becomes `member/` only once it is durable, so that a member never starts from partial data.
    let temporary_dir = config.data_dir.join(TEMPORARY_DIR);
    let result = build(config, transfer, &identity, &temporary_dir, wal_dir.as_deref());
    match result {
        Ok((revision, catch_up)) => {
            RealDisk
                .rename(&temporary_dir, &member_dir)
                .map_err(io_error("rename", &temporary_dir))?;
            RealDisk
                .sync_dir(&config.data_dir)
                .map_err(io_error("sync", &config.data_dir))?;
            Ok(RestoreSummary {
                snapshot: config.snapshot.clone(),
                data_dir: config.data_dir.clone(),
                member_id: identity.member_id,
                cluster_id: identity.cluster_id,
                members: identity.members.members().cloned().collect(),
                revision,
                catch_up,
            })
        }
        Err(error) => {
            // Report the original error, even if some files cannot be removed.
            let _ignored = RealDisk.remove_dir_all(&temporary_dir);
            // `check_directories` refuses a log directory that exists, so this removes no earlier log.
            if let Some(dir) = wal_dir {
                let _ignored = RealDisk.remove_dir_all(&dir);
            }
            Err(error)
        }
    }
}

fn check_directories(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), RestoreError> {
    if RealDisk.exists(data_dir).map_err(io_error("look for", data_dir))? {
        let names = RealDisk.list(data_dir);
        let free = names.is_ok_and(|names| names.iter().all(|name| name == TEMPORARY_DIR));
        if !free {
            return Err(RestoreError::DataDirNotEmpty {
                path: data_dir.to_owned(),
            });
        }
    }
    match wal_dir {
        Some(dir) if RealDisk.exists(dir).map_err(io_error("look for", dir))? => {
            Err(RestoreError::WalDirExists { path: dir.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Creates the database, the `.snap` file and the log. Returns the latest revision.
fn build(
    config: &RestoreConfig,
    transfer: Transfer,
    identity: &Identity,
    temporary_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<(i64, CatchUp), RestoreError> {
    // A restore that was interrupted before its final rename has left this directory behind.
    RealDisk
        .remove_dir_all(temporary_dir)
        .map_err(io_error("remove", temporary_dir))?;
    let snap_dir = temporary_dir.join("snap");
    RealDisk
        .create_dir_all(&snap_dir)
        .map_err(io_error("create", &snap_dir))?;

    let db_path = snap_dir.join("db");
    let is_snapshot = layout(&config.snapshot)?.has_hash;
    transfer(config, &db_path)?;
    // Only a single member replays the log. Other members may be restored from a copy without the log, and would then
    // form a healthy cluster with different data.
    let catch_up = if is_snapshot {
        CatchUp::default()
    } else if identity.members.members().count() == 1 {
        salvage::catch_up(&db_path, Some(&config.snapshot))?
    } else {
        check_complete(&db_path, &config.snapshot)?
    };

    let revision = update_database(config, identity, &db_path)?;
    let wal_dir = wal_dir.map_or_else(|| temporary_dir.join("wal"), Path::to_owned);
    write_log(&RealDisk, identity, &snap_dir, &wal_dir)?;

    RealDisk.sync_dir(&snap_dir).map_err(io_error("sync", &snap_dir))?;
    RealDisk
        .sync_dir(temporary_dir)
        .map_err(io_error("sync", temporary_dir))?;
    Ok((revision, catch_up))
}

/// Other members may be restored from a copy of the file, or by etcd's tool. They get the same cluster ID and log
/// index, so nothing would notice if only this one had replayed a log.
fn check_complete(copy: &Path, original: &Path) -> Result<CatchUp, RestoreError> {
    let Lag { entries, uncertain } = salvage::lag(copy, original)?;
    if entries > 0 {
        return Err(RestoreError::BehindLog {
            path: original.to_owned(),
            entries,
            command: salvage::command_for(original),
        });
    }
    Ok(CatchUp { replayed: 0, uncertain })
}

fn copy(config: &RestoreConfig, db_path: &Path) -> Result<(), RestoreError> {
    let mut options = fs::OpenOptions::new();
    let mut out = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(db_path)
        .map_err(io_error("create", db_path))?;
    let mut layout = layout(&config.snapshot)?;
    // The checksum is removed even if it is not verified.
    layout.has_hash &= !config.skip_hash_check;
    copy_verified(&config.snapshot, layout, &mut out)?;
    out.flush().map_err(io_error("write", db_path))?;
    out.sync_all().map_err(io_error("sync", db_path))?;
    if config.skip_hash_check {
        check_database(config, db_path)?;
    }
    Ok(())
}

fn move_file(config: &RestoreConfig, db_path: &Path) -> Result<(), RestoreError> {
    let database_len = layout(&config.snapshot)?.database_len;
    fs::rename(&config.snapshot, db_path).map_err(io_error("move", &config.snapshot))?;
    let file = fs::OpenOptions::new().write(true).open(db_path);
    let file = file.map_err(io_error("open", db_path))?;
    file.set_len(database_len).map_err(io_error("truncate", db_path))?;
    file.sync_all().map_err(io_error("sync", db_path))
}

fn corrupt(config: &RestoreConfig, problem: impl std::fmt::Display) -> RestoreError {
    RestoreError::Corrupt {
        path: config.snapshot.clone(),
        problem: problem.to_string(),
    }
}

fn open_database(config: &RestoreConfig, db_path: &Path) -> Result<Db<RealDisk>, RestoreError> {
    let options = Options {
        growth_bytes: 0,
        ..Options::default()
    };
    Db::open(RealDisk, db_path, options).map_err(|error| corrupt(config, error))
}

fn check_database(config: &RestoreConfig, db_path: &Path) -> Result<(), RestoreError> {
    match bolt::check(&open_database(config, db_path)?.read()?).first() {
        Some(problem) => Err(corrupt(config, problem)),
        None => Ok(()),
    }
}

/// Replaces the members and the consistent index in the database. Returns the latest revision.
fn update_database(config: &RestoreConfig, identity: &Identity, db_path: &Path) -> Result<i64, RestoreError> {
    let db = open_database(config, db_path)?;
    let mut write = db.write()?;
    replace_members(&mut write, identity)?;

    let mut revision = latest_revision(&write)?.map_err(|error| corrupt(config, error))?;
    if config.bump_revision > 0 {
        revision = bump(&mut write, revision, config.bump_revision)?;
    }

    write.commit()?;
    Ok(revision)
}

fn latest_revision(write: &WriteTx<'_, RealDisk>) -> Result<Result<i64, state_machine::Error>, bolt::Error> {
    let last = match write.bucket(Bucket::Key.name())? {
        Some(bucket) => bucket.cursor().last()?,
        None => None,
    };
    Ok(last.map_or(Ok(0), |(key, _)| {
        Revision::decode(&key).map(|(revision, _)| revision.main)
    }))
}

/// Adds an empty record at the new revision and schedules a compaction of all earlier revisions, which runs when the
/// member starts.
fn bump(write: &mut WriteTx<'_, RealDisk>, revision: i64, by: u64) -> Result<i64, RestoreError> {
    let raised = i64::try_from(by).ok().and_then(|by| revision.checked_add(by));
    let raised = raised.ok_or(RestoreError::BumpTooLarge { revision, bump: by })?;
    let encoded = Revision::start_of(raised).encode();
    write.put(Bucket::Key.name(), &encoded, &[])?;
    write.put(Bucket::Meta.name(), schema::SCHEDULED_COMPACT, &encoded)?;
    Ok(raised)
}

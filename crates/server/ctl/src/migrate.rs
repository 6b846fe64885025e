//! Changes the storage version of a stopped member's database for an older or newer etcd (etcdutl migrate).
//!
//! Invariant: unless forced, a migration fails if the log contains entries that the target version cannot apply.

use std::path::PathBuf;
use std::time::Duration;

use bolt::Options;
use disk::RealDisk;
use prost::Message;
use proto::etcdserverpb::InternalRaftRequest;
use state_machine::schema::{Bucket, STORAGE_VERSION, TERM};

use crate::database;

/// Major and minor version.
type Version = (i64, i64);

/// The first version that stores its number in the database.
const FIRST_STORED: Version = (3, 6);
/// The latest supported version.
const LATEST: Version = (3, 7);

#[derive(Debug)]
pub struct Migration {
    /// The data directory of a stopped member.
    pub data_dir: PathBuf,
    /// The directory of the log, if it is outside of the data directory.
    pub wal_dir: Option<PathBuf>,
    pub target: (i64, i64),
    /// Whether to change the version even if the log contains newer entries.
    pub force: bool,
    /// How long to wait for the lock of the database; `None` means without limit.
    pub timeout: Option<Duration>,
}

/// The result of a migration.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The database already had this version.
    UpToDate((i64, i64)),
    Migrated((i64, i64)),
    /// The version was set in spite of this problem.
    Forced((i64, i64), String),
}

/// Why the storage version was not changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Database(#[from] database::Error),
    #[error(transparent)]
    Bolt(#[from] bolt::Error),
    #[error("failed to read wal: {0}")]
    Log(#[from] wal::Error),
    #[error("{0}")]
    Refused(String),
}

/// Changes the storage version.
///
/// # Errors
/// If the member is running, the directory is corrupt, or the migration is not possible.
pub fn migrate(migration: &Migration) -> Result<Outcome, Error> {
    let path = database::database_of(&migration.data_dir);
    let db = database::open(&path, &Options::default(), migration.timeout)?;

    let current = {
        let read = db.read()?;
        let meta = read.bucket(Bucket::Meta.name())?;
        let field = |name: &[u8]| meta.as_ref().map_or(Ok(None), |meta| meta.get(name));
        match field(STORAGE_VERSION)? {
            Some(text) => parse(&text)?,
            // etcd 3.5 stores no version, but it is the first release that stores the term.
            None if field(TERM)?.is_some() => (3, 5),
            None => return Err(Error::Refused("missing term information".into())),
        }
    };

    let target = migration.target;
    if current == target {
        return Ok(Outcome::UpToDate(current));
    }
    let obstacle = match find_obstacle(migration, current)? {
        None => None,
        Some(reason) if migration.force => Some(reason),
        Some(reason) => return Err(Error::Refused(reason)),
    };

    let mut write = db.write()?;
    if target < FIRST_STORED {
        write.delete(Bucket::Meta.name(), STORAGE_VERSION)?;
    } else {
        let text = format!("{}.{}.0", target.0, target.1);
        write.put(Bucket::Meta.name(), STORAGE_VERSION, text.as_bytes())?;
    }
    write.commit()?;

    Ok(match obstacle {
        None => Outcome::Migrated(target),
        Some(reason) => Outcome::Forced(target, reason),
    })
}

fn parse(text: &[u8]) -> Result<Version, Error> {
    let text = String::from_utf8_lossy(text);
    let mut parts = text.split('.').map(str::parse);
    match (parts.next(), parts.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => Ok((major, minor)),
        _ => Err(Error::Refused(format!("invalid storage version {text:?}"))),
    }
}

/// Returns the reason why the version cannot be changed, if any.
fn find_obstacle(migration: &Migration, current: Version) -> Result<Option<String>, Error> {
    let target = migration.target;
    let plan = |reason: String| Ok(Some(format!("cannot create migration plan: {reason}")));
    if current.0 != target.0 {
        return plan("changing major storage version is not supported".into());
    }
    if target.max(current) > LATEST {
        return plan(format!("version \"{}.{}.0\" is not supported", LATEST.0, LATEST.1 + 1));
    }
    if target > current {
        return Ok(None);
    }
    match version_required_by_log(migration)? {
        Some(needed) if target < needed => {
            let version = |(major, minor): Version| format!("{major}.{minor}.0");
            let (target, needed) = (version(target), version(needed));
            Ok(Some(format!(
                "cannot downgrade storage, WAL contains newer entries, \
                 as the target version ({target}) is lower than the version ({needed}) detected from WAL logs"
            )))
        }
        _ => Ok(None),
    }
}

/// The latest version required by the entries after the last snapshot. etcd 3.5 can apply all but one type of entry,
/// which contains the version itself.
fn version_required_by_log(migration: &Migration) -> Result<Option<Version>, Error> {
    let default = || migration.data_dir.join("member").join("wal");
    let dir = migration.wal_dir.clone().unwrap_or_else(default);
    if !wal::exists(&RealDisk, &dir)? {
        return Err(Error::Refused(format!(
            "{} has no log: set --wal-dir to the --wal-dir of the member",
            dir.display()
        )));
    }
    let start = wal::valid_snapshots(&RealDisk, &dir)?.pop().unwrap_or_default();
    let contents = wal::read(&RealDisk, &dir, &start)?;
    let mut newest = None;
    for entry in &contents.entries {
        let Ok(request) = InternalRaftRequest::decode(entry.data.clone()) else {
            continue;
        };
        if let Some(test) = request.downgrade_version_test
            && let Ok(version) = parse(test.ver.as_bytes())
        {
            newest = newest.max(Some(version));
        }
    }
    Ok(newest)
}

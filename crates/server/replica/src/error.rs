//! Errors that prevent a member from starting or force it to stop.

use std::io;
use std::path::{Path, PathBuf};

use state_machine::v2::{self, V2Keys};

/// A replica could not be opened. Each message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{doing} {}: {source}", path.display())]
    Io {
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("write-ahead log: {0}")]
    Log(#[from] wal::Error),
    #[error("database {}: {source}", path.display())]
    Database {
        path: PathBuf,
        source: Box<state_machine::OpenError>,
    },
    #[error("{0}")]
    Raft(#[from] raft::Error),
    #[error("--initial-cluster has no member named {name:?}; give this member's --name and URL there")]
    NotInInitialCluster { name: String },
    #[error(
        "{}: the log's metadata is unreadable ({reason}); replace this member, or restore it from a backup; keep its \
         files until the others have a quorum",
        dir.display()
    )]
    Metadata { dir: PathBuf, reason: String },
    #[error(
        "{}: the data belongs to member {found_member:x} of cluster {found_cluster:x}, not to member {member:x} of \
         cluster {cluster:x}; mount the right volume, or add a new member with an empty directory",
        dir.display()
    )]
    OtherIdentity {
        dir: PathBuf,
        member: u64,
        cluster: u64,
        found_member: u64,
        found_cluster: u64,
    },
    #[error(
        "{}: the database does not know member {member:x} of the log: they belong to different members; copy both \
         from the same source, or add a new member with an empty directory",
        path.display()
    )]
    ForeignDatabase { path: PathBuf, member: u64 },
    /// The log has lost its database.
    #[error(
        "{}: the database ends at index {applied}, but the log starts after {snapshot}: failed to find database \
         snapshot file (snap: snapshot file doesn't exist); bring back the database that belongs to the log, or add a \
         new member with an empty directory",
        path.display()
    )]
    DatabaseBehindLog {
        path: PathBuf,
        /// The database's consistent index.
        applied: u64,
        snapshot: u64,
    },
    /// The database has lost its log.
    #[error(
        "{}: the database ends at index {applied}, but the log ends at {last}: the write-ahead log is damaged or was \
         replaced; bring back the log that belongs to the database, or add a new member with an empty directory",
        path.display()
    )]
    DatabaseAheadOfLog {
        path: PathBuf,
        /// The database's consistent index.
        applied: u64,
        last: u64,
    },
    #[error(
        "--wal-dir {} has no log, but {} has one: start without --wal-dir, or move that log to the new directory",
        wal_dir.display(),
        found.display()
    )]
    LogElsewhere { wal_dir: PathBuf, found: PathBuf },
    #[error(
        "{}: the database ends at index {applied}, but the log ends at 0: {} has no log file; set --wal-dir to the \
         directory of the member's log, or choose another --data-dir for a new member",
        path.display(),
        wal_dir.display()
    )]
    LogMissing {
        path: PathBuf,
        /// The database's consistent index.
        applied: u64,
        wal_dir: PathBuf,
    },
    #[error(
        "--wal-dir {} has no log, but contains {found:?}: choose a directory that is empty or does not exist",
        wal_dir.display()
    )]
    LogDirectoryInUse { wal_dir: PathBuf, found: String },
    #[error(
        "--force-new-cluster: member {member:x} is not a voter according to its log (it is a learner, was removed or \
         has not joined yet), and its data is unchanged; use the flag on a voter, or restore member/snap/db with \
         'etcdutl snapshot restore --skip-hash-check'"
    )]
    ForcedWithoutVote { member: u64 },
    #[error(
        "membership: too many learner members in cluster: the database lists {learners:x?}, and --max-learners is \
         {max}; raise it if 'etcdctl member list' shows these learners on the other members, otherwise replace \
         this member"
    )]
    TooManyLearners { learners: Vec<u64>, max: usize },
    #[error(
        "the database lists {voters:x?} as learners, but the log lists them as voters, so this member could commit \
         without a quorum; replace it, or restore the cluster from a snapshot"
    )]
    LostPromotions { voters: Vec<u64> },
    #[error("{}: the data is unchanged, because it has v2 keys ({keys}): {}", dir.display(), v2::REMEDY)]
    V2Keys { dir: PathBuf, keys: V2Keys },
    #[error("{}: no data found, and neither a new cluster nor one to join is configured", dir.display())]
    NoData { dir: PathBuf },
}

impl OpenError {
    pub(crate) fn database(path: &Path, source: impl Into<state_machine::OpenError>) -> OpenError {
        let (path, source) = (path.to_owned(), Box::new(source.into()));
        OpenError::Database { path, source }
    }

    pub(crate) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| OpenError::Io { doing, path, source }
    }
}

/// The member must stop now, because its state may no longer be correct. Never retry; restart from what is durable. The
/// exception is a full disk, see [`Fatal::is_no_space`].
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    #[error("write-ahead log: {0}")]
    Log(#[from] wal::Error),
    /// An entry cannot be applied in the same way as on every other member.
    #[error("state machine: {0}")]
    State(#[from] state_machine::ApplyError),
    #[error("database: {0}")]
    Storage(#[from] state_machine::Error),
    /// The database of a received snapshot cannot be opened.
    #[error("database {}: {source}", path.display())]
    Database {
        path: PathBuf,
        source: Box<state_machine::OpenError>,
    },
    /// Raft found its log or storage inconsistent, or was called incorrectly.
    #[error("{0}")]
    Raft(#[from] raft::Error),
    #[error("{doing} {}: {source}", path.display())]
    Io {
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{}: the received database ends at index {applied}, its snapshot at {index}", path.display())]
    ReceivedDatabase {
        path: PathBuf,
        /// The database's consistent index.
        applied: u64,
        index: u64,
    },
    #[error("the leader's snapshot has v2 keys ({0}): {remedy}", remedy = v2::REMEDY)]
    V2Keys(V2Keys),
    /// The member has stopped without its last commit. Nothing is lost, because a quorum has every write in its log.
    #[error(
        "the database file lacks recent writes, because {}; the next start applies them again",
        if *is_disk_full { "the disk is full" } else { "the disk has not finished in time" }
    )]
    Uncommitted { is_disk_full: bool },
    /// The caller reported jobs out of order.
    #[error("job {found} was persisted before job {expected}")]
    OutOfOrder { expected: u64, found: u64 },
}

impl Fatal {
    /// Whether a job of the log or the database failed only because the disk is full. Nothing is lost: run the same job
    /// again once there is space.
    pub fn is_no_space(&self) -> bool {
        match self {
            Fatal::Log(error) => error.is_no_space(),
            Fatal::Storage(error) => matches!(error, state_machine::Error::DiskFull(_)),
            _ => false,
        }
    }

    /// What the error of a commit means while the member stops, and can no longer wait for space.
    pub fn at_close(self) -> Fatal {
        if self.is_no_space() {
            Fatal::Uncommitted { is_disk_full: true }
        } else {
            self
        }
    }

    pub(crate) fn database(path: &Path, source: state_machine::OpenError) -> Fatal {
        let (path, source) = (path.to_owned(), Box::new(source));
        Fatal::Database { path, source }
    }

    pub(crate) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Fatal {
        let path = path.to_owned();
        move |source| Fatal::Io { doing, path, source }
    }
}

//! Configuration of a replica.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use state_machine::membership::Member;

use crate::observer::Observer;

/// The default of `--snapshot-catchup-entries`.
pub(crate) const CATCH_UP_ENTRIES: u64 = 5_000;

/// How to start with an empty data directory. Existing data is always resumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// Bootstrap a new cluster: all members need the same names, peer URLs and token.
    New {
        /// Peer URLs by member name.
        members: BTreeMap<String, Vec<String>>,
        /// Distinguishes clusters with the same URLs (`--initial-cluster-token`).
        token: String,
    },
    /// Join a running cluster to which this member was added.
    Join {
        /// From `GET /members` of a running member.
        cluster_id: u64,
        member_id: u64,
        /// Including this one.
        members: Vec<Member>,
    },
    /// Fail without existing data.
    Resume,
}

/// `--auto-compaction-mode` and `--auto-compaction-retention`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keeps the history of this period.
    Periodic(Duration),
    /// Keeps this many revisions.
    Revision(i64),
}

/// `--auto-defrag`: when a member defragments its database by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoDefrag {
    Off,
    NearQuota,
    /// Also far below the quota, if the file stays mostly free.
    On,
}

/// The owner of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub member_id: u64,
    pub cluster_id: u64,
}

/// Identifies a data directory. A member that lost its data gets another one, by which its peers notice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Incarnation {
    /// A random number; 0 for none.
    pub name: u128,
    /// The directory already had a member's log when it was named, because etcd wrote it or the name was not copied
    /// along. Then a new name does not mean that data was lost. A restored snapshot is not adopted.
    pub adopted: bool,
}

/// The defaults are etcd's, except for the commit interval.
#[derive(Debug, Clone)]
pub struct Config {
    /// `--data-dir`, with `member/wal` and `member/snap`.
    pub data_dir: PathBuf,
    /// `--wal-dir`, if the log is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// `--name`.
    pub name: String,
    /// `--advertise-client-urls`, published through the log.
    pub client_urls: Vec<String>,
    pub start: Start,
    /// Refuse data of another member or cluster.
    pub expect: Option<Identity>,
    /// `--force-new-cluster`: commit the whole log and remove all other members.
    pub force_new_cluster: bool,
    /// `--heartbeat-interval`: the time between two [`crate::Input::Tick`]s.
    pub tick: Duration,
    /// The election timeout in ticks.
    pub election_ticks: u64,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// The feature gate FastLeaseKeepAlive: recent heartbeats are enough to renew a lease. Otherwise a quorum confirms
    /// the leadership.
    pub fast_renewals: bool,
    /// `--avoid-sick-members`: the best member leads, and clients are sent away from a sick one.
    pub avoids_sick_members: bool,
    /// The time between two reports of a member's figures. Their thresholds are multiples and parts of it.
    pub report_period: Duration,
    /// `--snapshot-count`: entries between two `.snap` files.
    pub snapshot_count: u64,
    /// A `.snap` file is also written after entries of this size. Otherwise large values would let the log outgrow the
    /// database, on the disk and in the memory of the next start.
    pub snapshot_bytes: u64,
    /// `--snapshot-catchup-entries`: entries kept for slow followers. Below the default, no further ones are sent.
    pub catch_up_entries: u64,
    /// Entries up to this size are sent even if the database is much smaller. Set by tests only.
    pub catch_up_bytes: u64,
    /// The memory for the last applied entries, even if the account is short. Set by tests only.
    pub catch_up_bytes_min: u64,
    /// Size at which the log starts a new segment. Set by tests only.
    pub segment_bytes: u64,
    /// `--backend-batch-interval`: the longest time between two commits of applied entries to the database.
    pub commit_interval: Duration,
    /// Entries between two compactions of the log in memory (etcd 3.6 and later). Set by tests only.
    pub memory_interval: u64,
    /// The log is kept for the receiver of a snapshot until it has acknowledged nothing for this long. Set by tests
    /// only.
    pub release_delay: Duration,
    /// Maximum size of the entries in a message to a follower, which has at least one. Set by tests only.
    pub append_bytes: u64,
    /// The messages with entries that a follower may not have acknowledged yet.
    pub appends_in_flight: usize,
    /// Entries that may wait in memory for the disks of the log and the database, or for one follower, in bytes.
    pub backlog_bytes: u64,
    /// `--max-wals`: obsolete segments are removed beyond this number; 0 keeps all.
    pub log_segments_max: usize,
    /// `--max-snapshots`: `.snap` files to keep; 0 keeps all.
    pub snapshots_max: usize,
    /// `--compaction-batch-limit`: keys or records per compaction step.
    pub compaction_batch: usize,
    /// `--compaction-sleep-interval`: the time between two batches of a compaction. They start on ticks, several at
    /// once if this is shorter.
    pub compaction_pause: Duration,
    /// Pages rewritten by one step of a defragmentation, which delays commits for as long.
    pub defragment_pages: u64,
    pub observer: Option<Arc<dyn Observer>>,
    pub auto_compaction: Option<AutoCompaction>,
    /// `--quota-compaction`: near the quota, compact disposable history; disarm this member's NOSPACE alarm.
    pub quota_compaction: bool,
    pub auto_defrag: AutoDefrag,
    /// Database, quota and leases. The replica sets its ids.
    pub state: state_machine::Config,
    /// For random election timeouts; must differ between members and between starts.
    pub seed: u64,
    /// A random number, so that request ids repeat neither after a restart nor on another member.
    pub first_request_id: u64,
    /// A random number that names this data directory if it has no name yet.
    pub incarnation: u128,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            data_dir: PathBuf::new(),
            wal_dir: None,
            name: "default".into(),
            client_urls: Vec::new(),
            start: Start::Resume,
            expect: None,
            force_new_cluster: false,
            tick: Duration::from_millis(100),
            election_ticks: 10,
            pre_vote: true,
            fast_renewals: true,
            avoids_sick_members: true,
            report_period: Duration::from_secs(1),
            snapshot_count: 10_000,
            snapshot_bytes: 2 * wal::SEGMENT_BYTES,
            catch_up_entries: CATCH_UP_ENTRIES,
            catch_up_bytes: 64 << 20,
            catch_up_bytes_min: 4 << 20,
            segment_bytes: wal::SEGMENT_BYTES,
            commit_interval: Duration::from_secs(5),
            memory_interval: 100,
            release_delay: Duration::from_secs(30),
            append_bytes: 1 << 20,
            appends_in_flight: 512,
            backlog_bytes: 64 << 20,
            log_segments_max: 5,
            snapshots_max: 5,
            compaction_batch: 1000,
            compaction_pause: Duration::from_millis(10),
            defragment_pages: 128,
            observer: None,
            auto_compaction: None,
            quota_compaction: true,
            auto_defrag: AutoDefrag::On,
            state: state_machine::Config::default(),
            seed: 0,
            first_request_id: 0,
            incarnation: 0,
        }
    }
}

impl Config {
    /// `<data-dir>/member`.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// The file with the prefixes that get no new keys.
    pub fn refused_prefixes(&self) -> PathBuf {
        self.member_dir().join("refused-prefixes")
    }

    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.member_dir().join("wal"))
    }

    /// The directory of the database and the `.snap` files.
    pub fn snap_dir(&self) -> PathBuf {
        self.member_dir().join("snap")
    }

    pub fn database(&self) -> PathBuf {
        self.snap_dir().join("db")
    }

    pub fn election_timeout(&self) -> Duration {
        self.tick * u32::try_from(self.election_ticks).unwrap_or(u32::MAX)
    }

    /// The limit for every request: 5 s plus two election timeouts (etcd config.ServerConfig.ReqTimeout).
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout()
    }

    pub(crate) fn request_timeout_ticks(&self) -> u64 {
        self.request_timeout().div_duration_f64(self.tick) as u64
    }

    /// The last entry that is not among the last `catch_up_entries`.
    pub(crate) fn last_old_entry(&self, applied: u64) -> u64 {
        applied.saturating_sub(self.catch_up_entries)
    }
}

//! The state machine: opens the tables, applies entries to them and persists them.
//!
//! Invariants:
//! - The index of the last applied entry (key `consistent_index`) is written in the same commit as the changes of that
//!   entry. It advances for every entry, including those that failed or wrote nothing. After a restart, entries up to
//!   it are skipped.
//! - The state machine has no access to time, connections or randomness; it requests outside work with
//!   [`Action`](crate::Action)s.

mod fingerprint;
mod preview;
mod stored;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use proto::etcdserverpb::{self, LeaseCheckpoint};
use proto::raftpb::{ConfState, Entry};

use crate::account::Account;
use crate::alarm::Alarms;
use crate::apply::{ApplyError, Applying, EntryError};
use crate::auth::Auth;
use crate::backend::{Backend, CommitJob, CommitResult, Options};
use crate::conf_state::conf_state_to_json;
use crate::error::Error;
use crate::lease::{LeaseConfig, Leases, Uptime};
use crate::membership::{CorruptRecord, Membership};
use crate::mvcc::{self, CompactJob, CompactResult, CompactionStatus, KvReader, Store};
use crate::quota::Quota;
use crate::schema::{self, Bucket};
use crate::version::Version;

pub use preview::Preview;
use stored::Tables;

/// Settings of a state machine.
#[derive(Debug, Clone)]
pub struct Config {
    /// Used in response headers and in the alarms that this member raises.
    pub member_id: u64,
    /// Used in response headers.
    pub cluster_id: u64,
    pub lease: LeaseConfig,
    pub quota: Quota,
    /// The maximum number of learners (etcd's `--max-learners`).
    pub learners_max: usize,
    /// The idle timeout of simple tokens (etcd's `--auth-token-ttl`).
    pub token_ttl: Duration,
    /// This server's version, in etcd's numbering. Data of a newer version is rejected.
    pub server_version: Version,
    /// Skip writes to the v2 store of etcd 3.5 or older, instead of stopping at them.
    pub drops_v2_keys: bool,
    pub backend: Options,
    /// Watch events are charged to it.
    pub account: Arc<Account>,
    /// The work of one [`StateMachine::apply_step`], in keys. At least 1.
    pub step_work: usize,
    /// Record an [`Audit`] for every entry until [`StateMachine::take_audits`]; the simulator compares members with
    /// them.
    pub audit: bool,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            member_id: 0,
            cluster_id: 0,
            lease: LeaseConfig::default(),
            quota: Quota::from_config(0),
            learners_max: 1,
            token_ttl: crate::auth::TOKEN_TTL,
            server_version: Version::SERVER,
            drops_v2_keys: false,
            backend: Options::default(),
            account: Arc::default(),
            step_work: crate::txn::STEP_WORK,
            audit: false,
        }
    }
}

impl Config {
    fn backend_options(&self) -> Options {
        let mut options = self.backend.clone();
        if let Quota::Bytes(bytes) = self.quota {
            options.file.size_limit = bytes;
        }
        options
    }
}

/// A record of an applied entry and a hash of what it wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    pub index: u64,
    pub term: u64,
    /// The raft entry type.
    pub kind: i32,
    pub data: Bytes,
    /// A hash of all its writes, in order.
    pub writes: u64,
}

/// Why a database cannot be opened.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Storage(#[from] Error),
    #[error(
        "the storage version is {storage}, above this server's {server}: start a newer server, or downgrade the \
         cluster first"
    )]
    StorageTooNew { storage: Version, server: Version },
    #[error("the cluster version is {cluster}, above this server's {server}: start a newer server")]
    ServerTooOld { cluster: Version, server: Version },
    #[error(transparent)]
    Members(#[from] CorruptRecord),
    #[error("bucket {bucket}, key {key}: {reason}; restore this member from a snapshot or from the other members")]
    Record {
        bucket: &'static str,
        /// As text if printable, otherwise in hex.
        key: String,
        reason: String,
    },
}

/// Index and term of the last applied entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// 0 in a new database.
    pub index: u64,
    /// 0 if unknown.
    pub term: u64,
}

/// Reads a database. This takes seconds for gigabytes of data, so run it on a background thread.
#[must_use = "does nothing until it is run"]
pub struct LoadJob<D: Disk> {
    disk: D,
    path: PathBuf,
    config: Config,
}

impl<D: Disk> LoadJob<D> {
    /// # Errors
    /// See [`OpenError`].
    pub fn run(&self) -> Result<LoadedDatabase<D>, OpenError> {
        let mut backend = Backend::open(self.disk.clone(), &self.path, self.config.backend_options())?;
        backend.hash_writes(self.config.audit);
        let tables = Tables::read(&backend, &self.config)?;
        let store = mvcc::LoadedStore::read(&backend)?;
        backend.add_checksums()?;
        Ok(LoadedDatabase { backend, tables, store })
    }
}

/// A database read by [`LoadJob`], for [`StateMachine::restore`].
pub struct LoadedDatabase<D: Disk> {
    backend: Backend<D>,
    tables: Tables,
    store: mvcc::LoadedStore<D>,
}

impl<D: Disk> LoadedDatabase<D> {
    pub fn applied(&self) -> Position {
        self.tables.position
    }
}

#[derive(Debug)]
pub struct StateMachine<D: Disk> {
    pub(crate) config: Config,
    pub(crate) backend: Backend<D>,
    pub(crate) store: Store<D>,
    pub(crate) leases: Leases,
    pub(crate) auth: Auth,
    pub(crate) alarms: Alarms,
    pub(crate) cluster: Membership,
    /// The entry after `position`, if it needs more steps.
    pub(crate) applying: Option<Applying>,
    position: Position,
    /// Whether `position` is newer than the one in the database.
    position_moved: bool,
    conf_state: Option<ConfState>,
    audits: Vec<Audit>,
}

impl<D: Disk> StateMachine<D> {
    /// Opens a database, or creates one.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(disk: D, path: &Path, config: Config) -> Result<StateMachine<D>, OpenError> {
        let mut backend = Backend::open(disk, path, config.backend_options())?;
        backend.hash_writes(config.audit);
        let tables = Tables::read(&backend, &config)?;
        let (store, leased) = Store::open(&backend)?;
        store.watch_hub().set_account(config.account.clone());
        // This comes after reading, so that a file with malformed records stays unchanged.
        backend.add_checksums()?;

        let leases = Leases::new(config.lease);
        let mut leases_found = tables.leases;
        if mutant::planted(Bug::ForgetNegativeLeaseIdsOnRestart) {
            leases_found.retain(|lease| lease.id > 0);
        }
        leases.recover(leases_found, leased);

        let auth = Auth::new(leases.clone(), config.token_ttl);
        if !mutant::planted(Bug::ForgetAuthOnRestart) {
            tables.auth.recover(&auth)?;
        }

        let mut machine = StateMachine {
            config,
            backend,
            store,
            leases,
            auth,
            alarms: tables.alarms,
            cluster: tables.cluster,
            applying: None,
            position: tables.position,
            position_moved: false,
            conf_state: tables.conf_state,
            audits: Vec::new(),
        };
        machine.write_missing_records()?;
        // These records belong to no entry, so the hash of their writes is discarded.
        machine.backend.take_writes_hash();
        Ok(machine)
    }

    /// Returns a job that reads another database, for [`StateMachine::restore`].
    pub fn load(&self, disk: D, path: &Path) -> LoadJob<D> {
        LoadJob {
            disk,
            path: path.to_owned(),
            config: self.config.clone(),
        }
    }

    /// Switches to the database of a snapshot from the leader. Readers, watchers and lease handles stay valid and see
    /// the new data. No lease expires here until this member becomes leader.
    ///
    /// # Errors
    /// See [`OpenError`]. The state machine must not be used after an error.
    pub fn restore(&mut self, loaded: LoadedDatabase<D>) -> Result<(), OpenError> {
        let LoadedDatabase { backend, tables, store } = loaded;
        // Permissions come first, so that watchers get no events of the snapshot that they may no longer read.
        if !mutant::planted(Bug::RestoreSnapshotWithoutAuth) {
            tables.auth.recover(&self.auth)?;
        }
        let leased = self.store.restore(store);
        let leases = if mutant::planted(Bug::RestoreSnapshotWithoutLeases) {
            Vec::new()
        } else {
            tables.leases
        };
        self.leases.recover(leases, leased);
        self.store.watch_hub().wake_consumers();
        self.applying = None;
        self.store.set_applying(false);
        self.backend = backend;
        self.alarms = tables.alarms;
        self.cluster = tables.cluster;
        self.position = tables.position;
        self.position_moved = false;
        self.conf_state = tables.conf_state;
        self.write_missing_records()?;
        self.backend.take_writes_hash();
        Ok(())
    }

    /// Writes the records that a database of this version must have, if they are missing.
    fn write_missing_records(&mut self) -> Result<(), Error> {
        let backend = &mut self.backend;
        self.auth
            .write()
            .initialize(&mut |bucket, key, value| backend.put(bucket, key, value.unwrap_or_default()));
        self.align_storage_version()
    }

    /// Whether an entry is the next to apply; false if it has been applied already.
    pub(crate) fn should_apply(&self, entry: &Entry) -> Result<bool, ApplyError> {
        let applied = self.position.index;
        if entry.index > applied + 1 {
            return Err(self.entry_error(entry, EntryError::Gap { applied }));
        }
        Ok(entry.index > applied)
    }

    pub(crate) fn advance(&mut self, entry: &Entry) {
        self.position = Position {
            index: entry.index,
            term: entry.term,
        };
        self.position_moved = true;
        if self.config.audit {
            self.audits.push(Audit {
                index: entry.index,
                term: entry.term,
                kind: entry.r#type,
                data: entry.data.clone(),
                writes: self.backend.take_writes_hash(),
            });
        }
    }

    /// Returns and clears the audits recorded so far; empty unless [`Config::audit`] is set.
    pub fn take_audits(&mut self) -> Vec<Audit> {
        std::mem::take(&mut self.audits)
    }

    pub(crate) fn entry_error(&self, entry: &Entry, reason: EntryError) -> ApplyError {
        ApplyError::Entry {
            index: entry.index,
            reason,
        }
    }

    /// Stores raft's configuration after a membership change.
    pub fn set_conf_state(&mut self, conf_state: ConfState) {
        self.backend.put(
            Bucket::Meta,
            Bytes::from_static(schema::CONF_STATE),
            conf_state_to_json(&conf_state).into(),
        );
        self.conf_state = Some(conf_state);
        // This write belongs to an entry that has been audited already.
        self.backend.take_writes_hash();
    }

    /// The configuration that raft starts with, derived from the stored members. `None` in a new database.
    pub fn conf_state(&self) -> Option<&ConfState> {
        self.conf_state.as_ref()
    }

    pub fn applied(&self) -> Position {
        self.position
    }

    /// Whether enough changes are pending to commit before the regular interval.
    pub fn commit_due(&self) -> bool {
        self.backend.commit_due()
    }

    /// Whether any changes are not committed yet.
    pub fn has_uncommitted(&self) -> bool {
        self.position_moved || self.backend.pending_ops() > 0
    }

    /// Returns a job that writes all pending changes, together with the index of the last applied entry; it can run on
    /// any thread. `None` if nothing is pending, a commit is running, or an entry is partly applied.
    pub fn freeze(&mut self) -> Option<CommitJob<D>> {
        if self.backend.is_committing() || self.is_applying() {
            return None;
        }
        failpoint::reach(Point::BeforeWritePosition);
        self.write_position();
        failpoint::reach(Point::AfterWritePosition);
        self.backend.freeze()
    }

    /// Must be called when a [`CommitJob`] is done.
    pub fn finish(&mut self, committed: CommitResult<D>) {
        self.backend.finish(committed);
    }

    /// Commits on the current thread, for shutdown and before a snapshot. No other commit may be running.
    /// Does nothing while an entry is partly applied.
    ///
    /// # Errors
    /// [`Error::Storage`], fatal.
    pub fn commit(&mut self) -> Result<(), Error> {
        if self.is_applying() {
            return Ok(());
        }
        self.write_position();
        self.backend.commit()
    }

    fn write_position(&mut self) {
        if !std::mem::take(&mut self.position_moved) {
            return;
        }
        let Position { mut index, term } = self.position;
        if mutant::planted(Bug::ReapplyLastEntryAfterRestart) {
            index -= 1;
        }
        if mutant::planted(Bug::StoreAppliedIndexBeforeEntry) {
            index += 1;
        }
        self.backend.put(
            Bucket::Meta,
            Bytes::from_static(schema::CONSISTENT_INDEX),
            schema::encode_u64(index),
        );
        if term > 0 {
            self.backend
                .put(Bucket::Meta, Bytes::from_static(schema::TERM), schema::encode_u64(term));
        }
    }

    /// The database as of the last commit. Call [`StateMachine::commit`] first to include everything.
    pub fn snapshot(&self) -> bolt::ReadTx<D> {
        self.backend.snapshot()
    }

    /// The database, for its size and for online defragmentation.
    pub fn backend(&self) -> &Backend<D> {
        &self.backend
    }

    /// The database, for [`Backend::refresh`].
    pub fn backend_mut(&mut self) -> &mut Backend<D> {
        &mut self.backend
    }

    /// The key-value store, for compaction state and hashes.
    pub fn store(&self) -> &Store<D> {
        &self.store
    }

    /// Continues the oldest pending compaction, handling at most `budget` keys or records. Commit after each step.
    ///
    /// # Errors
    /// [`Error::Storage`], fatal.
    pub fn compact_step(&mut self, budget: usize) -> Result<CompactionStatus, Error> {
        self.store.compact_step(&mut self.backend, budget)
    }

    /// The next step of the oldest compaction, for another thread. See [`Store::compact_job`].
    pub fn compact_job(&mut self, budget: usize) -> Option<CompactJob<D>> {
        self.store.compact_job(budget)
    }

    /// Applies the result of [`StateMachine::compact_job`].
    pub fn compact_finish(&mut self, result: CompactResult) -> CompactionStatus {
        // This may run between the steps of an entry, whose audit must not include it.
        self.backend
            .without_hashing(|backend| self.store.compact_finish(backend, result))
    }

    /// Returns a key-value reader that can be used from any thread.
    pub fn reader(&self) -> KvReader<D> {
        self.store.reader()
    }

    /// The leases; the handle can be used from any thread.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Users, roles and tokens; the handle can be used from any thread.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Starts expiring leases: this member became leader. `extend` is the election timeout.
    pub fn promote(&mut self, extend: Uptime, now: Uptime) {
        self.leases.write().promote(extend, now);
    }

    /// Stops expiring leases: another member leads.
    pub fn demote(&mut self) {
        self.leases.write().demote();
    }

    /// Up to `limit` expired leases to revoke; see [`crate::lease::Lessor::expired`].
    pub fn expired_leases(&mut self, now: Uptime, limit: usize) -> Vec<i64> {
        self.leases.write().expired(now, limit)
    }

    /// Lease checkpoints to propose; see [`crate::lease::Lessor::due_checkpoints`].
    pub fn due_checkpoints(&mut self, now: Uptime) -> Vec<LeaseCheckpoint> {
        self.leases.write().due_checkpoints(now)
    }

    /// Members, cluster version and downgrade job.
    pub fn membership(&self) -> &Membership {
        &self.cluster
    }

    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The storage version; `None` in databases written by etcd 3.5 or earlier.
    ///
    /// # Errors
    /// [`Error::Storage`] when the file cannot be read.
    pub fn storage_version(&self) -> Result<Option<Version>, Error> {
        let stored = self.backend.get(Bucket::Meta, schema::STORAGE_VERSION)?;
        Ok(stored.and_then(|text| String::from_utf8_lossy(&text).parse().ok()))
    }

    /// Sets the storage version to the cluster version. 3.7 adds no fields to 3.6's, so one write is enough in both
    /// directions.
    pub(crate) fn align_storage_version(&mut self) -> Result<(), Error> {
        let Some(wanted) = self.cluster.version().map(Version::minor_only) else {
            return Ok(());
        };
        if wanted >= Version::new(3, 6, 0) && self.storage_version()?.as_ref() != Some(&wanted) {
            let text = Bytes::from(wanted.to_string());
            self.backend
                .put(Bucket::Meta, Bytes::from_static(schema::STORAGE_VERSION), text);
        }
        Ok(())
    }

    /// The response header for an entry of this term.
    pub(crate) fn header(&self, term: u64) -> etcdserverpb::ResponseHeader {
        etcdserverpb::ResponseHeader {
            cluster_id: self.config.cluster_id,
            member_id: self.config.member_id,
            revision: self.store.current_revision(),
            raft_term: term,
        }
    }
}

#[cfg(test)]
mod tests;

//! Opens a data directory, or creates one, with a log and a database that match (etcd etcdserver/bootstrap.go).
//!
//! Invariants:
//! - Existing data takes precedence: [`Start`] is used only if there is no log.
//! - The database is never behind the snapshot with which the log starts, and never ahead of the log.
//! - A new log appears atomically, together with the entries that add the first members: an interrupted bootstrap
//!   leaves no data.
//! - A rejected start changes neither the log nor the name of the directory: all checks come first.
//! - A restored snapshot is not the data that a member had before: its directory gets a name that peers of that member
//!   reject.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use disk::{Disk, File, Open};
use mutant::Bug;
use prost::Message as _;
use proto::raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata};
use raft::MemoryStorage;
use state_machine::StateMachine;
use state_machine::membership::{Member, cluster_id};
use wal::{Catalog, Contents, LockedLog, Snapshotter, Wal};

use crate::config::{Config, Identity, Incarnation, Start};
use crate::damage::{Damage, Part};
use crate::error::OpenError;

/// Metadata in every segment of the log (etcd etcdserverpb.Metadata).
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub node_id: u64,
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
}

/// Everything that is stored for a member.
pub(crate) struct MemberStorage<D: Disk> {
    pub identity: Identity,
    pub wal: Wal<D>,
    pub snapshotter: Snapshotter<D>,
    pub state: StateMachine<D>,
    pub log: MemoryStorage,
    /// Lacks the changes that `wal` reports next.
    pub catalog: Catalog,
    /// The members to contact before the database knows any.
    pub members: Vec<Member>,
    pub incarnation: Incarnation,
}

/// Whether the data directory has a log, so that `start` is ignored.
///
/// # Errors
/// The log is in the data directory, but `--wal-dir` is another one.
pub fn has_data<D: Disk>(disk: &D, config: &Config) -> Result<bool, OpenError> {
    let (wal_dir, default) = (config.wal_dir(), config.member_dir().join("wal"));
    if wal::exists(disk, &wal_dir)? {
        return Ok(true);
    }
    if wal_dir != default && wal::exists(disk, &default)? {
        return Err(OpenError::LogElsewhere {
            wal_dir,
            found: default,
        });
    }
    Ok(false)
}

/// The id of a new cluster and its members, sorted by id.
pub fn new_cluster(members: &BTreeMap<String, Vec<String>>, token: &str) -> (u64, Vec<Member>) {
    let make = |(name, urls): (&String, &Vec<String>)| Member::new(name, urls, token, None);
    let mut all: Vec<Member> = members.iter().map(make).collect();
    all.sort_by_key(|member| member.id);
    (cluster_id(all.iter().map(|member| member.id)), all)
}

pub(crate) fn open<D: Disk>(disk: &D, config: &Config) -> Result<MemberStorage<D>, OpenError> {
    let snap_dir = config.snap_dir();
    disk.create_dir_all(&snap_dir)
        .map_err(OpenError::io("creating", &snap_dir))?;
    let snapshotter = Snapshotter::new(disk.clone(), &snap_dir);
    snapshotter.remove_leftovers(0)?;
    if has_data(disk, config)? {
        resume(disk, config, snapshotter)
    } else {
        create(disk, config, snapshotter)
    }
}

/// The first start of a member.
fn create<D: Disk>(disk: &D, config: &Config, snapshotter: Snapshotter<D>) -> Result<MemberStorage<D>, OpenError> {
    let (identity, members, entries) = match &config.start {
        Start::New { members, token } => {
            let (cluster_id, all) = new_cluster(members, token);
            let own = all.iter().find(|member| member.name == config.name);
            let own = own.ok_or_else(|| OpenError::NotInInitialCluster {
                name: config.name.clone(),
            })?;
            let identity = Identity {
                member_id: own.id,
                cluster_id,
            };
            let entries: Vec<Entry> = all
                .iter()
                .zip(1..)
                .map(|(member, index)| first_entry(member, index))
                .collect();
            (identity, all, entries)
        }
        Start::Join {
            cluster_id,
            member_id,
            members,
        } => (
            Identity {
                member_id: *member_id,
                cluster_id: *cluster_id,
            },
            members.clone(),
            Vec::new(),
        ),
        Start::Resume => {
            return Err(OpenError::NoData {
                dir: config.data_dir.clone(),
            });
        }
    };

    check_identity(config, identity)?;
    let state = open_state(disk, config, identity)?;
    if state.applied().index > 0 {
        // A database without its log may belong to another member.
        return Err(OpenError::LogMissing {
            path: config.database(),
            applied: state.applied().index,
            wal_dir: config.wal_dir(),
        });
    }
    let wal_dir = config.wal_dir();
    // A new log replaces its directory, and one that the user has chosen may contain other files.
    if config.wal_dir.is_some() {
        check_empty(disk, &wal_dir)?;
    }

    let adopts_existing_data = false;
    let incarnation = incarnation(disk, config, adopts_existing_data)?;
    if let Some(parent) = wal_dir.parent() {
        disk.create_dir_all(parent).map_err(OpenError::io("creating", parent))?;
    }
    let metadata = Metadata {
        node_id: identity.member_id,
        cluster_id: identity.cluster_id,
    };
    // All initial members write the same entries, so these are committed from the start. A member that joins gets its
    // log from the leader.
    let hard_state = match entries.len() {
        0 => HardState::default(),
        n => HardState {
            term: 1,
            vote: 0,
            commit: n as u64,
        },
    };
    let mut wal = Wal::create_with(disk, &wal_dir, &metadata.encode_to_vec(), &hard_state, &entries)?;
    wal.set_segment_bytes(config.segment_bytes);

    let mut storage = MemoryStorage::new();
    storage.append(&entries).map_err(raft::Error::from)?;
    storage.set_hard_state(hard_state);
    Ok(MemberStorage {
        identity,
        wal,
        snapshotter,
        state,
        log: storage,
        catalog: Catalog::default(),
        members,
        incarnation,
    })
}

/// A new log replaces its directory, with everything in it.
fn check_empty<D: Disk>(disk: &D, wal_dir: &Path) -> Result<(), OpenError> {
    if !disk.exists(wal_dir).map_err(OpenError::io("looking for", wal_dir))? {
        return Ok(());
    }
    let names = disk.list(wal_dir).map_err(OpenError::io("listing", wal_dir))?;
    match names.into_iter().next() {
        None => Ok(()),
        Some(found) => Err(OpenError::LogDirectoryInUse {
            wal_dir: wal_dir.to_owned(),
            found,
        }),
    }
}

/// The entry that adds an initial member.
fn first_entry(member: &Member, index: u64) -> Entry {
    let change = ConfChange {
        r#type: ConfChangeType::ConfChangeAddNode as i32,
        node_id: member.id,
        context: Bytes::from(member.to_json()),
        id: 0,
    };
    Entry {
        term: 1,
        index,
        r#type: EntryType::EntryConfChange as i32,
        data: change.encode_to_vec().into(),
    }
}

/// Every later start.
fn resume<D: Disk>(disk: &D, config: &Config, snapshotter: Snapshotter<D>) -> Result<MemberStorage<D>, OpenError> {
    let wal_dir = config.wal_dir();
    let (newest, catalog) = newest_snapshot(disk, &wal_dir, &snapshotter)?;
    let log = LockedLog::read(disk, &wal_dir, &newest)?;
    let identity = stored_identity(log.contents(), &wal_dir)?;
    check_identity(config, identity)?;

    let snapshot = newest.index();
    let last = snapshot + log.contents().entries.len() as u64;
    let (mut wal, contents, state) = open_log_and_database(disk, config, &snapshotter, identity, log, &newest, last)?;
    let applied = state.applied().index;

    let me = identity.member_id;
    check_own_database(config, &state, me, &newest, &contents.entries)?;
    let forced_out = if config.force_new_cluster {
        Some(other_members(&state, &contents.entries, me)?)
    } else {
        // A database that has lost promotions lists voters as learners, so this member might commit alone.
        check_learners(conf_state(&state).learners, &newest, config.state.learners_max)?;
        None
    };

    // A directory without a name, such as one that etcd wrote, gets one now. Peers accept the new name for the same
    // member, unless the data is a restored snapshot.
    let incarnation = incarnation(disk, config, !is_restored(&newest, applied, &contents.entries))?;
    // The database has reached `snapshot`, so received databases up to and including that index are obsolete.
    snapshotter.remove_leftovers(snapshot + 1)?;

    wal.set_segment_bytes(config.segment_bytes);
    let mut hard_state = contents.hard_state;
    let mut entries = contents.entries;
    // The commit index is not always synced, but every entry in the database was committed.
    let last_term = entries.last().map_or(newest.term(), |entry| entry.term);
    advance_hard_state(&mut wal, &mut hard_state, last_term, applied)?;

    if let Some(others) = forced_out {
        // etcd truncates the log at the commit index. But the stored index may be behind what was acknowledged, and
        // committing the remaining entries of the only survivor does no harm (decision 0003).
        hard_state.commit = last;
        let changes = removals(others, hard_state);
        hard_state.commit += changes.len() as u64;
        wal.save(&hard_state, &changes)?;
        wal.sync()?;
        entries.extend(changes);
    }

    let storage = raft_storage(&state, &newest, hard_state, &entries)?;
    let members = state.membership().members().cloned().collect();
    Ok(MemberStorage {
        identity,
        wal,
        snapshotter,
        state,
        log: storage,
        catalog,
        members,
        incarnation,
    })
}

/// The snapshot to start from, including one that a crash has interrupted between its record and its commit index.
///
/// If that record were ignored, it would become valid whenever the commit index passes it. After `--force-new-cluster`
/// that happens in another history, whose data the snapshot's database would then replace.
///
/// This reads all segments, so it also returns where their entries are.
pub(crate) fn newest_snapshot<D: Disk>(
    disk: &D,
    wal_dir: &Path,
    snapshotter: &Snapshotter<D>,
) -> Result<(proto::walpb::Snapshot, Catalog), OpenError> {
    let mut records = wal::snapshot_records(disk, wal_dir)?;
    for record in records.uncommitted.into_iter().rev() {
        if has_received(disk, snapshotter, record.index())? && !mutant::planted(Bug::IgnoreUncommittedSnapshot) {
            return Ok((record, records.catalog));
        }
    }
    let mut newest = records.valid.pop().unwrap_or_default();
    // etcd 3.4 wrote the configuration only to the `.snap` file, and later releases keep its records.
    if newest.index() > 0 && newest.conf_state.is_none() {
        let file = snapshotter.load_newest(std::slice::from_ref(&newest))?;
        newest.conf_state = file.and_then(|snapshot| snapshot.metadata?.conf_state);
    }
    Ok((newest, records.catalog))
}

/// Whether the database of a snapshot from the leader waits to replace the current one.
fn has_received<D: Disk>(disk: &D, snapshotter: &Snapshotter<D>, index: u64) -> Result<bool, OpenError> {
    let path = snapshotter.database_path(index);
    disk.exists(&path).map_err(OpenError::io("looking for", &path))
}

/// Raises the hard state to a term and a commit index that the member's other data proves.
///
/// A hard state is written after its entries, so a torn write can keep entries of a term that it lacks. Whatever this
/// member appended next in its own term would then go back in time. It has not sent a vote in the lost term, because a
/// vote is sent only once it is durable.
fn advance_hard_state<D: Disk>(
    wal: &mut Wal<D>,
    hard_state: &mut HardState,
    term: u64,
    commit: u64,
) -> Result<(), OpenError> {
    let stored = *hard_state;
    if stored.term < term && !mutant::planted(Bug::KeepTermBehindLog) {
        (hard_state.term, hard_state.vote) = (term, raft::NONE);
    }
    hard_state.commit = stored.commit.max(commit);
    // Raft does not store it again, and a snapshot record is valid only if the log has a commit index that reaches it.
    if *hard_state != stored {
        wal.append(hard_state, &[])?;
    }
    Ok(())
}

/// Reads the member and cluster ids from the log's metadata.
pub(crate) fn stored_identity(contents: &Contents, wal_dir: &Path) -> Result<Identity, OpenError> {
    let metadata = Metadata::decode(contents.metadata.clone()).map_err(|error| OpenError::Metadata {
        dir: wal_dir.to_owned(),
        reason: error.to_string(),
    })?;
    if metadata.node_id == 0 || metadata.cluster_id == 0 {
        return Err(OpenError::Metadata {
            dir: wal_dir.to_owned(),
            reason: "member or cluster id is missing".into(),
        });
    }
    Ok(Identity {
        member_id: metadata.node_id,
        cluster_id: metadata.cluster_id,
    })
}

/// Opens the log for appending, and a database that ends between the snapshot `newest` and the index `last`. Repairs
/// what a crash may have left: an incomplete tail, and a received database that has not replaced the old one yet.
fn open_log_and_database<D: Disk>(
    disk: &D,
    config: &Config,
    snapshotter: &Snapshotter<D>,
    identity: Identity,
    log: LockedLog<'_, D>,
    newest: &proto::walpb::Snapshot,
    last: u64,
) -> Result<(Wal<D>, Contents, StateMachine<D>), OpenError> {
    let (path, snapshot) = (config.database(), newest.index());
    let received = snapshotter.database_path(snapshot);
    let has_received = has_received(disk, snapshotter, snapshot)?;
    let found = match open_state(disk, config, identity) {
        // A power cut can undo the rename that replaced this file, after its space was reused. The received database
        // and the log contain everything that it did.
        Err(error) if has_received && error.damage() == Damage::Corrupt(Part::Database) => None,
        opened => Some(opened?),
    };

    // The check precedes the repair, because a rejected start must not change the log.
    if let Some(state) = &found {
        check_log_end(state, &path, last)?;
    }
    let (mut wal, mut contents) = log.open_or_repair()?;
    if contents.hard_state.commit < snapshot {
        // Once the received database has been renamed, only the commit index leads the next start to this snapshot.
        advance_hard_state(&mut wal, &mut contents.hard_state, newest.term(), snapshot)?;
        wal.sync()?;
    }

    let state = match found {
        Some(state) if state.applied().index >= snapshot || !has_received => state,
        old => {
            // A crash came after the snapshot was recorded and before its database replaced the old one. The old one
            // stays open until the new name is durable, so that its space is not reused: see `Wal::purge`.
            disk.rename(&received, &path)
                .map_err(OpenError::io("renaming", &received))?;
            disk.sync_dir(snapshotter.dir())
                .map_err(OpenError::io("syncing", snapshotter.dir()))?;
            drop(old);
            let state = open_state(disk, config, identity)?;
            check_log_end(&state, &path, last)?;
            state
        }
    };

    let applied = state.applied().index;
    if applied < snapshot {
        return Err(OpenError::DatabaseBehindLog {
            path,
            applied,
            snapshot,
        });
    }
    Ok((wal, contents, state))
}

/// A database that lacks this member is foreign, unless it ends before the entry that adds the member.
fn check_own_database<D: Disk>(
    config: &Config,
    state: &StateMachine<D>,
    me: u64,
    snapshot: &proto::walpb::Snapshot,
    entries: &[Entry],
) -> Result<(), OpenError> {
    let cluster = state.membership();
    let must_be_member =
        mutant::planted(Bug::RejectDatabaseBeforeJoin) || joined_by(me, state.applied().index, snapshot, entries);
    let knows_only_others =
        cluster.members().next().is_some() && cluster.member(me).is_none() && !cluster.is_removed(me);
    if must_be_member && knows_only_others {
        return Err(OpenError::ForeignDatabase {
            path: config.database(),
            member: me,
        });
    }
    Ok(())
}

/// Builds raft's in-memory log from the newest snapshot and the entries after it.
fn raft_storage<D: Disk>(
    state: &StateMachine<D>,
    newest: &proto::walpb::Snapshot,
    hard_state: HardState,
    entries: &[Entry],
) -> Result<MemoryStorage, OpenError> {
    let mut storage = MemoryStorage::new();
    if newest.index() > 0 || state.applied().index > 0 {
        // As in etcd 3.7, the configuration comes from the database, which may be ahead of the snapshot: entries in the
        // database are not applied to raft again.
        let metadata = SnapshotMetadata {
            conf_state: Some(without_zombies(conf_state(state), newest, entries)),
            index: newest.index(),
            term: newest.term(),
        };
        let snapshot = Snapshot {
            data: Bytes::new(),
            metadata: Some(metadata),
        };
        storage.apply_snapshot(snapshot).map_err(raft::Error::from)?;
    }

    storage.append(entries).map_err(raft::Error::from)?;
    storage.set_hard_state(hard_state);
    Ok(storage)
}

/// Leaves out the members that neither the snapshot nor any entry after it has added to raft (etcd #20967).
///
/// A restore by etcd 3.4 leaves the previous cluster's members in the database, where etcd ignores them up to 3.5. They
/// never vote, so counting them could make a quorum impossible, even for the change that removes them.
fn without_zombies(mut members: ConfState, snapshot: &proto::walpb::Snapshot, entries: &[Entry]) -> ConfState {
    let knows_all_members = snapshot.index() == 0 || snapshot.conf_state.is_some();
    if knows_all_members && !mutant::planted(Bug::CountZombieVoters) {
        // Unapplied entries count too, because etcd may store a member before the index of its entry.
        let has_joined = |id: &u64| joined_by(*id, u64::MAX, snapshot, entries);
        members.voters.retain(has_joined);
        members.learners.retain(has_joined);
    }
    members
}

/// Every entry in the database was durable in the log before, so a log that ends earlier is damaged.
fn check_log_end<D: Disk>(state: &StateMachine<D>, path: &Path, last: u64) -> Result<(), OpenError> {
    let applied = state.applied().index;
    if applied > last {
        return Err(OpenError::DatabaseAheadOfLog {
            path: path.to_owned(),
            applied,
            last,
        });
    }
    Ok(())
}

/// Rejects a database that has lost promotions (etcd #19557, #20793). With one voter too few, its quorums still overlap
/// those of the other members, and etcd starts too. With more, this member could commit alone.
fn check_learners(mut learners: Vec<u64>, snapshot: &proto::walpb::Snapshot, max: usize) -> Result<(), OpenError> {
    if learners.len() > max {
        return Err(OpenError::TooManyLearners { learners, max });
    }
    // A voter never becomes a learner again.
    learners.retain(|id| {
        snapshot
            .conf_state
            .as_ref()
            .is_some_and(|state| state.voters.contains(id))
    });
    if learners.len() > 1 {
        return Err(OpenError::LostPromotions { voters: learners });
    }
    Ok(())
}

/// Whether the data is a restored snapshot that no member has used yet: the log consists of the entries that add the
/// members, in term 1, and the database starts there (etcdutl/snapshot/v3_snapshot.go, saveWALAndSnap).
pub(crate) fn is_restored(snapshot: &proto::walpb::Snapshot, applied: u64, later: &[Entry]) -> bool {
    let voters = snapshot
        .conf_state
        .as_ref()
        .map_or(0, |state| state.voters.len() as u64);
    voters > 0 && snapshot.term() == 1 && snapshot.index() == voters && applied == voters && later.is_empty()
}

/// Whether a member had joined the cluster at entry `applied`, according to the log. A member that catches up from
/// the first entry may stop before the one that adds it.
pub(crate) fn joined_by(member: u64, applied: u64, snapshot: &proto::walpb::Snapshot, entries: &[Entry]) -> bool {
    let by_snapshot = snapshot.conf_state.as_ref().is_some_and(|state| {
        let mut all = state.voters.iter().chain(&state.learners);
        all.any(|id| *id == member)
    });
    let mut changes = entries
        .iter()
        .filter(|entry| entry.index <= applied && entry.r#type() == EntryType::EntryConfChange)
        .filter_map(|entry| ConfChange::decode(entry.data.clone()).ok());
    by_snapshot
        || changes.any(|change| {
            let adds = [
                ConfChangeType::ConfChangeAddNode,
                ConfChangeType::ConfChangeAddLearnerNode,
            ];
            adds.contains(&change.r#type()) && change.node_id == member
        })
}

/// The members besides this one at the end of the log, which `--force-new-cluster` removes.
///
/// # Errors
/// This member is not a voter there, so the cluster would be left without one.
fn other_members<D: Disk>(state: &StateMachine<D>, entries: &[Entry], me: u64) -> Result<Vec<u64>, OpenError> {
    let members = state.membership().members();
    let mut is_voter: BTreeMap<u64, bool> = members.map(|member| (member.id, !member.is_learner)).collect();
    let applied = state.applied().index;
    let later = entries
        .iter()
        .filter(|entry| entry.index > applied && entry.r#type() == EntryType::EntryConfChange);
    for change in later.filter_map(|entry| ConfChange::decode(entry.data.clone()).ok()) {
        match change.r#type() {
            ConfChangeType::ConfChangeAddNode => {
                is_voter.insert(change.node_id, true);
            }
            ConfChangeType::ConfChangeAddLearnerNode => {
                is_voter.entry(change.node_id).or_insert(false);
            }
            ConfChangeType::ConfChangeRemoveNode => {
                is_voter.remove(&change.node_id);
            }
            ConfChangeType::ConfChangeUpdateNode => {}
        }
    }
    match is_voter.remove(&me) {
        Some(true) => Ok(is_voter.into_keys().collect()),
        _ => Err(OpenError::ForcedWithoutVote { member: me }),
    }
}

/// Entries that remove members, for `--force-new-cluster` (etcd server/storage/util.go).
fn removals(members: Vec<u64>, hard_state: HardState) -> Vec<Entry> {
    let changes = members.into_iter().zip(hard_state.commit + 1..).map(|(id, index)| {
        let change = ConfChange {
            r#type: ConfChangeType::ConfChangeRemoveNode as i32,
            node_id: id,
            ..ConfChange::default()
        };
        let data = change.encode_to_vec().into();
        Entry {
            term: hard_state.term,
            index,
            r#type: EntryType::EntryConfChange as i32,
            data,
        }
    });
    changes.collect()
}

fn conf_state<D: Disk>(state: &StateMachine<D>) -> ConfState {
    let ids = |learners| {
        let chosen = state
            .membership()
            .members()
            .filter(move |member| member.is_learner == learners);
        chosen.map(|member| member.id).collect::<Vec<u64>>()
    };
    ConfState {
        voters: ids(false),
        learners: ids(true),
        ..ConfState::default()
    }
}

fn open_state<D: Disk>(disk: &D, config: &Config, identity: Identity) -> Result<StateMachine<D>, OpenError> {
    let path = config.database();
    let state = state_machine::Config {
        member_id: identity.member_id,
        cluster_id: identity.cluster_id,
        ..config.state.clone()
    };
    StateMachine::open(disk.clone(), &path, state).map_err(|source| OpenError::database(&path, source))
}

fn check_identity(config: &Config, found: Identity) -> Result<(), OpenError> {
    match config.expect {
        Some(wanted) if wanted != found => Err(OpenError::OtherIdentity {
            dir: config.data_dir.clone(),
            member: wanted.member_id,
            cluster: wanted.cluster_id,
            found_member: found.member_id,
            found_cluster: found.cluster_id,
        }),
        _ => Ok(()),
    }
}

/// Names the data directory on its first start, in `member/incarnation`, which etcd ignores.
fn incarnation<D: Disk>(disk: &D, config: &Config, adopted: bool) -> Result<Incarnation, OpenError> {
    if let Some(known) = stored_incarnation(disk, config)? {
        return Ok(known);
    }
    let made = Incarnation {
        name: config.incarnation,
        adopted,
    };
    let dir = config.member_dir();
    let (path, building) = (dir.join("incarnation"), dir.join("incarnation.tmp"));
    let file = disk
        .open(&building, Open::WriteOrCreate)
        .map_err(OpenError::io("creating", &building))?;
    let text = format!("{:032x}\n{}", made.name, if made.adopted { ADOPTED } else { "" });
    file.set_len(0).map_err(OpenError::io("emptying", &building))?;
    file.write_all_at(text.as_bytes(), 0)
        .map_err(OpenError::io("writing", &building))?;
    file.sync_data().map_err(OpenError::io("syncing", &building))?;
    disk.rename(&building, &path)
        .map_err(OpenError::io("renaming", &building))?;
    disk.sync_dir(&dir).map_err(OpenError::io("syncing", &dir))?;
    Ok(made)
}

/// Second line of `member/incarnation` if the directory had data when it was named.
const ADOPTED: &str = "adopted\n";

/// The name of the data directory; `None` before its first start.
///
/// # Errors
/// The file cannot be read.
pub fn stored_incarnation<D: Disk>(disk: &D, config: &Config) -> Result<Option<Incarnation>, OpenError> {
    let path = &config.member_dir().join("incarnation");
    if !disk.exists(path).map_err(OpenError::io("looking for", path))? {
        return Ok(None);
    }
    let file = disk.open(path, Open::Read).map_err(OpenError::io("opening", path))?;
    let mut text = [0; 64];
    let n = file.read_at(&mut text, 0).map_err(OpenError::io("reading", path))?;
    let text = std::str::from_utf8(&text[..n]).unwrap_or_default();
    let (name, rest) = text.split_once('\n').unwrap_or((text, ""));
    Ok(u128::from_str_radix(name, 16).ok().map(|name| Incarnation {
        name,
        adopted: rest == ADOPTED,
    }))
}

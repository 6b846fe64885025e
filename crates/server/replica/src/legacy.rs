//! Examines a data directory that etcd 3.5 or older has run, before this server changes it.
//!
//! Invariants:
//! - The log and the database are only read, so the previous binary can still open them.
//! - Data that this server, or etcd 3.6 or later, has run last is not examined.

use disk::Disk;
use prost::Message as _;
use proto::raftpb::{ConfChange, Entry, EntryType};
use state_machine::apply::{DecodedRequest, Request};
use state_machine::machine::Preview;
use state_machine::membership::{Member, Membership};
use state_machine::v2::{self, V2Keys, V2Store};
use state_machine::version::Version;
use wal::{Contents, LockedLog, Snapshotter};

use crate::bootstrap::{is_restored, joined_by, newest_snapshot, stored_identity, stored_incarnation};
use crate::config::Config;
use crate::damage::Damage;
use crate::error::OpenError;

/// What a start must know about such a directory.
#[derive(Debug)]
pub struct LegacyData {
    pub cluster_version: Option<Version>,
    /// The other members.
    pub peers: Vec<Member>,
    /// Whether it is a restored snapshot that no member has used yet.
    pub is_restored: bool,
}

/// Examines a directory that has a log. Returns `None` if a later version has run it.
///
/// # Errors
/// [`OpenError::V2Keys`], or the files cannot be read. Damage is left to the start, which can repair some of it.
pub fn check_legacy_data<D: Disk>(disk: &D, config: &Config) -> Result<Option<LegacyData>, OpenError> {
    match examine(disk, config) {
        Err(error) if error.damage() != Damage::None => Ok(None),
        result => result,
    }
}

fn examine<D: Disk>(disk: &D, config: &Config) -> Result<Option<LegacyData>, OpenError> {
    let (applied, mut cluster) = match read_database(disk, config)? {
        Some((_, cluster)) if cluster.version() >= Some(&Version::new(3, 6, 0)) => return Ok(None),
        Some(found) => found,
        None => return Ok(None),
    };

    let (wal_dir, snapshotter) = (config.wal_dir(), Snapshotter::new(disk.clone(), &config.snap_dir()));
    let (newest, _) = newest_snapshot(disk, &wal_dir, &snapshotter)?;
    let log = LockedLog::read(disk, &wal_dir, &newest)?;
    let contents = log.contents();
    let me = stored_identity(contents, &wal_dir)?.member_id;
    if has_published_with_v3(me, &contents.entries) {
        return Ok(None);
    }

    if !config.state.drops_v2_keys {
        let snapshot = snapshotter.load_newest(std::slice::from_ref(&newest))?;
        if let Some(keys) = v2_keys(&snapshot.unwrap_or_default().data, &contents.entries, applied) {
            let dir = config.data_dir.clone();
            return Err(OpenError::V2Keys { dir, keys });
        }
    }

    apply_member_changes(&mut cluster, contents, applied);
    // A restore by etcd 3.4 leaves the previous cluster's members in the database.
    let is_peer = |member: &&Member| member.id != me && joined_by(member.id, u64::MAX, &newest, &contents.entries);
    Ok(Some(LegacyData {
        cluster_version: cluster.version().cloned(),
        peers: cluster.members().filter(is_peer).cloned().collect(),
        is_restored: is_restored(&newest, applied, &contents.entries),
    }))
}

/// The last applied index and the cluster, unless there is no database or this server has written it last.
fn read_database<D: Disk>(disk: &D, config: &Config) -> Result<Option<(u64, Membership)>, OpenError> {
    let path = config.database();
    if !disk.exists(&path).map_err(OpenError::io("looking for", &path))? {
        return Ok(None);
    }
    let unreadable = |source: state_machine::OpenError| OpenError::database(&path, source);
    let database = Preview::open(disk.clone(), &path, &config.state).map_err(unreadable)?;
    // Our etcdutl writes checksums too, but does not name the directory.
    if database.has_checksums() && stored_incarnation(disk, config)?.is_some() {
        return Ok(None);
    }
    let (position, cluster) = database.cluster().map_err(unreadable)?;
    Ok(Some((position.index, cluster)))
}

fn normal(entries: &[Entry]) -> impl DoubleEndedIterator<Item = &Entry> {
    entries.iter().filter(|entry| entry.r#type() == EntryType::EntryNormal)
}

/// A member publishes its attributes at every start. Up to 3.5, etcd uses a v2 request for that.
fn has_published_with_v3(member: u64, entries: &[Entry]) -> bool {
    let is_publication = |entry: &&Entry| {
        let request = DecodedRequest::read(&entry.data).map(|decoded| decoded.request);
        matches!(request, Ok(Request::ClusterMemberAttrSet(set)) if set.member_id == member)
    };
    let last = normal(entries).rev().find(is_publication);
    last.is_some_and(|entry| !v2::is_request(&entry.data))
}

/// The keys at the end of the log. Without any, the keys of writes that this server would have to apply.
fn v2_keys(snapshot: &[u8], entries: &[Entry], applied: u64) -> Option<V2Keys> {
    let (mut store, mut unapplied) = (V2Store::from_snapshot(snapshot), V2Store::default());
    for entry in normal(entries) {
        store.apply(entry.index, &entry.data);
        if entry.index > applied && !v2::is_skipped(&entry.data) {
            unapplied.apply(entry.index, &entry.data);
        }
    }
    store.keys().or_else(|| unapplied.keys())
}

/// Applies the committed changes that the database lacks.
fn apply_member_changes(cluster: &mut Membership, log: &Contents, applied: u64) {
    let missing = applied + 1..=log.hard_state.commit;
    let is_missing = |entry: &&Entry| missing.contains(&entry.index) && entry.r#type() == EntryType::EntryConfChange;
    for entry in log.entries.iter().filter(is_missing) {
        let change = ConfChange::decode(entry.data.clone());
        if let Ok(Ok(Ok(change))) = change.map(|change| cluster.validate(&change)) {
            cluster.apply_change(change);
        }
    }
}

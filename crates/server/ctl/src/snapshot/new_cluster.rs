//! Makes a database the state of a new cluster, on any disk.
//!
//! Invariant: the log starts with committed entries that add the N members at indexes 1 to N in term 1. The consistent
//! index of the database is N.

use std::path::Path;

use bolt::WriteTx;
use bytes::Bytes;
use disk::Disk;
use prost::Message;
use proto::raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata};
use proto::walpb;
use state_machine::conf_state::conf_state_to_json;
use state_machine::membership::member_key;
use state_machine::schema::{self, Bucket};
use state_machine::v2;
use wal::{Snapshotter, Wal};

use super::identity::Identity;
use super::restore::{RestoreError, io_error};

/// The term of the restored log.
const TERM: u64 = 1;

/// The metadata at the start of each etcd log file (etcdserverpb.Metadata).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(crate) node_id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) cluster_id: u64,
}

/// Replaces the members and the consistent index in a database.
///
/// # Errors
/// If the database cannot be read.
pub fn replace_members<D: Disk>(write: &mut WriteTx<'_, D>, identity: &Identity) -> Result<(), bolt::Error> {
    for bucket in [
        Bucket::Members,
        Bucket::MembersRemoved,
        Bucket::Cluster,
        Bucket::Key,
        Bucket::Meta,
    ] {
        write.create_bucket(bucket.name())?;
    }

    for bucket in [Bucket::Members, Bucket::MembersRemoved] {
        clear(write, bucket.name())?;
    }
    for member in identity.members.members() {
        write.put(
            Bucket::Members.name(),
            &member_key(member.id),
            member.to_json().as_bytes(),
        )?;
    }

    // The new log starts with one entry for each member, and the database already contains their effect.
    let meta = Bucket::Meta.name();
    let members = identity.members.members().count() as u64;
    write.put(meta, schema::CONSISTENT_INDEX, &schema::encode_u64(members))?;
    write.put(meta, schema::TERM, &schema::encode_u64(TERM))?;
    write.put(
        meta,
        schema::CONF_STATE,
        conf_state_to_json(&conf_state(identity)).as_bytes(),
    )?;
    Ok(())
}

fn clear<D: Disk>(write: &mut WriteTx<'_, D>, bucket: &[u8]) -> Result<(), bolt::Error> {
    let mut keys: Vec<Bytes> = Vec::new();
    if let Some(bucket) = write.bucket(bucket)? {
        let mut cursor = bucket.cursor();
        let mut pair = cursor.first()?;
        while let Some((key, _)) = pair {
            keys.push(key);
            pair = cursor.next()?;
        }
    }
    keys.iter().try_for_each(|key| write.delete(bucket, key))
}

fn conf_state(identity: &Identity) -> ConfState {
    ConfState {
        voters: identity.members.members().map(|member| member.id).collect(),
        ..ConfState::default()
    }
}

/// Writes the initial Raft state: a log with one committed entry that adds each member, and a `.snap` file at the last
/// of those entries.
///
/// # Errors
/// If the files cannot be written.
pub fn write_log<D: Disk>(disk: &D, identity: &Identity, snap_dir: &Path, wal_dir: &Path) -> Result<(), RestoreError> {
    if let Some(parent) = wal_dir.parent() {
        disk.create_dir_all(parent).map_err(io_error("create", parent))?;
    }
    let metadata = Metadata {
        node_id: identity.member_id,
        cluster_id: identity.cluster_id,
    };
    let mut wal = Wal::create(disk, wal_dir, &metadata.encode_to_vec())?;

    let mut entries = Vec::new();
    for (member, index) in identity.members.members().zip(1..) {
        let change = ConfChange {
            r#type: ConfChangeType::ConfChangeAddNode as i32,
            node_id: member.id,
            context: member.to_json().into(),
            id: 0,
        };
        let data = change.encode_to_vec().into();
        entries.push(Entry {
            r#type: EntryType::EntryConfChange as i32,
            term: TERM,
            index,
            data,
        });
    }

    let commit = entries.len() as u64;
    let vote = identity.members.members().next().map_or(0, |member| member.id);
    wal.save(
        &HardState {
            term: TERM,
            vote,
            commit,
        },
        &entries,
    )?;

    let conf_state = conf_state(identity);
    let metadata = SnapshotMetadata {
        conf_state: Some(conf_state.clone()),
        index: commit,
        term: TERM,
    };
    let data = v2::membership_json(&identity.members).into();
    Snapshotter::new(disk.clone(), snap_dir).save(&Snapshot {
        data,
        metadata: Some(metadata),
    })?;

    // A member starts only from a snapshot that has a record in the log.
    let record = walpb::Snapshot {
        index: Some(commit),
        term: Some(TERM),
        conf_state: Some(conf_state),
    };
    wal.save_snapshot(&record)?;
    wal.close()?;
    Ok(())
}

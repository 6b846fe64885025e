//! Reads the changes in a snapshot file, and writes the snapshot of a later revision.
//!
//! No server runs, so no lease expires and no request limit applies.

use crate::change::{decode_revision, digest, encode_revision};
use crate::replay::{Cursor, Survivors};
use crate::{Change, Error, Hasher, Sink};
use bolt::{Db, Item, Options};
use bytes::Bytes;
use disk::RealDisk;
use prost::Message;
use proto::authpb::User;
use proto::leasepb::Lease;
use ring::digest;
use std::collections::HashMap;
use std::io::Write;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};

const KEYS: &[u8] = b"key";
const LEASES: &[u8] = b"lease";
const META: &[u8] = b"meta";
pub(crate) const AUTH: &[u8] = b"auth";
pub(crate) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(crate) const USERS: &[u8] = b"authUsers";
const COMPACTIONS: [&[u8]; 2] = [b"scheduledCompactRev", b"finishedCompactRev"];
/// Size of the records in one transaction.
const BATCH_BYTES: usize = 8 << 20;
/// Approximate memory of a pending record besides its key and value.
const RECORD_OVERHEAD_BYTES: usize = 200;
/// TTL in seconds of a lease that had ended before the recorder could query it.
const UNKNOWN_TTL: i64 = 60;

#[derive(Debug)]
pub struct Snapshot {
    db: Db<RealDisk>,
    /// Its revision.
    pub end: Cursor,
    /// It has every change after this revision.
    pub compacted: i64,
    /// The revision of its last record, or 0. `etcdutl` reports this one, and raises it in a restore.
    pub last_record: i64,
    was_compacted: bool,
}

/// What a member that starts from a snapshot reports for its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// HashKV.
    pub hash: u32,
    /// -1 if nothing was compacted.
    pub compacted: i64,
    pub keys: u64,
}

impl Snapshot {
    pub fn open(path: &Path) -> Result<Snapshot, Error> {
        let db = Db::open(
            RealDisk,
            path,
            Options {
                read_only: true,
                ..Options::default()
            },
        )?;
        let read = db.read()?;
        let missing = || Error::Malformed(format!("{} is not an etcd database", path.display()));

        let meta = read.bucket(META)?.ok_or_else(missing)?;
        let (mut compacted, mut was_compacted) = (0, false);
        for name in COMPACTIONS {
            if let Some(revision) = meta.get(name)? {
                compacted = compacted.max(decode_revision(&revision)?.0);
                was_compacted = true;
            }
        }

        let last = read.bucket(KEYS)?.ok_or_else(missing)?.cursor().last()?;
        let last = last
            .map(|(position, record)| Change::from_record(&position, record))
            .transpose()?;
        let last_record = last.as_ref().map_or(0, |last| last.revision);

        // An empty etcd database is at revision 1.
        let revision = last_record.max(compacted).max(1);
        // The anchor is the digest of the last change, or 0 if that is unknown. A compaction may have removed that
        // change, and the empty record with which a restore bumps the revision is not a change of any key.
        let last = last.filter(|last| last.revision > compacted && !last.is_bump());
        let anchor = last.map_or(0, |last| last.anchor());

        Ok(Snapshot {
            db,
            end: Cursor { revision, anchor },
            compacted,
            last_record,
            was_compacted,
        })
    }

    /// The users, in the order of their names. `None` if authentication is disabled.
    pub fn users(&self) -> Result<Option<Vec<User>>, Error> {
        let read = self.db.read()?;
        let (Some(auth), Some(stored)) = (read.bucket(AUTH)?, read.bucket(USERS)?) else {
            return Ok(None);
        };
        if auth.get(AUTH_ENABLED)?.is_none_or(|enabled| enabled[..] != [1]) {
            return Ok(None);
        }

        let (mut users, mut cursor) = (Vec::new(), stored.cursor());
        let mut next = cursor.first()?;
        while let Some((_, record)) = next {
            users.push(User::decode(record).map_err(|error| Error::Malformed(format!("a user: {error}")))?);
            next = cursor.next()?;
        }
        Ok(Some(users))
    }

    /// Checks every page and every record, and reads each only once. Fails early once `is_cancelled` returns `true`.
    pub fn examine(&self, is_cancelled: &dyn Fn() -> bool) -> Result<Summary, Error> {
        // A member reports -1 if nothing was compacted, and the summary must match its report.
        let compacted = if self.was_compacted { self.compacted } else { -1 };
        let (mut hasher, mut is_key_bucket) = (Hasher::new(compacted), false);
        let mut add = |item| {
            match item {
                _ if is_cancelled() => return Err(Error::Io(std::io::ErrorKind::Interrupted.into())),
                Item::Bucket(name) => is_key_bucket = name == KEYS,
                Item::Pair(position, record) if is_key_bucket => {
                    hasher.add_record(&position, &record, &Change::from_record(&position, record.clone())?);
                }
                Item::Pair(..) => {}
            }
            Ok(())
        };

        let mut added = Ok(());
        let problems = bolt::check_and_visit(&self.db.read()?, &mut |item| {
            added = add(item);
            match added {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });

        if let Some(problem) = problems.first() {
            return Err(Error::Malformed(format!("the database is corrupt: {problem}")));
        }
        added.map(|()| Summary {
            compacted,
            keys: hasher.keys(),
            hash: hasher.finish(),
        })
    }

    /// Passes all changes up to a revision to the sink.
    pub fn read(&self, until: i64, sink: &mut dyn Sink) -> Result<(), Error> {
        self.read_and_release(until, sink, &mut drop)
    }

    /// Like [`Snapshot::read`]. `release` gets the parts of the file that this call will not read again.
    pub fn read_and_release(
        &self,
        until: i64,
        sink: &mut dyn Sink,
        release: &mut dyn FnMut(Range<u64>),
    ) -> Result<(), Error> {
        let read = self.db.read()?;
        let Some(bucket) = read.bucket(KEYS)? else {
            return Ok(());
        };

        let mut cursor = bucket.cursor();
        let mut pair = cursor.first()?;
        while let Some((position, record)) = pair {
            let change = Change::from_record(&position, record)?;
            if change.revision <= until {
                sink.add(change)?;
            }

            let leaf = cursor.leaf_extent();
            pair = cursor.next()?;
            if leaf != cursor.leaf_extent()
                && let Some(finished) = leaf
            {
                release(finished);
            }
        }
        Ok(())
    }

    fn for_each(&self, bucket: &[u8], visit: &mut dyn FnMut(Bytes, Bytes) -> Result<(), Error>) -> Result<(), Error> {
        let read = self.db.read()?;
        let Some(bucket) = read.bucket(bucket)? else {
            return Ok(());
        };
        let mut cursor = bucket.cursor();
        let mut pair = cursor.first()?;
        while let Some((key, value)) = pair {
            visit(key, value)?;
            pair = cursor.next()?;
        }
        Ok(())
    }
}

/// Writes a snapshot with the changes that it receives, and with the users, roles and leases of an earlier one.
#[derive(Debug)]
pub struct SnapshotWriter {
    db: Db<RealDisk>,
    path: PathBuf,
    /// Without the compactions of the cluster, a long chain would exceed every quota.
    compaction: Option<Survivors>,
    pending: Vec<(Bytes, Option<Bytes>)>,
    pending_bytes: usize,
    /// Lease and TTL of the keys that have one, by the digest of the key.
    leased: HashMap<u128, (i64, i64)>,
}

impl SnapshotWriter {
    /// Starts a snapshot at `path`, which must be missing or empty, with everything from `base` except its key records.
    /// With `compaction`, the new snapshot is marked as compacted at that revision.
    pub fn create(path: &Path, base: &Snapshot, compaction: Option<Survivors>) -> Result<SnapshotWriter, Error> {
        let db = Db::open(
            RealDisk,
            path,
            Options {
                growth_bytes: 0,
                ..Options::default()
            },
        )?;

        let mut write = db.write()?;
        for name in base.db.read()?.buckets()? {
            write.create_bucket(&name)?;

            // The caller adds the key records afterwards, as changes.
            if name != KEYS {
                base.for_each(&name, &mut |key, value| Ok(write.put(&name, &key, &value)?))?;
            }
        }
        if let Some(survivors) = &compaction {
            for name in COMPACTIONS {
                write.put(META, name, &encode_revision(survivors.revision(), 0))?;
            }
        }
        write.commit()?;

        Ok(SnapshotWriter {
            db,
            path: path.to_owned(),
            compaction,
            pending: Vec::new(),
            pending_bytes: 0,
            leased: HashMap::new(),
        })
    }

    fn commit(&mut self) -> Result<(), Error> {
        let mut write = self.db.write()?;
        // Nothing is inserted between revisions later. With full pages, the result meets a quota that the cluster met.
        write.set_fill_percent(KEYS, 1.0)?;
        write.write_all(KEYS, self.pending.drain(..))?;
        self.pending_bytes = 0;
        Ok(write.commit()?)
    }

    /// Adds the leases of the remaining keys, and the SHA-256 that `etcdutl snapshot restore` expects.
    pub fn finish(mut self) -> Result<(), Error> {
        self.commit()?;

        let mut ttls: HashMap<i64, i64> = HashMap::new();
        for (lease, ttl) in self.leased.into_values() {
            ttls.entry(lease)
                .and_modify(|known| *known = ttl.max(*known))
                .or_insert(ttl);
        }

        let mut write = self.db.write()?;
        write.create_bucket(LEASES)?;
        for (id, ttl) in ttls {
            // A lease from the base snapshot is kept as it is.
            let known = write.bucket(LEASES)?.map(|leases| leases.get(&id.to_be_bytes()));
            if known.transpose()?.flatten().is_none() {
                // The TTL is unknown if the lease had ended before the recorder could query it.
                let ttl = if ttl > 0 { ttl } else { UNKNOWN_TTL };
                write.put(
                    LEASES,
                    &id.to_be_bytes(),
                    &Lease {
                        id,
                        ttl,
                        remaining_ttl: 0,
                    }
                    .encode_to_vec(),
                )?;
            }
        }
        write.commit()?;

        drop(self.db);
        append_hash(&self.path)
    }
}

fn append_hash(path: &Path) -> Result<(), Error> {
    let mut file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; 1 << 20];
    while let len @ 1.. = std::io::Read::read(&mut file, &mut buffer)? {
        hash.update(&buffer[..len]);
    }
    file.write_all(hash.finish().as_ref())?;
    Ok(file.sync_all()?)
}

/// Writes the snapshot of a cluster without keys, leases and users. `path` must be missing or empty.
pub fn write_empty(path: &Path) -> Result<(), Error> {
    let options = Options {
        growth_bytes: 0,
        ..Options::default()
    };
    let db = Db::open(RealDisk, path, options)?;
    let mut write = db.write()?;
    let others = [
        "alarm",
        "auth",
        "authRoles",
        "authUsers",
        "cluster",
        "members",
        "members_removed",
    ];
    for name in [KEYS, LEASES, META].into_iter().chain(others.map(str::as_bytes)) {
        write.create_bucket(name)?;
    }
    write.commit()?;
    drop(db);
    append_hash(path)
}

impl Sink for SnapshotWriter {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        // Like etcd, it keeps a deletion at the compaction revision.
        let is_compacted = |survivors: &Survivors| {
            if change.deleted {
                change.revision < survivors.revision()
            } else {
                change.revision <= survivors.revision() && !survivors.contains(&change)
            }
        };
        if self.compaction.as_ref().is_some_and(is_compacted) {
            return Ok(());
        }
        if change.lease != 0 {
            self.leased.insert(digest(&change.key), (change.lease, change.ttl));
        } else if !self.leased.is_empty() {
            self.leased.remove(&digest(&change.key));
        }
        let (position, record) = change.record();
        self.pending_bytes += record.len() + RECORD_OVERHEAD_BYTES;
        self.pending.push((position.into(), Some(record.into())));
        if self.pending_bytes >= BATCH_BYTES {
            self.commit()?;
        }
        Ok(())
    }
}

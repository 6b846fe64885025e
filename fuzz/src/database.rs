//! The bbolt file, the state machine's data in it, and log entries.

use bytes::Bytes;
use disk::{Disk, File, MemoryDisk, Open};
use proto::raftpb::{Entry, EntryType};
use state_machine::schema::Bucket;
use state_machine::{Auth, Config, StateMachine};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

const FILE: &str = "/db";
const PAGE: usize = 512;
/// Each meta page has a page header, then magic, version, other fields, and a checksum.
const HEADER: usize = 16;
const META: usize = 64;

fn read_all(disk: &MemoryDisk) -> Vec<u8> {
    let file = disk.open(Path::new(FILE), Open::Read).expect("in memory");
    let mut bytes = vec![0; file.len().expect("in memory") as usize];
    file.read_exact_at(&mut bytes, 0).expect("in memory");
    bytes
}

fn put(disk: &MemoryDisk, bytes: &[u8]) {
    let file = disk.open(Path::new(FILE), Open::WriteOrCreate).expect("in memory");
    file.write_all_at(bytes, 0).expect("in memory");
}

fn options() -> bolt::Options {
    bolt::Options {
        page_size: PAGE,
        growth_bytes: 0,
        // Otherwise the checksums would keep mutated pages from the parser.
        on_damage: bolt::OnDamage::Report,
        ..bolt::Options::default()
    }
}

/// A database with all kinds of pages: branches, leaves, inline buckets, overflow pages and free pages.
pub fn base() -> Vec<u8> {
    let disk = MemoryDisk::new(1);
    let db = bolt::Db::open(disk.clone(), Path::new(FILE), options()).expect("a new one");
    for round in 0..3u32 {
        let mut tx = db.write().expect("a transaction");
        if round == 0 {
            tx.create_bucket(b"key").expect("a bucket");
            tx.create_bucket(b"meta").expect("a bucket");
        }
        for n in (0..60u32).filter(|n| n % 3 == round) {
            let value = vec![n as u8; if n % 20 == 0 { 1500 } else { 20 }];
            tx.put(b"key", &n.to_be_bytes(), &value).expect("put");
        }
        tx.put(b"meta", b"a", b"b").expect("put");
        tx.commit().expect("commit");
    }
    let mut tx = db.write().expect("a transaction");
    for n in 10..25u32 {
        tx.delete(b"key", &n.to_be_bytes()).expect("delete");
    }
    tx.commit().expect("commit");
    drop(db);
    read_all(&disk)
}

static BASE: LazyLock<Vec<u8>> = LazyLock::new(base);

fn fix_meta_checksums(bytes: &mut [u8]) {
    for page in [0, PAGE] {
        if let Some(body) = bytes.get_mut(page + HEADER..page + HEADER + META) {
            let sum = body[..META - 8].iter().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
            });
            body[META - 8..].copy_from_slice(&sum.to_le_bytes());
        }
    }
}

/// The database file described by `data`: either raw bytes, or the base file with patches (three bytes of position, one
/// of length, and the new bytes).
fn image(data: &[u8]) -> Vec<u8> {
    let Some((mode, mut rest)) = data.split_first() else {
        return Vec::new();
    };
    let mut bytes = if mode & 1 == 0 {
        rest.to_vec()
    } else {
        let mut bytes = BASE.clone();
        while let [a, b, c, len, more @ ..] = rest {
            let position = u32::from_le_bytes([*a, *b, *c, 0]) as usize % bytes.len();
            let len = usize::from(*len % 32).min(more.len()).min(bytes.len() - position);
            bytes[position..position + len].copy_from_slice(&more[..len]);
            rest = &more[len..];
        }
        bytes
    };
    if mode & 2 == 0 {
        fix_meta_checksums(&mut bytes);
    }
    bytes
}

/// Opens, checks, reads, writes and compacts a database.
pub fn database(data: &[u8]) {
    let bytes = image(data);
    if bytes.is_empty() {
        return;
    }
    let disk = MemoryDisk::new(1);
    put(&disk, &bytes);
    let read_only = bolt::Options {
        read_only: true,
        ..options()
    };
    if let Ok(db) = bolt::Db::open(disk.clone(), Path::new(FILE), read_only) {
        walk(&db);
    }
    if let Ok(db) = bolt::Db::open(disk.clone(), Path::new(FILE), options()) {
        walk(&db);
        if let Ok(mut tx) = db.write() {
            let put = tx.put(b"key", b"new", &[1; 700]);
            let deleted = tx.delete(b"key", &[0, 0, 0, 30]);
            if put.is_ok() && deleted.is_ok() {
                let _ = tx.commit();
            }
        }
        for _ in 0..4 {
            if db.compact_step(64).is_err() {
                break;
            }
        }
    }
    // Open it like etcdutl, backups and members do.
    let _ = StateMachine::open(disk, Path::new(FILE), machine());
}

fn walk(db: &bolt::Db<MemoryDisk>) {
    let Ok(tx) = db.read() else {
        return;
    };
    let _ = bolt::check(&tx);
    for name in tx.buckets().unwrap_or_default() {
        let Ok(Some(bucket)) = tx.bucket(&name) else {
            continue;
        };
        let _ = bucket.buckets();
        let mut cursor = bucket.cursor();
        let (mut next, mut steps) = (cursor.first(), 0u32);
        while let Ok(Some((key, _))) = &next {
            if steps.is_multiple_of(7) {
                let _ = bucket.get(key);
                let _ = bucket.bucket(key);
            }
            steps += 1;
            next = cursor.next();
        }
        let mut last = cursor.last();
        while let Ok(Some(_)) = last {
            last = cursor.prev();
        }
        let _ = cursor.seek(&[0, 0, 0, 20]);
    }
}

fn machine() -> Config {
    Config {
        member_id: 1,
        cluster_id: 2,
        backend: state_machine::backend::Options {
            file: options(),
            ..Default::default()
        },
        ..Config::default()
    }
}

/// The users of an empty database.
pub static EMPTY_AUTH: LazyLock<Auth> = LazyLock::new(|| {
    let machine = StateMachine::open(MemoryDisk::new(1), Path::new(FILE), machine()).expect("a new database");
    machine.auth().clone()
});

const BUCKETS: [Bucket; 10] = Bucket::REQUIRED;

/// A database with the records in `data`: bucket, one byte of key length, two of value length, key and value.
pub fn fill(mut data: &[u8]) -> MemoryDisk {
    let disk = MemoryDisk::new(1);
    let db = bolt::Db::open(disk.clone(), Path::new(FILE), options()).expect("a new one");
    let mut records = std::collections::BTreeMap::new();
    while let [bucket, key, low, high, rest @ ..] = data {
        let name = BUCKETS[usize::from(*bucket) % BUCKETS.len()].name();
        let key_len = usize::from(*key % 40).min(rest.len());
        let (key, rest) = rest.split_at(key_len);
        let value_len = usize::from(u16::from_le_bytes([*low, *high]) % 2048).min(rest.len());
        let (value, rest) = rest.split_at(value_len);
        if !key.is_empty() {
            records.insert((name, key.to_vec()), value.to_vec());
        }
        data = rest;
    }
    let mut tx = db.write().expect("a transaction");
    for bucket in BUCKETS {
        tx.create_bucket(bucket.name()).expect("a bucket");
    }
    for ((bucket, key), value) in records {
        tx.put(bucket, &key, &value).expect("put");
    }
    tx.commit().expect("commit");
    disk
}

/// The contents of the database: keys, leases, members, users, alarms and versions. Opens and reads it, and applies
/// entries.
pub fn state(data: &[u8]) {
    let disk = fill(data);
    let Ok(mut machine) = StateMachine::open(disk, Path::new(FILE), machine()) else {
        return;
    };
    exercise(&mut machine);
    let after = machine.applied().index;
    for n in 1..=2 {
        let Some(index) = after.checked_add(n) else {
            return;
        };
        let put = proto::etcdserverpb::InternalRaftRequest {
            id: n,
            put: Some(proto::etcdserverpb::PutRequest {
                key: Bytes::from_static(b"k"),
                value: Bytes::from_static(b"v"),
                ..Default::default()
            }),
            ..Default::default()
        };
        let entry = Entry {
            index,
            term: 1,
            data: prost::Message::encode_to_vec(&put).into(),
            ..Default::default()
        };
        if machine.apply(&entry, Duration::ZERO).is_err() {
            return;
        }
    }
    let _ = machine.commit();
}

fn exercise(machine: &mut StateMachine<MemoryDisk>) {
    machine.promote(Duration::ZERO, Duration::ZERO);
    let _ = machine.expired_leases(Duration::from_secs(1 << 40), 100);
    let _ = machine.due_checkpoints(Duration::from_secs(5));
    let _ = machine.storage_version();
    for member in machine.membership().members() {
        let _ = member.to_json();
    }
    let _ = state_machine::v2::membership_json(machine.membership());
    for _ in 0..3 {
        if machine.compact_step(100).is_err() {
            return;
        }
    }
}

/// Log entries: type, two bytes of length, and data. Invalid entries may be rejected but must not cause a panic.
pub fn entries(mut data: &[u8]) {
    let disk = MemoryDisk::new(1);
    let Ok(mut machine) = StateMachine::open(disk, Path::new(FILE), machine()) else {
        panic!("a new database must open");
    };
    let mut index = machine.applied().index;
    while let [kind, low, high, rest @ ..] = data {
        let len = usize::from(u16::from_le_bytes([*low, *high]) % 4096).min(rest.len());
        index += 1;
        let mut entry = Entry {
            index,
            term: 1,
            data: Bytes::copy_from_slice(&rest[..len]),
            ..Default::default()
        };
        data = &rest[len..];
        let now = Duration::from_secs(index);
        let stop = match kind % 4 {
            0 => {
                entry.r#type = EntryType::EntryConfChange.into();
                machine.apply_conf_change(&entry).is_err()
            }
            _ => machine.apply(&entry, now).is_err(),
        };
        if stop {
            break;
        }
        if kind % 8 == 7 {
            exercise(&mut machine);
        }
    }
    let _ = machine.commit();
}

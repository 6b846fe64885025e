//! Reads a log written by etcd, and checks that our first records are byte for byte the same.

use std::collections::BTreeSet;

use disk::RealDisk;
use prost::Message;
use proto::etcdserverpb::InternalRaftRequest;
use proto::walpb;
use test_support::{Etcd, wait_for};

#[test]
#[ignore = "needs etcd"]
fn reads_and_continues_log_of_killed_etcd() {
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    let etcd = Etcd::start(&data, &["--snapshot-count=20"]);
    // On a busy machine a write may time out and still be in the log.
    let put = |key: &str, value: &str| wait_for(key, || etcd.ctl_output(&["put", key, value]).status.success());
    put("first", "value");
    for number in 0..30 {
        put(&format!("key{number}"), &"v".repeat(number * 100));
    }
    drop(etcd);

    let dir = data.join("member/wal");
    let snapshots = wal::valid_snapshots(&RealDisk, &dir).unwrap();
    assert!(
        snapshots.len() >= 2,
        "expected a snapshot record besides the first one: {snapshots:?}"
    );
    let first = walpb::Snapshot::default();
    let contents = wal::read(&RealDisk, &dir, &first).unwrap();
    assert!(contents.hard_state.commit <= contents.entries.len() as u64);
    let keys = contents.entries.iter().filter_map(|entry| {
        let request = (entry.r#type == 0).then(|| InternalRaftRequest::decode(entry.data.clone()).unwrap())?;
        request.put.map(|put| String::from_utf8(put.key.to_vec()).unwrap())
    });
    let keys: Vec<String> = keys.collect();
    assert_eq!(keys.first().map(String::as_str), Some("first"));
    let numbered: BTreeSet<&String> = keys.iter().filter(|key| key.starts_with("key")).collect();
    assert_eq!(numbered.len(), 30);

    let snapshotter = wal::Snapshotter::new(RealDisk, &data.join("member/snap"));
    let snapshot = snapshotter
        .load_newest(&snapshots)
        .unwrap()
        .expect("a .snap for the newest record");
    assert_eq!(snapshot.metadata.unwrap().index, snapshots.last().unwrap().index());

    // Our log starts with the same bytes: checksum, metadata and the zero snapshot.
    let ours = temp.path().join("ours");
    wal::Wal::create(&RealDisk, &ours, &contents.metadata)
        .unwrap()
        .close()
        .unwrap();
    let name = "0000000000000000-0000000000000000.wal";
    let (ours, theirs) = (
        std::fs::read(ours.join(name)).unwrap(),
        std::fs::read(dir.join(name)).unwrap(),
    );
    let end = ours.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    assert!(end > 60);
    assert_eq!(ours[..end], theirs[..end]);

    // We can append to etcd's log.
    let newest = snapshots.last().unwrap();
    let (mut log, after) = wal::Wal::open(&RealDisk, &dir, newest).unwrap();
    let last = newest.index() + after.entries.len() as u64;
    let entry = proto::raftpb::Entry {
        term: 99,
        index: last + 1,
        ..Default::default()
    };
    log.save(&after.hard_state, &[entry]).unwrap();
    log.close().unwrap();
    assert_eq!(
        wal::read(&RealDisk, &dir, &first).unwrap().entries.last().unwrap().term,
        99
    );
}

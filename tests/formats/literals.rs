//! Pins the stored forms that [`super::fields`] cannot list.
//!
//! The patterns are exhaustive, so that a new field or variant does not compile until it is added here.

use super::release::{QUORATE, decode, read};
use archive::segment::{Header, Kind};
use archive::timeline::Proof;
use archive::{Change, Segment};
use prost::Message;
use proto::quoratepb::{ClientLimits, Limits};
use quorate::api::convert::Accepted;
use quorate::etcd_client::login::Login;
use quorate::operator::reconciler::volume::Refusal;
use quorate::operator::runtime::local::records::VolumeRecord;
use quorate::planner::backup::{Fingerprint, Parent};
use quorate::planner::continuous::Target;
use quorate::planner::state::Origin;
use quorate::planner::{ClusterId, Timestamp};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::process::Command;

pub fn local_volume() -> Value {
    json!({
        "uid": "v", "cluster": "c", "created": 7, "ports": { "client": 1, "peer": 2, "metrics": 3 },
        "ownDisk": true, "refusedPrint": "p", "origin": { "kind": "joiner" },
    })
}

#[test]
fn volume_records_keep_their_fields() {
    let VolumeRecord {
        uid,
        cluster,
        created,
        ports,
        own_disk,
        refused_print,
        state,
    } = decode(&local_volume());
    assert_eq!((&*uid, &*cluster, created, ports.all()), ("v", "c", 7, [1, 2, 3]));
    assert_eq!((own_disk, refused_print.as_deref()), (true, Some("p")));
    assert_eq!(state.origin, Origin::Joiner);

    let origins: [Origin; 3] = decode(&json!([
        { "kind": "initial", "cluster": ["a"], "token": "t" },
        { "kind": "joiner" },
        { "kind": "restored", "token": "t" },
    ]));
    let origins = origins.map(|origin| match origin {
        Origin::Initial { cluster, token } => format!("initial {} {token}", cluster[0]),
        Origin::Joiner => "joiner".to_owned(),
        Origin::Restored { token } => format!("restored {token}"),
    });
    assert_eq!(origins, ["initial a t", "joiner", "restored t"]);

    for kind in ["foreign", "corrupt"] {
        match decode(&json!({ "kind": kind, "what": kind })) {
            Refusal::Foreign(what) => assert_eq!(what, "foreign"),
            Refusal::Corrupt(what) => assert_eq!(what, "corrupt"),
        }
    }
}

#[test]
fn accepted_spec_keeps_the_handover() {
    let accepted: Accepted = decode(&json!({ "spec": { "replicas": 5 }, "handover": "Join" }));
    assert_eq!(accepted.spec.replicas, 5);
}

#[test]
fn login_keeps_its_entries() {
    let entries: BTreeMap<String, String> = decode(&json!({
        "username": "u", "password": "new", "previous-passwords": r#"["old"]"#,
        "token-ES256.key": "pem", "revocation": "r",
    }));
    let login = Login::from_entries(|name| entries.get(name).cloned()).unwrap();
    assert_eq!(login.entries(), entries);
}

#[test]
fn values_in_strings_and_names_keep_their_syntax() {
    let targets: [Target; 3] = decode(&json!(["latest", "7", "1970-01-01T00:00:01.234Z"]));
    assert_eq!(
        targets,
        [Target::Latest, Target::Revision(7), Target::Time(Timestamp(1234))]
    );

    let Fingerprint {
        cluster_id,
        revision,
        checksum,
    } = Fingerprint::decode("a1/7/ff").unwrap();
    assert_eq!((cluster_id, revision, &*checksum), (Some(ClusterId(0xa1)), 7, "ff"));
    let parent = Parent::decode("uid_a1_7_9").unwrap();
    assert_eq!((parent.cluster_id, parent.revision, parent.start), (cluster_id, 7, 9));
    assert_eq!(quorate::backup::catalog::parent_key("", &parent), "uid_a1_7_9.parent");
    let Proof { from, to, holds } = Proof::parse("000000000007_000000000009.disproved").unwrap();
    assert_eq!((from, to, holds), (7, 9, false));
}

#[test]
fn segment_names_keep_their_fields() {
    for (text, kind) in [("exact", Kind::Exact), ("idle", Kind::Idle), ("late", Kind::Late)] {
        let name = format!("000000000001_000000000002_3_4_{text}_281474976710661_0_7_plain_0000000000000008.seg");
        let segment = Segment {
            after: 1,
            last: 2,
            from: 3,
            to: 4,
            kind,
            clock: 1,
            auth: 5,
            compacted: 0,
            bytes: 7,
            key_id: None,
            checksum: 8,
        };
        assert_eq!(Segment::parse(&name), Some(segment));
    }
}

#[test]
fn protobuf_messages_keep_their_tags() {
    let change = Change {
        key: "k".into(),
        create_revision: 2,
        revision: 3,
        version: 4,
        value: "v".into(),
        lease: 6,
        sub: 7,
        deleted: true,
        time: 9,
        ttl: 10,
    };
    assert_eq!(
        change.encode_to_vec(),
        b"\x0a\x01k\x10\x02\x18\x03\x20\x04\x2a\x01v\x30\x06\x38\x07\x40\x01\x48\x09\x50\x0a"
    );
    let header = Header::decode(&b"\x11\x02\0\0\0\0\0\0\0\x19\x03\0\0\0\0\0\0\0"[..]).unwrap();
    assert_eq!((header.anchor_after, header.anchor_last), (2, 3));

    let client = ClientLimits {
        name: "n".into(),
        storage_bytes: 2,
        writes_per_second: 3,
        read_bytes_per_second: 4,
        prefixes: vec!["p".into()],
    };
    let limits = Limits { clients: vec![client] };
    assert_eq!(
        limits.encode_to_vec(),
        b"\x0a\x0c\x0a\x01n\x10\x02\x18\x03\x20\x04\x2a\x01p"
    );
}

#[tokio::test]
async fn local_object_store_keeps_its_fields() {
    let directory = tempfile::tempdir().unwrap();
    quorate::s3_server::ObjectStore::open(directory.path()).await.unwrap();
    let stored: BTreeMap<String, Value> = read(&directory.path().join("object-store.json"));
    assert_eq!(
        Vec::from_iter(stored.keys()),
        ["authority", "certificate", "key", "port"]
    );
}

#[test]
fn probe_accepts_the_object_that_an_earlier_probe_has_left() {
    let directory = tempfile::tempdir().unwrap();
    let object = directory.path().join("store/db/policy.probe");
    let text = b"Quorate tests its access to this store with this object. It can be deleted.\n";
    quorate::system::files::write(&object, text).unwrap();
    let policy = json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdBackup", "metadata": { "name": "policy" },
        "spec": { "clusterRef": { "name": "db" }, "destination": { "pvc": { "claimName": "store" } } },
    });

    let mut job = Command::new(QUORATE);
    job.args("backup-job --probe --cluster db --volume store --spool spool --result result --object".split(' '));
    test_support::run(job.arg(policy.to_string()).current_dir(&directory));
    assert!(!object.exists());
}

//! The backups of released binaries restore to the hashes that their cluster had.

use super::release::{QUORATE, Release, list, read};
use archive::Timeline;
use quorate::backup::Manifest;
use quorate::backup::catalog::Marker;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const SEALED: &str = r#"{"directory":{"path":"sealed"},"encryptionSecretRef":{"name":"seal"}}"#;

fn quorate(directory: &Path, line: &str) -> String {
    test_support::run(Command::new(QUORATE).args(line.split(' ')).current_dir(directory))
}

#[test]
fn snapshots_and_replays_have_the_live_hash() {
    for release in Release::all() {
        let stores = release.unpack("stores");
        for (source, expected) in [
            ("./plain/db/plain.db.zst".to_owned(), "snapshot"),
            (format!("{SEALED} --at 5"), "replay"),
            (format!("{SEALED} --at latest"), "latest"),
        ] {
            quorate(
                stores.path(),
                &format!("download --secrets secrets --output-file {expected} --source {source}"),
            );
            let found: Value = quorate(stores.path(), &format!("etcdutl hashkv {expected} -w json"))
                .parse()
                .unwrap();
            let live: Value = read(&release.file(&format!("hash-{expected}.json")));
            assert_eq!(
                json!({ "hash": found["hash"], "revision": found["hashRevision"] }),
                live,
                "{source}"
            );
        }
    }
}

#[test]
fn manifests_and_names_describe_both_branches() {
    for release in Release::all() {
        let stores = release.unpack("stores");
        let home = stores.path().join("sealed/db");
        let plain: Manifest = read(&list(&stores.path().join("plain/db"), ".manifest.json")[0]);
        assert_eq!((plain.format, plain.revision, plain.live_keys), (1, 3, Some(2)));
        for file in list(&home, ".manifest.json") {
            let sealed: Manifest = read(&file);
            assert_eq!((sealed.format, &sealed.cluster_uid), (2, &plain.cluster_uid));
            assert_eq!(sealed.parent.is_none(), sealed.cluster_id == plain.cluster_id);
        }

        let markers = list(&home, ".branch")
            .into_iter()
            .map(|file| Marker::parse(file.to_str().unwrap()).unwrap());
        let restored = markers.max_by_key(|marker| marker.at).unwrap();
        let parent = restored.parent.unwrap();
        assert_eq!((parent.cluster_id, parent.revision), (Some(plain.cluster_id), 5));

        let files = Vec::from_iter(
            list(&home.join("sealed.archive"), "")
                .iter()
                .flat_map(|path| list(path, "")),
        );
        let timelines = Timeline::parse(files.iter().map(|file| file.to_str().unwrap()));
        let ids = Vec::from_iter(timelines.iter().map(|timeline| timeline.id.cluster_id));
        assert_eq!(ids, [plain.cluster_id, restored.cluster_id]);
        assert!(
            timelines[0]
                .proofs
                .iter()
                .any(|proof| (proof.from, proof.to, proof.holds) == (3, 6, true))
        );
    }
}

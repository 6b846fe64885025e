//! State that cannot be read is reported and kept.

use super::release::{Release, list, read};
use kube::client::Body;
use quorate::api::journal::JournalRecord;
use quorate::api::keys::{CLUSTER_UID, UNREADABLE_VOLUME, VOLUME};
use quorate::operator::reconciler::runtime::Runtime;
use quorate::operator::runtime::kubernetes::record::Record;
use quorate::operator::runtime::kubernetes::record::unreadable::uncopied_state;
use quorate::operator::runtime::local::records::Layout;
use quorate::operator::runtime::local::{LocalRuntime, journal};
use quorate::system::process::Programs;
use serde_json::{Value, json};
use std::path::Path;

#[test]
fn dropped_parts_of_a_journal_are_named() {
    let check = |journal: Value| JournalRecord::check(journal.to_string().as_bytes());
    let member = json!({ "id": "?", "name": "a", "term": 1, "index": 1, "revision": 1 });
    for (journal, expected) in [
        (json!({ "members": 1 }), "cannot be parsed"),
        (json!({ "members": [member] }), "(.members)"),
        (json!({ "clusterID": "?" }), "(.clusterID)"),
        (
            json!({ "resolver": { "recordedIn": ["s"], "links": [1] } }),
            "(.resolver.links)",
        ),
        (
            json!({ "headway": [{ "member": "a", "lag": 1, "at": 1, "later": 1 }] }),
            "(.headway[0].later)",
        ),
    ] {
        let error = check(journal).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    check(json!({ "moveStarted": 1, "adopted": false, "recovery": null, "resolver": { "links": [] } })).unwrap();
}

/// Reads a record with this data and writes it. Returns the warnings, and the data that was sent.
async fn rewrite(data: Value) -> (Vec<String>, Value) {
    let (sender, sent) = std::sync::mpsc::channel();
    let echo = tower::service_fn(move |request: http::Request<Body>| {
        let sender = sender.clone();
        async move {
            let body = request.into_body().collect_bytes().await?;
            sender.send(body.clone()).unwrap();
            kube::Result::<_>::Ok(http::Response::new(Body::from(body)))
        }
    });
    let api = kube::Api::default_namespaced(kube::Client::new(echo, "default"));

    let stored = serde_json::from_value(json!({ "metadata": { "name": "record" }, "data": data })).unwrap();
    let mut record = Record::decode(&stored);
    let mut journal = record.journal.clone();
    journal.adopted = !journal.adopted;
    record.accepted = None;
    record.write(&api, stored.metadata, &journal, None).await.unwrap();
    let mut written: Value = serde_json::from_slice(&sent.try_recv().unwrap()).unwrap();
    (record.unreadable.warnings, written["data"].take())
}

#[tokio::test]
async fn kubernetes_record_keeps_the_last_unreadable_value_of_each_key() {
    for key in ["journal", "volumes", "spec"] {
        let copy = format!("{key}.unreadable");
        let (warnings, data) = rewrite(json!({ key: "{", &copy: "older" })).await;
        assert!(warnings[0].contains(&copy), "{warnings:?}");

        let (warnings, data) = rewrite(data).await;
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(data[&copy], "{");
    }
}

#[tokio::test]
async fn copies_do_not_exceed_the_size_limit_of_a_record() {
    let large = "€".repeat(300_000);
    let (_, data) = rewrite(json!({ "journal": large, "spec": large })).await;
    assert!(data["journal.unreadable"] == large && data.to_string().len() < 1 << 20);
}

#[test]
fn unreadable_state_of_an_own_claim_is_copied_once() {
    let needs_copy = |owner: &str, state: &str, copy: &str| {
        let annotations = json!({ CLUSTER_UID: owner, VOLUME: state, UNREADABLE_VOLUME: copy });
        let claim = serde_json::from_value(json!({ "metadata": { "annotations": annotations } })).unwrap();
        uncopied_state(&claim, "own").is_some()
    };
    assert!(needs_copy("own", "{", "older"));
    assert!(!needs_copy("own", "{", "{"));
    assert!(!needs_copy("other", "{", "older"));
    assert!(!needs_copy("own", r#"{"origin":{"kind":"joiner"}}"#, "older"));
}

/// Loads and stores the records, as a starting operator does. Returns the number of all warnings about them.
async fn restart(directory: &Path) -> anyhow::Result<usize> {
    let programs = Programs::bundled(Path::new("unused"));
    let mut runtime = LocalRuntime::open(directory, "db", programs, Default::default(), false)?;
    runtime.persist(&journal::load(runtime.layout())?).await?;
    let events = std::fs::read_to_string(runtime.layout().file("events.log")).unwrap_or_default();
    Ok(events.matches("inspect the original").count())
}

#[tokio::test]
async fn local_records_are_copied_and_reported_once() {
    for release in Release::all() {
        let directory = release.unpack("local");
        let layout = Layout::new(directory.path(), "db");
        assert_eq!(restart(directory.path()).await.unwrap(), 0);

        let damages = [
            (layout.file("journal.json"), "/updates/settings/working"),
            (layout.file("cluster.json"), "/accepted/spec/replicas"),
            (list(&layout.file("members"), "")[0].join("volume.json"), "/origin"),
        ];
        for (count, (file, pointer)) in (1..).zip(damages) {
            let mut content: Value = read(&file);
            *content.pointer_mut(pointer).unwrap() = json!("damaged");
            std::fs::write(&file, content.to_string()).unwrap();
            assert_eq!(restart(directory.path()).await.unwrap(), count);
            assert_eq!(restart(directory.path()).await.unwrap(), count);
            assert_eq!(read::<Value>(&file.with_extension("json.unreadable")), content);
        }
    }
}

#[tokio::test]
async fn truncated_local_record_is_an_error_and_stays() {
    for name in ["journal.json", "cluster.json"] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("db").join(name);
        quorate::system::files::write(&file, b"{").unwrap();
        let error = restart(directory.path()).await.unwrap_err().to_string();
        assert!(error.contains(&format!("{name} is damaged")), "{error}");
        assert_eq!(std::fs::read(file).unwrap(), b"{");
    }
}

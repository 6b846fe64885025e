//! Compares the fields of all stored JSON types with `testdata/fields.txt`.
//!
//! Invariant: `UPDATE=1` only adds lines, so it cannot approve an incompatible change.

use super::probe::probe;
use super::release::{TESTDATA, contains};
use super::schema::{Cursor, Hint};
use quorate::api::journal::{ProgramRecord, RecoveryRecord, ResolverRecord, SettingsRecord, UpdatesRecord};
use quorate::operator::runtime::{kubernetes, local};
use quorate::planner::{self, journal};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

/// The kind of value at each path.
type Fields = BTreeMap<String, String>;

fn stored_fields() -> Fields {
    let types = [
        fields::<planner::Journal>("journal"),
        fields::<ResolverRecord>("journal.resolver"),
        fields::<Option<RecoveryRecord>>("journal.recovery"),
        fields::<Option<UpdatesRecord>>("journal.updates"),
        fields::<Option<ProgramRecord>>("journal.program"),
        fields::<Option<ProgramRecord>>("journal.previousProgram"),
        fields::<kubernetes::record::VolumeRecord>("volume"),
        fields::<quorate::backup::Manifest>("manifest"),
        fields::<quorate::certificates::CertificateAuthority>("ca"),
        fields::<quorate::certificates::Issued>("issued"),
        fields::<quorate::operator::reconciler::kept::Kept>("kept"),
        fields::<quorate::operator::reconciler::passwords::clients::PasswordRecord>("passwords"),
        fields::<quorate::operator::reconciler::data_dir::Recovered>("recovered"),
        fields::<local::records::ClusterRecord>("local-cluster"),
        fields::<local::records::ProcessRecord>("local-process"),
        fields::<local::ports::Ports>("local-ports"),
        fields::<quorate::system::process::Process>("local-pid"),
    ];
    types.into_iter().flatten().collect()
}

/// Covers lenient fields, tagged enums and flattened structs, which hide their content from a probe.
fn hint(path: &str) -> Option<Hint> {
    Some(match path {
        "journal.access" => Hint::Type(probe::<planner::credentials::AccessRecord>),
        "journal.clusterID" => Hint::Type(probe::<Option<planner::ClusterId>>),
        "journal.failures.*.shortage" => Hint::Type(probe::<Option<journal::Shortage>>),
        "journal.fence" => Hint::Type(probe::<journal::Fence>),
        "journal.members" => Hint::Type(probe::<Vec<journal::KnownMember>>),
        "journal.replacements" => Hint::Type(probe::<planner::replacement::Replacements>),
        "journal.resolver.bootstrap" => Hint::Type(probe::<journal::BootstrapRestore>),
        "journal.resolver.doubtfulTail" => Hint::Type(probe::<journal::DoubtfulTail>),
        "journal.resolver.links" => Hint::Type(probe::<Vec<planner::resolver::Link>>),
        "journal.resolver.offeredRestore" => Hint::Type(probe::<journal::OfferedRestore>),
        "journal.resolver.recordedIn" => Hint::Type(probe::<Vec<String>>),
        "journal.resolver.replacement" => Hint::Type(probe::<planner::step::RestoreData>),
        "journal.resolver.setAside" => Hint::Type(probe::<quorate::api::journal::resolver::SetAsideRecord>),
        "journal.resolver.storeCheck" => Hint::Type(probe::<journal::StoreCheck>),
        "journal.resolver.surveys" => Hint::Type(probe::<Vec<planner::survey::Survey>>),
        "journal.resolver.survivorIndex" => Hint::Type(probe::<u64>),
        "journal.resolver.watchedArchive" => Hint::Type(probe::<journal::WatchedArchive>),
        "journal.setbacks" => Hint::Type(probe::<Option<journal::Setbacks>>),
        "journal.updates.settings" => Hint::Type(probe::<SettingsRecord>),
        "journal.verification" => Hint::Type(probe::<Option<planner::verification::Verification>>),
        "local-cluster.accepted" => Hint::Literal(json!({ "spec": { "replicas": 3 } })),
        "local-cluster.volumes.*" => Hint::Literal(super::literals::local_volume()),
        "volume.note.origin" => Hint::Literal(json!({ "kind": "joiner" })),
        "volume.note.refused" => Hint::Literal(json!({ "kind": "corrupt", "what": "page 3" })),
        _ => return None,
    })
}

/// Marks the fields that are read but not written back, such as aliases: a release before a rename would miss them.
fn fields<T: Serialize + DeserializeOwned>(name: &str) -> Fields {
    let mut fields = Fields::new();
    for mut field in Cursor::new(name, probe::<T>, hint).fields() {
        let written = T::deserialize(&field.example).and_then(serde_json::to_value);
        if !written.is_ok_and(|written| contains(&written, &field.example)) {
            field.kind += ", not written";
        }
        fields.insert(field.path, field.kind);
    }
    fields
}

fn incompatibilities(pinned: &Fields, current: &Fields) -> Vec<String> {
    let mut found = Vec::new();
    for (path, kind) in pinned {
        match current.get(path) {
            None => found.push(format!("{path} was renamed or removed")),
            Some(new) if new != kind => found.push(format!("{path} has changed from `{kind}` to `{new}`")),
            Some(_) => {}
        }
    }
    for (path, kind) in current.iter().filter(|(path, _)| !pinned.contains_key(*path)) {
        let is_parent_stored = path
            .rsplit_once('.')
            .is_some_and(|(parent, _)| pinned.contains_key(parent));
        if is_parent_stored && kind.contains("required") {
            found.push(format!("{path} is new, and needs #[serde(default)]"));
        }
    }
    found
}

#[test]
fn stored_fields_are_pinned() {
    let file = format!("{TESTDATA}/fields.txt");
    let text = std::fs::read_to_string(&file).unwrap();
    let lines = text.lines().map(|line| line.split_once(": ").expect(line));
    let pinned: Fields = lines.map(|(path, kind)| (path.into(), kind.into())).collect();
    let current = stored_fields();
    let broken = incompatibilities(&pinned, &current);
    assert!(
        broken.is_empty(),
        "stored data must stay readable:\n{}",
        broken.join("\n")
    );

    if std::env::var_os("UPDATE").is_some() {
        let lines = current.iter().map(|(path, kind)| format!("{path}: {kind}\n"));
        return std::fs::write(file, String::from_iter(lines)).unwrap();
    }
    let new = Vec::from_iter(current.keys().filter(|path| !pinned.contains_key(*path)));
    assert!(
        new.is_empty(),
        "run UPDATE=1 cargo test --test integration formats:: to pin {new:#?}"
    );
}

#[test]
fn only_optional_additions_are_compatible() {
    macro_rules! version {
        ($($body:tt)*) => {{
            #[derive(Serialize, Deserialize)]
            enum Stored { Variant { $($body)* } }
            fields::<Vec<Stored>>("list")
        }};
    }
    let pinned = version!(a: Option<u64>);
    let check = |current| incompatibilities(&pinned, &current).join("\n");

    assert_eq!(
        check(version!(a: Option<u64>, b: Option<(u8, u8)>, #[serde(default)] c: bool)),
        ""
    );
    assert_eq!(
        check(version!(b: Option<u64>)),
        "list.*.Variant.a was renamed or removed"
    );
    assert!(check(version!(#[serde(alias = "a")] b: Option<u64>)).contains("not written"));
    assert!(check(version!(a: Option<u32>)).contains("to `u32 or null`"));
    assert!(check(version!(#[serde(default)] a: u64)).contains("to `u64`"));
    assert!(check(version!(a: Option<u64>, b: bool)).contains("b is new"));
}

//! Generates docs/metadata.md from the tables of keys and event reasons.

use quorate::api::events::EventReason;
use quorate::api::keys::{self, Audience};
use quorate::planner::status::values::{ConditionReason, ConditionType};
use quorate::planner::step::StepKind;
use std::fmt::Write;
use std::path::PathBuf;
use strum::{EnumMessage, EnumProperty, IntoEnumIterator};

const INTRODUCTION: &str = "# Labels, annotations and events

This page is generated from the code. All names on it stay valid in later releases.
";

const KEYS: [(Audience, &str, &str); 3] = [
    (
        Audience::Request,
        "What you can set",
        "The plugin's commands set most of these. The operator executes a request when that is safe, and the status shows what it waits for.",
    ),
    (
        Audience::Published,
        "What the operator sets",
        "Use these in selectors, policies and scripts.",
    ),
    (
        Audience::Internal,
        "The operator's own state",
        "Do not edit these, and do not depend on their values. Tools that copy or restore objects must keep them.",
    ),
];

const EVENTS: [(&str, &str); 3] = [
    ("EtcdCluster", "Other events of a cluster"),
    ("EtcdBackup", "Events of backups and policies"),
    ("local", "Events of the local runtime"),
];

fn page(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)
}

fn cell(description: &str) -> String {
    description.trim().trim_end_matches('.').replace('|', "\\|")
}

fn write_event(text: &mut String, name: &str, description: Option<&str>) -> std::fmt::Result {
    writeln!(text, "| `{name}` | {} |", cell(description.expect("a description")))
}

fn reference() -> Result<String, std::fmt::Error> {
    let mut text = INTRODUCTION.to_owned();
    for (audience, title, remark) in KEYS {
        writeln!(
            text,
            "\n## {title}\n\n{remark}\n\n| Key | Kind | On | Meaning |\n|---|---|---|---|"
        )?;
        for key in keys::ALL.iter().filter(|key| key.audience == audience) {
            let meaning = cell(key.description);
            writeln!(
                text,
                "| `{}` | {:?} | {} | {meaning} |",
                key.name, key.kind, key.objects
            )?;
        }
    }
    let header = "| Reason | Meaning |\n|---|---|";
    let remark = "Each step is an event of the cluster. It is a warning if the step repairs something, or has failed.";
    writeln!(text, "\n## Events of steps\n\n{remark}\n\n{header}")?;
    for kind in StepKind::iter() {
        write_event(&mut text, kind.name(), kind.get_documentation())?;
    }
    for (object, title) in EVENTS {
        writeln!(text, "\n## {title}\n\n{header}")?;
        for reason in EventReason::iter().filter(|reason| reason.get_str("object") == Some(object)) {
            write_event(&mut text, reason.name(), reason.get_documentation())?;
        }
    }
    Ok(text)
}

/// With `UPDATE=1` in the environment the file is updated first.
#[test]
fn metadata_reference_is_up_to_date() {
    let text = reference().unwrap();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(page("metadata.md"), &text).expect("docs can be written");
    }
    assert!(
        std::fs::read_to_string(page("metadata.md")).unwrap_or_default() == text,
        "docs/metadata.md is stale: run UPDATE=1 cargo test --test integration metadata_reference::"
    );
    for reason in EventReason::iter() {
        assert!(
            text.contains(&format!("`{}`", reason.name())),
            "{reason:?} has no known object"
        );
    }
}

#[test]
fn conditions_and_reasons_are_documented() {
    let pages = ["conditions.md", "operator-internals.md"];
    let text = pages.map(|name| std::fs::read_to_string(page(name)).unwrap()).concat();
    let types = ConditionType::iter().map(ConditionType::name);
    let names = types.chain(ConditionReason::iter().map(ConditionReason::name));
    let missing: Vec<&str> = names.filter(|name| !text.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "{pages:?} lack {missing:?}");
}

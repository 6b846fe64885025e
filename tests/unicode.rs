//! No text that a user can write makes a command panic, or controls a terminal.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use test_support::LocalCluster;

/// Text that our parsers look for, and letters whose length changes with their case.
const PIECES: [&str; 18] = [
    ":", "=", " ", "://", "@", "\"", "\n", "/", "; ", "password", "value:\"", "10", "ä", "İ", "ẞ", "語", "🦀",
    "\u{301}",
];

fn text(random: &mut StdRng) -> String {
    let count = *[1, 3, 12, 900].choose(random).unwrap();
    let piece = |_| match PIECES.get(random.random_range(0..24)) {
        Some(piece) => (*piece).to_owned(),
        None => random.random_range('\u{a0}'..'\u{d7ff}').to_string(),
    };
    (0..count).map(piece).collect()
}

/// Replaces all messages, and some other strings.
fn scramble(value: &mut Value, random: &mut StdRng) {
    match value {
        Value::String(old) if random.random_ratio(1, 6) => *old = text(random),
        Value::Array(items) => items.iter_mut().for_each(|item| scramble(item, random)),
        Value::Object(fields) => {
            fields.values_mut().for_each(|field| scramble(field, random));
            if fields.contains_key("reason") || fields.contains_key("health") {
                fields.insert("message".into(), text(random).into());
                fields.insert("status".into(), json!(["True", "False"].choose(random)));
            }
        }
        _ => {}
    }
}

#[test]
fn commands_do_not_panic_on_generated_text() {
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    let manifest = json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": {"name": "db"},
        "spec": {"replicas": 1, "storage": {"size": "16Gi"}, "repair": {"after": "5m"}, "extraArgs": {"log-format": "json"}},
    });
    cluster.write_manifest(&manifest.to_string());
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    cluster.kill_operator();
    let status_file = cluster.cluster().join("status.yaml");
    let status: Value = serde_yaml::from_slice(&std::fs::read(&status_file).unwrap()).unwrap();
    let seeds = std::env::var("QUORATE_SEEDS").map_or(6, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let random = &mut StdRng::seed_from_u64(seed);
        let run = |arguments: &[&str]| {
            let (_, output) = cluster.quorate(&[arguments, &["--dir"]].concat());
            assert!(!output.contains("panicked"), "seed {seed}, {}: {output}", arguments[0]);
            output
        };
        let (key, other) = (format!("/{}", text(random)), text(random));
        std::fs::write(&status_file, status.to_string()).unwrap();
        assert!(cluster.etcdctl(&["put", &key, &other]).0);
        run(&["history", "db", &key]);
        run(&["get", "db", &key, "--at", &other]);
        run(&["replace", "--member", &other]);
        run(&["top"]);

        let (mut status, mut manifest) = (status.clone(), manifest.clone());
        scramble(&mut manifest["spec"], random);
        let file = cluster.directory.path().join(format!("{seed}.yaml"));
        std::fs::write(&file, manifest.to_string()).unwrap();
        run(&["plan", "-f", file.to_str().unwrap()]);
        for part in ["conditions", "members", "plan"] {
            scramble(&mut status[part], random);
        }
        std::fs::write(&status_file, serde_yaml::to_string(&status).unwrap()).unwrap();
        assert!(run(&["status"]).contains("problem: "));
        run(&["explain"]);
        run(&["doctor"]);
        run(&["report", "--output-file", file.with_extension("tgz").to_str().unwrap()]);
    }
}

#[test]
fn control_characters_are_escaped() {
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    let manifest = json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": {"name": "db"},
        "spec": {"replicas": 1, "auditLog": {}},
    });
    cluster.write_manifest(&manifest.to_string());
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    let (controls, key) = (['\u{1b}', '\u{9b}', '\u{202e}'], "/ä\u{1b}\u{9b}\u{202e}");
    for change in [&["put", key, key][..], &["del", key]] {
        test_support::wait_for("the change", || cluster.etcdctl(change).0);
    }

    for command in [
        &["history", "db", key][..],
        &["get", "db", key, "--at", "2"],
        &["diff", "db", "--prefix", "/", "--from", "2"],
        &["undelete", "db", "--prefix", "/", "--dry-run"],
    ] {
        for format in ["wide", "json", "yaml"] {
            let (succeeded, output) = cluster.quorate(&[command, &["-o", format, "--dir"]].concat());
            let is_escaped = output.contains("202e") && !output.contains(controls);
            assert!(succeeded && is_escaped, "{} -o {format}: {output:?}", command[0]);
        }
    }

    let line = test_support::wait_for("the audit log has the deletion", || {
        let member = std::fs::read_dir(cluster.cluster().join("members"))
            .ok()?
            .next()?
            .ok()?;
        let files = std::fs::read_dir(member.path()).ok()?.flatten();
        let logs = String::from_iter(files.filter_map(|file| std::fs::read_to_string(file.path()).ok()));
        let is_deletion = |line: &&str| line.contains(r#""operation":"Delete""#) && line.ends_with('}');
        logs.lines().find(is_deletion).map(str::to_owned)
    });
    assert!(!line.contains(controls), "{line:?}");
    assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["key"], key);
}

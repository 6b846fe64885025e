//! Tests that an argument which changes what is read or written is used, refused, or named in a warning.
//!
//! Every argument of every command is listed here, so a new one fails the test until somebody has checked its
//! combinations. The shared options are accepted everywhere, because scripts pass them to every command.

use super::{parse, tree};
use crate::cli::Command;
use crate::cli::commands::{self, SharedOptions};
use clap::Args;
use std::collections::BTreeSet;

/// The arguments that each command uses whenever it accepts them. Those after `|` have no effect in some combinations,
/// in which the same data is read and written with and without them.
const REVIEWED: &[(&str, &str)] = &[
    ("status", "cluster all-namespaces"),
    ("explain", "cluster"),
    ("plan", "file exit-code"),
    ("doctor", "cluster kubernetes-cacert failing unexpired-backups"),
    ("backup", "cluster like name dry-run | no-wait timeout"),
    (
        "restore",
        "cluster manifest in-place backup at into no-backup source cluster-id | secrets encryption-key allow-unencrypted yes dry-run no-wait timeout",
    ),
    (
        "history",
        "names limit since stored source cluster-id | kube-namespace etcd-prefix show-secrets secrets encryption-key allow-unencrypted image",
    ),
    (
        "get",
        "names at stored source cluster-id | kube-namespace etcd-prefix show-secrets secrets encryption-key allow-unencrypted image",
    ),
    (
        "diff",
        "cluster prefix etcd-prefix kube-namespace from to stored source cluster-id name-only | show-secrets secrets encryption-key allow-unencrypted image",
    ),
    (
        "undelete",
        "cluster prefix etcd-prefix kube-namespace at deletion overwrite dry-run stored source cluster-id | settle yes secrets encryption-key allow-unencrypted image",
    ),
    ("defrag", "cluster compact dry-run | yes no-wait timeout"),
    ("move-leader", "cluster member dry-run | no-wait timeout"),
    ("replace", "cluster member dry-run | no-wait timeout"),
    ("recover", "cluster approve dry-run | no-wait timeout"),
    ("revoke", "cluster dry-run | yes no-wait timeout"),
    (
        "handover",
        "cluster join leave cancel | member peer-url client-url certificates dry-run no-wait timeout",
    ),
    ("top", "cluster by watch prefix count member | depth"),
    ("report", "cluster output-file"),
    (
        "download",
        "source artifact cluster-id at output-file | secrets encryption-key allow-unencrypted volume",
    ),
    ("backups", "location | secrets encryption-key allow-unencrypted"),
    ("demo", "keep verbose"),
    ("local up", "file status-page-port"),
    ("local object-store", "bucket"),
    ("local delete", "cluster dry-run"),
    ("completion", "shell"),
];

fn collect(command: &clap::Command, path: &str, found: &mut BTreeSet<String>) {
    let name = |argument: &clap::Arg| argument.get_long().unwrap_or(argument.get_id().as_str()).to_owned();
    let shared = SharedOptions::augment_args(clap::Command::new("shared"));
    let shared: Vec<String> = shared.get_arguments().map(name).collect();
    // The operator writes the arguments of hidden commands, and its own are settings that do not depend on each other.
    let is_for_users = |command: &&clap::Command| !command.is_hide_set() && command.get_name() != "operator";
    for child in command.get_subcommands().filter(is_for_users) {
        let path = format!("{path}{} ", child.get_name());
        let own = child.get_arguments().map(name).filter(|name| !shared.contains(name));
        found.extend(own.map(|name| format!("{path}{name}")));
        collect(child, &path, found);
    }
}

#[test]
fn every_argument_is_reviewed() {
    let mut found = BTreeSet::new();
    collect(&tree("quorate"), "", &mut found);
    for (command, arguments) in REVIEWED {
        for argument in arguments.split(' ') {
            found.remove(&format!("{command} {argument}"));
        }
    }
    assert!(found.is_empty(), "check the combinations of {found:?}, and list them");
}

// Nothing listens on the port, and the directory does not exist.
const ENDPOINTS: &str = "--endpoints http://127.0.0.1:1";
const NO_DIRECTORY: &str = "--dir /nonexistent";

async fn error_of(line: &str) -> String {
    match parse(format!("quorate {line}").split(' ')) {
        Err(error) => error.to_string(),
        Ok(cli) => match cli.command {
            Command::Cluster(command) => format!("{:?}", commands::run(command, cli.shared).await),
            _ => "it is accepted".to_owned(),
        },
    }
}

#[tokio::test]
async fn combinations_that_contradict_each_other_are_refused() {
    let conflict = "cannot be used with";
    for (line, expected) in [
        (format!("undelete db --prefix / {ENDPOINTS}"), "remove one of them"),
        (format!("defrag {ENDPOINTS}"), "needs an EtcdCluster"),
        (format!("top {ENDPOINTS} --cacert Cargo.toml"), "has no PEM block"),
        (format!("top {ENDPOINTS} --dir d"), conflict),
        ("restore --in-place --backup b --at 1".to_owned(), conflict),
        ("restore --in-place --backup b --into new".to_owned(), conflict),
        ("restore --in-place --at 1 --source a".to_owned(), conflict),
        ("restore --in-place --at 1 --cluster-id 1".to_owned(), conflict),
        ("restore --manifest --backup b --source a".to_owned(), conflict),
        ("undelete --prefix / --at 1 --deletion 2".to_owned(), conflict),
        ("diff --from 1 --prefix /a --kube-namespace b".to_owned(), conflict),
    ] {
        let error = error_of(&line).await;
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[tokio::test]
async fn arguments_without_an_effect_do_not_stop_a_command() {
    const MEMBER: &str = "--member m --peer-url http://m:2380";
    let (connects, opens) = ("127.0.0.1:1", "no such directory");
    for (line, expected) in [
        (format!("doctor db {ENDPOINTS}"), connects),
        (format!("top db {ENDPOINTS}"), connects),
        (format!("history db key {ENDPOINTS}"), connects),
        (format!("diff db --prefix / --from 1 {ENDPOINTS}"), connects),
        (
            format!("get db key {ENDPOINTS} --cacert /dev/null --cert /dev/null --key /dev/null"),
            connects,
        ),
        (
            format!("handover --join {MEMBER} --certificates c {NO_DIRECTORY}"),
            opens,
        ),
        (format!("handover --leave {MEMBER} {NO_DIRECTORY}"), opens),
        (
            "download --source a -O b --artifact c --cluster-id 1".to_owned(),
            "it is accepted",
        ),
    ] {
        let error = error_of(&line).await;
        assert!(error.contains(expected), "{line}: {error}");
    }
}

//! Tests that an argument which changes what is read or written is used or refused.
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
    ("doctor", "cluster kubernetes-cacert failing"),
    ("backup", "cluster like name dry-run | no-wait timeout"),
    (
        "restore",
        "cluster manifest in-place backup at into no-backup | yes dry-run no-wait timeout",
    ),
    (
        "history",
        "names limit since stored file source cluster-id | kube-namespace etcd-prefix show-secrets secrets image",
    ),
    (
        "get",
        "names at stored file source cluster-id | kube-namespace etcd-prefix show-secrets secrets image",
    ),
    (
        "diff",
        "cluster prefix etcd-prefix kube-namespace from to stored file source cluster-id name-only | show-secrets secrets image",
    ),
    (
        "undelete",
        "cluster prefix etcd-prefix kube-namespace at deletion overwrite dry-run stored file source cluster-id | settle yes secrets image",
    ),
    ("defrag", "cluster dry-run | no-wait timeout"),
    ("move-leader", "cluster member dry-run | no-wait timeout"),
    ("replace", "cluster member dry-run | no-wait timeout"),
    ("recover", "cluster approve dry-run | no-wait timeout"),
    ("revoke", "cluster dry-run | yes no-wait timeout"),
    (
        "handover",
        "cluster join leave cancel member peer-url client-url certificates | dry-run no-wait timeout",
    ),
    ("top", "cluster by watch prefix count member | depth"),
    ("report", "cluster output-file"),
    (
        "download",
        "source artifact cluster-id at output-file | secrets volume spool",
    ),
    ("backups", "location | secrets"),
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

#[tokio::test]
async fn combinations_that_would_ignore_an_argument_are_refused() {
    // Each is refused before anything is read. Nothing listens on the port.
    const ENDPOINTS: &str = "--endpoints http://127.0.0.1:1";
    const MEMBER: &str = "--member m --peer-url http://m:2380";
    let conflict = "cannot be used with";
    for (line, expected) in [
        (format!("doctor db {ENDPOINTS}"), "remove one of them"),
        (format!("top db {ENDPOINTS}"), "remove one of them"),
        (format!("get db key {ENDPOINTS}"), "remove one of them"),
        (format!("history db key {ENDPOINTS}"), "remove one of them"),
        (format!("diff db --prefix / --from 1 {ENDPOINTS}"), "remove one of them"),
        (format!("undelete db --prefix / {ENDPOINTS}"), "remove one of them"),
        (format!("defrag {ENDPOINTS}"), "needs an EtcdCluster"),
        (format!("top {ENDPOINTS} --cacert /dev/null"), "has no PEM block"),
        (format!("top {ENDPOINTS} --dir d"), conflict),
        (format!("handover --join {MEMBER} --certificates c"), conflict),
        (format!("handover --leave {MEMBER}"), conflict),
        ("handover --cancel --certificates c".to_owned(), conflict),
        ("restore --in-place --backup b --at 1".to_owned(), conflict),
        ("restore --in-place --backup b --into new".to_owned(), conflict),
        ("undelete --prefix / --at 1 --deletion 2".to_owned(), conflict),
        ("get key --source a --file b".to_owned(), conflict),
        (
            "download --source a -O b --artifact c --cluster-id 1".to_owned(),
            conflict,
        ),
    ] {
        let error = match parse(format!("quorate {line}").split(' ')) {
            Err(error) => error.to_string(),
            Ok(cli) => match cli.command {
                Command::Cluster(command) => format!("{:?}", commands::run(command, cli.shared).await),
                _ => "it is accepted".to_owned(),
            },
        };
        assert!(error.contains(expected), "{line}: {error}");
    }
}

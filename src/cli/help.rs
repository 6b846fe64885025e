//! Groups the commands by task, and gives each an example.

use clap::Command;
use std::fmt::Write;

/// The examples of each task. Their first words name the command.
pub(super) const TASKS: &[(&str, &[&str])] = &[
    (
        "Inspect clusters",
        &[
            "status -A",
            "explain db",
            "plan -f cluster.yaml -n team",
            "doctor db --failing",
            "top db --by client",
            "report db --output-file report.tar.gz",
        ],
    ),
    (
        "Back up and restore",
        &[
            "backup db",
            "backups s3://bucket/etcd",
            "restore db --in-place --at 10m --dry-run",
            "download --source s3://bucket/etcd --output-file snapshot.db",
            "recover db --approve 7a4f1e7fc7475d21",
        ],
    ),
    (
        "Read and undelete earlier keys",
        &[
            "history db /app/config",
            "get db /app/config --at 10m",
            "diff db --prefix /app/ --from 1h",
            "undelete db --kube-namespace shop --dry-run",
        ],
    ),
    (
        "Maintain members",
        &[
            "defrag db",
            "move-leader db",
            "replace db --member db-5kz6q-t72dm --dry-run",
            "revoke db --dry-run",
            "handover db",
        ],
    ),
    (
        "Run and install",
        &[
            "demo --verbose",
            "local up -f cluster.yaml",
            "operator --status-page-port 8081",
            "crds",
            "completion bash",
            "version",
        ],
    ),
];
const LOCAL: [&str; 4] = [
    "up -f cluster.yaml",
    "object-store --bucket backups",
    "delete db --dry-run",
    "down",
];

/// These have etcd's command lines, so clap does not know them.
const ETCD_TOOLS: [(&str, &str); 3] = [
    ("server", "Run one member"),
    ("etcdctl", "Read and write keys, manage members, users and leases"),
    ("etcdutl", "Work on data directories and snapshot files"),
];

pub(super) fn add(mut root: Command, binary: &str) -> Command {
    let style = *root.get_styles().get_header();
    let mut list = String::new();
    for (task, examples) in TASKS {
        let _ = writeln!(list, "\n{style}{task}:{style:#}");
        for example in *examples {
            // A command that this build lacks is not listed.
            if let Some(command) = add_example(&mut root, binary, example) {
                let about = command.get_about().cloned().unwrap_or_default();
                let _ = writeln!(list, "  {:12} {about}", command.get_name());
            }
        }
    }

    if let Some(local) = root.find_subcommand_mut("local") {
        for example in LOCAL {
            add_example(local, &format!("{binary} local"), example);
        }
    }

    if cfg!(feature = "local") {
        let _ = writeln!(
            list,
            "\n{style}The server and etcd's tools, with their own options:{style:#}"
        );
        for (name, about) in ETCD_TOOLS {
            let _ = writeln!(list, "  {name:12} {about}");
        }
    }

    root.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\n{style}Options:{style:#}\n{{options}}\n\n\
         `{binary} COMMAND --help` shows the options of a command, and an example."
    ))
}

/// Returns `None` if this build lacks the command.
fn add_example<'a>(parent: &'a mut Command, prefix: &str, example: &str) -> Option<&'a Command> {
    let style = *parent.get_styles().get_header();
    let command = parent.find_subcommand_mut(example.split(' ').next()?)?;
    *command = std::mem::take(command).after_help(format!("{style}Example:{style:#}\n  {prefix} {example}"));
    Some(command)
}

#[test]
fn every_command_has_a_valid_example() {
    let root = super::arguments::tree("quorate");
    let all = root
        .get_subcommands()
        .chain(root.find_subcommand("local").unwrap().get_subcommands());
    for command in all.filter(|command| !command.is_hide_set()) {
        let help = command
            .get_after_help()
            .unwrap_or_else(|| panic!("{command} has no example"))
            .to_string();
        super::parse(help.split_whitespace().skip(1)).unwrap();
    }
}

//! `docs/commands.md`, generated from the command tree.

use super::arguments::tree;
use super::commands::SharedOptions;
use super::help::TASKS;
use clap::{Arg, Args, Command};
use std::fmt::Write;

const HEADER: &str = "# Command reference

This page is generated from the code, and `quorate COMMAND --help` prints the same descriptions. `quorate` and `kubectl quorate` have the same commands.
[The command line](command-line.md) explains how to select a cluster and try a change. `quorate server` takes [the server's flags](server-flags.md), and
`quorate etcdctl` and `quorate etcdutl` take those of etcd's tools.

## Shared options

Every command takes `--log-format`. The other options here are for the commands that work on a cluster.
";

fn escape(text: &str) -> String {
    // In Markdown, every second part is code, in which an entity would be shown as it is.
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "&lt;"),
        _ => part.to_owned(),
    });
    Vec::from_iter(parts)
        .join("`")
        .replace('|', "\\|")
        .replace("\n\n", ". ")
        .replace('\n', " ")
}

fn row(argument: &Arg) -> String {
    let takes_value = argument.get_action().takes_values();
    let value = argument.get_value_names().and_then(<[_]>::first);
    let value = value.map_or_else(|| argument.get_id().as_str().to_uppercase(), ToString::to_string);
    let short = argument
        .get_short()
        .map(|short| format!("-{short}, "))
        .unwrap_or_default();
    let name = match argument.get_long() {
        Some(long) if takes_value => format!("{short}--{long} {value}"),
        Some(long) => format!("{short}--{long}"),
        None => value,
    };

    let help = argument.get_long_help().or(argument.get_help());
    let mut sentences = Vec::from_iter(help.map(|help| escape(help.to_string().trim_end_matches('.'))));
    let mut list = |label: &str, items: Vec<String>| {
        if !items.is_empty() {
            sentences.push(format!("{label}: `{}`", items.join("`, `")));
        }
    };
    if takes_value {
        let values = argument.get_possible_values();
        let shown = values.iter().filter(|value| !value.is_hide_set());
        list("Values", shown.map(|value| value.get_name().to_owned()).collect());
        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        list("Default", defaults.map(|value| value.display().to_string()).collect());
    }
    list(
        "Variable",
        Vec::from_iter(argument.get_env().map(|name| name.display().to_string())),
    );
    if argument.is_required_set() {
        sentences.push("**Required**".to_owned());
    }
    format!("| `{name}` | {} |\n", sentences.join(". "))
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.filter(|argument| !argument.is_hide_set()).map(row).collect();
    if rows.is_empty() {
        return rows;
    }
    format!("\n| Argument | Meaning |\n|---|---|\n{rows}")
}

fn describe(page: &mut String, parent: &str, command: &Command) {
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about()).expect("a description");
    let _ = writeln!(
        page,
        "\n### {name}\n\n{}.",
        escape(about.to_string().trim_end_matches('.'))
    );
    let after_help = command.get_after_help().expect("an example").to_string();
    let example = after_help.lines().last().unwrap_or_default().trim();
    let _ = writeln!(page, "\n```sh\n{example}\n```");

    let is_own = |argument: &&Arg| argument.get_help_heading() != Some(super::arguments::SHARED_HEADING);
    page.push_str(&table(command.get_arguments().filter(is_own)));
    for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
        describe(page, &name, child);
    }
}

fn reference() -> String {
    let (root, shared) = (tree("quorate"), SharedOptions::augment_args(Command::new("shared")));
    let mut page = HEADER.to_owned() + &table(root.get_arguments().chain(shared.get_arguments()));
    for (task, examples) in TASKS {
        let _ = writeln!(page, "\n## {task}");
        for name in examples.iter().filter_map(|example| example.split(' ').next()) {
            describe(
                &mut page,
                "quorate",
                root.find_subcommand(name).expect("the command exists"),
            );
        }
    }
    page
}

/// With `UPDATE=1` in the environment the file is updated first.
#[test]
fn command_reference_is_up_to_date() {
    let (path, text) = (concat!(env!("CARGO_MANIFEST_DIR"), "/docs/commands.md"), reference());
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, &text).expect("docs can be written");
    }
    assert!(
        std::fs::read_to_string(path).unwrap_or_default() == text,
        "docs/commands.md is stale: run UPDATE=1 cargo test --workspace command_reference"
    );
}

//! Parses a command line.
//!
//! Invariant: as a kubectl plugin, a command uses a local directory only if `--dir` names it.

#[cfg(test)]
mod combinations;

use super::commands::{self, SharedOptions};
use super::{Cli, Command, DATA_DIRECTORY, help};
use clap::{Args, CommandFactory, FromArgMatches, Subcommand};
use std::ffi::OsString;
use std::path::Path;

/// The help lists the options that all commands for clusters have under this heading.
pub(super) const SHARED_HEADING: &str = "Cluster and output";

/// All commands. `binary` is how the user calls them.
pub(super) fn tree(binary: &'static str) -> clap::Command {
    let shared = SharedOptions::augment_args(clap::Command::new("shared"));
    let add_shared = |command: clap::Command| {
        if !commands::Command::has_subcommand(command.get_name()) {
            return command;
        }
        command.args(
            shared
                .get_arguments()
                .map(|option| option.clone().help_heading(SHARED_HEADING)),
        )
    };
    help::add(Cli::command().bin_name(binary).mut_subcommands(add_shared), binary)
}

/// The first word is the path of the binary. kubectl runs it as `kubectl-quorate`.
pub fn parse(words: impl IntoIterator<Item: Into<OsString>>) -> Result<Cli, clap::Error> {
    let mut words = words.into_iter().map(Into::into);
    let binary: OsString = words.next().unwrap_or_default();
    let is_plugin = Path::new(&binary)
        .file_stem()
        .is_some_and(|name| name == "kubectl-quorate");
    let mut words: Vec<OsString> = words.collect();
    move_command_first(&mut words);

    let tree = tree(if is_plugin { "kubectl quorate" } else { "quorate" });
    let matches = tree.try_get_matches_from([binary].into_iter().chain(words))?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    if let (Command::Cluster(command), Some((_, matches))) = (&cli.command, matches.subcommand()) {
        cli.shared = SharedOptions::from_arg_matches(matches)?;
        // `plan` also shows how the first `local up` would create the directory.
        let is_local = matches!(command, commands::Command::Plan(_)) || Path::new(DATA_DIRECTORY).is_dir();
        cli.shared.selection.default_dir = (is_local && !is_plugin).then(|| DATA_DIRECTORY.into());
    }
    Ok(cli)
}

/// As with kubectl, the shared options may precede the command. Each of them takes a value.
fn move_command_first(words: &mut [OsString]) {
    let mut position = 0;
    while let Some(word) = words.get(position).map(|word| word.to_string_lossy()) {
        if !word.starts_with('-') {
            return words[..=position].rotate_right(1);
        }
        let has_value = word.contains('=') || (!word.starts_with("--") && word.len() > 2);
        position += if has_value { 1 } else { 2 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meaning(line: &str) -> String {
        format!(
            "{:?}",
            parse(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"))
        )
    }

    #[test]
    fn shared_options_may_precede_the_command() {
        tree("quorate").debug_assert();
        for (before, after) in [
            (
                "-n status -ojson --context=c explain db",
                "explain db -n status -o json --context c",
            ),
            ("--log-format json --dir d status", "status --dir d --log-format json"),
        ] {
            assert_eq!(
                meaning(&format!("kubectl-quorate {before}")),
                meaning(&format!("kubectl-quorate {after}"))
            );
        }
    }

    #[test]
    fn only_the_plugin_plans_for_kubernetes_by_default() {
        let is_local = |line: &str| parse(line.split(' ')).unwrap().shared.selection.directory().is_some();
        assert!(is_local("quorate plan -f x"));
        assert!(!is_local("quorate plan -f x -n team"));
        assert!(!is_local("bin/kubectl-quorate plan -f x"));
    }
}

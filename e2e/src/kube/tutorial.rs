//! Runs the `console` blocks of docs/tutorial.md in one shell, and compares the output with the page.
//!
//! In the page's output, a line `...` stands for any lines, and a last word `...` for the rest of its line. A word with a digit may
//! differ, unless it is a single digit or a key.

use super::install;
use super::kubernetes::Kubernetes;
use crate::harness::process::run;
use anyhow::{Context, ensure};
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(900);
/// Starts the output of each command.
const MARK: &str = "--- next command ---\n";

struct Step<'a> {
    command: &'a str,
    output: Vec<&'a str>,
}

fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            if let Some(command) = line.strip_prefix("$ ") {
                let output = Vec::new();
                steps.push(Step { command, output });
            } else if let Some(step) = steps.last_mut() {
                step.output.push(line);
            }
        }
    }
    steps
}

fn matches_line(expected: &str, found: &str) -> bool {
    let may_differ = |word: &str| word.len() > 1 && !word.contains('/') && word.contains(|c: char| c.is_ascii_digit());
    let mut found = found.split_whitespace();
    for word in expected.split_whitespace() {
        if word == "..." {
            return true;
        }
        if !found.next().is_some_and(|found| found == word || may_differ(word)) {
            return false;
        }
    }
    found.next().is_none()
}

fn matches_output(expected: &[&str], found: &[&str]) -> bool {
    match expected {
        [] => found.is_empty(),
        ["...", rest @ ..] => (0..=found.len()).any(|skipped| matches_output(rest, &found[skipped..])),
        [line, rest @ ..] => {
            found.first().is_some_and(|first| matches_line(line, first)) && matches_output(rest, &found[1..])
        }
    }
}

/// The tutorial installs the operator itself. It is uninstalled afterwards, because the other cases use other values.
pub async fn follow(k8s: &Kubernetes) -> anyhow::Result<String> {
    let page = std::fs::read_to_string(k8s.file("docs/tutorial.md"))?;
    let steps = steps(&page);
    let tools = tempfile::tempdir()?;
    for (name, binary) in [
        ("kubectl", k8s.program("kubectl")?),
        ("helm", k8s.program("helm")?),
        ("kubectl-quorate", std::env::current_exe()?.with_file_name("quorate")),
    ] {
        std::os::unix::fs::symlink(binary, tools.path().join(name))?;
    }
    let mut script = format!("set -e\nexec 2>&1\nPATH='{}':$PATH\n", tools.path().display());
    for step in &steps {
        script += &format!("printf %s '{MARK}'\n{}\n", step.command);
    }
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).env("KUBECONFIG", k8s.kubeconfig());
    let transcript = run(shell, TIMEOUT).await?.success()?;
    let outputs: Vec<&str> = transcript.split(MARK).skip(1).collect();
    ensure!(outputs.len() == steps.len(), "not every command has run: {transcript}");
    let mut differences = Vec::new();
    for (step, output) in steps.iter().zip(outputs) {
        if !matches_output(&step.output, &Vec::from_iter(output.lines())) {
            differences.push(format!("$ {}\n{output}", step.command));
        }
    }
    install::uninstall(k8s).await.context("uninstalling the operator")?;
    ensure!(
        differences.is_empty(),
        "the page has other output:\n{}",
        differences.concat()
    );
    Ok(format!("{} commands have the output on the page", steps.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_times_and_omissions_may_differ() {
        let page = ["NAME READY", "db-5kz6q 3 21s", "...", "pod deleted ..."];
        assert!(matches_output(
            &page,
            &["NAME  READY", "db-bcdfg 3 5s", "pod deleted from default"]
        ));
        assert!(!matches_output(&page, &["NAME READY", "db-bcdfg 2 5s", "pod deleted"]));
        assert!(!matches_output(
            &page,
            &["NAME READY", "db-bcdfg 3 5s Failed", "pod deleted"]
        ));
        assert!(!matches_output(&["/orders/1"], &["/orders/2"]));
        assert!(!matches_output(&[], &["error"]));
    }
}

//! Replays the scripts of etcd raft 3.7 unchanged: interactions of whole groups, quorums and configuration changes. The
//! output, including log lines, is compared byte for byte.
//!
//! The scripts come from the Go module and are not part of this repository.

mod confchange_scripts;
mod datadriven;
mod environment;
mod output;
mod quorum_scripts;

use std::path::PathBuf;

const MODULE: &str = "go.etcd.io/raft/v3@v3.7.0";

/// Runs each script in `dir` of the module with a new `handler`, and expects `count` scripts.
fn replay<H: FnMut(&datadriven::Directive) -> String>(dir: &str, count: usize, handler: impl Fn() -> H) {
    let module = test_support::go_module(MODULE);
    let mut paths: Vec<PathBuf> = std::fs::read_dir(module.join(dir))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    assert_eq!(paths.len(), count, "scripts in {dir}");
    let failures: Vec<String> = paths
        .iter()
        .filter_map(|path| datadriven::run(path, handler()).err())
        .collect();
    assert!(
        failures.is_empty(),
        "{} of {count} scripts failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[test]
#[ignore = "needs Go, for the scripts of etcd raft"]
fn interaction_scripts() {
    replay("testdata", 28, || {
        let mut environment = environment::Environment::new();
        move |directive: &datadriven::Directive| environment.handle(directive)
    });
}

#[test]
#[ignore = "needs Go, for the scripts of etcd raft"]
fn quorum_scripts() {
    replay("quorum/testdata", 4, || quorum_scripts::handle);
}

#[test]
#[ignore = "needs Go, for the scripts of etcd raft"]
fn confchange_scripts() {
    replay("confchange/testdata", 9, || {
        let mut state = confchange_scripts::State::new();
        move |directive: &datadriven::Directive| state.handle(directive)
    });
}

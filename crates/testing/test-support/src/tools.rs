//! Finds binaries and sources that are not part of this repository.

use std::path::PathBuf;
use std::process::Command;

use crate::run;

const SEARCH_PATHS: [&str; 3] = ["QUORATE_ETCD_BIN_DIR", "QUORATE_KUBE_BIN_DIR", "PATH"];

/// The path of a binary. Panics if it is missing.
pub fn tool(name: &str) -> PathBuf {
    any_tool(&[name])
}

/// The path of a binary that has different names on different systems. Panics if it is missing.
pub fn any_tool(names: &[&str]) -> PathBuf {
    let description = names.join(" or ");
    // Otherwise a test without the attribute would pass in CI, and fail on a machine that has only Rust.
    assert!(
        std::env::args().any(|argument| argument == "--ignored" || argument == "--include-ignored"),
        "mark this test with #[ignore = \"needs {description}\"]"
    );
    let lists = SEARCH_PATHS.map(std::env::var_os);
    let directories = lists.iter().flatten().flat_map(std::env::split_paths);
    let mut paths = directories.flat_map(|directory| names.iter().map(move |name| directory.join(name)));
    paths.find(|path| path.is_file()).unwrap_or_else(|| {
        panic!(
            "{description} is not in {}: see CONTRIBUTING.md for how to install it",
            SEARCH_PATHS.join(", ")
        )
    })
}

/// The source directory of a Go module, given as `path@version`. Go downloads it unless it is cached.
pub fn go_module(module: &str) -> PathBuf {
    let mut go = Command::new(tool("go"));
    let report = run(go
        .args(["mod", "download", "-json", module])
        .current_dir(std::env::temp_dir()));
    let report: serde_json::Value = serde_json::from_str(&report).expect("Go prints JSON");
    report["Dir"].as_str().expect("Go reports the directory").into()
}

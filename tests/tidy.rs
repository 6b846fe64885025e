//! Rules of the architecture that the compiler does not check: dependencies between crates, purity, and module headers.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The folders below `crates`, each with those whose crates it may use.
const FOLDERS: &[(&str, &[&str])] = &[
    ("shared", &["shared"]),
    ("server", &["shared", "server"]),
    ("operator", &["shared", "operator"]),
    ("testing", &["shared", "server", "operator", "testing"]),
];

/// Crates that may use less than their folder allows, with all that they may use. Cargo forbids the other direction.
const NARROWER: &[(&str, &[&str])] = &[
    // These decide without any input or output.
    ("raft", &["proto", "mutant"]),
    ("planner", &["mutant"]),
    ("http2", &[]),
    // The log and the database know nothing of each other, or of Raft.
    ("wal", &["disk", "proto", "mutant"]),
    ("state-machine", &["bolt", "disk", "proto", "mutant"]),
    ("replica", &["raft", "wal", "state-machine", "disk", "proto", "mutant"]),
    // The server reaches Raft, the log and the database only through the replica, which the simulator tests.
    (
        "server",
        &[
            "replica",
            "heap",
            "http2",
            "disk",
            "proto",
            "tls",
            "user-text",
            "load-tables",
            "mutant",
            "ctl",
        ],
    ),
    // Other operators import the types, and should not have to build our clients.
    ("api", &["planner", "user-text"]),
    // The suites see only what users see.
    ("e2e", &["test-support"]),
];

/// Code without clocks, threads, sockets and randomness.
const PURE: &[&str] = &[
    "crates/operator/archive/src",
    "crates/server/http2/src",
    "crates/server/raft/src",
    "crates/server/state-machine/src",
    "crates/server/replica/src",
    "crates/operator/backup/src/catalog",
];
const IMPURE: &[&str] = &[
    "tokio::",
    "SystemTime::now",
    "Instant::now",
    "thread::spawn",
    " rand::",
    "std::net",
    "std::env",
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// The directories of the crates in one of `FOLDERS`.
fn crates_in(folder: &str) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(root().join("crates").join(folder)).unwrap();
    entries.map(|entry| entry.unwrap().path())
}

/// Adds all Rust files below a directory.
fn collect_sources(dir: &Path, found: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if path.is_dir() {
            if name != "target" && !name.starts_with('.') {
                collect_sources(&path, found);
            }
        } else if name.ends_with(".rs") {
            found.push(path);
        }
    }
}

fn all_sources() -> Vec<PathBuf> {
    let mut found = Vec::new();
    collect_sources(&root(), &mut found);
    found.sort();
    found
}

/// The lines of a formatted file without comments and without the items that only tests compile.
fn production_lines(text: &str) -> Vec<&str> {
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let mut kept = Vec::new();
    while let Some(line) = lines.next() {
        let Some(indent) = line.strip_suffix("#[cfg(test)]") else {
            kept.push(line);
            continue;
        };
        let item = lines.find(|line| !line.trim_start().starts_with("#["));
        if item.is_some_and(|line| line.ends_with('{')) {
            let end = format!("{indent}}}");
            lines.find(|line| line.starts_with(&end));
        }
    }
    kept
}

#[test]
fn code_after_a_test_item_is_checked() {
    let text = "#[cfg(test)]\nmod model;\nimpl A {\n    #[cfg(test)]\n    fn fake() {\n        now();\n    }\n    fn plan() {}\n}\n\
        #[cfg(test)]\n#[allow(unused)]\nmod tests {\n    fn a() {\n    }\n    use b;\n}\nfn last() {}";
    assert_eq!(
        production_lines(text),
        ["impl A {", "    fn plan() {}", "}", "fn last() {}"]
    );
}

/// CI runs all ignored tests. `test_support::tool` fails if a tool is missing, or if the test is not ignored.
#[test]
fn tests_do_not_skip_themselves() {
    let mut wrong = Vec::new();
    for path in all_sources().iter().filter(|path| !path.ends_with(file!())) {
        let text = std::fs::read_to_string(path).unwrap();
        for line in text.lines().map(str::trim) {
            let lacks_reason = line.starts_with("#[ignore") && !line.starts_with("#[ignore = \"needs ");
            let finds_tool = line.contains("env::var") && line.contains("_BIN_DIR");
            let skips = line.contains("\"skipped") && (line.contains("println!") || line.contains("report.figure"));
            if lacks_reason || finds_tool || skips {
                wrong.push(format!("{}: {line}", path.display()));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "use test_support::tool and #[ignore = \"needs ...\"]:\n{}",
        wrong.join("\n")
    );
}

/// A package's `tests/main.rs` replaces cargo's discovery of test files.
#[test]
fn test_files_are_declared() {
    let mut missing = Vec::new();
    for main in all_sources().iter().filter(|path| path.ends_with("tests/main.rs")) {
        let modules = std::fs::read_to_string(main).unwrap();
        for entry in std::fs::read_dir(main.parent().unwrap()).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_string_lossy();
            if name != "main" && !modules.contains(&format!("mod {name};")) {
                missing.push(format!("{}: mod {name};", main.display()));
            }
        }
    }
    assert!(missing.is_empty(), "add these lines:\n{}", missing.join("\n"));
}

/// With `test = false`, cargo does not compile a library a second time, and would silently skip a unit test in it.
#[test]
fn libraries_without_a_test_binary_have_no_unit_tests() {
    let mut skipped = Vec::new();
    for directory in FOLDERS.iter().flat_map(|(folder, _)| crates_in(folder)) {
        let manifest = std::fs::read_to_string(directory.join("Cargo.toml")).unwrap();
        let library = manifest.split("\n\n").find(|table| table.starts_with("[lib]"));
        if library.is_some_and(|table| table.lines().any(|line| line == "test = false")) {
            collect_sources(&directory.join("src"), &mut skipped);
        }
    }
    skipped.retain(|path| std::fs::read_to_string(path).unwrap().contains("cfg(test)"));
    assert!(
        skipped.is_empty(),
        "move the tests of these files to the directory `tests`: {skipped:?}"
    );
}

/// The name by which code uses a package.
fn short_name(package: &serde_json::Value) -> &str {
    package["name"].as_str().unwrap().trim_start_matches("quorate-")
}

#[test]
fn crates_have_allowed_dependencies() {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let folder_of = |name: &str| {
        let is_in = |folder: &str| root().join("crates").join(folder).join(name).exists();
        FOLDERS.iter().find(|(folder, _)| is_in(folder))
    };
    let is_allowed = |name: &str, used: &str| {
        if let Some((_, allowed)) = NARROWER.iter().find(|(narrow, _)| *narrow == name) {
            return allowed.contains(&used);
        }
        match (folder_of(name), folder_of(used)) {
            (Some((_, allowed)), Some((folder, _))) => allowed.contains(folder),
            // The top-level package contains both programs. `operator_library_does_not_use_server` separates them.
            (None, Some((folder, _))) => name == "quorate" && *folder != "testing",
            (_, None) => name == "simulator-operator",
        }
    };

    let mut wrong = Vec::new();
    for package in packages {
        let name = short_name(package);
        for dependency in package["dependencies"].as_array().unwrap() {
            let used = short_name(dependency);
            let for_tests = dependency["kind"].as_str() == Some("dev");
            if dependency["path"].is_string() && !for_tests && !is_allowed(name, used) {
                wrong.push(format!("{name} -> {used}"));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "dependencies that ARCHITECTURE.md does not allow:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn operator_library_does_not_use_server() {
    let mut found = Vec::new();
    collect_sources(&root().join("src"), &mut found);
    let as_prefix = |path: PathBuf| format!("{}::", path.file_name().unwrap().display()).replace('-', "_");
    let prefixes = Vec::from_iter(crates_in("server").map(as_prefix));

    let mut wrong = Vec::new();
    for path in found.iter().filter(|path| !path.ends_with("src/main.rs")) {
        let text = std::fs::read_to_string(path).unwrap();
        for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
            for name in &prefixes {
                let used = line
                    .trim_start()
                    .strip_prefix("use ")
                    .is_some_and(|rest| rest.starts_with(name));
                if used {
                    wrong.push(format!("{}: {line}", path.display()));
                }
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "the operator manages members only through etcd's API:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn pure_code_has_no_side_effects() {
    let mut wrong = Vec::new();
    for dir in PURE {
        let mut found = Vec::new();
        collect_sources(&root().join(dir), &mut found);
        assert!(!found.is_empty(), "{dir} has moved: change this test");
        // Tests, and the planner's test model of a cluster, provide time and random numbers.
        let is_test = |path: &Path| {
            path.iter()
                .any(|part| ["tests", "tests.rs", "model", "model.rs"].contains(&&*part.to_string_lossy()))
        };
        for path in found.iter().filter(|path| !is_test(path.strip_prefix(root()).unwrap())) {
            let text = std::fs::read_to_string(path).unwrap();
            for line in production_lines(&text) {
                if let Some(word) = IMPURE.iter().find(|word| line.contains(**word)) {
                    wrong.push(format!("{}: {word} in: {}", path.display(), line.trim()));
                }
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "pass time and random numbers as values:\n{}",
        wrong.join("\n")
    );
}

/// Modules of the operator, and what they must not use.
const MODULE_ARROWS: &[(&str, &[&str])] = &[
    (
        "operator/reconciler",
        &["kube::", "k8s_openapi::", "operator::runtime", "operator::controller"],
    ),
    (
        "operator/runtime/kubernetes",
        &["runtime::local", "operator::controller"],
    ),
    (
        "operator/runtime/local",
        &["runtime::kubernetes", "operator::controller"],
    ),
    ("cli/backend", &["cli::commands", "cli::status_page"]),
    ("cli/status_page", &["cli::commands"]),
    ("cli/commands", &["operator::runtime", "kube::Api", "Api<", "Api::"]),
];

#[test]
fn operator_modules_use_only_lower_layers() {
    let mut wrong = Vec::new();
    for (module, banned) in MODULE_ARROWS {
        let mut found = vec![root().join(format!("src/{module}.rs"))];
        assert!(found[0].exists(), "src/{module}.rs has moved: update this test");
        collect_sources(&root().join("src").join(module), &mut found);
        for path in found {
            let text = std::fs::read_to_string(&path).unwrap();
            for line in production_lines(&text) {
                if banned.iter().any(|banned| line.contains(banned)) {
                    wrong.push(format!("{}: {}", path.display(), line.trim()));
                }
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "not allowed by ARCHITECTURE.md:\n{}",
        wrong.join("\n")
    );
}

/// The modules of the Kubernetes runtime, from the lowest layer up (ARCHITECTURE.md). A module may use only those of
/// lower layers.
const KUBERNETES_LAYERS: &[&[&str]] = &[
    &["failure", "names"],
    &["objects"],
    &["settings"],
    &["manifests"],
    &["api_client"],
    &["record"],
    &["observation"],
    &["coordination", "publish"],
    &["access", "jobs"],
    &["preflight"],
    &["backups", "members"],
];

fn upward_imports<'a>(file: &Path, text: &'a str) -> Vec<&'a str> {
    imports_from_above(KUBERNETES_LAYERS, "kubernetes::", file, text)
}

/// The lines that break the order of the layers, in a file whose path is relative to their root.
///
/// A path through the root must name a module next. That excludes the root's own items, and also the re-exports, groups
/// and globs that would hide a layer.
fn imports_from_above<'a>(layers: &[&[&str]], root: &str, file: &Path, text: &'a str) -> Vec<&'a str> {
    let own = top_module(file);
    let level = layers.iter().position(|layer| layer.contains(&own));
    let level = level.unwrap_or_else(|| panic!("add {own} to the layers of {root}"));
    let lower = layers[..level].concat();

    let roots = [root.to_owned(), "super::".repeat(file.iter().count())];
    let mut lines = production_lines(text);
    lines.retain(|line| {
        let paths = roots.iter().flat_map(|root| line.split(root.as_str()).skip(1));
        let mut modules = paths.filter_map(|path| path.split(|c: char| !c.is_alphanumeric() && c != '_').next());
        modules.any(|module| module != own && !lower.contains(&module))
    });
    lines
}

#[test]
fn upward_imports_are_found() {
    for (file, line, is_upward) in [
        ("jobs/a.rs", "use crate::runtime::kubernetes::members::A;", true),
        ("jobs/a.rs", "use crate::runtime::kubernetes::{", true),
        ("jobs/a.rs", "kubernetes::names::a(kubernetes::members::b())", true),
        ("jobs/a.rs", "use super::super::preflight;", true),
        ("jobs.rs", "use super::access;", true),
        ("jobs.rs", "use super::KubernetesRuntime;", true),
        ("jobs.rs", "use super::*;", true),
        ("jobs.rs", "use super::api_client::{a, b};", false),
        ("jobs/a.rs", "use super::backups;", false),
        ("jobs/a.rs", "use crate::runtime::kubernetes::jobs;", false),
    ] {
        assert_eq!(upward_imports(Path::new(file), line) == [line], is_upward, "{line}");
    }
}

#[test]
fn kubernetes_runtime_uses_only_lower_layers() {
    let runtime = root().join("src/operator/runtime/kubernetes");
    let mut found = Vec::new();
    collect_sources(&runtime, &mut found);
    assert!(!found.is_empty(), "the runtime has moved: update this test");

    let mut wrong = Vec::new();
    for path in found {
        let text = std::fs::read_to_string(&path).unwrap();
        for line in upward_imports(path.strip_prefix(&runtime).unwrap(), &text) {
            wrong.push(format!("{}: {}", path.display(), line.trim()));
        }
    }
    assert!(
        wrong.is_empty(),
        "each path must name one module of a lower layer (ARCHITECTURE.md):\n{}",
        wrong.join("\n")
    );
}

/// The modules of the server, from the lowest layer up (ARCHITECTURE.md). A module may use only those of lower layers.
const SERVER_LAYERS: &[&[&str]] = &[
    &[
        "descriptors",
        "error",
        "failpoints",
        "inbox",
        "metadata",
        "method",
        "pacing",
    ],
    &["config", "memory", "metrics"],
    &["admission", "logging", "tls"],
    &["listener"],
    &["auth"],
    &["clients"],
    &["handle"],
    &["peer", "run"],
    &["member"],
    &["grpc"],
    &["http"],
    &["start"],
    &["launch"],
    &["lib", "main"],
];

#[test]
fn server_uses_only_lower_layers() {
    let server = root().join("crates/server/server/src");
    let mut found = Vec::new();
    collect_sources(&server, &mut found);
    found.retain(|path| !path.ends_with("tests.rs"));
    assert!(!found.is_empty(), "the server has moved: update this test");

    let mut wrong = Vec::new();
    for path in found {
        let (file, text) = (
            path.strip_prefix(&server).unwrap(),
            std::fs::read_to_string(&path).unwrap(),
        );
        for line in imports_from_above(SERVER_LAYERS, "crate::", file, &text) {
            wrong.push(format!("{}: {}", path.display(), line.trim()));
        }
    }
    assert!(
        wrong.is_empty(),
        "each path must name one module of a lower layer (ARCHITECTURE.md):\n{}",
        wrong.join("\n")
    );
}

/// The modules of the planner, from the lowest layer up (ARCHITECTURE.md). A module may use only those of lower layers.
const PLANNER_LAYERS: &[&[&str]] = &[
    &["prelude"],
    &["backoff", "cause", "ids", "time"],
    &["backups", "fleet"],
    &["vocabulary"],
    &["facts"],
    &["safety"],
    &["members"],
    &["changes"],
    &["data"],
    &["stages"],
    &["report"],
    &["plan"],
    &["forecast"],
];

/// The production code of each file of the planner, with the file's path below `src`.
fn planner_sources() -> Vec<(PathBuf, String)> {
    let planner = root().join("crates/operator/planner/src");
    let mut found = Vec::new();
    collect_sources(&planner, &mut found);
    assert!(!found.is_empty(), "the planner has moved: update this test");

    let mut sources = Vec::new();
    for path in found {
        let file = path.strip_prefix(&planner).unwrap();
        if !["lib", "model"].contains(&top_module(file)) && !file.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            sources.push((file.to_owned(), production_lines(&text).join("\n")));
        }
    }
    sources
}

fn top_module(file: &Path) -> &str {
    file.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs")
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && !"_*".contains(c))
        .filter(|word| !word.is_empty())
}

/// The first segment of a path, or that of each path in a group such as `{a::{b, c}, d}`.
fn first_segments(path: &str) -> Vec<&str> {
    let mut starts = vec![path];
    let mut depth = 0;
    for (at, c) in path.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 1 && !path[at + 1..].trim_start().starts_with('}') => starts.push(&path[at..]),
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    starts.into_iter().filter_map(|path| identifiers(path).next()).collect()
}

/// The names by which a file uses a layer that is not below its own. `root` starts an absolute path to a layer. A name that
/// `lib` re-exports counts
/// as the module that it comes from. A glob, or an item that `lib` defines, belongs to no layer and is always returned.
fn names_from_above<'a>(layers: &[&[&str]], root: &str, lib: &str, file: &Path, code: &'a str) -> Vec<&'a str> {
    let own = top_module(file);
    let level = layers.iter().position(|layer| layer.contains(&own));
    let level = level.unwrap_or_else(|| panic!("add {own} to the layers of {root}"));
    let is_allowed = |module: &str| module == own || layers[..level].concat().contains(&module);
    let is_allowed_export = |name: &str| {
        let mut exports = lib.split("use ").skip(1).filter_map(|rest| rest.split(';').next());
        let export = exports.find(|export| identifiers(export).any(|word| word == name));
        export
            .and_then(|export| identifiers(export).next())
            .is_some_and(is_allowed)
    };

    let roots = [root.to_owned(), "super::".repeat(file.iter().count())];
    let paths = roots.iter().flat_map(|root| code.split(root.as_str()).skip(1));
    let names = paths.flat_map(first_segments);
    names
        .filter(|name| !is_allowed(name) && !is_allowed_export(name))
        .collect()
}

#[test]
fn planner_names_from_above_are_found() {
    let lib = "pub use report::status::{self, Status};\npub use vocabulary::next::Next;\npub struct Root;";
    for (file, code, expected) in [
        ("members/a.rs", "use crate::{Next, facts::{a, b}, members::c,\n};", ""),
        ("members/a.rs", "use crate::{facts::{a, b}, data::c};", "data"),
        ("members/a.rs", "use crate::{Next, Status, status::a};", "Status status"),
        ("members/a.rs", "crate::facts::a(super::super::changes::b())", "changes"),
        ("members/a.rs", "use crate::Root; use crate::*;", "Root *"),
        ("prelude.rs", "pub use super::Next;", "Next"),
    ] {
        let found = names_from_above(PLANNER_LAYERS, "crate::", lib, Path::new(file), code);
        assert_eq!(found.join(" "), expected, "{code}");
    }
}

#[test]
fn planner_uses_only_lower_layers() {
    let lib = std::fs::read_to_string(root().join("crates/operator/planner/src/lib.rs")).unwrap();
    let lib = production_lines(&lib).join("\n");
    let mut wrong = Vec::new();
    for (file, code) in planner_sources() {
        for name in names_from_above(PLANNER_LAYERS, "crate::", &lib, &file, &code) {
            wrong.push(format!("{}: {name}", file.display()));
        }
    }
    assert!(
        wrong.is_empty(),
        "move what both need to a lower layer (ARCHITECTURE.md):\n{}",
        wrong.join("\n")
    );
}

/// The modules in a directory, from the lowest layer up, with the path by which code names that directory.
const INNER_LAYERS: &[(&str, &str, &[&[&str]])] = &[
    (
        "crates/operator/backup/src",
        "crate::",
        &[
            &["artifact"],
            &["catalog", "storage"],
            &["objects"],
            &["snapshot"],
            &["continuous"],
            &["recovery"],
            &["jobs"],
            &["lib"],
        ],
    ),
    (
        "crates/operator/backup/src/storage",
        "crate::storage::",
        &[
            &["error", "xml"],
            &["progress", "secrets", "transfer"],
            &["directory", "transport"],
            &["s3"],
            &["cloud"],
            &["store"],
            &["address", "location"],
        ],
    ),
    (
        "crates/server/replica/src",
        "crate::",
        &[
            &["acks", "error", "extensions", "ids", "observer", "pace", "reads"],
            &["config", "damage"],
            &["bootstrap", "space", "writer"],
            &["legacy", "log"],
            &["io", "node"],
            &["backlogs"],
            // The parts. They are in one layer, so none can call another.
            &[
                "applier",
                "database",
                "durability",
                "duties",
                "followers",
                "leadership",
                "origins",
                "proposer",
            ],
            &["replica"],
            &["lib"],
        ],
    ),
    (
        "crates/operator/planner/src/members",
        "crate::members::",
        &[
            &["causes", "denied", "external", "processes"],
            &["bootstrap", "hibernation", "migration"],
            &["placement", "retention"],
            &["replacement"],
            &["evictions", "membership"],
            &["deletion"],
            &["resources"],
        ],
    ),
];

#[test]
fn backups_replica_and_members_use_only_lower_layers() {
    // Only the paths in the backup crate's root can name one of its re-exports.
    let backup_lib = std::fs::read_to_string(root().join("crates/operator/backup/src/lib.rs")).unwrap();
    let backup_lib = production_lines(&backup_lib).join("\n");
    let mut wrong = Vec::new();
    for (directory, path, layers) in INNER_LAYERS {
        let (directory, mut found) = (root().join(directory), Vec::new());
        collect_sources(&directory, &mut found);
        assert!(!found.is_empty(), "{path} has moved: update this test");
        let lib = if directory.ends_with("backup/src") {
            backup_lib.as_str()
        } else {
            ""
        };
        for source in found {
            let code = production_lines(&std::fs::read_to_string(&source).unwrap()).join("\n");
            let names = names_from_above(layers, path, lib, source.strip_prefix(&directory).unwrap(), &code);
            // All layers return the error of their crate.
            let names = names.into_iter().filter(|name| *name != "Error");
            wrong.extend(names.map(|name| format!("{}: {name}", source.display())));
        }
    }
    assert!(
        wrong.is_empty(),
        "move what both need to a lower layer (ARCHITECTURE.md):\n{}",
        wrong.join("\n")
    );
}

/// A method call needs no import, so a lower layer could call a decider's method on a shared type unnoticed.
#[test]
fn planner_deciders_export_no_methods_of_shared_types() {
    let mut sources = planner_sources();
    sources.retain(|(file, _)| ["members", "changes", "data", "stages", "report"].contains(&top_module(file)));
    let defines = |module: &str, name: &str| {
        let mut files = sources.iter().filter(|(file, _)| top_module(file) == module);
        files.any(|(_, code)| {
            let words = Vec::from_iter(identifiers(code));
            words
                .windows(2)
                .any(|pair| pair == ["struct", name] || pair == ["enum", name])
        })
    };

    let mut wrong = Vec::new();
    for (file, code) in &sources {
        for block in code.split("\nimpl").skip(1) {
            let (header, body) = block.split("\n}").next().unwrap().split_once('{').unwrap();
            let is_exported = body.contains("pub fn ") || body.contains("pub(crate) fn ");
            if is_exported && !identifiers(header).any(|name| defines(top_module(file), name)) {
                wrong.push(format!("{}: impl{header}", file.display()));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "use a function, or limit the method to its layer:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn modules_have_headers() {
    let wrong: Vec<_> = all_sources()
        .into_iter()
        .filter(|path| !std::fs::read_to_string(path).unwrap().starts_with("//!"))
        .map(|path| path.display().to_string())
        .collect();
    assert!(wrong.is_empty(), "files without a //! header:\n{}", wrong.join("\n"));
}

#[test]
fn no_utils_modules() {
    let wrong: Vec<_> = all_sources()
        .into_iter()
        .filter(|path| {
            let name = path.file_stem().unwrap().to_string_lossy().into_owned();
            let is_vague = |name: &str| ["common", "utils", "util", "types", "helpers", "misc"].contains(&name);
            is_vague(&name)
                || path
                    .components()
                    .any(|part| is_vague(&part.as_os_str().to_string_lossy()))
        })
        .filter(|path| path.starts_with(root()) && !path.to_string_lossy().contains("/proto/"))
        .map(|path| path.display().to_string())
        .collect();
    assert!(
        wrong.is_empty(),
        "a shared type belongs to the module that owns it:\n{}",
        wrong.join("\n")
    );
}

#[test]
#[ignore = "needs git"]
fn no_machine_paths_or_registry_hosts() {
    let mut grep = Command::new(test_support::tool("git"));
    grep.args([
        "grep",
        "-nIE",
        concat!("(/wo", "rk/|/ro", "ot/|index\\.cra", "tes\\.io|proxy\\.gol", "ang)"),
    ]);
    let output = grep.current_dir(root()).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    let found = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(found.is_empty(), "paths of a machine, or hosts of registries:\n{found}");
}

#[test]
fn operator_uses_own_clock() {
    let mut found = Vec::new();
    for part in [
        "src/operator/controller",
        "src/operator/runtime/kubernetes",
        "crates/operator/adapters/src/etcd_client",
    ] {
        found.push(root().join(format!("{part}.rs")));
        collect_sources(&root().join(part), &mut found);
    }
    // This runs in pods, not in the operator.
    found.retain(|path| !path.ends_with("volume_command.rs"));
    let mut wrong = Vec::new();
    for path in found {
        let text = std::fs::read_to_string(&path).unwrap();
        let banned = ["tokio::time::", "Instant::now()", "SystemTime::now", ".elapsed()"];
        for line in production_lines(&text) {
            if banned.iter().any(|banned| line.contains(banned)) {
                wrong.push(format!("{}: {}", path.display(), line.trim()));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "use system::clock, or system::environment:\n{}",
        wrong.join("\n")
    );
}

/// The planner disarms NOSPACE below the same threshold as members, and the two share no crate.
#[cfg(feature = "local")]
#[test]
fn planner_and_members_agree_on_when_room_is_short() {
    assert_eq!(u64::from(planner::capacity::SHORT_PERCENT), server::SHORT_PERCENT);
}

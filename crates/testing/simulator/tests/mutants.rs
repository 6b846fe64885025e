//! Keeps testdata/mutants-in-tests.txt in step with the code: cargo runs no test, and reports success, for a name that does not exist.

use std::path::Path;

use mutant::Bug;

fn has_test(directory: &Path, name: &str) -> bool {
    std::fs::read_dir(directory).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return has_test(&path, name);
        }
        let is_source = path.extension().is_some_and(|extension| extension == "rs");
        is_source && std::fs::read_to_string(&path).unwrap().contains(&format!("fn {name}"))
    })
}

#[test]
fn listed_bugs_and_tests_exist() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let lines = include_str!("../testdata/mutants-in-tests.txt").lines();
    for line in lines.filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        let [bug, "-p", package, .., test] = words[..] else {
            panic!("expected BUG -p PACKAGE ... TEST: {line}");
        };
        assert!(Bug::named(bug).is_some(), "no such bug: {line}");
        let name = package.trim_start_matches("quorate-");
        let folders = ["server", "shared"].map(|group| crates.join(group).join(name));
        let package = folders.iter().find(|folder| folder.exists()).expect(line);
        let test = test.rsplit("::").next().unwrap();
        let exists = ["src", "tests"].iter().any(|part| has_test(&package.join(part), test));
        assert!(exists, "no such test: {line}");
    }
}

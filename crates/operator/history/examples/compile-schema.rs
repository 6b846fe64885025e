//! Compiles `schema/kubernetes.binpb.zst`; see the README beside it.

use prost::Message;
use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};

fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// JSON tags of the Go structs in a directory, by struct and protobuf field number.
fn tags(directory: &Path) -> BTreeMap<(String, i32), String> {
    let sources = children(directory)
        .into_iter()
        .filter(|path| path.extension().is_some_and(|end| end == "go"));
    let (mut tags, mut name) = (BTreeMap::new(), String::new());
    for source in sources.flat_map(std::fs::read_to_string) {
        for line in source.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            if let ["type", found, "struct", ..] = words[..] {
                name = found.to_owned();
            }
            let tag = |kind: &str| line.split_once(&format!("{kind}:\""))?.1.split('"').next();
            let number = tag("protobuf").and_then(|tag| tag.split(',').nth(1)?.parse().ok());
            if let (Some(json), Some(number), false) = (tag("json"), number, line.trim_start().starts_with("//")) {
                // A pointer is omitted only if it is nil, and protobuf omits it then too.
                let is_pointer = words.get(1).is_some_and(|kind| kind.starts_with('*'));
                let tag = match json.split(',').next().unwrap_or_default() {
                    "" => format!("{number},inline"),
                    field if json.contains(",omitempty") && !is_pointer => format!("{field},omitempty"),
                    field => field.to_owned(),
                };
                tags.insert((name.clone(), number), tag);
            }
        }
    }
    tags
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [cache, version, output] = &arguments[..] else {
        return Err("usage: compile-schema GOMODCACHE VERSION OUTPUT".into());
    };

    // The protobuf files import each other by module path, without the version that the cache appends.
    let root = tempfile::tempdir()?;
    std::fs::create_dir(root.path().join("k8s.io"))?;
    for module in ["k8s.io/api", "k8s.io/apimachinery"] {
        std::os::unix::fs::symlink(
            Path::new(cache).join(format!("{module}@{version}")),
            root.path().join(module),
        )?;
    }

    let versions = children(&root.path().join("k8s.io/api"))
        .into_iter()
        .flat_map(|group| children(&group));
    let files = versions
        .map(|version| version.join("generated.proto"))
        .filter(|file| file.is_file());
    let mut compiler = protox::Compiler::new([root.path()])?;
    let mut set = compiler.include_imports(true).open_files(files)?.file_descriptor_set();

    // Only the Go structs define how a field appears in JSON.
    for file in &mut set.file {
        let tags = tags(&root.path().join(file.name()).with_file_name(""));
        for message in &mut file.message_type {
            let name = message.name().to_owned();
            for field in &mut message.field {
                field.json_name = tags
                    .get(&(name.clone(), field.number()))
                    .cloned()
                    .or(field.name.clone());
            }
        }
    }

    Ok(std::fs::write(
        output,
        zstd::encode_all(set.encode_to_vec().as_slice(), 19)?,
    )?)
}

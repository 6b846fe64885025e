//! Checks the Markdown files against the product: links, manifests, Helm values and patches.

use quorate::api::{crds, manifest};
use serde_json::Value;
use std::path::{Path, PathBuf};
use test_support::manual::{check_pages, pages, read, root};

const CLUSTERS: &str = "etcdcluster.quorate.dev";

#[test]
fn links_have_targets() {
    let all = pages();
    check_pages(200, |path, page| {
        let follow = |link: &String| {
            let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                path.to_owned()
            } else {
                path.with_file_name(file)
            };
            let target = target.canonicalize().map_err(|_| format!("{link} does not exist"))?;
            let is_found = fragment.is_empty() || all.get(&target).is_some_and(|page| page.anchors.contains(fragment));
            is_found.then_some(()).ok_or(format!("{link} has no such heading"))
        };
        page.links
            .iter()
            .filter(|link| !link.contains("://"))
            .map(follow)
            .collect()
    });
}

#[test]
fn table_of_contents_lists_every_page() {
    let contents = read("docs/SUMMARY.md");
    let docs = root().join("docs").canonicalize().expect("it exists");
    check_pages(30, |path, _| {
        let page = path.strip_prefix(&docs).ok().filter(|page| *page != "SUMMARY.md");
        let link = page.map(|page| format!("({})", page.display()));
        let listed = |link: String| {
            contents
                .contains(&link)
                .then_some(())
                .ok_or("not in docs/SUMMARY.md".to_owned())
        };
        link.map(listed).into_iter().collect()
    });
}

fn schemas() -> Vec<Value> {
    let crds = crds::definitions()
        .into_iter()
        .map(|(_, crd)| serde_json::to_value(crd).expect("JSON"));
    crds.map(|crd| crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone())
        .map(|mut schema| {
            keep_documented_spellings(&mut schema["properties"]["spec"], "spec");
            schema
        })
        .collect()
}

fn keep_documented_spellings(schema: &mut Value, path: &str) {
    if let Some(values) = schema.get_mut("enum").and_then(Value::as_array_mut) {
        values.retain(|value| !quorate::api::spelling::others(path).any(|other| value == other));
    }
    let fields = schema.get_mut("properties").and_then(Value::as_object_mut);
    for (name, field) in fields.into_iter().flatten() {
        keep_documented_spellings(field, &format!("{path}.{name}"));
    }
}

/// Checks names, types and enums. A fragment may omit required fields.
fn fits(value: &Value, schema: &Value, path: &str) -> Result<(), String> {
    let kind = schema["type"].as_str();
    match value {
        _ if schema["enum"].as_array().is_some_and(|values| !values.contains(value)) => {
            Err(format!("{path} cannot be {value}"))
        }
        // In a patch, it removes the field.
        Value::Null => Ok(()),
        Value::Object(fields) if kind == Some("object") => fields.iter().try_for_each(|(name, field)| {
            let path = format!("{path}.{name}");
            match (&schema["properties"][name], &schema["additionalProperties"]) {
                (known @ Value::Object(_), _) | (_, known @ Value::Object(_)) => fits(field, known, &path),
                _ if schema["properties"].is_null() || schema["x-kubernetes-preserve-unknown-fields"] == true => Ok(()),
                _ => Err(format!("{path} does not exist")),
            }
        }),
        Value::Array(items) if kind == Some("array") => {
            items.iter().try_for_each(|item| fits(item, &schema["items"], path))
        }
        Value::String(_) if kind == Some("string") => Ok(()),
        Value::Number(_) if matches!(kind, Some("integer" | "number")) => Ok(()),
        Value::Bool(_) if kind == Some("boolean") => Ok(()),
        _ => kind.map_or(Ok(()), |kind| Err(format!("{path} must be of type {kind}"))),
    }
}

fn fits_any(value: &Value, schemas: &[Value]) -> Result<(), String> {
    let errors: Option<Vec<String>> = schemas.iter().map(|schema| fits(value, schema, "").err()).collect();
    errors.map_or(Ok(()), |errors| Err(errors.join(", or ")))
}

#[test]
fn manifests_and_values_are_valid() {
    let kinds = schemas();
    let chart: Value = serde_json::from_str(&read("charts/quorate/values.schema.json")).expect("JSON");
    let check = |text: &String| {
        if text.contains("apiVersion: quorate.dev/") {
            return Some(manifest::read(text).map(drop).map_err(|errors| format!("{errors:?}")));
        }
        let documents = serde_yaml::Deserializer::from_str(text).map(serde::Deserialize::deserialize);
        let value = match documents.collect::<Result<Vec<Value>, _>>() {
            Ok(mut documents) => documents.pop()?,
            Err(error) => return Some(Err(format!("{error} in {text}"))),
        };
        match value.get("spec") {
            Some(_) if value.get("apiVersion").is_none() => Some(fits_any(&value, &kinds)),
            _ => text.starts_with("# values.yaml").then(|| fits(&value, &chart, "")),
        }
    };
    check_pages(20, |_, page| {
        let yaml = page.blocks.iter().filter(|(language, _)| language == "yaml");
        yaml.filter_map(|(_, text)| check(text)).collect()
    });
}

/// Whether a value has a bucket as the `destination` of its backups, and no encryption key beside it.
fn stores_plaintext(value: &Value) -> bool {
    let destination = &value["destination"];
    let is_bucket = ["s3", "gcs", "azure"]
        .iter()
        .any(|kind| destination.get(kind).is_some());
    let mut children = value.as_object().into_iter().flat_map(|object| object.values());
    (is_bucket && destination.get("encryptionSecretRef").is_none()) || children.any(stores_plaintext)
}

#[test]
fn backups_in_buckets_are_encrypted() {
    // `yaml` is a part of `text`, which must also tell its reader to keep the key.
    let check = |yaml: &str, text: &str| {
        let documents = serde_yaml::Deserializer::from_str(yaml).map(serde::Deserialize::deserialize);
        if documents.map_while(Result::ok).any(|value| stores_plaintext(&value)) {
            return Err(format!("no encryptionSecretRef in {yaml}"));
        }
        let has_key = yaml.contains("destination:") && yaml.contains("encryptionSecretRef");
        if has_key && !text.to_lowercase().contains("keep a copy") {
            return Err(format!("nothing says to keep a copy of the key in {yaml}"));
        }
        Ok(())
    };

    check_pages(20, |path, page| {
        let text = std::fs::read_to_string(root().join(path)).unwrap();
        let yaml = page.blocks.iter().filter(|(language, _)| language == "yaml");
        yaml.map(|(_, yaml)| check(yaml, &text)).collect()
    });
    for sample in std::fs::read_dir(root().join("config/samples")).unwrap() {
        let text = std::fs::read_to_string(sample.unwrap().path()).unwrap();
        check(&text, &text).unwrap();
    }
}

/// The values of each field below `schema`, by its path. `None` if the field is no enum.
fn collect_fields<'a>(schema: &'a Value, path: &str, found: &mut Vec<(String, Option<&'a Vec<Value>>)>) {
    let fields = schema.get("items").unwrap_or(schema)["properties"].as_object();
    for (name, field) in fields.into_iter().flatten() {
        let path = format!("{path}.{name}");
        collect_fields(field, &path, found);
        found.push((path, field["enum"].as_array()));
    }
}

/// Settings in sentences, such as `options.autoCompactionMode: periodic`.
#[test]
fn enum_values_in_sentences_exist() {
    let (kinds, mut fields) = (schemas(), Vec::new());
    kinds.iter().for_each(|kind| collect_fields(kind, "", &mut fields));
    let check = |code: &String| {
        let (name, value) = code.split_once(": ")?;
        let candidates = fields.iter().filter(|(path, _)| path.ends_with(&format!(".{name}")));
        let enums: Vec<&Vec<Value>> = candidates.map(|(_, values)| *values).collect::<Option<_>>()?;
        // kubectl reads a plain `off` as false.
        let exists = value != "off"
            && enums
                .iter()
                .copied()
                .flatten()
                .any(|known| known == value.trim_matches(['"', '\'']));
        (!enums.is_empty()).then(|| exists.then_some(()).ok_or(format!("`{code}` is not valid")))
    };
    check_pages(20, |_, page| page.inline_code.iter().filter_map(check).collect());
}

#[test]
fn patches_are_valid() {
    let kinds = schemas();
    let check = |words: Vec<String>| {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let ["kubectl", "patch", CLUSTERS | "etcdbackup", .., "-p", patch] = words[..] else {
            return None;
        };
        let patch: Value = serde_json::from_str(patch).ok()?;
        Some(fits_any(&serde_json::json!({ "spec": patch.get("spec")? }), &kinds))
    };
    check_pages(3, |_, page| page.commands().filter_map(check).collect());
}

/// Checks the kind in a kubectl command. `None` if the command is not about clusters.
///
/// Another operator's kind `Etcd` wins over our short name, and one with the kind `EtcdCluster` may win over ours. At
/// worst, reading the wrong object confuses.
fn reaches_our_clusters(command: &str) -> Option<Result<(), String>> {
    const READS: [&str; 4] = ["get", "describe", "wait", "events"];
    const CHANGES: [&str; 6] = ["patch", "delete", "annotate", "label", "scale", "edit"];
    const OPTIONS_WITH_VALUE: [&str; 3] = ["-n", "--namespace", "--context"];

    let mut words = command
        .split_whitespace()
        .map(|word| word.trim_matches(['"', '\'', ',']));
    let verb = words.find(|word| READS.contains(word) || CHANGES.contains(word) || *word == "quorate")?;
    let mut previous = verb;
    let object = words.find(|word| {
        let is_value = OPTIONS_WITH_VALUE.contains(&std::mem::replace(&mut previous, word));
        !is_value && !word.starts_with('-')
    })?;

    let kind = object.split(['/', ',']).next()?;
    let is_right = match kind {
        _ if verb == "quorate" => return None,
        "etcd" => false,
        "etcdcluster" | "etcdclusters" => READS.contains(&verb),
        CLUSTERS | "etcdclusters.quorate.dev" => true,
        _ => return None,
    };
    Some(
        is_right
            .then_some(())
            .ok_or(format!("kubectl {command}: say {CLUSTERS}, or etcdcluster to read")),
    )
}

/// The files that users get commands from: the manual, the charts with their alerts and notes, and the messages.
fn collect_texts(path: &Path, found: &mut Vec<PathBuf>) {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().for_each(|entry| collect_texts(&entry.path(), found)),
        Err(_) => found.push(path.to_owned()),
    }
}

#[test]
fn commands_reach_our_clusters() {
    assert!(reaches_our_clusters("-n etcd wait --for=x etcd/db").unwrap().is_err());
    assert!(reaches_our_clusters("delete -n a etcdcluster db").unwrap().is_err());
    assert!(reaches_our_clusters("get -n etcd pods").is_none());

    let mut files = Vec::new();
    for path in [
        "README.md",
        "docs",
        "charts",
        "config",
        "src",
        "crates/operator/api/src",
        "crates/operator/backup/src",
        "crates/operator/planner/src",
    ] {
        collect_texts(&root().join(path), &mut files);
    }
    let (mut count, mut problems) = (0, Vec::new());
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let commands = text
            .split("kubectl ")
            .skip(1)
            .filter_map(|rest| rest.split(['\n', '`', '|']).next());
        for result in commands.filter_map(reaches_our_clusters) {
            count += 1;
            problems.extend(result.err().map(|problem| format!("{}: {problem}", file.display())));
        }
    }
    assert!(problems.is_empty() && count >= 35, "of {count}: {problems:#?}");
}

/// In an emergency, nobody reads more.
#[test]
fn emergency_procedures_are_short() {
    let mut count = 0;
    for page in ["quorum-lost", "restore", "nospace"] {
        let text = read(format!("docs/runbooks/{page}.md"));
        for rest in text.split("\n1. ").skip(1) {
            let is_inside = |line: &&str| line.is_empty() || line.starts_with(|c: char| c == ' ' || c.is_ascii_digit());
            let (first, rest) = rest.split_once('\n').expect("a line");
            let lines = rest.lines().take_while(is_inside).chain([first]);
            let words = lines.flat_map(str::split_whitespace).count();
            println!("{page}: {words} words: {first}");
            assert!(words <= 200, "{page}: {first}");
            count += 1;
        }
    }
    assert!(count >= 5, "only {count} procedures were checked");
}

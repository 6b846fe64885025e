//! Generated CRDs, roles, samples and invalid manifests.

use std::path::{Path, PathBuf};

use quorate::api::manifest::Document;
use quorate::api::{convert, crds, manifest};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_path_buf()
}

/// Copies of the CRDs. Helm and kustomize cannot read files outside of their own folders.
const CRD_FOLDERS: [&str; 3] = ["crds", "charts/quorate/crds", "config/crd"];

/// With `UPDATE=1` in the environment the files are updated first.
#[test]
fn committed_crds_are_up_to_date() {
    for (name, text) in crds::files() {
        for folder in CRD_FOLDERS {
            let path = root().join(folder).join(name);
            if std::env::var_os("UPDATE").is_some() {
                std::fs::create_dir_all(root().join(folder)).expect("the folder can be made");
                std::fs::write(&path, &text).expect("the folder can be written");
            }
            let committed = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(
                committed == text,
                "{} is stale: run UPDATE=1 cargo test --test integration manifests::",
                path.display()
            );
        }
    }
}

/// `helm show crds` of Helm 3 prints the files one after the other.
#[test]
fn concatenated_crd_files_contain_all_definitions() {
    use serde::Deserialize;

    let text: String = crds::files().into_iter().map(|(_, text)| text).collect();
    let documents = serde_yaml::Deserializer::from_str(&text).take(3);
    let kinds: Vec<_> = documents
        .map(|document| serde_yaml::Value::deserialize(document).expect("YAML")["spec"]["names"]["kind"].clone())
        .collect();
    assert_eq!(kinds, ["EtcdBackup", "EtcdCluster"]);
}

/// OpenShift rejects a pod whose ids are not in the range of its namespace. Elsewhere the user of the image applies.
#[test]
fn operator_pod_has_no_fixed_ids() {
    let read = |path: &str| std::fs::read_to_string(root().join(path)).expect("a file of the project");
    let yaml = |path: &str| serde_yaml::from_str::<serde_yaml::Value>(&read(path)).expect("YAML");
    let context = &yaml("charts/quorate/values.yaml")["podSecurityContext"];
    assert_eq!(
        *context,
        yaml("config/manager/deployment.yaml")["spec"]["template"]["spec"]["securityContext"]
    );
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        assert!(context[field].is_null(), "{field}");
    }
    assert!(
        read("Dockerfile").contains("USER 65532:65532"),
        "runAsNonRoot needs a numeric user"
    );
}

/// Docker's containerd image store saves compressed layers; other builders save plain ones.
#[test]
fn lists_the_files_of_plain_and_compressed_image_layers() {
    let directory = tempfile::tempdir().expect("a directory");
    let script = r#"set -e
        mkdir -p etc archive/blobs/sha256
        touch etc/passwd etc/group
        tar -czf archive/blobs/sha256/compressed etc/passwd
        tar -cf archive/plain.tar --no-recursion etc etc/group
        echo {} > archive/blobs/sha256/config
        echo '[{"Config":"blobs/sha256/config","Layers":["blobs/sha256/compressed","plain.tar"]}]' > archive/manifest.json
        tar -cf image.tar -C archive manifest.json plain.tar blobs
        "$0" image.tar"#;
    let output = std::process::Command::new("sh")
        .args(["-c", script])
        .arg(root().join("images/list-files.sh"))
        .current_dir(directory.path())
        .output()
        .expect("sh runs");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "etc/group\netc/passwd\n",
        "{output:?}"
    );
}

#[test]
fn chart_and_kustomize_have_equal_roles() {
    let read = |path: &str| std::fs::read_to_string(root().join(path)).expect("a file of the project");
    let rules = |file: &str| -> Vec<serde_yaml::Value> {
        serde_yaml::from_str(&read(&format!("charts/quorate/rules/{file}.yaml"))).expect("a list of rules")
    };
    let roles = ["role", "user-roles"].map(|file| read(&format!("config/rbac/{file}.yaml")));
    let roles: Vec<serde_yaml::Value> = roles
        .iter()
        .flat_map(|text| text.split("\n---\n"))
        .map(|text| serde_yaml::from_str(text).expect("a role"))
        .collect();
    let [cluster, own, view, edit] = roles.as_slice() else {
        panic!("{} roles", roles.len())
    };
    assert_eq!(view["rules"], serde_yaml::Value::Sequence(rules("view")));
    assert_eq!(edit["rules"], serde_yaml::Value::Sequence(rules("edit")));
    let shipped: Vec<_> = rules("cluster").into_iter().chain(rules("managed")).collect();
    assert_eq!(cluster["rules"], serde_yaml::Value::Sequence(shipped));
    assert_eq!(own["rules"], serde_yaml::Value::Sequence(rules("own")));
    for rule in rules("cluster").iter().chain(&rules("managed")).chain(&rules("own")) {
        let text = serde_yaml::to_string(rule).expect("a rule");
        assert!(!text.contains('*'), "a wildcard: {text}");
    }
}

#[test]
fn samples_are_valid() {
    let mut clusters = 0;
    let mut backups = 0;
    for entry in std::fs::read_dir(root().join("config/samples")).expect("config/samples exists") {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|e| e != "yaml") || path.ends_with("kustomization.yaml") {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("a sample can be read");
        let documents = manifest::read(&text).unwrap_or_else(|errors| {
            let all: Vec<String> = errors.iter().map(ToString::to_string).collect();
            panic!("{}:\n{}", path.display(), all.join("\n"))
        });
        assert!(!documents.is_empty(), "{} is empty", path.display());
        for document in documents {
            match document {
                Document::Cluster(_) => clusters += 1,
                Document::Backup(_) => backups += 1,
                Document::Secret(_) | Document::Other(_) => {}
            }
        }
    }
    assert!(
        clusters >= 5 && backups >= 2,
        "{clusters} clusters and {backups} backups in the samples"
    );
}

/// The manifests in e2e/kube/invalid, which the API server rejects in the end-to-end suite, are rejected without an API
/// server too. A second document is an invalid update of the first one. The error must contain the text after
/// `# error:`, or after `# local error:` where the two are worded differently.
#[test]
fn invalid_manifests_are_rejected() {
    let mut problems = Vec::new();
    let mut count = 0;
    for entry in std::fs::read_dir(root().join("e2e/kube/invalid")).expect("the folder exists") {
        let path = entry.expect("an entry").path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text = std::fs::read_to_string(&path).expect("a manifest can be read");
        assert!(
            text.starts_with("# error: "),
            "{name} does not start with the expected error"
        );
        count += 1;
        let valid_locally = text.contains("# valid on the local platform");
        let comment = |prefix| text.lines().find_map(|line| line.strip_prefix(prefix));
        let expected = comment("# local error: ")
            .or(comment("# error: "))
            .expect("checked above");
        // Only local errors have a colon after the field.
        let is_expected = |error: &str| error.replace(": ", " ").contains(&expected.replace(": ", " "));
        match validate(&text) {
            Ok(None) if valid_locally => {}
            Ok(Some(error)) if !valid_locally && is_expected(&error) => {}
            Ok(error) => problems.push(format!("{name}: expected {expected:?}, got {error:?}")),
            Err(error) => problems.push(format!("{name}: the first document is rejected: {error}")),
        }
    }
    assert!(count >= 40, "{count} manifests");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The error of the last document, if it is invalid. Fails if the first one of two is.
fn validate(text: &str) -> Result<Option<String>, String> {
    let read = |text: &str| {
        manifest::read(text)
            .map(|mut documents| documents.remove(0))
            .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    };
    let Some((before, after)) = text.split_once("\n---\n") else {
        return Ok(read(text).err());
    };
    let before = read(before)?;
    let after = match read(after) {
        Ok(after) => after,
        Err(error) => return Ok(Some(error)),
    };
    let errors = match (&before, &after) {
        (Document::Cluster(before), Document::Cluster(after)) => {
            convert::check_change(&before.spec, &after.spec, convert::Stage::Undecided)
        }
        (Document::Backup(before), Document::Backup(after)) => convert::check_backup_change(&before.spec, &after.spec),
        _ => return Err("the documents have different kinds".into()),
    };
    Ok(errors.first().map(ToString::to_string))
}

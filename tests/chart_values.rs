//! Gives the values of both charts as people mistype them: null, empty, quoted, with a unit, and of the wrong type. Each must give the
//! default, its evident meaning, or an error that names it.
//!
//! The cases are derived from values.yaml and accepted-values.yaml. A run renders a sample; `SEED` selects it, and `CASES` its size.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use test_support::{tool, try_run};

/// Null is Helm's way to remove these defaults, and an empty tag is documented.
const REMOVABLE: [&str; 6] = [
    "resources",
    "podSecurityContext",
    "dashboard.labels",
    "image.tag",
    "serverImage.tag",
    "metrics.podMonitor.interval",
];
/// The operator has the same defaults as the chart, which does not pass these values if they are null.
const DEFAULT_IN_OPERATOR: [&str; 2] = ["maxConcurrentBackups", "updateSoakSeconds"];

struct Chart {
    directory: PathBuf,
    /// Enables the templates that use the other values.
    base: Value,
    /// The paths of all values with an example of their type. It is the default, if there is one.
    values: Vec<(String, Value)>,
}

enum Expected {
    /// The same objects as with this value. `None`: without a value.
    Like(Option<Value>),
    /// The objects contain this text.
    Verbatim(&'static str),
    Error,
}

struct Case<'a> {
    chart: &'a Chart,
    path: &'a str,
    typed: Value,
    expected: Expected,
}

fn read(file: &Path) -> Value {
    serde_yaml::from_str(&std::fs::read_to_string(file).expect("a file of the chart")).expect("YAML")
}

fn collect(prefix: &str, section: &Value, into: &mut Vec<(String, Value)>) {
    for (key, value) in section.as_object().into_iter().flatten() {
        into.push((format!("{prefix}{key}"), value.clone()));
        collect(&format!("{prefix}{key}."), value, into);
    }
}

impl Chart {
    fn load(name: &str, base: Value) -> Chart {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("charts").join(name);
        let mut values = Vec::new();
        collect("", &read(&directory.join("values.yaml")), &mut values);
        // Kubernetes validates what is inside these.
        let is_passed_on = |path: &str| path.starts_with("resources.") || path.starts_with("podSecurityContext.");
        values.retain(|(path, _)| !is_passed_on(path));
        Chart {
            directory,
            base,
            values,
        }
    }

    /// Adds the values of Bitnami's chart that are used, but have no default.
    fn with_accepted_values(mut self) -> Chart {
        let accepted = read(&self.directory.join("accepted-values.yaml"));
        for path in accepted["used"]
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(Value::as_str)
        {
            let kind = accepted["typed"][path]["type"]
                .as_str()
                .or(accepted["templated"][path].as_str());
            let example = match kind {
                _ if path == "global" || self.values.iter().any(|(known, _)| known == path) => continue,
                Some("switch") => json!(false),
                Some("integer") => json!(1001),
                Some("string") => json!(""),
                Some("list") => json!([]),
                Some("map" | "strings") => json!({}),
                other => panic!("{path} needs an entry in `typed` or an example for the type {other:?}"),
            };
            self.values.push((path.to_owned(), example));
        }
        self
    }

    fn render(&self, path: &str, value: Option<&Value>) -> Result<Vec<Value>, String> {
        let mut values = self.base.clone();
        let (parents, key) = path.rsplit_once('.').unwrap_or(("", path));
        let section = parents
            .split_terminator('.')
            .fold(&mut values, |section, key| &mut section[key]);
        match value {
            Some(value) => section[key] = value.clone(),
            None if section.is_null() => *section = json!({}),
            None => drop(section.as_object_mut().and_then(|section| section.remove(key))),
        }
        let mut helm = Command::new(tool("helm"));
        helm.args(["template", "app", "--kube-version=1.30.0", "--values=-"]);
        let text = try_run(helm.arg(&self.directory), &values.to_string())?;
        let documents = serde_yaml::Deserializer::from_str(&text);
        let mut objects: Vec<Value> = documents
            .map(|document| Value::deserialize(document).expect("YAML"))
            .collect();
        // A generated password differs each time.
        for secret in objects.iter_mut().filter(|object| object["kind"] == "Secret") {
            secret["data"].take();
        }
        Ok(objects)
    }

    fn cases(&self) -> Vec<Case<'_>> {
        let mut cases = Vec::new();
        for (path, example) in &self.values {
            let mut add = |typed, expected| {
                cases.push(Case {
                    chart: self,
                    path,
                    typed,
                    expected,
                })
            };
            let is_below = |parent: &&str| path == parent || path.starts_with(&format!("{parent}."));
            if !REMOVABLE.iter().any(is_below) && !DEFAULT_IN_OPERATOR.iter().any(is_below) {
                add(Value::Null, Expected::Like(None));
                add(json!(""), Expected::Like(None));
            }
            match example {
                Value::Bool(_) => {
                    add(json!("true"), Expected::Like(Some(json!(true))));
                    add(json!("false"), Expected::Like(Some(json!(false))));
                    add(json!("no"), Expected::Error);
                }
                Value::Number(number) => {
                    add(json!(number.to_string()), Expected::Like(Some(example.clone())));
                    for typed in [json!(format!("{number}s")), json!("1,000"), json!(1.5)] {
                        add(typed, Expected::Error);
                    }
                }
                // The Secret has the password in base64.
                Value::String(_) if path.ends_with("rootPassword") => add(json!(true), Expected::Error),
                Value::String(_) => add(json!(12345678), Expected::Verbatim("12345678")),
                _ => add(json!(7), Expected::Error),
            }
            match example {
                Value::Array(_) => add(json!({"a": "b"}), Expected::Error),
                _ => add(json!(["a"]), Expected::Error),
            }
        }
        cases
    }
}

impl Case<'_> {
    fn check(&self) -> Result<(), String> {
        let objects = match self.chart.render(self.path, Some(&self.typed)) {
            Err(error) if self.is_named_in(&error) => return Ok(()),
            // What the value means may need another value.
            Err(error)
                if let Expected::Like(Some(meant)) = &self.expected
                    && self.chart.render(self.path, Some(meant)).as_ref() == Err(&error) =>
            {
                return Ok(());
            }
            Err(error) => return Err(format!("the error does not name it: {error}")),
            Ok(objects) => objects,
        };
        let is_right = match &self.expected {
            Expected::Like(value) => Ok(objects) == self.chart.render(self.path, value.as_ref()),
            Expected::Verbatim(text) => json!(objects).to_string().contains(text),
            Expected::Error => false,
        };
        is_right
            .then_some(())
            .ok_or_else(|| "it is misread silently".to_owned())
    }

    /// An error of Go's templates quotes the expression that failed, which does not help a user.
    fn is_named_in(&self, error: &str) -> bool {
        let key = self.path.rsplit('.').next().unwrap_or_default();
        error.contains(key) && !error.contains(": executing \"")
    }
}

fn etcd_chart() -> Chart {
    let base = json!({
        "auth": {"rbac": {"existingSecret": "root"}, "token": {"privateKey": {"existingSecret": "key"}}},
        "metrics": {"enabled": true, "podMonitor": {"enabled": true}, "prometheusRule": {"enabled": true}},
    });
    Chart::load("etcd", base).with_accepted_values()
}

fn operator_chart() -> Chart {
    let enabled = json!({"enabled": true});
    let base = json!({
        "statusPage": enabled, "podMonitor": enabled, "memberPodMonitor": enabled, "prometheusRule": enabled, "dashboard": enabled,
        "watchNamespaces": ["team"], "networkPolicy": enabled,
    });
    Chart::load("quorate", base)
}

#[test]
#[ignore = "needs helm"]
fn mistyped_values_give_the_default_their_meaning_or_a_named_error() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (seed, count) = (setting("SEED", 1), setting("CASES", 60));
    let charts = [etcd_chart(), operator_chart()];
    for chart in &charts {
        chart.render("global", None).expect("the base of the cases renders");
    }
    let mut cases: Vec<Case<'_>> = charts.iter().flat_map(Chart::cases).collect();
    cases.shuffle(&mut StdRng::seed_from_u64(seed));
    cases.truncate(count as usize);
    let failures = cases.iter().filter_map(|case| {
        let chart = case.chart.directory.file_name()?.display();
        Some(format!(
            "{chart}: {}: {}: {}",
            case.path,
            case.typed,
            case.check().err()?
        ))
    });
    let failures: Vec<String> = failures.collect();
    println!("rendered {} cases", cases.len());
    assert!(failures.is_empty(), "seed {seed}:\n{}", failures.join("\n"));
}

#[test]
#[ignore = "needs helm"]
fn values_that_would_change_a_running_cluster_are_refused() {
    let chart = etcd_chart();
    let variable = |name: &str, value: &str| json!([{"name": name, "value": value}]);
    for (path, typed, expected) in [
        ("replicaCount", Value::Null, "replicaCount has no value"),
        ("replicaCount", json!(""), "replicaCount has no value"),
        (
            "terminationGracePeriodSeconds",
            json!("60s"),
            "terminationGracePeriodSeconds must be",
        ),
        (
            "extraEnvVars",
            variable("ETCD_SNAPSHOT_COUNT", "10,000"),
            "ETCD_SNAPSHOT_COUNT must be",
        ),
        (
            "extraEnvVars",
            variable("ETCD_ELECTION_TIMEOUT", "1s"),
            "ETCD_ELECTION_TIMEOUT must be",
        ),
    ] {
        let error = chart.render(path, Some(&typed)).expect_err(path);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
#[ignore = "needs helm"]
fn conflicting_storage_classes_keep_their_order_and_cause_a_warning() {
    let render = |values: &str| {
        let mut helm = Command::new(tool("helm"));
        helm.args(["template", "app", "--kube-version=1.30.0", "--set", values]);
        try_run(helm.arg(etcd_chart().directory), "").expect("renders")
    };
    let both = render("persistence.storageClass=own,global.storageClass=shared");
    assert!(both.contains("storageClassName: own") && both.contains("the volumes use the storage class own"));
    assert!(!render("global.storageClass=shared").contains("WARNING"));
}

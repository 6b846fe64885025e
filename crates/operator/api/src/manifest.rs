//! Reads manifests like `kubectl apply -f`, for runtimes without an API server: multiple documents, strict fields, and
//! errors with document, line and field.
//!
//! Invariant: every returned object has passed the schema of its kind in `crds/` and every rule of [`convert`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::ResourceExt;
use serde_json::Value;

use super::convert::{self, FieldError};
use super::quantity::{DURATION_PATTERN, ParseError};
use super::{EtcdBackup, EtcdCluster, crds, spelling};

#[derive(Clone, Debug, PartialEq)]
pub enum Document {
    Cluster(Box<EtcdCluster>),
    Backup(Box<EtcdBackup>),
    Secret(Box<Secret>),
    /// An object that only Kubernetes uses, such as `Namespace etcd`.
    Other(String),
}

/// An error in a manifest and its location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ManifestError {
    /// Counted from 1.
    pub document: usize,
    /// Counted from 1.
    pub line: usize,
    /// Empty if the document cannot be parsed.
    pub field: String,
    /// What is wrong and what to write instead.
    pub problem: String,
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} (document {}): ", self.line, self.document)?;
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.problem)
    }
}

const API_VERSION: &str = "quorate.dev/v1alpha1";
/// The fields of `metadata`. Exported objects have all of them.
const METADATA: [&str; 14] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "uid",
    "generation",
    "creationTimestamp",
    "finalizers",
    "resourceVersion",
    "managedFields",
    "ownerReferences",
    "selfLink",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
];

/// What other operators call our fields.
const SYNONYMS: [(&str, &str); 9] = [
    ("spec.size", "spec.replicas"),
    ("spec.clusterSize", "spec.replicas"),
    ("spec.members", "spec.replicas"),
    ("spec.nodes", "spec.replicas"),
    ("spec.storageSize", "spec.storage.size"),
    ("spec.storageClass", "spec.storage.storageClassName"),
    ("spec.storageClassName", "spec.storage.storageClassName"),
    ("spec.etcdVersion", "spec.version"),
    ("spec.options.extraArgs", "spec.extraArgs"),
];

const KINDS: [&str; 3] = ["EtcdCluster", "EtcdBackup", "Secret"];

/// Schemas by kind, generated once because that is slow.
static SCHEMAS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let schema = |crd: CustomResourceDefinition| {
        let version = crd.spec.versions.into_iter().next()?;
        let schema = version.schema?.open_api_v3_schema?;
        Some((crd.spec.names.kind, serde_json::to_value(schema).ok()?))
    };
    let definitions = crds::definitions().into_iter();
    definitions.filter_map(|(_, crd)| schema(crd)).collect()
});

/// Reads all documents, or returns all errors in them.
pub fn read(text: &str) -> Result<Vec<Document>, Vec<ManifestError>> {
    let mut documents = Vec::new();
    let mut errors = Vec::new();
    let mut names: BTreeMap<(&'static str, Option<String>, String), usize> = BTreeMap::new();
    for (index, (first_line, part)) in split(text).into_iter().enumerate() {
        let mut at = Part {
            document: index + 1,
            first_line,
            text: part,
            prefix: String::new(),
        };
        let objects = match at.objects() {
            Ok(objects) => objects,
            Err(error) => {
                errors.push(error);
                continue;
            }
        };

        for (prefix, value) in objects {
            at.prefix = prefix;
            match at.read(value) {
                Ok(document) => {
                    // The key is (kind, namespace, name). Objects of other kinds have an empty kind in it, and are not
                    // checked for duplicates.
                    let key = document.key();
                    if let Some(other) = names.insert(key.clone(), at.document)
                        && !key.0.is_empty()
                    {
                        let problem = format!(
                            "{} {:?} is in document {other} already: give each its own name",
                            key.0, key.2
                        );
                        errors.push(at.error("metadata.name", problem));
                    }
                    documents.push(document);
                }
                Err(found) => errors.extend(found),
            }
        }
    }

    if errors.is_empty() { Ok(documents) } else { Err(errors) }
}

/// The objects of a text that [`read`] accepts, as they are written: without defaults.
pub fn written_objects(text: &str) -> Vec<Value> {
    let objects = split(text).into_iter().flat_map(|(first_line, text)| {
        let part = Part {
            document: 0,
            first_line,
            text,
            prefix: String::new(),
        };
        part.objects().unwrap_or_default()
    });
    objects.map(|(_, object)| object).collect()
}

impl Document {
    fn key(&self) -> (&'static str, Option<String>, String) {
        match self {
            Document::Cluster(c) => ("EtcdCluster", c.namespace(), c.name_any()),
            Document::Backup(b) => ("EtcdBackup", b.namespace(), b.name_any()),
            Document::Secret(s) => ("Secret", s.namespace(), s.name_any()),
            Document::Other(name) => ("", None, name.clone()),
        }
    }
}

/// The documents of a YAML stream with their first line.
fn split(text: &str) -> Vec<(usize, &str)> {
    const LINE_ENDS: [char; 2] = ['\n', '\r'];
    let part = |start: usize, end: usize| (1 + text[..start].matches('\n').count(), &text[start..end]);
    let mut parts = Vec::new();
    let (mut start, mut offset) = (0, 0);
    for line in text.split_inclusive(LINE_ENDS) {
        if line.trim_end() == "---" || line.starts_with("--- ") {
            parts.push(part(start, offset));
            start = offset + line.len();
        }
        offset += line.len();
    }
    parts.push(part(start, text.len()));
    parts.retain(|(_, part)| {
        part.split(LINE_ENDS)
            .any(|l| !l.trim().is_empty() && !l.trim_start().starts_with('#'))
    });
    parts
}

struct Part<'a> {
    document: usize,
    first_line: usize,
    text: &'a str,
    /// Path of the object in a list, such as `items[0].`.
    prefix: String,
}

impl Part<'_> {
    fn error(&self, field: &str, problem: impl Into<String>) -> ManifestError {
        let field = format!("{}{field}", self.prefix);
        ManifestError {
            document: self.document,
            line: self.first_line + line_of(self.text, &field),
            field,
            problem: problem.into(),
        }
    }

    /// The objects of the document, with their paths: one, or those of a list.
    fn objects(&self) -> Result<Vec<(String, Value)>, ManifestError> {
        // YAML has no surrogate pairs, with which JSON encoders escape characters such as emoji.
        let parsed = serde_yaml::from_str(self.text).or_else(|error| serde_json::from_str(self.text).or(Err(error)));
        let value: serde_yaml::Value = parsed.map_err(|error| {
            let line = error.location().map_or(1, |l| l.line().max(1));
            let (line, problem) = match user_text::yaml_mistake(self.text, line) {
                Some((line, problem)) => (line, format!("the line {problem} ({error})")),
                None => (line, error.to_string()),
            };
            ManifestError {
                document: self.document,
                line: self.first_line + line - 1,
                field: String::new(),
                problem: format!("is not YAML: {problem}"),
            }
        })?;
        let value: Value = serde_json::to_value(&value)
            .map_err(|error| self.error("", format!("has keys that are not strings: {error}")))?;

        let is_list = value
            .get("kind")
            .and_then(Value::as_str)
            .is_some_and(|kind| kind.ends_with("List"));
        Ok(match value {
            Value::Null => Vec::new(),
            Value::Object(mut list) if is_list => match list.remove("items") {
                Some(Value::Array(items)) => {
                    let path = |(index, item)| (format!("items[{index}]."), item);
                    items.into_iter().enumerate().map(path).collect()
                }
                _ => return Err(self.error("items", "must be a list of objects")),
            },
            object => vec![(String::new(), object)],
        })
    }

    fn read(&self, mut value: Value) -> Result<Document, Vec<ManifestError>> {
        remove_nulls(&mut value);
        let text = |field: &str| value.get(field).and_then(Value::as_str).unwrap_or_default().to_string();
        let (api_version, kind) = (text("apiVersion"), text("kind"));
        if !KINDS.contains(&kind.as_str()) {
            let name = value.pointer("/metadata/name").and_then(Value::as_str);
            let has_type = !kind.is_empty() && !api_version.is_empty();
            // A kind that resembles one of ours, or is in our API group, is a typing mistake and not another object.
            let is_typo = !hint(&kind, &KINDS).is_empty() || api_version.starts_with("quorate.dev/");
            if let Some(name) = name
                && has_type
                && !is_typo
            {
                return Ok(Document::Other(format!("{kind} {name}")));
            }
            let problem = format!(
                "{kind:?} is not supported: use EtcdCluster, EtcdBackup or Secret{}",
                hint(&kind, &KINDS)
            );
            return Err(vec![self.error("kind", problem)]);
        }

        let expected = if kind == "Secret" { "v1" } else { API_VERSION };
        if api_version != expected {
            let problem = format!("{api_version:?} is not the version of {kind}: use {expected}");
            return Err(vec![self.error("apiVersion", problem)]);
        }

        match kind.as_str() {
            "EtcdCluster" => {
                self.structure(&value, &kind)?;
                let cluster: EtcdCluster = self.typed(value)?;
                self.rules(convert::check_cluster(&cluster))?;
                Ok(Document::Cluster(Box::new(cluster)))
            }
            "EtcdBackup" => {
                self.structure(&value, &kind)?;
                let backup: EtcdBackup = self.typed(value)?;
                self.rules(convert::check_backup(&backup))?;
                Ok(Document::Backup(Box::new(backup)))
            }
            _ => {
                self.name(&value)?;
                Ok(Document::Secret(Box::new(self.typed(value)?)))
            }
        }
    }

    fn name(&self, value: &Value) -> Result<(), Vec<ManifestError>> {
        match value.pointer("/metadata/name").and_then(Value::as_str) {
            Some(name) if !name.is_empty() => Ok(()),
            _ => Err(vec![self.error("metadata.name", "is required: give the object a name")]),
        }
    }

    /// Checks the structure like the API server, without the CEL rules.
    fn structure(&self, value: &Value, kind: &str) -> Result<(), Vec<ManifestError>> {
        self.name(value)?;

        let mut found = Vec::new();
        for key in value.as_object().into_iter().flat_map(|o| o.keys()) {
            let top = ["apiVersion", "kind", "metadata", "spec", "status"];
            if !top.contains(&key.as_str()) {
                found.push((key.clone(), format!("is not a field of the object{}", hint(key, &top))));
            }
        }
        for key in value
            .get("metadata")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(|o| o.keys())
        {
            if !METADATA.contains(&key.as_str()) {
                found.push((
                    format!("metadata.{key}"),
                    format!("is not a field of metadata{}", hint(key, &METADATA)),
                ));
            }
        }

        let schema = SCHEMAS.get(kind).and_then(|schema| schema.pointer("/properties/spec"));
        match (value.get("spec"), schema) {
            (Some(spec), Some(schema)) => walk(spec, schema, "spec", &mut found),
            (None, _) => found.push(("spec".into(), "is required; for the defaults, use spec: {}".into())),
            // `SCHEMAS` is generated from the CRDs, which have a spec for both kinds that are checked here.
            (Some(_), None) => {}
        }

        if found.is_empty() {
            Ok(())
        } else {
            Err(found.into_iter().map(|(f, p)| self.error(&f, p)).collect())
        }
    }

    fn typed<T: serde::de::DeserializeOwned>(&self, value: Value) -> Result<T, Vec<ManifestError>> {
        serde_json::from_value(value).map_err(|error| vec![self.error("", format!("cannot be read: {error}"))])
    }

    fn rules(&self, broken: Vec<FieldError>) -> Result<(), Vec<ManifestError>> {
        if broken.is_empty() {
            return Ok(());
        }
        Err(broken.into_iter().map(|e| self.error(&e.path, e.problem)).collect())
    }
}

/// Validates a value against an OpenAPI schema like the API server and collects `(path, problem)`. Null counts as
/// unset.
fn walk(value: &Value, schema: &Value, path: &str, found: &mut Vec<(String, String)>) {
    if value.is_null() {
        return;
    }

    let mut wrong = |problem: String| found.push((path.to_string(), problem));
    if schema.get("x-kubernetes-int-or-string").is_some() {
        // These fields are sizes, so a number must not be negative.
        if !(value.is_u64() || value.is_string()) {
            wrong("is neither a number nor a string: use e.g. 8Gi".into());
        }
        return;
    }
    if let Some(allowed) = schema.get("enum").and_then(Value::as_array)
        && !allowed.contains(value)
    {
        // Some values have two spellings. The error lists only the documented one.
        let mut names: Vec<&str> = allowed.iter().filter_map(Value::as_str).collect();
        names.retain(|name| spelling::others(path).all(|other| other != *name));
        let close = value.as_str().map(|v| hint(v, &names)).unwrap_or_default();
        return wrong(format!("{value} is not one of {}{close}", names.join(", ")));
    }

    match schema.get("type").and_then(Value::as_str) {
        Some("object") => object(value, schema, path, found),
        Some("array") => match value.as_array() {
            None => wrong("must be a list: start each entry with \"- \"".into()),
            Some(items) => {
                if let Some(items_schema) = schema.get("items") {
                    for (index, item) in items.iter().enumerate() {
                        walk(item, items_schema, &format!("{path}[{index}]"), found);
                    }
                }
            }
        },
        Some("string") => match value.as_str() {
            None if is_duration(schema) && value.is_number() => {
                wrong(ParseError::WithoutUnit(value.to_string()).to_string());
            }
            None => wrong(format!("{value} must be a string: put it in quotes")),
            Some(text) => {
                let length = u64::try_from(text.chars().count()).unwrap_or(u64::MAX);
                let bound = |key: &str| schema.get(key).and_then(Value::as_u64);
                if bound("minLength").is_some_and(|min| length < min) {
                    wrong("is too short".into());
                } else if let Some(max) = bound("maxLength").filter(|max| length > *max) {
                    wrong(format!("is too long: at most {max} characters"));
                }
            }
        },
        Some("integer") => match value.as_i64() {
            None => wrong(format!("{value} must be a whole number, without quotes")),
            Some(number) => {
                let bound = |key: &str| schema.get(key).and_then(Value::as_f64);
                #[allow(clippy::cast_precision_loss)]
                let number = number as f64;
                let (min, max) = (bound("minimum"), bound("maximum"));
                if min.is_some_and(|min| number < min) || max.is_some_and(|max| number > max) {
                    let text = |n: Option<f64>| n.map_or("any".into(), |n| n.to_string());
                    wrong(format!("{value} is out of range: from {} to {}", text(min), text(max)));
                }
            }
        },
        Some("boolean") if !value.is_boolean() => wrong(format!("{value} must be true or false, without quotes")),
        _ => {}
    }
}

/// Fields without a value have their default, as with the API server.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

fn is_duration(schema: &Value) -> bool {
    let rules = schema.get("x-kubernetes-validations").and_then(Value::as_array);
    let is_pattern = |rule: &Value| {
        rule["rule"]
            .as_str()
            .is_some_and(|rule| rule.contains(DURATION_PATTERN))
    };
    rules.is_some_and(|rules| rules.iter().any(is_pattern))
}

fn object(value: &Value, schema: &Value, path: &str, found: &mut Vec<(String, String)>) {
    let properties = schema.get("properties").and_then(Value::as_object);
    let Some(map) = value.as_object() else {
        let names: Vec<&str> = properties
            .into_iter()
            .flat_map(|p| p.keys())
            .map(String::as_str)
            .collect();
        let fields = if names.is_empty() {
            String::new()
        } else {
            format!(": {}", names.join(", "))
        };
        found.push((path.into(), format!("must be an object with fields{fields}")));
        return;
    };

    let others = schema.get("additionalProperties");
    let allows_unknown_fields = schema
        .get("x-kubernetes-preserve-unknown-fields")
        .and_then(Value::as_bool)
        .unwrap_or(false);
    for (key, inner) in map {
        let below = format!("{path}.{key}");
        match (properties.and_then(|p| p.get(key)), others) {
            (Some(schema), _) | (None, Some(schema)) => walk(inner, schema, &below, found),
            (None, None) if allows_unknown_fields => {}
            (None, None) => {
                let known: Vec<&str> = properties
                    .into_iter()
                    .flat_map(|p| p.keys())
                    .map(String::as_str)
                    .collect();
                let fits_in_message = known.len() <= 12;
                let list = if fits_in_message && !known.is_empty() {
                    format!("; known: {}", known.join(", "))
                } else {
                    String::new()
                };
                let near = match SYNONYMS.iter().find(|(name, _)| *name == below) {
                    Some((_, ours)) => format!("; here it is called {ours}"),
                    None => hint(key, &known),
                };
                found.push((below, format!("is not a field of {path}{near}{list}")));
            }
        }
    }

    for required in schema
        .get("required")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        if map.get(required).is_none_or(Value::is_null) {
            found.push((format!("{path}.{required}"), "is required".into()));
        }
    }
}

/// `; did you mean X?` if one of the known names is similar.
fn hint(given: &str, known: &[&str]) -> String {
    let near = |name: &&&str| strsim::levenshtein(&given.to_lowercase(), &name.to_lowercase());
    known
        .iter()
        .min_by_key(near)
        .filter(|best| near(best) <= 1 + given.len() / 4)
        .map_or(String::new(), |best| format!("; did you mean {best}?"))
}

/// The line of a field, counted from 0, or that of its closest parent if it is missing or in flow style.
fn line_of(text: &str, field: &str) -> usize {
    let mut best = 0;
    let mut from = 0;
    let mut indent: Option<usize> = None;
    let lines: Vec<&str> = text.lines().collect();
    for segment in field.split('.') {
        let (key, index) = match segment.split_once('[') {
            Some((key, rest)) => (key, rest.trim_end_matches(']').parse::<usize>().ok()),
            None => (segment, None),
        };

        // The first key must be at the top level, and each further one indented more than its parent.
        let found = (from..lines.len()).find(|n| {
            let trimmed = lines[*n].trim_start().trim_start_matches("- ").trim_start();
            let depth = lines[*n].len() - trimmed.len();
            let named = trimmed.strip_prefix(key).is_some_and(|rest| rest.starts_with(':'));
            named && indent.map_or(depth == 0, |parent| depth > parent)
        });
        let Some(line) = found else { return best };
        best = line;
        indent = Some(lines[line].len() - lines[line].trim_start().trim_start_matches("- ").trim_start().len());
        from = line + 1;

        if let Some(index) = index {
            let mut items = (from..lines.len()).filter(|n| lines[*n].trim_start().starts_with('-'));
            if let Some(line) = items.nth(index) {
                best = line;
                // The first key of a list item is on the line of its dash, so the search includes that line.
                from = line;
            }
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(spec: &str) -> String {
        let text = format!("apiVersion: {API_VERSION}\nkind: EtcdCluster\nmetadata: {{name: db}}\nspec: {spec}\n");
        let errors = read(&text).err().unwrap_or_default();
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn documents_may_have_any_line_end() {
        let secret = |name| format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\n");
        let text = format!("# Two documents\n{}---\n{}", secret("a"), secret("b"));
        for end in ["\n", "\r\n", "\r"] {
            assert_eq!(read(&text.replace('\n', end)).unwrap().len(), 2, "{end:?}");
        }
    }

    #[test]
    fn names_of_other_operators_get_a_hint() {
        for (spec, ours) in [
            ("{size: 3}", "spec.replicas"),
            ("{members: 3}", "spec.replicas"),
            ("{storageClass: fast}", "spec.storage.storageClassName"),
            ("{storage: 10Gi}", "size, storageClassName"),
            ("{options: {extraArgs: {}}}", "spec.extraArgs"),
        ] {
            let problem = problem(spec);
            assert!(problem.contains(ours), "{spec}: {problem}");
        }
    }

    #[test]
    fn fields_without_a_value_have_their_default() {
        assert_eq!(problem("{replicas: , storage: {size: }}"), "");
    }

    #[test]
    fn a_size_without_a_suffix_is_named() {
        let problem = problem("{storage: {size: 10}}");
        assert!(
            problem.contains("spec.storage.size") && problem.contains("10Gi"),
            "{problem}"
        );
    }
}

//! `docs/api.md`, generated from the CRDs.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use quorate::api::{crds, spelling};
use std::fmt::Write;

const HEADER: &str = "# API reference

Generated from the CRDs; `kubectl explain etcdcluster.spec` prints the same descriptions. Fields in bold are required. The rules for changing an
existing object are listed here. The API server checks all other rules when you apply a manifest, also with `--dry-run=server`, and its message has the
remedy. See also the [conditions](conditions.md).

Some enum values have a second spelling, such as `Auto` for `Automatic` and `survivor` for `Survivor`. Both mean the same.
";
const TABLE: &str = "| Field | Type | Default | Description |\n|---|---|---|---|";
const UPSTREAM: &str = "https://kubernetes.io/docs/reference/generated/kubernetes-api/v1.34/";

/// The most used fields, in the order in which they are listed before all others.
const FIRST: &[&str] = &[
    "replicas",
    "engine",
    "version",
    "storage",
    "resources",
    "options",
    "tls",
    "auth",
    "bootstrap",
    "clusterRef",
    "schedule",
    "destination",
    "retention",
    "continuous",
    "verify",
    "phase",
    "conditions",
];
/// Fields with a type of Kubernetes, by the end of their path.
const UPSTREAM_TYPES: &[(&str, &str, &str)] = &[
    ("resources", "ResourceRequirements", "core"),
    ("affinity", "Affinity", "core"),
    ("tolerations", "Toleration", "core"),
    ("topologySpreadConstraints", "TopologySpreadConstraint", "core"),
    ("spec.securityContext", "PodSecurityContext", "core"),
    ("podSelector", "LabelSelector", "meta"),
    ("namespaceSelector", "LabelSelector", "meta"),
];

fn reference() -> String {
    let mut text = HEADER.to_owned();
    let mut definitions: Vec<_> = crds::definitions().into_iter().map(|(_, crd)| crd.spec).collect();
    definitions.sort_by_key(|crd| crd.names.kind != "EtcdCluster");
    for crd in definitions {
        for version in &crd.versions {
            let kind = &crd.names.kind;
            let _ = writeln!(text, "\n## {kind} ({}/{})", crd.group, version.name);
            let schema = version
                .schema
                .as_ref()
                .and_then(|schema| schema.open_api_v3_schema.as_ref());
            let schema = schema.expect("the version has a schema");
            let _ = writeln!(text, "\n{}", schema.description.as_deref().unwrap_or_default());
            let part = |name: &str| {
                schema
                    .properties
                    .as_ref()
                    .and_then(|all| all.get(name))
                    .expect("it has this part")
            };
            for name in ["spec", "status"] {
                let _ = writeln!(text, "\n### {kind} {name}\n\n{TABLE}");
                write_fields(&mut text, "", part(name));
                if name == "spec" {
                    let _ = writeln!(text, "\n### {kind} rules for updates\n");
                    for rule in update_rules(schema).chain(update_rules(part(name))) {
                        let _ = writeln!(text, "- {rule}");
                    }
                }
            }
        }
    }
    text
}

/// Users need these before they create an object, while a dry run reveals every other rule.
fn update_rules(schema: &JSONSchemaProps) -> impl Iterator<Item = String> {
    let rules = schema.x_kubernetes_validations.iter().flatten();
    rules.filter(|rule| rule.rule.contains("oldSelf")).map(|rule| {
        let message = rule.message.as_ref().unwrap_or(&rule.rule).replace('<', "&lt;");
        format!("**Update rule:** {message}.")
    })
}

fn describe(field: &JSONSchemaProps) -> String {
    let description = field.description.as_deref().unwrap_or_default();
    // The default has a column of its own.
    let description = match (&field.default, description.rsplit_once(" Default: ")) {
        (Some(_), Some((text, _))) => text,
        _ => description,
    };
    let mut parts = vec![description.replace("\n\n", "<br>").replace('\n', " ")];
    // The bounds of the type itself are left out.
    let is_own = |bound: &f64| bound.abs() < f64::from(i32::MAX);
    parts.extend(match (field.minimum.filter(is_own), field.maximum.filter(is_own)) {
        (Some(minimum), Some(maximum)) => Some(format!("**Range:** {minimum} to {maximum}.")),
        (Some(minimum), None) if minimum != 0.0 => Some(format!("**Minimum:** {minimum}.")),
        (None, Some(maximum)) => Some(format!("**Maximum:** {maximum}.")),
        _ => None,
    });
    parts.extend(update_rules(field).chain(items(field).into_iter().flat_map(update_rules)));
    parts.join("<br>").replace('|', "\\|")
}

fn items(field: &JSONSchemaProps) -> Option<&JSONSchemaProps> {
    match &field.items {
        Some(JSONSchemaPropsOrArray::Schema(items)) => Some(items),
        _ => None,
    }
}

fn write_fields(text: &mut String, prefix: &str, schema: &JSONSchemaProps) {
    let mut fields: Vec<_> = schema.properties.iter().flatten().collect();
    fields.sort_by_key(|(name, _)| FIRST.iter().position(|first| first == name).unwrap_or(FIRST.len()));
    for (name, field) in fields {
        let path = format!("{prefix}{name}");
        let is_required = schema.required.iter().flatten().any(|required| required == name);
        let mark = if is_required { "**" } else { "" };
        // The defaults of an object are listed with its fields.
        let default = field.default.as_ref().filter(|default| !default.0.is_object());
        let default = default.map_or_else(String::new, |default| format!("`{}`", default.0));
        let upstream = UPSTREAM_TYPES.iter().find(|(end, ..)| path.ends_with(end));
        let object = upstream.map_or("object".to_owned(), |(_, name, group)| {
            format!("[{name}]({UPSTREAM}#{}-v1-{group})", name.to_lowercase())
        });
        let (kind, description) = (type_of(field, &path).replace("object", &object), describe(field));
        let _ = writeln!(text, "| {mark}`{path}`{mark} | {kind} | {default} | {description} |");
        match (items(field), &field.additional_properties) {
            _ if upstream.is_some() => {}
            (Some(items), _) => write_fields(text, &format!("{path}[]."), items),
            (_, Some(JSONSchemaPropsOrBool::Schema(values))) => write_fields(text, &format!("{path}.*."), values),
            _ => write_fields(text, &format!("{path}."), field),
        }
    }
}

fn type_of(field: &JSONSchemaProps, path: &str) -> String {
    if let Some(values) = &field.enum_ {
        let values = values.iter().filter_map(|value| value.0.as_str());
        let path = format!("spec.{path}");
        let values = values.filter(|value| spelling::others(&path).all(|other| other != *value));
        return values.map(|value| format!("`{value}`")).collect::<Vec<_>>().join(", ");
    }
    match items(field) {
        Some(items) => format!("list of {}", type_of(items, path)),
        None if field.x_kubernetes_int_or_string == Some(true) => "integer or string".to_owned(),
        None if field.format.as_deref() == Some("date-time") => "time (RFC 3339)".to_owned(),
        None => field.type_.clone().unwrap_or_default(),
    }
}

/// With `UPDATE=1` in the environment the file is updated first.
#[test]
fn api_reference_is_up_to_date() {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/api.md");
    let text = reference();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &text).expect("docs can be written");
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == text,
        "docs/api.md is stale: run UPDATE=1 cargo test --test integration api_reference::"
    );
}

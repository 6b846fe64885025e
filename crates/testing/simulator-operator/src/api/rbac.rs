//! The permissions that the chart grants to the operator.

use super::resources::ResourcePath;
use serde::Deserialize;
use std::sync::LazyLock;

/// The namespaces of the operator's releases.
const OPERATOR_NAMESPACES: [&str; 2] = ["quorate-system", "quorate-two"];

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rule {
    api_groups: Vec<String>,
    resources: Vec<String>,
    verbs: Vec<String>,
}

/// An unreadable file grants nothing.
fn parse_rules(files: &[&str]) -> Vec<Rule> {
    let parse = |text: &&str| serde_yaml::from_str::<Vec<Rule>>(text).unwrap_or_default();
    files.iter().flat_map(parse).collect()
}

static CLUSTER_RULES: LazyLock<Vec<Rule>> = LazyLock::new(|| {
    parse_rules(&[
        include_str!("../../../../../charts/quorate/rules/cluster.yaml"),
        include_str!("../../../../../charts/quorate/rules/managed.yaml"),
    ])
});
static OPERATOR_NAMESPACE_RULES: LazyLock<Vec<Rule>> =
    LazyLock::new(|| parse_rules(&[include_str!("../../../../../charts/quorate/rules/own.yaml")]));

/// The resource as rules name it: `pods`, `pods/status`.
pub fn resource(path: &ResourcePath) -> String {
    match &path.subresource {
        Some(subresource) => format!("{}/{subresource}", path.plural),
        None => path.plural.clone(),
    }
}

pub fn is_allowed(verb: &str, path: &ResourcePath) -> bool {
    let group = path.api_version.split_once('/').map_or("", |(group, _)| group);
    let resource = resource(path);
    let contains = |list: &[String], desired: &str| list.iter().any(|entry| entry == desired);
    let namespace = path.namespace.as_deref().unwrap_or_default();
    let own_namespace = OPERATOR_NAMESPACES.contains(&namespace);
    let rules = CLUSTER_RULES
        .iter()
        .chain(OPERATOR_NAMESPACE_RULES.iter().filter(|_| own_namespace));
    rules.into_iter().any(|rule| {
        contains(&rule.api_groups, group) && contains(&rule.resources, &resource) && contains(&rule.verbs, verb)
    })
}

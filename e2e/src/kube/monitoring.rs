//! The chart's monitoring objects beside a Prometheus that selects them by label, as that of kube-prometheus-stack does.

use super::kubernetes::Kubernetes;
use crate::harness::wait::until;
use anyhow::ensure;
use serde_json::{Value, json};
use std::time::Duration;

const KINDS: [(&str, &str); 3] = [
    ("Prometheus", "prometheuses"),
    ("PodMonitor", "podmonitors"),
    ("PrometheusRule", "prometheusrules"),
];

/// A CRD of the Prometheus operator, without its schema.
fn definition(kind: &str, plural: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.monitoring.coreos.com")},
        "spec": {
            "group": "monitoring.coreos.com",
            "names": {"kind": kind, "plural": plural},
            "scope": "Namespaced",
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}

/// The monitors and rules get the labels that the Prometheus selects, unless the values set others.
pub async fn labels(k8s: &Kubernetes) -> anyhow::Result<String> {
    for (kind, plural) in KINDS {
        k8s.apply("default", &definition(kind, plural).to_string()).await?;
    }
    let selector = json!({"matchLabels": {"release": "stack"}});
    let prometheus = json!({
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "Prometheus",
        "metadata": {"name": "stack"},
        "spec": {"podMonitorSelector": selector, "ruleSelector": selector},
    })
    .to_string();
    let timeout = Duration::from_secs(60);
    until(timeout, "the CRDs are served", || k8s.apply("default", &prometheus)).await?;

    let values = "podMonitor.enabled=true,podMonitor.labels.release=own,memberPodMonitor.enabled=true,prometheusRule.enabled=true";
    let template = [
        "template",
        "monitored",
        "charts/quorate",
        "--dry-run=server",
        "--validate",
        "--set",
        values,
    ];
    let rendered = k8s.run_tool("helm", &template, timeout).await?.success()?;
    let objects = rendered
        .split("\n---\n")
        .filter_map(|text| serde_yaml::from_str::<Value>(text).ok());
    let objects: Vec<Value> = objects
        .filter(|object| object["apiVersion"] == "monitoring.coreos.com/v1")
        .collect();
    let releases: Vec<&Value> = objects
        .iter()
        .map(|object| &object["metadata"]["labels"]["release"])
        .collect();
    ensure!(
        releases == ["own", "stack", "stack"],
        "the release labels are {releases:?}"
    );
    let relabelings = &objects[1]["spec"]["podMetricsEndpoints"][0]["relabelings"];
    let is_etcd_job = |rule: &Value| rule["targetLabel"] == "job" && rule["replacement"] == "etcd/$1";
    ensure!(
        relabelings.as_array().into_iter().flatten().any(is_etcd_job),
        "no job name: {relabelings}"
    );

    for (_, plural) in KINDS {
        k8s.kubectl(&["delete", "crd", &format!("{plural}.monitoring.coreos.com")])
            .await?;
    }
    Ok(format!("{} objects", objects.len()))
}

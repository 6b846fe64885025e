//! Installation with helm and kustomize, and the operator's permissions.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Namespace of the operator.
pub const NAMESPACE: &str = "quorate-system";
/// Values for images that are loaded into the nodes. The operator runs on the only node that no case removes, and without
/// a standby, so that cases can find its process.
pub const VALUES: [&str; 10] = [
    "--set",
    "replicas=1",
    "--set",
    "etcdRepository=localhost/etcd",
    "--set",
    "nodeSelector.kubernetes\\.io/hostname=n1",
    "--set",
    "image.pullPolicy=Never",
    "--set",
    "statusPage.enabled=true",
];

/// Uninstalls the operator, and installs it again.
pub async fn reinstall(k8s: &Kubernetes) -> anyhow::Result<()> {
    uninstall(k8s).await?;
    chart(k8s).await.map(drop)
}

pub async fn uninstall(k8s: &Kubernetes) -> anyhow::Result<()> {
    // Helm would delete its permissions while it still releases its Lease, which `rbac` would report.
    k8s.kubectl(&["-n", NAMESPACE, "delete", "deployment/quorate", "--cascade=foreground"])
        .await?;
    let uninstall = ["uninstall", "quorate", "-n", NAMESPACE, "--wait"];
    k8s.run_tool("helm", &uninstall, Duration::from_secs(120))
        .await?
        .success()?;
    k8s.delete_namespace(NAMESPACE).await
}

/// Runs `helm lint`, and `helm install` into a restricted namespace.
pub async fn chart(k8s: &Kubernetes) -> anyhow::Result<String> {
    k8s.run_tool("helm", &["lint", "--strict", "charts/quorate"], Duration::from_secs(30))
        .await?
        .success()?;
    let template = ["template", "charts/quorate", "--set", "replicaCount=2"];
    let output = k8s.run_tool("helm", &template, Duration::from_secs(30)).await?;
    if output.code == Some(0) || !output.stderr.contains("replicaCount") {
        bail!("an unknown value is not rejected: {output:?}");
    }
    k8s.create_restricted_namespace(NAMESPACE).await?;
    let start = Instant::now();
    let mut install = vec![
        "upgrade",
        "--install",
        "quorate",
        "charts/quorate",
        "-n",
        NAMESPACE,
        "--wait",
        "--timeout=180s",
    ];
    install.extend(VALUES);
    install.extend(["--set", "clientNamespaces={e2e-tenant}"]);
    let notes = k8s
        .run_tool("helm", &install, Duration::from_secs(200))
        .await?
        .success()?;
    if !notes.contains("kubectl wait --for=condition=Available") {
        bail!("the notes do not describe the next steps: {notes}");
    }
    let ready = start.elapsed().as_secs_f64();
    let roles = k8s.get(&["clusterrole", "quorate-quorate-system"]).await?;
    let rules = roles["rules"].as_array().context("no rules")?;
    Ok(format!("ready in {ready:.1} s, {} rules", rules.len()))
}

/// Upgrades the installed release to this chart, with another server image.
pub async fn upgrade(k8s: &Kubernetes, server_tag: &str) -> anyhow::Result<()> {
    k8s.kubectl(&[
        "apply",
        "--server-side",
        "--force-conflicts",
        "-f",
        "charts/quorate/crds",
    ])
    .await?;
    let values = format!("serverImage.tag={server_tag},updateSoakSeconds=20");
    let mut upgrade = vec![
        "upgrade",
        "quorate",
        "charts/quorate",
        "-n",
        NAMESPACE,
        "--reset-then-reuse-values",
        "--wait",
    ];
    upgrade.extend(VALUES);
    upgrade.extend(["--set", &values]);
    k8s.run_tool("helm", &upgrade, Duration::from_secs(320))
        .await?
        .success()
        .map(drop)
}

/// Creates or deletes the chart's NetworkPolicy.
pub async fn set_network_policy(k8s: &Kubernetes, enabled: bool) -> anyhow::Result<()> {
    let value = format!("--set=networkPolicy.enabled={enabled}");
    let upgrade = [
        "upgrade",
        "quorate",
        "charts/quorate",
        "-n",
        NAMESPACE,
        "--reuse-values",
        &value,
    ];
    k8s.run_tool("helm", &upgrade, Duration::from_secs(120))
        .await?
        .success()
        .map(drop)
}

/// Installs a second release of the chart, with another server image.
pub async fn other_release(k8s: &Kubernetes, namespace: &str) -> anyhow::Result<()> {
    let mut install = vec![
        "install",
        "other",
        "charts/quorate",
        "-n",
        namespace,
        "--skip-crds",
        "--wait",
        "--timeout=120s",
    ];
    install.extend(VALUES);
    install.extend(["--set", "serverImage.tag=other"]);
    let output = k8s.run_tool("helm", &install, Duration::from_secs(150)).await?;
    output.success().map(drop)
}

/// Renders config/default, which the API server accepts in a dry run, and config/prometheus.
pub async fn kustomize(k8s: &Kubernetes) -> anyhow::Result<String> {
    let rendered = k8s.kubectl(&["kustomize", "config/default"]).await?;
    let deployment = rendered
        .split("\n---\n")
        .filter_map(|text| serde_yaml::from_str::<Value>(text).ok())
        .find(|object| object["kind"] == "Deployment")
        .context("no Deployment")?;
    let container = &deployment["spec"]["template"]["spec"]["containers"][0];
    let mut environment = container["env"].as_array().into_iter().flatten();
    if !environment.any(|entry| entry["name"] == "QUORATE_IMAGE" && entry["value"] == container["image"]) {
        bail!("QUORATE_IMAGE is not the operator's image {}", container["image"]);
    }
    k8s.create_restricted_namespace(NAMESPACE).await?;
    let applied = k8s.try_apply(NAMESPACE, &rendered, true).await?.success()?;
    for object in [
        "deployment.apps/quorate",
        "etcdclusters.quorate.dev",
        "etcdbackups.quorate.dev",
    ] {
        ensure!(applied.contains(object), "config/default has no {object}: {applied}");
    }
    // Without the Prometheus operator's CRDs it cannot be applied.
    k8s.kubectl(&["kustomize", "config/prometheus"]).await?;
    Ok(format!("{} objects", applied.lines().count()))
}

/// The operator's role equals the chart's files, has no wildcard, and was sufficient for all requests so far.
pub async fn rbac(k8s: &Kubernetes) -> anyhow::Result<String> {
    let role = k8s.get(&["clusterrole", "quorate-quorate-system"]).await?;
    let mut shipped: Vec<Value> = Vec::new();
    for file in ["cluster", "managed", "status-page"] {
        let text = std::fs::read_to_string(k8s.file(&format!("charts/quorate/rules/{file}.yaml")))?;
        shipped.extend(serde_yaml::from_str::<Vec<Value>>(&text)?);
    }
    if role["rules"].as_array() != Some(&shipped) {
        bail!("the role differs from the chart's files: {}", role["rules"]);
    }
    if serde_json::to_string(&shipped)?.contains("\"*\"") {
        bail!("a rule has a wildcard");
    }
    let requests = k8s.audited_requests("system:serviceaccount:quorate-system:quorate")?;
    if let Some(request) = requests.iter().find(|request| !request.allowed) {
        bail!("forbidden: {} {}, {}", request.verb, request.resource, request.uri);
    }
    // Used by backups and with cert-manager, which may not have run.
    let optional = ["etcdbackups", "etcdbackups/status", "serviceaccounts", "certificates"];
    let own = serde_yaml::from_str::<Vec<Value>>(&std::fs::read_to_string(k8s.file("charts/quorate/rules/own.yaml"))?)?;
    let mut unused = Vec::new();
    for rule in shipped.iter().chain(&own) {
        let entries = |key: &str| rule[key].as_array().cloned().unwrap_or_default();
        for resource in entries("resources") {
            for verb in entries("verbs") {
                let used = requests
                    .iter()
                    .any(|request| request.resource == resource && request.verb == verb);
                if !used && !optional.iter().any(|name| resource == *name) {
                    unused.push(format!("{verb} {resource}"));
                }
            }
        }
    }
    let kinds: BTreeSet<(&str, &str)> = requests
        .iter()
        .map(|request| (request.resource.as_str(), request.verb.as_str()))
        .collect();
    Ok(format!(
        "{} rules, no wildcard; {} requests of {} kinds, none forbidden; unused: {}",
        shipped.len(),
        requests.len(),
        kinds.len(),
        if unused.is_empty() {
            "none".to_owned()
        } else {
            unused.join(", ")
        }
    ))
}

/// A second operator that watches a single namespace creates a cluster there, and has no permissions elsewhere.
pub async fn single_namespace(k8s: &Kubernetes) -> anyhow::Result<String> {
    let (operator_namespace, watched) = ("e2e-operator", "e2e-watched");
    for namespace in [operator_namespace, watched] {
        k8s.create_restricted_namespace(namespace).await?;
    }
    let scale_main_operator = async |replicas: &str| {
        k8s.kubectl(&["-n", NAMESPACE, "scale", "deployment/quorate", replicas])
            .await
    };
    // It watches all namespaces.
    scale_main_operator("--replicas=0").await?;
    let result = install_and_use(k8s, operator_namespace, watched).await;
    let uninstall = ["uninstall", "one", "-n", operator_namespace, "--wait"];
    k8s.run_tool("helm", &uninstall, Duration::from_secs(60)).await?;
    scale_main_operator("--replicas=1").await?;
    k8s.kubectl(&["delete", "namespace", operator_namespace, watched, "--wait=false"])
        .await?;
    let available = result?.as_secs_f64();
    Ok(format!(
        "a cluster is Available after {available:.1} s; no permissions in other namespaces"
    ))
}

async fn install_and_use(k8s: &Kubernetes, operator_namespace: &str, watched: &str) -> anyhow::Result<Duration> {
    let watch = format!("watchNamespaces={{{watched}}}");
    let mut install = vec![
        "upgrade",
        "--install",
        "one",
        "charts/quorate",
        "-n",
        operator_namespace,
        "--set",
        &watch,
        "--wait",
        "--timeout=120s",
    ];
    install.extend(VALUES);
    k8s.run_tool("helm", &install, Duration::from_secs(150))
        .await?
        .success()?;
    let manifest = std::fs::read_to_string(k8s.file("config/samples/single-insecure.yaml"))?;
    let cluster = Cluster::create(k8s, watched, "scratch", &manifest, 1).await?;
    let account = format!("--as=system:serviceaccount:{operator_namespace}:one-quorate");
    for (verb, resource, namespace, allowed) in [
        ("create", "pods", watched, true),
        ("get", "secrets", watched, true),
        ("create", "pods", "e2e-main", false),
        ("get", "secrets", operator_namespace, false),
        ("list", "secrets", "kube-system", false),
    ] {
        let can_i = ["auth", "can-i", verb, resource, "-n", namespace, &account];
        let output = k8s.run_tool("kubectl", &can_i, Duration::from_secs(20)).await?;
        if (output.stdout.trim() == "yes") != allowed {
            bail!("{verb} {resource} in {namespace}: {}", output.stdout.trim());
        }
    }
    Ok(cluster.time_to_available.unwrap_or_default())
}

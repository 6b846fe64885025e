//! What the operator's NetworkPolicies admit and refuse. The connections come from pods, because the suite is exempt.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::wait::until;
use anyhow::ensure;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
const OTHER_NAMESPACE: &str = "e2e-stranger";

/// A pod that opens connections.
pub struct Prober<'a> {
    k8s: &'a Kubernetes,
    namespace: &'a str,
}

impl<'a> Prober<'a> {
    /// A policy allows all its egress, so only the policies of the destination decide.
    pub async fn start(k8s: &'a Kubernetes, namespace: &'a str) -> anyhow::Result<Prober<'a>> {
        let manifest = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: prober}
spec: {podSelector: {matchLabels: {app: prober}}, policyTypes: [Egress], egress: [{}]}
---
apiVersion: v1
kind: Pod
metadata: {name: prober, labels: {app: prober}}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: shell
    image: localhost/busybox:1
    command: [sleep, '1800']
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
";
        // A new namespace rejects pods until it has its default ServiceAccount.
        until(TIMEOUT, "the prober is created", || k8s.apply(namespace, manifest)).await?;
        Ok(Prober { k8s, namespace })
    }

    /// Waits until it can connect to the `open` ports of all addresses, and to none of the `closed` ones.
    pub async fn expect(&self, addresses: &[&str], open: &[u16], closed: &[u16]) -> anyhow::Result<()> {
        let targets = |ports: &[u16]| -> Vec<String> {
            let at = |address| ports.iter().map(move |port| format!("{address} {port}"));
            let mut all: Vec<_> = addresses.iter().flat_map(at).collect();
            all.sort();
            all
        };
        let (expected, tried) = (targets(open), targets(&[open, closed].concat()));
        let script = "for target; do nc -w 2 $target -e true 2> /dev/null && echo $target & done; wait";
        let mut exec = vec!["-n", self.namespace, "exec", "prober", "--", "sh", "-c", script, "sh"];
        exec.extend(tried.iter().map(String::as_str));
        let check = || async {
            let output = self.k8s.kubectl(&exec).await?;
            let mut reached: Vec<&str> = output.lines().collect();
            reached.sort_unstable();
            ensure!(reached == expected, "it reaches {reached:?}");
            Ok(())
        };
        let description = format!(
            "a pod in {} reaches {open:?} but not {closed:?} of {addresses:?}",
            self.namespace
        );
        until(TIMEOUT, &description, check).await
    }

    pub async fn stop(self) -> anyhow::Result<()> {
        let delete = ["-n", self.namespace, "delete", "pod,networkpolicy", "prober"];
        self.k8s.kubectl(&delete).await.map(drop)
    }
}

/// Only members reach the peer port, only clients the client port, and everyone the metrics.
pub async fn members(cluster: &Cluster) -> anyhow::Result<String> {
    let k8s = &cluster.k8s;
    k8s.create_restricted_namespace(OTHER_NAMESPACE).await?;
    let stranger = Prober::start(k8s, OTHER_NAMESPACE).await?;
    let neighbor = Prober::start(k8s, &cluster.namespace).await?;
    let pods = super::node_loss::spread_members(cluster).await?;
    let addresses: Vec<&str> = pods.iter().map(|pod| pod.ip.as_str()).collect();
    let select = async |clients: Value| {
        let patch = json!({"spec": {"networkPolicy": {"clientSelectors": clients}}});
        cluster.patch(&patch.to_string()).await
    };
    // The stranger is admitted first. Otherwise a refusal could mean that the plugin has not seen its pod yet.
    select(json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": OTHER_NAMESPACE}}}])).await?;
    stranger.expect(&addresses, &[2379, 2381], &[2380]).await?;
    select(Value::Null).await?;
    stranger.expect(&addresses, &[2381], &[2379, 2380]).await?;
    neighbor.expect(&addresses, &[2379, 2381], &[2380]).await?;
    neighbor.stop().await?;
    k8s.delete_namespace(OTHER_NAMESPACE).await?;
    Ok("the peer port refuses clients, and the client port refuses other namespaces unless they are selected".into())
}

//! An etcd in a StatefulSet, as users run it without an operator.

use super::kubernetes::Kubernetes;
use crate::harness::access::Access;
use crate::harness::wait::until;
use anyhow::{Context, bail};
use std::time::Duration;

/// Three members without TLS.
pub struct StatefulSet<'a> {
    pub k8s: &'a Kubernetes,
    pub namespace: &'a str,
    pub name: &'a str,
    pub image: &'a str,
}

impl StatefulSet<'_> {
    /// The DNS name of a pod.
    pub fn host(&self, n: usize) -> String {
        format!("{0}-{n}.{0}.{1}.svc", self.name, self.namespace)
    }

    /// `--initial-cluster` of all members.
    pub fn initial_cluster(&self) -> String {
        let members = (0..3).map(|n| format!("{}-{n}=http://{}:2380", self.name, self.host(n)));
        members.collect::<Vec<_>>().join(",")
    }

    /// Creates the first `replicas` pods. Those that exist keep the settings that they were created with.
    pub async fn apply(&self, replicas: usize, state: &str, initial_cluster: &str) -> anyhow::Result<()> {
        let StatefulSet { name, image, .. } = self;
        let host = format!("$(POD).{name}.{}.svc", self.namespace);
        let manifest = format!(
            "apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{app: {name}}}
  ports: [{{name: client, port: 2379}}, {{name: peer, port: 2380}}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: {name}}}
spec:
  serviceName: {name}
  replicas: {replicas}
  podManagementPolicy: Parallel
  updateStrategy: {{type: OnDelete}}
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      terminationGracePeriodSeconds: 5
      securityContext: {{runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {{type: RuntimeDefault}}}}
      containers:
      - name: etcd
        image: {image}
        imagePullPolicy: Never
        env:
        - {{name: POD, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}
        args:
        - --name=$(POD)
        - --data-dir=/data/etcd
        - --initial-cluster={initial_cluster}
        - --initial-cluster-state={state}
        - --listen-peer-urls=http://0.0.0.0:2380
        - --initial-advertise-peer-urls=http://{host}:2380
        - --listen-client-urls=http://0.0.0.0:2379
        - --advertise-client-urls=http://{host}:2379
        resources: {{requests: {{cpu: 20m, memory: 64Mi}}}}
        securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
        volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
"
        );
        self.k8s.apply(self.namespace, &manifest).await.map(drop)
    }

    /// Access to the pods by their addresses, once all run.
    pub async fn access(&self, replicas: usize, timeout: Duration) -> anyhow::Result<Access> {
        let selector = format!("app={}", self.name);
        let description = format!("{replicas} pods of {} run", self.name);
        let addresses = until(timeout, &description, || async {
            let pods = self.k8s.list(&["-n", self.namespace, "pods", "-l", &selector]).await?;
            let running = pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
            let addresses: Vec<String> = running
                .filter_map(|pod| pod["status"]["podIP"].as_str())
                .map(|address| format!("http://{address}:2379"))
                .collect();
            if addresses.len() == replicas {
                Ok(addresses)
            } else {
                bail!("{} of {} pods run", addresses.len(), pods.len())
            }
        });
        Ok(Access::plain(addresses.await?))
    }

    /// Deletes the pods, but not the volumes.
    pub async fn delete(&self) -> anyhow::Result<()> {
        let set = format!("statefulset/{}", self.name);
        let arguments = ["-n", self.namespace, "delete", &set, "--wait=false"];
        self.k8s.kubectl(&arguments).await.map(drop).context("the old members")
    }
}

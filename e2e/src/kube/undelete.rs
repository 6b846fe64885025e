//! A namespace of the Kubernetes under test is deleted and undeleted. Its etcd is an external cluster of the operator.

use super::cluster::Cluster;
use super::continuous::{start_recording, wait_for_archive};
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::s3::S3Server;
use crate::harness::access::Access;
use crate::harness::gateway::fetch;
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(300);
const SHOP: &str = "e2e-shop";
const CONFIG_MAPS: usize = 1000;
const KINDS: &str = "deployment,replicaset,service,configmap,secret,widget,pvc";
const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: retained}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Retain
";
/// The first pod writes its name to the volume. Every pod serves that name and the Secret.
const APPLICATION: &str = r#"
{apiVersion: v1, kind: Secret, metadata: {name: web}, stringData: {password: hunter2}}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: web}, spec: {size: 3}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web}
spec: {storageClassName: retained, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: data, persistentVolumeClaim: {claimName: web}}, {name: secret, secret: {secretName: web}}]
      containers:
      - name: web
        image: localhost/busybox:1
        command: [sh, -c, "[ -f /data/first ] || hostname > /data/first; mkdir /www; cat /data/first /secret/password > /www/index.html; exec httpd -f -p 8080 -h /www"]
        resources: {requests: {cpu: 10m}}
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /data}, {name: secret, mountPath: /secret}]
"#;

/// The page that the Service returns.
async fn page(k8s: &Kubernetes) -> anyhow::Result<String> {
    let get = || async {
        let service = k8s.get(&["-n", SHOP, "service", "web"]).await?;
        let address = service["spec"]["clusterIP"].as_str().context("no address")?;
        let body = fetch((address, 80), "GET", "/", "").await?;
        anyhow::ensure!(body.ends_with("hunter2"), "{body}");
        Ok(body)
    };
    until(TIMEOUT, "the Service responds", get).await
}

async fn uids(k8s: &Kubernetes) -> anyhow::Result<Vec<Value>> {
    let objects = k8s.list(&["-n", SHOP, KINDS]).await?;
    // A controller may create this one before it is restored.
    let own = objects
        .iter()
        .filter(|object| object["metadata"]["name"] != "kube-root-ca.crt");
    Ok(own
        .map(|object| json!([object["kind"], object["metadata"]["uid"]]))
        .collect())
}

pub async fn namespace(k8s: &Kubernetes) -> anyhow::Result<String> {
    let (s3, cluster) = (S3Server::start(k8s).await?, Cluster::new(k8s, "e2e-plane", "plane"));
    let endpoint = k8s.store_url()?;
    let (etcd, plugin) = (Access::plain(vec![endpoint.clone()]), Plugin::new(&cluster)?);
    k8s.create_restricted_namespace(&cluster.namespace).await?;
    let external = format!(
        "{{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {{name: plane}}, spec: {{external: {{endpoints: ['{endpoint}']}}}}}}"
    );
    k8s.apply(&cluster.namespace, &external).await?;
    start_recording(&cluster, &s3).await?;

    k8s.kubectl(&["create", "namespace", SHOP]).await?;
    k8s.apply(SHOP, DEFINITION).await?;
    k8s.kubectl(&["wait", "--for=condition=Established", "crd/widgets.example.com"])
        .await?;
    k8s.apply(SHOP, APPLICATION).await?;
    let map = |number| json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": format!("map-{number}") }, "data": { "k": "v" } });
    let maps = tempfile::NamedTempFile::new()?;
    serde_json::to_writer(
        &maps,
        &json!({ "apiVersion": "v1", "kind": "List", "items": (0..CONFIG_MAPS).map(map).collect::<Vec<_>>() }),
    )?;
    let file = maps.path().to_string_lossy();
    k8s.run_tool("kubectl", &["create", "-n", SHOP, "-f", &file], TIMEOUT)
        .await?
        .success()?;
    let (served, objects) = (page(k8s).await?, uids(k8s).await?);
    for name in ["deploy/web", "widget/web", "pvc/web"] {
        let shown = plugin
            .run_json(&["get", "plane", name, "--kube-namespace", SHOP])
            .await?;
        let mut live = k8s.get(&["-n", SHOP, name]).await?;
        // Older API servers print the missing time of a pod template as null.
        if let Some(Value::Object(metadata)) = live.pointer_mut("/spec/template/metadata") {
            metadata.retain(|_, value| !value.is_null());
        }
        ensure!(
            shown["versions"][0]["value"]["object"]["spec"] == live["spec"],
            "{name} is shown as {shown}, not as {live}"
        );
    }

    k8s.run_tool("kubectl", &["delete", "namespace", SHOP], TIMEOUT)
        .await?
        .success()?;
    k8s.kubectl(&["-n", &cluster.namespace, "create", "configmap", "later"])
        .await?;
    let revision = etcd.revision().await?;
    wait_for_archive(&cluster, revision).await?;
    etcd.client().await?.compact(revision, None).await?;
    let start = Instant::now();
    let output = plugin
        .run(&["undelete", "plane", "--kube-namespace", SHOP, "--yes"])
        .await?;
    let (plan, took) = (output.stderr.clone(), start.elapsed());
    let result = output.success()?;
    ensure!(plan.contains("the archive") && !plan.contains("warning"), "{plan}");
    ensure!(page(k8s).await? == served, "the volume has other contents");
    let serving = start.elapsed();
    ensure!(uids(k8s).await? == objects, "the objects differ\n{plan}{result}");
    k8s.get(&["-n", &cluster.namespace, "configmap", "later"]).await?;
    for namespace in [SHOP, &cluster.namespace] {
        k8s.delete_namespace(namespace).await?;
    }
    s3.stop().await?;
    let result = result.lines().next().unwrap_or_default();
    Ok(format!(
        "{result} in {took:.1?}; {} objects have their UIDs, and the Service responds after {serving:.1?}",
        objects.len()
    ))
}

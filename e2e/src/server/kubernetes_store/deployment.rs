//! A Deployment, a Service and a Job on the nodes.

use crate::kube::kubernetes::Kubernetes;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 9
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: localhost/busybox:1
        command: [sh, -c, "mkdir /www && hostname > /www/index.html && exec httpd -f -p 8080 -h /www"]
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 2}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  clusterIP: @SERVICES@.0.80
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  completions: 6
  parallelism: 3
  template:
    spec:
      restartPolicy: Never
      containers:
      - {name: once, image: "localhost/busybox:1", command: ["true"]}
"#;

/// The first two numbers of Service addresses, as in cluster.sh.
fn service_prefix() -> String {
    std::env::var("SERVICES").unwrap_or_else(|_| "10.97".to_owned())
}

pub async fn create(k8s: &Kubernetes) -> anyhow::Result<String> {
    let start = Instant::now();
    k8s.apply("default", &MANIFEST.replace("@SERVICES@", &service_prefix()))
        .await?;
    wait_available(k8s).await?;
    let wait = [
        "wait",
        "-n",
        "default",
        "--for=condition=Complete",
        "job/once",
        "--timeout=120s",
    ];
    k8s.run_tool("kubectl", &wait, Duration::from_secs(130))
        .await?
        .success()?;
    Ok(format!(
        "9 pods and 6 completions after {:.0} s",
        start.elapsed().as_secs_f64()
    ))
}

/// Starts a rolling restart.
pub async fn restart(k8s: &Kubernetes) -> anyhow::Result<()> {
    let restart = ["-n", "default", "rollout", "restart", "deployment/web"];
    k8s.kubectl(&restart).await.map(drop)
}

/// Waits until the rollout is complete, and calls the Service from a node.
pub async fn wait_available(k8s: &Kubernetes) -> anyhow::Result<String> {
    let status = ["-n", "default", "rollout", "status", "deployment/web", "--timeout=180s"];
    k8s.run_tool("kubectl", &status, Duration::from_secs(190))
        .await?
        .success()?;
    // With bash, because wget of a static busybox may crash on the host.
    let get = format!(
        r#"exec 3<>/dev/tcp/{}.0.80/80; printf 'GET / HTTP/1.0\r\n\r\n' >&3; tail -n 1 <&3"#,
        service_prefix()
    );
    let mut pods = BTreeSet::new();
    for _ in 0..12 {
        let call = ["in", "1", "timeout", "5", "bash", "-c", &get];
        pods.insert(k8s.script(&call, Duration::from_secs(10)).await?.trim().to_owned());
    }
    Ok(format!("{} pods answered through the Service", pods.len()))
}

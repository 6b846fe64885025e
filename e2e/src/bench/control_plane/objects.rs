//! The objects of the load, with the fields that kubelets and Deployments give them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

/// The annotation that tells the writes of an object apart.
pub const VERSION: &str = "bench.quorate.dev/version";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Node,
    Lease,
    Pod,
}

impl Kind {
    pub fn path(self) -> &'static str {
        match self {
            Kind::Node => "/api/v1/nodes",
            Kind::Lease => "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
            Kind::Pod => "/api/v1/namespaces/default/pods",
        }
    }
}

pub fn node(name: &str) -> Value {
    let labels = json!({ "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64" });
    let resources = json!({ "cpu": "8", "memory": "32Gi", "pods": "110" });
    json!({
        "metadata": { "labels": labels },
        "status": { "capacity": resources, "conditions": [{ "type": "Ready", "status": "True", "reason": "KubeletReady" }] },
    })
}

pub fn lease(node: &str, resource_version: &str) -> Value {
    json!({
        "metadata": { "resourceVersion": resource_version },
        "spec": { "holderIdentity": node, "leaseDurationSeconds": 40, "renewTime": MicroTime(Timestamp::now()) },
    })
}

pub fn pod(node: &str) -> Value {
    let variables: Vec<Value> = (0..8)
        .map(|n| json!({ "name": format!("SERVICE_{n}_URL"), "value": format!("https://service-{n}.default.svc.cluster.local:8443") }))
        .collect();
    let probe = json!({ "httpGet": { "path": "/healthz", "port": 8080 } });
    json!({
        "metadata": { "labels": { "app.kubernetes.io/name": "shop", "pod-template-hash": "7d9f8c6b5d" } },
        "spec": {
            "nodeName": node,
            "containers": [{
                "name": "shop",
                "image": "example.com/shop/frontend:1.24.3",
                "env": variables,
                "ports": [{ "name": "http", "containerPort": 8080 }],
                "resources": { "requests": { "cpu": "100m", "memory": "128Mi" }, "limits": { "memory": "256Mi" } },
                "livenessProbe": probe,
                "readinessProbe": probe,
                "volumeMounts": [{ "name": "config", "mountPath": "/etc/shop" }],
            }],
            "volumes": [{ "name": "config", "configMap": { "name": "shop" } }],
        },
    })
}

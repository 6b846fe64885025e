//! The manifests of a life: the cluster `db`, its policies and their Secrets.

use crate::harness::s3::{self, BUCKET, S3Server};
use serde_json::{Value, json};

#[derive(Clone, Debug)]
pub struct Policy {
    pub name: &'static str,
    /// The index of its S3 server.
    pub store: usize,
    pub prefix: String,
    pub is_continuous: bool,
}

#[derive(Clone, Debug)]
pub struct Manifests {
    pub replicas: usize,
    pub has_tls: bool,
    /// The first one encrypts new backups. Without one, they are not encrypted.
    pub keys: Vec<String>,
    /// The first one is continuous, and `bootstrap.restore` names it.
    pub policies: Vec<Policy>,
    pub cluster_id: Option<u64>,
    pub target_revision: Option<i64>,
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "quorate.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn secret(name: &str, entries: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": entries})
}

impl Manifests {
    pub fn objects(&self, stores: &[S3Server]) -> Vec<Value> {
        let mut objects = vec![secret(
            "s3",
            json!({"accessKeyID": s3::ACCESS_KEY, "secretAccessKey": s3::SECRET_KEY}),
        )];
        if !self.keys.is_empty() {
            let entry = |(age, key): (usize, &String)| {
                (
                    if age == 0 {
                        "key".to_owned()
                    } else {
                        format!("key.{age}")
                    },
                    json!(key),
                )
            };
            objects.push(secret("sealing", self.keys.iter().enumerate().map(entry).collect()));
        }
        for policy in &self.policies {
            let mut spec = json!({
                "clusterRef": {"name": "db"},
                "schedule": "0 3 29 2 *",
                "destination": {"s3": {
                    "endpoint": stores[policy.store].endpoint, "allowHTTP": true, "forcePathStyle": true, "region": "us-east-1",
                    "bucket": BUCKET, "prefix": policy.prefix, "credentialsSecretRef": {"name": "s3"},
                }},
            });
            if policy.is_continuous {
                spec["continuous"] = json!({"interval": "1s"});
            } else {
                spec["immediate"] = json!(true);
            }
            if !self.keys.is_empty() {
                spec["destination"]["encryptionSecretRef"] = json!({"name": "sealing"});
            }
            objects.push(object("EtcdBackup", policy.name, spec));
        }
        let mut restore = json!({"backupRef": {"name": self.policies[0].name}, "optional": true});
        if let Some(id) = self.cluster_id {
            restore["clusterID"] = json!(format!("{id:x}"));
        }
        if let Some(revision) = self.target_revision {
            restore["target"] = json!({"revision": revision});
        }
        let spec = json!({
            "replicas": self.replicas,
            "tls": {"insecure": !self.has_tls},
            "repair": {"after": "30s"},
            "bootstrap": {"restore": restore},
        });
        objects.push(object("EtcdCluster", "db", spec));
        objects
    }
}

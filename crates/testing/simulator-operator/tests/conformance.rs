//! Sends random requests to the simulated and to a real API server, and compares the responses.
//!
//! `QUORATE_SIM_REQUESTS` sets the number of requests, `QUORATE_SIM_SEED` the seed.
//!
//! Compared are the status code, the reason of an error, and the object without uids, timestamps, resource versions and
//! managed fields.

use http::{Method, Request};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};
use simulator_operator::api::service::Service;
use simulator_operator::faults::{Fault, USER};
use simulator_operator::random::Random;
use simulator_operator::world::World;
use std::collections::BTreeMap;
use test_support::ApiServer;

const CLUSTERS: &str = "/apis/quorate.dev/v1alpha1/namespaces/default/etcdclusters";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// Installs a CRD without a schema, and returns a client.
async fn connect(server: &ApiServer) -> kube::Client {
    let crd = json!({
    "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
    "metadata": {"name": "etcdclusters.quorate.dev"},
    "spec": {"group": "quorate.dev", "scope": "Namespaced",
        "names": {"plural": "etcdclusters", "kind": "EtcdCluster", "singular": "etcdcluster", "listKind": "EtcdClusterList"},
        "versions": [{"name": "v1alpha1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]},
    });
    server.install_crds(&crd.to_string());
    let kubeconfig = Kubeconfig::read_from(server.kubeconfig()).expect("a kubeconfig");
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
    kube::Client::try_from(config.expect("a configuration")).expect("a client")
}

/// Returns the status code, 0 without a response, and the body.
async fn send(
    client: &kube::Client,
    method: Method,
    uri: &str,
    body: Option<&Value>,
    content_type: &str,
) -> (u16, Value) {
    let mut request = Request::builder()
        .method(method)
        .uri(uri)
        .header("accept", "application/json");
    if !content_type.is_empty() {
        request = request.header("content-type", content_type);
    }
    let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
    let request = request.body(Body::from(body)).expect("a request");
    match client.send(request).await {
        Ok(response) => {
            let code = response.status().as_u16();
            let bytes = response.into_body().collect_bytes().await.unwrap_or_default();
            (code, serde_json::from_slice(&bytes).unwrap_or(Value::Null))
        }
        Err(error) => (0, json!(error.to_string())),
    }
}

/// The resource version and uid of an object.
type ObjectVersion = (String, String);

/// One of the two servers, and the versions of each object that it has returned.
struct Server<'a> {
    client: &'a kube::Client,
    versions: BTreeMap<String, Vec<ObjectVersion>>,
}

impl Server<'_> {
    fn record(&mut self, path: &str, response: &Value) {
        let text = |field: &str| response["metadata"][field].as_str().unwrap_or_default().to_owned();
        let (version, uid) = (text("resourceVersion"), text("uid"));
        if !uid.is_empty() {
            let versions = self.versions.entry(path.to_owned()).or_default();
            if versions.last().is_none_or(|(last, _)| *last != version) {
                versions.push((version, uid));
            }
        }
    }

    fn latest(&self, path: &str) -> Option<ObjectVersion> {
        self.versions.get(path)?.last().cloned()
    }

    fn previous(&self, path: &str) -> Option<ObjectVersion> {
        self.versions.get(path)?.iter().rev().nth(1).cloned()
    }
}

#[derive(Debug, Clone, Copy)]
enum Verb {
    Create,
    Replace,
    Apply,
    Merge,
    ApplyStatus,
    Delete,
    Get,
}

/// Which resource version a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Precondition {
    Latest,
    Previous,
    None,
}

impl Precondition {
    fn random(random: &mut Random) -> Precondition {
        match random.below(4) {
            0 => Precondition::Previous,
            1 => Precondition::Latest,
            _ => Precondition::None,
        }
    }

    fn version(self, server: &Server<'_>, path: &str) -> Option<ObjectVersion> {
        match self {
            Precondition::Latest => server.latest(path),
            Precondition::Previous => server.previous(path),
            Precondition::None => None,
        }
    }
}

#[derive(Debug)]
struct RandomRequest {
    verb: Verb,
    collection: &'static str,
    name: String,
    /// The spec of an EtcdCluster, the data of a ConfigMap.
    content: Value,
    finalizers: Option<Value>,
    precondition: Precondition,
    /// Only of a status.
    wrong_uid: bool,
    manager: String,
    force: bool,
}

impl RandomRequest {
    fn new(random: &mut Random) -> RandomRequest {
        let collection = if random.below(2) == 0 { CLUSTERS } else { CONFIG_MAPS };
        let key = format!("k{}", random.below(3));
        let other_key = format!("k{}", random.below(3));
        RandomRequest {
            verb: match random.below(9) {
                0 | 1 => Verb::Create,
                2 => Verb::Replace,
                3 | 4 => Verb::Apply,
                5 => Verb::Merge,
                6 if collection == CLUSTERS => Verb::ApplyStatus,
                7 => Verb::Delete,
                _ => Verb::Get,
            },
            collection,
            name: format!("n{}", random.below(3)),
            content: json!({key: random.below(3).to_string(), other_key: "x"}),
            finalizers: match random.below(6) {
                0 => Some(json!(["quorate.dev/data"])),
                1 => Some(json!([])),
                _ => None,
            },
            precondition: Precondition::random(random),
            wrong_uid: random.below(4) == 0,
            manager: format!("m{}", random.below(2)),
            force: random.below(2) == 0,
        }
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection, self.name)
    }

    fn object(&self, version: Option<ObjectVersion>) -> Value {
        let mut object = if self.collection == CLUSTERS {
            json!({"apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "spec": self.content})
        } else {
            json!({"apiVersion": "v1", "kind": "ConfigMap", "data": self.content})
        };
        object["metadata"] = json!({"name": self.name});
        if let Some(finalizers) = &self.finalizers {
            object["metadata"]["finalizers"] = finalizers.clone();
        }
        if let Some((version, _)) = version {
            object["metadata"]["resourceVersion"] = json!(version);
        }
        object
    }

    fn status(&self, version: Option<ObjectVersion>) -> Value {
        let mut metadata = json!({"name": self.name});
        if let Some((version, _)) = version {
            metadata["resourceVersion"] = json!(version);
        }
        if self.wrong_uid {
            metadata["uid"] = json!("00000000-0000-4000-8000-ffffffffffff");
        }
        json!({
            "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": metadata, "status": self.content,
        })
    }

    async fn send(&self, server: &mut Server<'_>) -> (u16, Value) {
        let path = self.path();
        let manager = format!("fieldManager={}", self.manager);
        let force = if self.force { "&force=true" } else { "" };
        let version = self.precondition.version(server, &path);
        let (method, uri, body, content_type) = match self.verb {
            Verb::Create => {
                let uri = format!("{}?{manager}", self.collection);
                (Method::POST, uri, Some(self.object(None)), JSON)
            }
            // A custom resource cannot be replaced without a version.
            Verb::Replace => {
                let version = version.or_else(|| server.latest(&path));
                let uri = format!("{path}?{manager}");
                (Method::PUT, uri, Some(self.object(version)), JSON)
            }
            Verb::Apply => {
                let uri = format!("{path}?{manager}{force}");
                (Method::PATCH, uri, Some(self.object(None)), APPLY_PATCH)
            }
            Verb::Merge => {
                let uri = format!("{path}?{manager}");
                (Method::PATCH, uri, Some(self.object(version)), MERGE_PATCH)
            }
            Verb::ApplyStatus => {
                let uri = format!("{path}/status?{manager}{force}");
                (Method::PATCH, uri, Some(self.status(version)), APPLY_PATCH)
            }
            Verb::Delete => {
                let mut options =
                    json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background"});
                if let Some((version, uid)) = version {
                    options["preconditions"] = json!({"uid": uid, "resourceVersion": version});
                }
                (Method::DELETE, path.clone(), Some(options), JSON)
            }
            Verb::Get => (Method::GET, path.clone(), None, ""),
        };
        let (code, response) = send(server.client, method, &uri, body.as_ref(), content_type).await;
        server.record(&path, &response);
        (code, response)
    }
}

/// Removes what differs between any two servers.
fn normalize(response: &Value) -> Value {
    if response["kind"] == "Status" {
        return json!({"status": response["status"], "reason": response["reason"]});
    }
    let mut object = response.clone();
    if let Some(metadata) = object["metadata"].as_object_mut() {
        for field in [
            "uid",
            "resourceVersion",
            "creationTimestamp",
            "managedFields",
            "deletionTimestamp",
        ] {
            metadata.remove(field);
        }
        metadata.retain(|_, value| value.as_object().is_none_or(|map| !map.is_empty()));
        // A kind without a spec has no generation.
        if response["kind"] != "EtcdCluster" {
            metadata.remove("generation");
        }
    }
    object
}

fn read_variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

#[tokio::test]
#[ignore = "needs kube-apiserver"]
async fn simulated_api_server_responds_like_a_real_one() {
    let requests = read_variable("QUORATE_SIM_REQUESTS").unwrap_or(400);
    let mut random = Random::new(read_variable("QUORATE_SIM_SEED").unwrap_or(1));
    let server = ApiServer::start();
    let real = connect(&server).await;
    let service = Service {
        world: World::new(1, Fault::None),
        caller: USER,
    };
    let simulated = kube::Client::new(service, "default");
    let [mut real, mut simulated] = [&real, &simulated].map(|client| Server {
        client,
        versions: BTreeMap::new(),
    });

    let mut differences = Vec::new();
    for number in 0..requests {
        let request = RandomRequest::new(&mut random);
        let (real_code, real_response) = request.send(&mut real).await;
        let (simulated_code, simulated_response) = request.send(&mut simulated).await;
        // The simulation does not distinguish 200 from 201; neither does the operator.
        let same_code = real_code == simulated_code || (real_code / 100 == 2 && simulated_code / 100 == 2);
        // A delete returns the object or a Status.
        let same_response =
            matches!(request.verb, Verb::Delete) || normalize(&real_response) == normalize(&simulated_response);
        if !same_code || !same_response {
            differences.push(format!(
                "{number} {request:?}\n  real      {real_code} {real_response}\n  simulated {simulated_code} {simulated_response}"
            ));
            if differences.len() > 5 {
                break;
            }
        }
    }
    assert!(
        differences.is_empty(),
        "{} of {requests} responses differ:\n{}",
        differences.len(),
        differences.join("\n")
    );
}

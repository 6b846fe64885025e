//! Sets, changes and removes every field of both specs, with values that are derived from the schemas.
//!
//! The operator must respond to every edit, keep serving a neighbor, and end with the same objects as for a new object with the final
//! spec. QUORATE_SEED selects other values, QUORATE_VALUES sets their number per field, and QUORATE_FIELD selects fields by their JSON
//! pointer.

use super::control_plane::{API_VERSION, ControlPlane, OLDEST, documents, http_get, manifests};
use super::schema_values::{Field, fields};
use futures_util::{FutureExt, StreamExt, stream};
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use quorate::api::decode::Decoded;
use quorate::api::keys::SURVEY;
use quorate::api::{EtcdBackup, EtcdCluster, convert, crds};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use test_support::eventually;

const NAME: &str = "db";
const FIELDS_PER_OBJECT: usize = 10;
const CONCURRENT_OBJECTS: usize = 12;
/// The kinds that the operator creates, except for its own record.
const OWNED: [(&str, &str); 7] = [
    ("v1", "Pod"),
    ("v1", "PersistentVolumeClaim"),
    ("v1", "Service"),
    ("v1", "Secret"),
    ("discovery.k8s.io/v1", "EndpointSlice"),
    ("policy/v1", "PodDisruptionBudget"),
    ("networking.k8s.io/v1", "NetworkPolicy"),
];
/// A change of these fields takes effect only with running members, cannot be reverted, or stops all others from taking effect. Each is
/// edited in an object of its own, which is not compared with a new one.
const NOT_COMPARED: [&str; 4] = ["/replicas", "/storage", "/paused", "/updateStrategy/type"];

/// Fields with one of these in their path name an object that does not exist. An edited cluster then keeps its members and credentials,
/// and a new one waits for the object, so such a spec is never the final one.
const MISSING_REFERENCES: [&str; 4] = ["SecretRef", "/secretRef", "/issuerRef", "/secret/namespace"];

fn setting<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name).map_or(default, |text| text.parse().ok().expect(name))
}

fn is_compared(field: &Field<'_>) -> bool {
    !NOT_COMPARED.iter().any(|prefix| field.pointer().starts_with(prefix))
}

/// The specs of the samples. Many fields are valid only beside others, so each is edited in the spec that has most of its path.
fn initial_specs(kind: &str) -> Vec<Value> {
    let samples = manifests("config/samples")
        .into_iter()
        .flat_map(|(_, text)| documents(&text));
    let mut specs: Vec<Value> = samples
        .filter(|object| object["kind"] == kind)
        .map(|mut object| object["spec"].take())
        .collect();
    specs.retain(|spec| spec.pointer("/destination/directory").is_none() && spec["replicas"] != 0);
    // A policy cannot store all its backups under one key.
    specs.retain(|spec| {
        ["s3", "gcs", "azure"]
            .iter()
            .all(|store| spec["destination"][store]["key"].is_null())
    });
    for spec in &mut specs {
        // The operator must not connect to the addresses in the samples.
        for pointer in ["/endpoints", "/external/endpoints", "/bootstrap/adopt/endpoints"] {
            if let Some(endpoints) = spec.pointer_mut(pointer) {
                *endpoints = json!(["https://127.0.0.1:0"]);
            }
        }
        // Other namespaces would be missing, or shared by all objects.
        for client in spec
            .get_mut("clients")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            if let Some(Value::Object(secret)) = client.get_mut("secret") {
                secret.remove("namespace");
            }
        }
        if kind == "EtcdBackup" {
            // Only a policy can be edited.
            spec["schedule"] = json!("0 3 29 2 *");
            spec["immediate"] = json!(false);
        } else if spec.get("external").is_none() {
            spec["replicas"] = json!(1);
        }
    }
    specs.sort_by_key(|spec| spec.to_string().len());
    specs
}

/// Some fields, and the object in which they are edited.
struct Group<'a> {
    kind: &'a str,
    initial: Value,
    fields: Vec<Field<'a>>,
}

fn groups(crd: &Value) -> Vec<Group<'_>> {
    let kind = crd["spec"]["names"]["kind"].as_str().unwrap();
    let specs = initial_specs(kind);
    let mut by_spec: BTreeMap<usize, Vec<Field<'_>>> = BTreeMap::new();
    let schema = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
    let selected = setting("QUORATE_FIELD", String::new());
    for field in fields(schema)
        .into_iter()
        .filter(|field| field.pointer().starts_with(&selected))
    {
        let closest = (0..specs.len())
            .rev()
            .max_by_key(|index| field.depth_in(&specs[*index]))
            .unwrap();
        by_spec.entry(closest).or_default().push(field);
    }
    let mut groups = Vec::new();
    for (index, fields) in by_spec {
        let (compared, others): (Vec<_>, Vec<_>) = fields.into_iter().partition(is_compared);
        groups.extend(
            compared
                .chunks(FIELDS_PER_OBJECT)
                .chain(others.chunks(1))
                .map(|fields| Group {
                    kind,
                    initial: specs[index].clone(),
                    fields: fields.to_vec(),
                }),
        );
    }
    groups
}

/// One object in a namespace of its own.
struct Subject<'a> {
    plane: &'a ControlPlane,
    kind: &'a str,
    namespace: String,
    api: Api<DynamicObject>,
}

impl<'a> Subject<'a> {
    async fn new(plane: &'a ControlPlane, kind: &'a str, namespace: String) -> Subject<'a> {
        plane.create_namespace(&namespace).await;
        Subject {
            plane,
            kind,
            api: plane.api(API_VERSION, kind, &namespace),
            namespace,
        }
    }

    /// Applies a spec, and waits until the operator has responded. Returns `None` if the API server rejects the spec.
    async fn apply(&self, spec: &Value, description: &str) -> Option<DynamicObject> {
        let object =
            json!({ "apiVersion": API_VERSION, "kind": self.kind, "metadata": { "name": NAME }, "spec": spec });
        match self
            .api
            .patch(NAME, &PatchParams::apply("test").force(), &Patch::Apply(object))
            .await
        {
            // Server-side apply reports a value of the wrong type with 500.
            Err(kube::Error::Api(status)) if [400, 422, 500].contains(&status.code) => return None,
            result => result.expect(description),
        };
        let description = format!(
            "the status of {} in {} reflects {description:.300}",
            self.kind, self.namespace
        );
        let observed = async || {
            let object = self.api.get(NAME).await.ok()?;
            (object.data["status"]["observedGeneration"].as_i64() == object.metadata.generation).then_some(object)
        };
        Some(eventually(&description, observed).await)
    }

    async fn delete(self) {
        self.api.delete(NAME, &DeleteParams::default()).await.unwrap();
    }

    /// Whether the operator uses the spec. Otherwise an edited cluster keeps its previous one, which a new cluster does not have.
    fn is_accepted(&self, object: &DynamicObject) -> bool {
        let object = json!(object);
        match self.kind {
            "EtcdCluster" => {
                convert::check_cluster(&serde_json::from_value::<Decoded<EtcdCluster>>(object).unwrap().0).is_empty()
            }
            _ => convert::check_backup(&serde_json::from_value::<Decoded<EtcdBackup>>(object).unwrap().0).is_empty(),
        }
    }

    /// The objects in the namespace as YAML, without what is random or assigned by Kubernetes.
    async fn owned_objects(&self) -> String {
        let owner = self.api.get(NAME).await.unwrap();
        let mut random = vec![(self.namespace.clone(), "NAMESPACE"), (owner.uid().unwrap(), "UID")];
        let mut texts = Vec::new();
        // An edited cluster keeps its previous NetworkPolicy if the API server rejects a selector. The status must say so.
        let is_policy_rejected = owner.data["status"].to_string().contains("check spec.networkPolicy.");
        for (api_version, kind) in OWNED {
            if kind == "NetworkPolicy" && is_policy_rejected {
                continue;
            }
            let api = self.plane.api(api_version, kind, &self.namespace);
            for object in api.list(&ListParams::default()).await.unwrap() {
                if kind == "PersistentVolumeClaim" {
                    random.push((object.name_any(), "MEMBER"));
                }
                if let Some(survey) = object.labels().get(SURVEY) {
                    random.extend([(object.name_any(), "SURVEY-POD"), (survey.clone(), "SURVEY")]);
                }
                if let Some(prefix) = object.name_any().strip_suffix("-peers").filter(|_| kind == "Service") {
                    random.push((prefix.to_owned(), "PREFIX"));
                }
                texts.push(serde_yaml::to_string(&json!({ kind: comparable(object) })).unwrap());
            }
        }
        for text in &mut texts {
            for (value, placeholder) in &random {
                *text = text.replace(value, placeholder);
            }
        }
        texts.sort();
        texts.concat()
    }
}

fn comparable(mut object: DynamicObject) -> Value {
    let mut spec = object.data["spec"].take();
    if let Some(spec) = spec.as_object_mut() {
        spec.retain(|name, _| !name.starts_with("clusterIP"));
        for port in spec
            .get_mut("ports")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            port["nodePort"] = json!(port["nodePort"].is_number());
        }
    }
    // The operator's annotations hold times and hashes.
    object
        .annotations_mut()
        .retain(|name, _| !name.starts_with("quorate.dev/"));
    let keys: Vec<&String> = object.data["data"]
        .as_object()
        .into_iter()
        .flat_map(|data| data.keys())
        .collect();
    json!({ "name": object.name_any(), "labels": object.labels(), "annotations": object.annotations(), "spec": spec, "keys": keys })
}

/// Returns how many values of each field the API server has accepted.
async fn edit(plane: &ControlPlane, number: usize, group: &Group<'_>) -> Vec<(String, usize)> {
    let mut random = StdRng::seed_from_u64(setting("QUORATE_SEED", 1_u64) * 1000 + number as u64);
    let edited = Subject::new(plane, group.kind, format!("edited-{number}")).await;
    edited
        .apply(&group.initial, "its creation")
        .await
        .unwrap_or_else(|| panic!("rejected: {}", group.initial));
    let mut counts = Vec::new();
    let mut final_specs = vec![group.initial.clone()];
    for field in &group.fields {
        let pointer = field.pointer();
        let mut values = field.values();
        values.shuffle(&mut random);
        let mut count = 0;
        while let Some(value) = values.pop().filter(|_| count < setting("QUORATE_VALUES", 2)) {
            let spec = field.set(&group.initial, &value);
            let Some(object) = edited.apply(&spec, &format!("{pointer} = {value}")).await else {
                continue;
            };
            count += 1;
            if edited.is_accepted(&object) && !MISSING_REFERENCES.iter().any(|part| pointer.contains(part)) {
                final_specs.push(spec);
            }
        }
        edited
            .apply(&field.remove(&group.initial), &format!("the removal of {pointer}"))
            .await;
        counts.push((format!("{}{pointer}", group.kind), count));
    }
    if group.fields.iter().all(is_compared) {
        final_specs.shuffle(&mut random);
        let created = Subject::new(plane, group.kind, format!("created-{number}")).await;
        compare(&edited, &created, &final_specs).await;
        created.delete().await;
    }
    plane.assert_served("default", "neighbor").await;
    edited.delete().await;
    counts
}

/// Applies the first spec that the edited object can still change to, and waits until a new object with that spec owns the same objects.
async fn compare(edited: &Subject<'_>, created: &Subject<'_>, specs: &[Value]) {
    for spec in specs {
        if edited.apply(spec, "the final spec").await.is_none() {
            continue;
        }
        created.apply(spec, "its creation").await.unwrap();
        let description = format!(
            "{} has the same objects as a new {:.1000}",
            edited.namespace,
            spec.to_string()
        );
        return eventually(&description, async || {
            let (old, new) = (edited.owned_objects().await, created.owned_objects().await);
            if old == new {
                return Ok(());
            }
            // Each comparison takes 16 requests.
            tokio::time::sleep(Duration::from_secs(2)).await;
            Err(similar::TextDiff::from_lines(&old, &new).unified_diff().to_string())
        })
        .await;
    }
    panic!("{} cannot change to any of its earlier specs", edited.namespace);
}

#[tokio::test]
#[ignore = "needs kube-apiserver and kubectl"]
async fn edits_of_every_field_converge_and_affect_no_neighbor() {
    // No controller removes the finalizer that this plugin adds to claims.
    let plane = ControlPlane::start(OLDEST, &["--disable-admission-plugins=StorageObjectInUseProtection"]).await;
    plane.server.install_crds(&crds::yaml());
    let operator = plane.start_operator(&plane.server.kubeconfig());
    plane
        .create("EtcdCluster", "default", "neighbor", &json!({ "replicas": 0 }))
        .await
        .unwrap();
    let crds = documents(&crds::yaml());
    let groups: Vec<Group<'_>> = crds.iter().flat_map(groups).collect();
    // A run takes minutes, so a group that fails does not end the others.
    let runs = stream::iter(groups.iter().enumerate())
        .map(|(number, group)| AssertUnwindSafe(edit(&plane, number, group)).catch_unwind());
    let results: Vec<_> = runs.buffer_unordered(CONCURRENT_OBJECTS).collect().await;
    let failed = results.iter().filter(|result| result.is_err()).count();
    assert_eq!(failed, 0, "groups of fields failed with the messages above");
    let counts: Vec<(String, usize)> = results.into_iter().flatten().flatten().collect();

    let log = operator.process.log();
    let panics: Vec<&str> = log.lines().filter(|line| line.contains("panicked")).collect();
    assert!(panics.is_empty(), "{panics:#?}");
    for path in ["/healthz", "/readyz", "/metrics"] {
        assert!(http_get(&operator.metrics, path).contains("200 OK"), "{path}");
    }
    let unset: Vec<&String> = counts
        .iter()
        .filter(|(_, count)| *count == 0)
        .map(|(field, _)| field)
        .collect();
    let values: usize = counts.iter().map(|(_, count)| count).sum();
    println!(
        "{values} values in {} fields; the API server rejected every value of {unset:#?}",
        counts.len()
    );
    assert!(unset.len() * 10 <= counts.len(), "too many fields were not edited");
}

//! Plans for a manifest on Kubernetes. The API server merges, defaults and validates it in a dry run,
//! as it would for `kubectl apply`.
//!
//! Invariant: all writes are dry runs.

use super::forward::ForwardingEnvironment;
use crate::api::decode::{self, Decoded};
use crate::api::status::ConditionType;
use crate::api::status::EtcdClusterStatus;
use crate::api::summary::{Entry, Summarizer};
use crate::api::{Document, EtcdBackup, EtcdCluster, manifest};
use crate::cli::backend::{BackupPlan, ManifestPlan};
use crate::operator::reconciler::preview::{ClusterPlan, moved_secrets, preview};
use crate::operator::runtime::kubernetes::names::{CLUSTER, FIELD_MANAGER, ROLE};
use crate::operator::runtime::kubernetes::{KubernetesObserver, Settings};
use crate::operator::runtime::local::manifests;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{Context, anyhow, bail};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The annotation in which `kubectl apply` keeps the manifest.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const CLIENT_SIDE_APPLY: &str = "kubectl-client-side-apply";
const SERVER_SIDE_APPLY: &str = "kubectl";

/// Plans all clusters and backups of the texts, which were read from `file`.
pub async fn plan(
    client: &Client,
    namespace: &str,
    file: &Path,
    texts: Vec<(PathBuf, String)>,
) -> anyhow::Result<ManifestPlan> {
    // The dry run needs the objects as `kubectl apply` would send them, without the defaults that parsing adds.
    let mut written = Vec::new();
    for (_, text) in &texts {
        written.extend(manifest::written_objects(text));
    }
    let written_backups = read_backups(file, &texts, namespace)?;

    let mut plans = Vec::new();
    let mut backup_plans = Vec::new();
    for ((namespace, _), written) in &written_backups {
        let api: Api<Decoded<EtcdBackup>> = Api::namespaced(client.clone(), namespace);
        let existing = api
            .get_opt(&written.name_any())
            .await
            .context("reading the EtcdBackup")?;
        backup_plans.extend(BackupPlan::new(
            written,
            existing.as_ref().map(|Decoded(existing)| existing),
            SystemEnvironment.timestamp(),
        ));
    }

    for mut object in written {
        if object.get("kind").and_then(Value::as_str) != Some("EtcdCluster") {
            continue;
        }
        drop_server_fields(&mut object);
        let namespace = object
            .pointer("/metadata/namespace")
            .and_then(Value::as_str)
            .unwrap_or(namespace)
            .to_owned();
        let (live, mut applied) = apply_dry(client, &namespace, &object).await?;
        applied.metadata.namespace.get_or_insert_with(|| namespace.clone());
        let name = applied.name_any();
        // A cluster that does not exist yet is observed as if it had just been created.
        let live = live.unwrap_or_else(|| applied.clone());

        let beside = written_backups.iter().filter(|((other, _), _)| *other == namespace);
        let beside: Vec<EtcdBackup> = beside.map(|(_, backup)| backup.clone()).collect();
        let backups = backups(client, &namespace, &beside).await?;
        let pods = Api::namespaced(client.clone(), &namespace);
        let status = live.status.clone().unwrap_or_default();
        // Only external members have a client URL in the status. The others are reached through port forwards.
        if status.members.iter().any(|member| member.client_url.is_none()) {
            super::forward::check_permission(&pods).await?;
        }

        let moved_secrets = moved_secrets(&live.spec, &applied.spec, &namespace);
        let environment = Arc::new(ForwardingEnvironment::new(pods));
        let mut observer = open(client, &live, applied, backups, environment).await?;
        let mut plan = preview(&mut observer)
            .await
            .with_context(|| format!("observing EtcdCluster {namespace}/{name}"))?;
        plan.notes.extend(held_update(&status));
        plans.push(ClusterPlan {
            namespace: Some(namespace),
            moved_secrets,
            ..plan
        });
    }

    Ok(ManifestPlan {
        clusters: plans,
        backups: backup_plans,
        not_in_manifest: Vec::new(),
    })
}

/// Validates all objects, and returns the EtcdBackups by namespace and name. As with kubectl, the later of two wins.
fn read_backups(
    path: &Path,
    texts: &[(PathBuf, String)],
    default_namespace: &str,
) -> Result<BTreeMap<(String, String), EtcdBackup>, manifests::Error> {
    let mut documents = Vec::new();
    for (file, text) in texts {
        documents.extend(manifests::documents(file, text)?);
    }
    if documents.iter().all(|document| matches!(document, Document::Other(_))) {
        return Err(manifests::Error::empty(path));
    }

    let mut backups = BTreeMap::new();
    for document in documents {
        if let Document::Backup(backup) = document {
            let namespace = backup.namespace().unwrap_or_else(|| default_namespace.to_owned());
            backups.insert((namespace, backup.name_any()), *backup);
        }
    }
    Ok(backups)
}

/// Only the operator knows its default image and the other clusters, so a preview cannot forecast its updates.
fn held_update(status: &EtcdClusterStatus) -> Option<String> {
    let is_held = status.plan.as_ref()?.update_held;
    let reason = match status.condition(ConditionType::UpdateHalted) {
        Some(halt) => halt,
        None if is_held => status.condition(ConditionType::Upgrading)?,
        None => return None,
    };
    Some(format!("this plan omits the state of the update: {}", reason.message))
}

/// Observes a cluster as it is on the API server. `environment` reaches its members.
pub async fn open_live(
    client: &Client,
    object: EtcdCluster,
    environment: Arc<dyn Environment>,
) -> anyhow::Result<KubernetesObserver> {
    let namespace = object.namespace().unwrap_or_default();
    let backups = backups(client, &namespace, &[]).await?;
    open(client, &object.clone(), object, backups, environment).await
}

/// Observes the cluster of `live` as if it were changed to `applied`.
async fn open(
    client: &Client,
    live: &EtcdCluster,
    applied: EtcdCluster,
    backups: Vec<Arc<Entry>>,
    environment: Arc<dyn Environment>,
) -> anyhow::Result<KubernetesObserver> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), &applied.namespace().unwrap_or_default());
    let members = ListParams::default().labels(&format!("{CLUSTER}={},{ROLE}=member", applied.name_any()));
    let members = pods.list(&members).await.context("listing the members' pods")?;
    let settings = Settings::from_members(live, &members.items);
    let applied = Arc::new(applied);
    let mut observer = KubernetesObserver::new(client.clone(), Arc::clone(&applied), Arc::new(settings), environment);
    observer.update(applied, backups)?;
    Ok(observer)
}

/// The backups of the namespace as they are after `kubectl apply`.
async fn backups(client: &Client, namespace: &str, manifests: &[EtcdBackup]) -> anyhow::Result<Vec<Arc<Entry>>> {
    let api: Api<Decoded<EtcdBackup>> = Api::namespaced(client.clone(), namespace);
    let mut backups = super::pages::list(&api, ListParams::default(), |backup| backup)
        .await
        .context("listing EtcdBackups")?;
    for written in manifests {
        match backups.iter_mut().find(|live| live.name_any() == written.name_any()) {
            Some(live) => {
                live.spec = written.spec.clone();
                decode::clear_errors(live);
            }
            None => {
                let mut created = written.clone();
                created.metadata.creation_timestamp = Some(Time(jiff::Timestamp::now()));
                backups.push(created);
            }
        }
    }
    let summarizer = Summarizer::default();
    Ok(backups
        .into_iter()
        .map(|backup| Arc::new(summarizer.entry(backup)))
        .collect())
}

/// Returns the object that exists, and the one that `kubectl apply` would leave.
async fn apply_dry(
    client: &Client,
    namespace: &str,
    written: &Value,
) -> anyhow::Result<(Option<EtcdCluster>, EtcdCluster)> {
    let api: Api<Decoded<EtcdCluster>> = Api::namespaced(client.clone(), namespace);
    let typed: EtcdCluster = serde_json::from_value(written.clone())?;
    let name = typed.name_any();
    let refused = |error: kube::Error| match error {
        kube::Error::Api(status) if status.code == 403 => anyhow!(
            "planning needs the permission to apply EtcdCluster {namespace}/{name}, though only as a dry run: {}",
            status.message
        ),
        kube::Error::Api(status) => anyhow!(
            "the API server refuses EtcdCluster {namespace}/{name}: {}",
            status.message
        ),
        other => anyhow!(other).context("calling the API server"),
    };

    let Some(Decoded(live)) = api.get_opt(&name).await.map_err(refused)? else {
        let dry = PostParams {
            dry_run: true,
            field_manager: Some(CLIENT_SIDE_APPLY.to_owned()),
        };
        return match api.create(&dry, &Decoded(typed.clone())).await {
            Ok(Decoded(created)) => Ok((None, created)),
            // The namespace may be in the same manifest.
            Err(kube::Error::Api(status)) if status.code == 404 && status.message.starts_with("namespaces") => {
                Ok((None, typed))
            }
            Err(kube::Error::Api(status)) if status.code == 404 => {
                bail!(
                    "the EtcdCluster CRD is not installed: install the operator first, or \
                     `quorate crds | kubectl apply --server-side -f -`"
                )
            }
            Err(error) => Err(refused(error)),
        };
    };

    // The dry run imitates how the object was applied before: server-side with the same field manager, or else
    // client-side, as a patch against the last applied configuration.
    let applied = match server_side_manager(&live) {
        Some(manager) => {
            let params = PatchParams {
                dry_run: true,
                ..PatchParams::apply(&manager).force()
            };
            api.patch(&name, &params, &Patch::Apply(written)).await
        }
        None => {
            let last = live.annotations().get(LAST_APPLIED);
            let last = last.and_then(|text| serde_json::from_str(text).ok());
            let params = PatchParams {
                dry_run: true,
                field_manager: Some(CLIENT_SIDE_APPLY.to_owned()),
                ..PatchParams::default()
            };
            let patch = merge_patch(&last.unwrap_or_else(|| json!({})), written);
            api.patch(&name, &params, &Patch::Merge(patch)).await
        }
    };
    Ok((Some(live), applied.map_err(refused)?.0))
}

/// Who applied the object on the server's side, if somebody did.
fn server_side_manager(live: &EtcdCluster) -> Option<String> {
    if live.annotations().contains_key(LAST_APPLIED) {
        return None;
    }
    let managers = || {
        let entries = live.metadata.managed_fields.iter().flatten();
        let applied = entries.filter(|entry| {
            entry.operation.as_deref() == Some("Apply") && entry.subresource.as_deref().unwrap_or_default().is_empty()
        });
        applied
            .filter_map(|entry| entry.manager.as_deref())
            .filter(|manager| *manager != FIELD_MANAGER)
    };
    let manager = managers()
        .find(|manager| *manager == SERVER_SIDE_APPLY)
        .or_else(|| managers().next())?;
    Some(manager.to_owned())
}

/// Removes what an API server had added to an exported object.
fn drop_server_fields(object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    fields.remove("status");
    if let Some(metadata) = fields.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| ["name", "namespace", "labels", "annotations"].contains(&field.as_str()));
        if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.remove(LAST_APPLIED);
        }
    }
}

/// The patch of `kubectl apply`: what is written, and null for what was applied last and is not written any more.
fn merge_patch(last: &Value, written: &Value) -> Value {
    let (Value::Object(last), Value::Object(written)) = (last, written) else {
        return written.clone();
    };
    let removed = last.keys().filter(|field| !written.contains_key(*field));
    let mut patch: Map<String, Value> = removed.map(|field| (field.clone(), Value::Null)).collect();
    for (field, value) in written {
        let value = match last.get(field) {
            Some(last) => merge_patch(last, value),
            None => value.clone(),
        };
        patch.insert(field.clone(), value);
    }
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patch_removes_only_what_was_applied() {
        let last = json!({ "spec": { "replicas": 3, "version": "3.6.5", "options": { "maxTxnOps": 9 } } });
        let written = json!({ "spec": { "replicas": 5, "options": {}, "args": [1] } });
        let expected =
            json!({ "spec": { "replicas": 5, "version": null, "options": { "maxTxnOps": null }, "args": [1] } });
        assert_eq!(merge_patch(&last, &written), expected);
        assert_eq!(merge_patch(&json!({}), &written), written);
    }

    #[test]
    fn namespaces_may_use_the_same_names() {
        let team = |namespace: &str| {
            let metadata = |name| format!("metadata: {{name: {name}, namespace: {namespace}}}");
            let text = format!(
                "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\n{}\nspec: {{}}\n---\n\
                 apiVersion: v1\nkind: Secret\n{}\nstringData: {{key: {namespace}}}\n---\n\
                 apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\n{}\n\
                 spec: {{clusterRef: {{name: db}}, destination: {{s3: {{bucket: {namespace}}}}}}}",
                metadata("db"),
                metadata("s3"),
                metadata("daily")
            );
            (PathBuf::from(namespace), text)
        };
        let backups = read_backups(Path::new("teams"), &[team("blue"), team("green")], "default").unwrap();
        let buckets = backups.iter().map(|((namespace, _), backup)| {
            (
                namespace.as_str(),
                backup.spec.destination.s3.as_ref().unwrap().bucket.as_str(),
            )
        });
        assert_eq!(Vec::from_iter(buckets), [("blue", "blue"), ("green", "green")]);
    }

    #[test]
    fn the_applying_manager_is_found() {
        let manager = |fields: Value| {
            let object = json!({ "metadata": { "name": "db", "managedFields": fields }, "spec": {} });
            server_side_manager(&serde_json::from_value(object).unwrap())
        };
        let status = json!({ "manager": "quorate", "operation": "Apply", "subresource": "status" });
        let edit = json!({ "manager": "kubectl-edit", "operation": "Update" });
        let flux = json!({ "manager": "kustomize-controller", "operation": "Apply" });
        assert_eq!(manager(json!([status, edit])), None);
        assert_eq!(
            manager(json!([status, edit, flux])).as_deref(),
            Some("kustomize-controller")
        );
    }
}

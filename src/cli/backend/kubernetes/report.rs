//! Objects and logs of a cluster on Kubernetes, and the logs of its operator.

use super::{events, operator};
use crate::cli::backend::KnownCluster;
use crate::cli::backend::report::{Archive, LOG_BYTES_MAX};
use crate::cli::describe;
use crate::operator::runtime::kubernetes::names::CLUSTER;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{ListParams, LogParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::fmt::Debug;

/// Selects the operator's pods.
const OPERATOR: &str = "app.kubernetes.io/name=quorate";

pub async fn add_cluster(
    archive: &mut Archive,
    client: &Client,
    namespace: &str,
    known: &KnownCluster,
) -> anyhow::Result<()> {
    let name = &known.name;
    let path = |file: &str| format!("{name}/{file}");
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    if let Some(object) = &known.object {
        archive.add_yaml(&path("cluster.yaml"), object)?;
    }
    let events = events::list(&Api::namespaced(client.clone(), namespace), name).await;
    let text = events.map(|events| events.iter().map(|event| format!("{}\n", event.line)).collect());
    archive.add_result(&path("events.txt"), text.map_err(describe::error))?;
    let labels = ListParams::default().labels(&format!("{CLUSTER}={name}"));
    add_objects::<PersistentVolumeClaim>(archive, client, namespace, &labels, &path("volumes.yaml")).await?;
    add_objects::<Service>(archive, client, namespace, &labels, &path("services.yaml")).await?;
    add_objects::<PodDisruptionBudget>(archive, client, namespace, &labels, &path("disruption-budgets.yaml")).await?;
    // The record of the cluster.
    add_objects::<ConfigMap>(archive, client, namespace, &labels, &path("record.yaml")).await?;
    let members = add_objects::<Pod>(archive, client, namespace, &labels, &path("pods.yaml")).await?;
    for pod in &members {
        add_logs(archive, &pods, pod, &path(&format!("members/{}", pod.name_any()))).await?;
    }
    Ok(())
}

/// Adds the logs of the operators that manage clusters of the namespace.
pub async fn add_operator(archive: &mut Archive, client: &Client, namespace: &str) -> anyhow::Result<()> {
    let releases = operator::releases(client, namespace).await.unwrap_or_default();
    let namespaces: BTreeSet<String> = releases.into_iter().map(|(namespace, _lease)| namespace).collect();
    for operator_namespace in namespaces {
        let labels = ListParams::default().labels(OPERATOR);
        let path = format!("operator/{operator_namespace}");
        let pods: Api<Pod> = Api::namespaced(client.clone(), &operator_namespace);
        let operators = add_objects::<Pod>(
            archive,
            client,
            &operator_namespace,
            &labels,
            &format!("{path}/pods.yaml"),
        )
        .await?;
        for pod in &operators {
            add_logs(archive, &pods, pod, &format!("{path}/{}", pod.name_any())).await?;
        }
    }
    Ok(())
}

async fn add_objects<K>(
    archive: &mut Archive,
    client: &Client,
    namespace: &str,
    selected: &ListParams,
    path: &str,
) -> anyhow::Result<Vec<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    match api.list(selected).await {
        Ok(list) => {
            archive.add_yaml(path, &list.items)?;
            Ok(list.items)
        }
        Err(error) => {
            archive.add_result(path, Err(describe::error(error)))?;
            Ok(Vec::new())
        }
    }
}

/// Adds the logs of all containers, with those of the previous run after a restart.
async fn add_logs(archive: &mut Archive, pods: &Api<Pod>, pod: &Pod, path: &str) -> anyhow::Result<()> {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    for container in statuses {
        for previous in [false, true] {
            if previous && container.restart_count == 0 {
                continue;
            }
            let options = LogParams {
                container: Some(container.name.clone()),
                previous,
                // The API server reads from the start if only the bytes are limited.
                tail_lines: Some(20_000),
                limit_bytes: i64::try_from(LOG_BYTES_MAX).ok(),
                timestamps: true,
                ..LogParams::default()
            };
            let log = pods.logs(&pod.name_any(), &options).await;
            let suffix = if previous { "-previous" } else { "" };
            archive.add_result(
                &format!("{path}/{}{suffix}.log.txt", container.name),
                log.map_err(describe::error),
            )?;
        }
    }
    Ok(())
}

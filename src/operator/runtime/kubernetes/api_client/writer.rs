//! The Kubernetes client through which the objects of one cluster are changed.

use super::apply::{self, Applied, Creation, Object};
use super::watched::Watched;
use crate::api::EtcdCluster;
use crate::operator::runtime::kubernetes::failure::Failure;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, Patch};
use kube::{Client, Resource, ResourceExt};
use serde_json::json;

pub(crate) struct Writer {
    pub client: Client,
    namespace: String,
    /// The cluster's uid.
    owner: String,
    applied: Applied,
}

impl Writer {
    pub fn new(client: Client, cluster: &EtcdCluster, watched: Watched) -> Writer {
        let namespace = cluster.namespace().unwrap_or_default();
        Writer {
            client,
            applied: Applied::new(watched, namespace.clone()),
            namespace,
            owner: cluster.uid().unwrap_or_default(),
        }
    }

    pub fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Creates or updates an object that this cluster owns.
    pub async fn apply<K: Object>(&mut self, object: &K) -> Result<(), Failure> {
        self.apply_with(object, Creation::Apply).await.map(drop)
    }

    /// As [`Writer::apply`], with a choice of how a missing object is created. Returns its resource version.
    pub async fn apply_with<K: Object>(&mut self, object: &K, creation: Creation) -> Result<Option<String>, Failure> {
        let api = self.api();
        self.applied.apply(&api, object, &self.owner, creation).await
    }

    /// Deletes the object with this name if this cluster owns it.
    pub async fn remove<K: Object>(&mut self, name: &str) -> Result<(), Failure> {
        let api: Api<K> = self.api();
        self.applied.absent(&api, name, &self.owner).await
    }

    pub async fn patch_metadata(&self, pod: &Pod, field: &str, patch: serde_json::Value) -> Result<(), Failure> {
        let body = json!({ "metadata": { "uid": pod.uid(), field: patch } });
        self.api::<Pod>()
            .patch(&pod.name_any(), &apply::merge(), &Patch::Merge(&body))
            .await?;
        Ok(())
    }
}

//! A Kubernetes client that can only read.

use k8s_openapi::NamespaceResourceScope;
use kube::api::{Api, ListParams, ObjectList};
use kube::core::PartialObjectMeta;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;

pub struct Reader(Client);

/// The reading calls of an [`Api`].
pub struct ReadApi<K>(Api<K>);

impl Reader {
    pub fn new(client: Client) -> Reader {
        Reader(client)
    }

    pub fn all<K: Resource<DynamicType = ()>>(&self) -> ReadApi<K> {
        ReadApi(Api::all(self.0.clone()))
    }

    pub fn namespaced<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(
        &self,
        namespace: &str,
    ) -> ReadApi<K> {
        ReadApi(Api::namespaced(self.0.clone(), namespace))
    }
}

impl<K: Clone + DeserializeOwned + std::fmt::Debug> ReadApi<K> {
    pub async fn get_opt(&self, name: &str) -> kube::Result<Option<K>> {
        self.0.get_opt(name).await
    }

    pub async fn get_metadata_opt(&self, name: &str) -> kube::Result<Option<PartialObjectMeta<K>>> {
        self.0.get_metadata_opt(name).await
    }

    pub async fn list(&self, params: &ListParams) -> kube::Result<ObjectList<K>> {
        self.0.list(params).await
    }

    pub async fn list_metadata(&self, params: &ListParams) -> kube::Result<ObjectList<PartialObjectMeta<K>>> {
        self.0.list_metadata(params).await
    }
}

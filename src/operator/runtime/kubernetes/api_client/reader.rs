//! A Kubernetes client that can only read.

use super::{admission, apply};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, ObjectList, PostParams};
use kube::core::PartialObjectMeta;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;

pub struct Reader(Client);

/// The reading calls of an [`Api`].
pub struct ReadApi<K>(Api<K>);

/// Whether an object can have this name. Names come from specs, and kube puts them into URLs unescaped: `a%` is a bad
/// request, and `a?b` would read the object `a`.
pub fn is_object_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.starts_with(is_alphanumeric) && name.chars().all(|c| is_alphanumeric(c) || c == '-' || c == '.')
}

impl Reader {
    pub fn new(client: Client) -> Reader {
        Reader(client)
    }

    /// Returns a pod as admission would change it. Nothing is stored.
    pub async fn admitted(&self, pod: &Pod) -> kube::Result<Pod> {
        let dry = PostParams {
            dry_run: true,
            ..apply::post()
        };
        admission::create_pod(&self.0, &dry, pod).await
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
        if is_object_name(name) {
            self.0.get_opt(name).await
        } else {
            Ok(None)
        }
    }

    pub async fn get_metadata_opt(&self, name: &str) -> kube::Result<Option<PartialObjectMeta<K>>> {
        if is_object_name(name) {
            self.0.get_metadata_opt(name).await
        } else {
            Ok(None)
        }
    }

    pub async fn list(&self, params: &ListParams) -> kube::Result<ObjectList<K>> {
        self.0.list(params).await
    }

    pub async fn list_metadata(&self, params: &ListParams) -> kube::Result<ObjectList<PartialObjectMeta<K>>> {
        self.0.list_metadata(params).await
    }
}

//! Server-side apply of the cluster's objects, and their deletion. Foreign objects are never touched.
//!
//! Invariants:
//! 1. An object without an owner reference to this cluster is not overwritten. The error names it.
//! 2. An unchanged object costs no request. One that is not watched is read periodically.
//! 3. An update and a delete carry the uid and the resource version that were read. A request of a previous leader can
//!    arrive a minute late, and must not undo what its successor wrote.

use super::cache::Key;
use super::watched::{Watched, is_watched};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::FIELD_MANAGER;
use crate::operator::runtime::kubernetes::objects::quota;
use crate::planner::resources::short_hash;
use crate::system::clock::{self, Instant};
use k8s_openapi::NamespaceResourceScope;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions, PropagationPolicy};
use kube::{Resource, ResourceExt};
use mutant::Bug;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// How often an update is sent while others change the object, such as the controller that writes its status.
const UPDATE_ATTEMPTS: u32 = 3;

/// How a missing object is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    /// By server-side apply, so that a later apply can remove fields. If it arrives late, it replaces the successor's
    /// object until that is applied again.
    Apply,
    /// By a request that fails if the object exists. Only for an object that always has the same fields: no apply
    /// removes them.
    Exclusive,
}

/// A namespaced object of Kubernetes.
pub trait Object:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Serialize + DeserializeOwned + Clone + Debug
{
}

impl<K> Object for K where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Serialize + DeserializeOwned + Clone + Debug
{
}

/// The objects that were applied, so that unchanged ones are not applied again.
#[derive(Debug)]
pub struct Applied {
    watched: Watched,
    namespace: String,
    known: BTreeMap<String, Known>,
}

#[derive(Debug)]
struct Known {
    /// Empty for an object that must not exist.
    hash: String,
    resource_version: Option<String>,
    at: Instant,
}

impl Applied {
    pub fn new(watched: Watched, namespace: String) -> Applied {
        Applied {
            watched,
            namespace,
            known: BTreeMap::new(),
        }
    }

    /// Deletes the object with this name if the cluster with the uid `owner` owns it.
    pub async fn absent<K: Object>(&mut self, api: &Api<K>, name: &str, owner: &str) -> Result<(), Failure> {
        let key = format!("{}/{name}", K::kind(&()));
        if self.current::<K>(name, &key, "").is_some() {
            return Ok(());
        }
        let mut live = api.get_metadata_opt(name).await?;
        if let Some(live) = live.take_if(|live| is_ours(live, owner)) {
            delete(api, &live, None).await?;
        }
        let foreign = live.filter(is_watched).and_then(|live| live.resource_version());
        self.remember(key, String::new(), foreign);
        Ok(())
    }

    /// Creates or updates an object that the cluster with the uid `owner` owns. Returns its resource version.
    pub async fn apply<K: Object>(
        &mut self,
        api: &Api<K>,
        object: &K,
        owner: &str,
        creation: Creation,
    ) -> Result<Option<String>, Failure> {
        let name = object.name_any();
        let key = format!("{}/{name}", K::kind(&()));
        let hash = short_hash(&serde_json::to_string(object).unwrap_or_default());
        if let Some(known) = self.current::<K>(&name, &key, &hash) {
            return Ok(known.resource_version.clone());
        }

        let live = api.get_opt(&name).await?;
        let stored = match live {
            Some(live) => {
                must_be_ours(&live, owner)?;
                let is_as_last_applied = self
                    .known
                    .get(&key)
                    .is_some_and(|known| known.hash == hash && known.resource_version == live.resource_version());
                if is_as_last_applied {
                    live
                } else {
                    write(api, object, Some(&live)).await?
                }
            }
            // Unlike an apply, a create that arrives late fails instead of overwriting a newer object.
            None if creation == Creation::Exclusive => api.create(&post(), object).await?,
            None => write(api, object, None).await?,
        };

        self.remember(key, hash, stored.resource_version());
        Ok(stored.resource_version())
    }

    /// What is known of an object, if it was applied with this hash and has not changed since.
    fn current<K: Object>(&self, name: &str, key: &str, hash: &str) -> Option<&Known> {
        let known = self.known.get(key).filter(|known| known.hash == hash)?;
        let (object, version) = (Key::new(&self.namespace, name), known.resource_version.as_deref());
        self.watched
            .is_unchanged::<K>(&object, version, known.at)
            .then_some(known)
    }

    fn remember(&mut self, key: String, hash: String, resource_version: Option<String>) {
        let known = Known {
            hash,
            resource_version,
            at: clock::now(),
        };
        self.known.insert(key, known);
    }
}

/// An object with its type, which server-side apply requires.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Typed<'a, K> {
    api_version: String,
    kind: String,
    #[serde(flatten)]
    object: &'a K,
}

impl<'a, K: Resource<DynamicType = ()>> Typed<'a, K> {
    fn new(object: &'a K) -> Self {
        Typed {
            api_version: K::api_version(&()).into_owned(),
            kind: K::kind(&()).into_owned(),
            object,
        }
    }
}

/// Creates an object, or updates `live`, which belongs to the operator.
pub async fn write<K: Object>(api: &Api<K>, object: &K, live: Option<&K>) -> Result<K, Failure> {
    let name = object.name_any();
    let params = PatchParams::apply(FIELD_MANAGER);
    let Some(live) = live else {
        // Not forced, so that an object that somebody else created in between causes a conflict.
        return Ok(api.patch(&name, &params, &Patch::Apply(&Typed::new(object))).await?);
    };
    let params = params.force();
    let mut pinned = object.clone();
    // The uid makes sure that it is still the same object.
    pinned.meta_mut().uid = live.uid();
    pinned.meta_mut().resource_version = live.resource_version();
    let mut attempts = 1;
    loop {
        match api.patch(&name, &params, &Patch::Apply(&Typed::new(&pinned))).await {
            Err(kube::Error::Api(status)) if status.code == 409 && attempts < UPDATE_ATTEMPTS => attempts += 1,
            result => return Ok(result?),
        }
        pinned.meta_mut().resource_version = api.get_metadata(&name).await?.resource_version();
    }
}

/// Creates an object, and fails with the status 409 if it exists. The API server checks quotas first, so it would report an
/// object that has filled its quota as one for which there is no room.
pub async fn create<K>(api: &Api<K>, params: &PostParams, object: &K) -> kube::Result<K>
where
    K: Resource + Clone + Serialize + DeserializeOwned + Debug,
{
    let mut result = api.create(params, object).await;
    if result.as_ref().is_err_and(quota::is_exceeded)
        && !params.dry_run
        && api.get_metadata_opt(&object.name_any()).await?.is_some()
        && let Err(kube::Error::Api(status)) = &mut result
    {
        (status.code, status.message) = (409, format!("{} already exists", object.name_any()));
    }
    result
}

/// Parameters of a merge patch.
pub fn merge() -> PatchParams {
    PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

pub fn post() -> PostParams {
    PostParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PostParams::default()
    }
}

/// Whether the object has an owner reference with this uid.
pub fn is_ours<K: Resource>(object: &K, owner: &str) -> bool {
    let owners = object.meta().owner_references.as_deref().unwrap_or_default();
    owners.iter().any(|reference| reference.uid == owner)
}

pub fn must_be_ours<K: Resource<DynamicType = ()>>(object: &K, owner: &str) -> Result<(), Failure> {
    if is_ours(object, owner) {
        return Ok(());
    }
    Err(Failure::taken(&K::kind(&()), &object.name_any()))
}

/// Deletes this version of an object. Succeeds if it is gone already.
pub async fn delete<K>(api: &Api<K>, object: &impl ResourceExt, grace: Option<u32>) -> Result<(), Failure>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let params = DeleteParams {
        grace_period_seconds: grace,
        propagation_policy: Some(PropagationPolicy::Background),
        preconditions: (!mutant::planted(Bug::DeleteWithoutPreconditions)).then(|| Preconditions {
            uid: object.uid(),
            resource_version: object.resource_version(),
        }),
        ..DeleteParams::default()
    };
    match api.delete(&object.name_any(), &params).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

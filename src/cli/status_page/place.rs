//! Where the clusters of the page run.

use crate::api::{EtcdBackup, EtcdCluster};
use crate::cli::plan::{open_live, open_local};
use crate::cli::plugin::events::{self, ClusterEvent};
use crate::cli::plugin::status::stale;
use crate::cli::plugin::windows;
use crate::cli::plugin::{KnownCluster, Target};
use crate::environment::SystemEnvironment;
use crate::etcd_client::usage::{self, Usage};
use crate::process::Programs;
use crate::reconciler::preview::{ClusterPlan, preview};
use crate::reconciler::runtime::Observer;
use crate::runtime::local::arguments::member_process;
use crate::runtime::local::manifests::Manifests;
use crate::runtime::local::records::Layout;
use crate::runtime::local::up;
use anyhow::Context;
use k8s_openapi::NamespaceResourceScope;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Clone)]
pub enum Place {
    /// The data directory of `quorate local up`, and the manifest that it applies.
    Directory {
        directory: PathBuf,
        manifest: PathBuf,
        programs: Programs,
    },
    /// An API server, and the pod network.
    Kubernetes {
        client: Client,
        /// Empty: all.
        namespaces: Vec<String>,
    },
}

/// A cluster and the way to the rest of its data.
#[derive(Clone)]
pub struct Source {
    target: Arc<Target>,
    pub namespace: Option<String>,
    pub cluster: KnownCluster,
}

/// What the page shows beside the status of a cluster.
pub struct Related {
    pub backups: Vec<EtcdBackup>,
    pub events: Vec<ClusterEvent>,
    /// Why the manifest is refused.
    pub refused: Option<String>,
    /// Why the operator does not update the status.
    pub stale: Option<String>,
}

impl Place {
    pub fn name(&self) -> String {
        match self {
            Place::Directory { directory, .. } => directory.display().to_string(),
            Place::Kubernetes { namespaces, .. } if namespaces.is_empty() => "Kubernetes, all namespaces".to_owned(),
            Place::Kubernetes { namespaces, .. } => format!("Kubernetes, {}", namespaces.join(", ")),
        }
    }

    pub async fn clusters(&self) -> anyhow::Result<Vec<Source>> {
        match self {
            Place::Directory {
                directory, manifest, ..
            } => {
                let target = Arc::new(Target::Directory(directory.clone()));
                // While an edit is not valid, the quota is unknown.
                let mut manifests = Manifests::read(manifest).unwrap_or_default();
                let known = target.clusters(None).await?.into_iter();
                let source = |cluster: KnownCluster| Source {
                    target: Arc::clone(&target),
                    namespace: None,
                    cluster: KnownCluster {
                        object: manifests.clusters.remove(&cluster.name),
                        ..cluster
                    },
                };
                Ok(known.map(source).collect())
            }
            Place::Kubernetes { client, namespaces } => {
                let apis: Vec<Api<EtcdCluster>> = apis(client, namespaces);
                let mut found = Vec::new();
                for api in apis {
                    let listed = api.list(&ListParams::default()).await.context("listing EtcdClusters")?;
                    found.extend(listed.items.into_iter().map(|object| {
                        let namespace = object.namespace().unwrap_or_default();
                        let target = Target::Kubernetes {
                            client: client.clone(),
                            namespace: namespace.clone(),
                            authorities: Vec::new(),
                        };
                        Source {
                            target: Arc::new(target),
                            namespace: Some(namespace),
                            cluster: KnownCluster::from(object),
                        }
                    }));
                }
                Ok(found)
            }
        }
    }

    /// Backups and events of each cluster.
    pub async fn related(&self, sources: &[Source]) -> anyhow::Result<Vec<Related>> {
        let mut all = Vec::new();
        match self {
            Place::Directory { directory, .. } => {
                for Source { target, cluster, .. } in sources {
                    all.push(Related {
                        refused: up::refusal(directory).map(|text| text.replace("\n ", "")),
                        stale: stale(target, cluster).await,
                        backups: target.backups(&cluster.name).await?,
                        events: events::list(target, cluster).await.map_err(anyhow::Error::msg)?,
                    });
                }
            }
            // Listed once for all clusters, of which there may be hundreds.
            Place::Kubernetes { client, namespaces } => {
                let mut backups: Vec<EtcdBackup> = Vec::new();
                for api in apis(client, namespaces) {
                    backups.extend(api.list(&ListParams::default()).await.context("listing EtcdBackups")?);
                }
                let mut events = Vec::new();
                for api in apis(client, namespaces) {
                    match events::list_all(&api).await {
                        Ok(listed) => events.extend(listed),
                        // It may not have the permission.
                        Err(error) => tracing::debug!("the status page: {error}"),
                    }
                }
                for Source { namespace, cluster, .. } in sources {
                    let namespace = namespace.clone().unwrap_or_default();
                    let is_own = |backup: &&EtcdBackup| {
                        backup.namespace().as_ref() == Some(&namespace) && backup.is_of(&cluster.name)
                    };
                    let own_events = events
                        .iter()
                        .filter(|(about, _)| about.0 == namespace && about.1 == cluster.name);
                    all.push(Related {
                        refused: None,
                        stale: None,
                        backups: backups.iter().filter(is_own).cloned().collect(),
                        events: own_events.map(|(_, event)| event.clone()).collect(),
                    });
                }
            }
        }
        Ok(all)
    }

    /// All steps to come.
    pub async fn plan(&self, source: Source) -> anyhow::Result<ClusterPlan> {
        match self {
            Place::Directory {
                directory,
                manifest,
                programs,
            } => {
                let manifests = Manifests::read(manifest)?;
                let name = &source.cluster.name;
                anyhow::ensure!(manifests.clusters.contains_key(name), "{name} is not in the manifest");
                let mut observer = open_local(directory, name, &manifests, programs.clone())?;
                Ok(preview(&mut observer).await?)
            }
            Place::Kubernetes { client, .. } => {
                let object = source.cluster.object.context("the EtcdCluster is not known")?;
                Ok(preview(&mut open_live(client, object, Arc::new(SystemEnvironment)).await?).await?)
            }
        }
    }

    /// Counts all keys by prefix.
    pub async fn usage(&self, source: Source) -> anyhow::Result<Usage> {
        let leader = source.cluster.status.leader.clone();
        match self {
            Place::Directory { .. } => {
                let members = source.target.connect(&source.cluster).await?;
                let endpoints = members
                    .endpoints
                    .iter()
                    .map(|endpoint| (endpoint.name.as_str(), endpoint.url.as_str()));
                measure(members.connections(), endpoints, leader.as_deref()).await
            }
            Place::Kubernetes { client, .. } => {
                let object = source.cluster.object.context("the EtcdCluster is not known")?;
                let mut observer = open_live(client, object, Arc::new(SystemEnvironment)).await?;
                observer.observe().await?;
                let endpoints = observer
                    .endpoints()
                    .iter()
                    .map(|(name, url)| (name.as_str(), url.as_str()));
                measure(observer.connections(), endpoints, leader.as_deref()).await
            }
        }
    }
}

/// On a follower, if one answers.
async fn measure<'a>(
    connections: Arc<crate::etcd_client::Connections>,
    endpoints: impl Iterator<Item = (&'a str, &'a str)>,
    leader: Option<&str>,
) -> anyhow::Result<Usage> {
    let mut endpoints: Vec<(&str, &str)> = endpoints.collect();
    endpoints.sort_by_key(|(name, _)| Some(*name) == leader);
    let urls = endpoints.into_iter().map(|(_, url)| url.to_owned()).collect();
    usage::measure(connections, urls).await?.context("no member answers")
}

/// One for all namespaces, if none are named.
fn apis<K>(client: &Client, namespaces: &[String]) -> Vec<Api<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    match namespaces.is_empty() {
        true => vec![Api::all(client.clone())],
        false => namespaces
            .iter()
            .map(|name| Api::namespaced(client.clone(), name))
            .collect(),
    }
}

impl Source {
    /// How to approve the pending recovery.
    pub fn approval(&self) -> Option<String> {
        let recovery = self.cluster.status.recovery.as_ref()?;
        Some(crate::cli::plugin::explain::approve(
            &self.target,
            &self.cluster.name,
            recovery,
        ))
    }

    /// The start of a plugin command for this cluster.
    pub fn command(&self, name: &str) -> String {
        let cluster = &self.cluster.name;
        match self.target.as_ref() {
            Target::Directory(directory) => {
                format!(
                    "quorate kubectl {name} {cluster} --dir {}",
                    windows::quoted(&directory.to_string_lossy())
                )
            }
            Target::Kubernetes { namespace, .. } => format!("kubectl quorate {name} {cluster} -n {namespace}"),
            Target::Endpoints { .. } => format!("kubectl quorate {name}"),
        }
    }

    /// The process id of a local member.
    pub fn pid(&self, member: &str) -> Option<i32> {
        match self.target.as_ref() {
            Target::Directory(directory) => {
                let layout = Layout::new(directory, &self.cluster.name);
                member_process(&layout, member).map(|process| process.pid)
            }
            Target::Kubernetes { .. } | Target::Endpoints { .. } => None,
        }
    }
}

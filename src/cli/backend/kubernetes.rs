//! Clusters on Kubernetes, as seen through the API server.

mod alerting;
mod cluster_dns;
mod connect;
mod events;
mod forward;
mod operator;
mod pages;
mod plan;
mod reader;
mod report;
mod secrets;
mod volumes;

pub use forward::Forward;

use super::report::Archive;
use super::{
    Alerting, Backend, ClientPort, ClusterEvent, Creation, DatabaseSize, HistoryStore, KnownCluster, ManifestPlan,
    MemberConnections, MemberEndpoint, Operator, Processes,
};
use crate::api::decode::Decoded;
use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::certificates::CertificateAuthority;
use crate::cli::describe;
use crate::operator::reconciler::certificates::Side;
use crate::operator::reconciler::preview::{ClusterPlan, preview};
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::KubernetesObserver;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::client_port;
use crate::operator::runtime::kubernetes::names::TRUST;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::Context;
use async_trait::async_trait;
use forward::ForwardingEnvironment;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub struct Kubernetes {
    client: Client,
    /// Empty: all namespaces.
    namespaces: Vec<String>,
    /// Otherwise members are reached through port forwards.
    is_in_pod_network: bool,
    api_server_cas: Vec<Vec<u8>>,
    /// The options that select this Kubernetes cluster, each after a space. Printed commands need them too.
    options: String,
}

impl Kubernetes {
    /// For a user's machine. The default namespace is that of the kubeconfig context.
    pub fn from_outside(
        config: kube::Config,
        namespace: Option<String>,
        options: String,
    ) -> anyhow::Result<Kubernetes> {
        Ok(Kubernetes {
            options,
            namespaces: vec![namespace.unwrap_or_else(|| config.default_namespace.clone())],
            is_in_pod_network: false,
            api_server_cas: config.root_cert.clone().unwrap_or_default(),
            client: crate::system::kube_client::builder(config)?.build(),
        })
    }

    /// For the operator, which can connect to pods. An empty list selects all namespaces.
    pub fn from_inside(client: Client, namespaces: Vec<String>) -> Kubernetes {
        Kubernetes {
            client,
            namespaces,
            is_in_pod_network: true,
            api_server_cas: Vec::new(),
            options: String::new(),
        }
    }

    #[must_use]
    pub fn in_all_namespaces(mut self) -> Kubernetes {
        self.namespaces.clear();
        self
    }

    /// The namespace of names that are given without one.
    fn default_namespace(&self) -> &str {
        self.namespaces
            .first()
            .map_or(self.client.default_namespace(), String::as_str)
    }

    fn namespace<'a>(&'a self, cluster: &'a KnownCluster) -> &'a str {
        cluster.namespace.as_deref().unwrap_or(self.default_namespace())
    }

    /// The API for the namespace of a cluster.
    fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self, cluster: &KnownCluster) -> Api<K> {
        Api::namespaced(self.client.clone(), self.namespace(cluster))
    }

    /// The APIs that cover all selected namespaces.
    fn apis<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Vec<Api<K>> {
        let namespaced = |name: &String| Api::namespaced(self.client.clone(), name);
        if self.namespaces.is_empty() {
            vec![Api::all(self.client.clone())]
        } else {
            self.namespaces.iter().map(namespaced).collect()
        }
    }

    async fn observer(&self, cluster: &KnownCluster) -> anyhow::Result<KubernetesObserver> {
        let object = cluster.require_object()?.clone();
        let environment: Arc<dyn Environment> = if self.is_in_pod_network {
            Arc::new(SystemEnvironment)
        } else {
            Arc::new(ForwardingEnvironment::new(self.api(cluster)))
        };
        plan::open_live(&self.client, object, environment).await
    }

    /// The items of each cluster, in the order of `clusters`.
    fn group<T>(&self, items: Vec<(Key, T)>, clusters: &[KnownCluster]) -> Vec<Vec<T>> {
        let mut groups: BTreeMap<Key, Vec<T>> = BTreeMap::new();
        for (cluster, item) in items {
            groups.entry(cluster).or_default().push(item);
        }
        let take = |cluster: &KnownCluster| groups.remove(&Key::new(self.namespace(cluster), &cluster.name));
        clusters.iter().map(take).map(Option::unwrap_or_default).collect()
    }
}

/// An empty value removes the annotation.
fn annotation_patch(annotation: &str, value: &str) -> Patch<Value> {
    let value = Some(value).filter(|value| !value.is_empty());
    Patch::Merge(json!({ "metadata": { "annotations": { annotation: value } } }))
}

#[async_trait]
impl Backend for Kubernetes {
    fn name(&self) -> String {
        match self.namespaces.as_slice() {
            [] => "all namespaces".to_owned(),
            [namespace] => format!("namespace {namespace}"),
            several => format!("namespaces {}", several.join(", ")),
        }
    }

    fn hint_without_clusters(&self) -> String {
        if self.namespaces.is_empty() {
            return "no EtcdCluster in any namespace".to_owned();
        }
        format!("no EtcdCluster in {}; -n selects another one", self.name())
    }

    fn command(&self, name: &str, cluster: &KnownCluster) -> String {
        format!(
            "kubectl quorate {name} {} -n {}{}",
            cluster.name,
            self.namespace(cluster),
            self.options
        )
    }

    fn approval_command(&self, cluster: &KnownCluster, hash: &str) -> String {
        let patch = json!({ "spec": { "recovery": { "acknowledge": hash } } });
        let (name, namespace) = (&cluster.name, self.namespace(cluster));
        format!(
            "kubectl patch etcdcluster.quorate.dev {name} -n {namespace} --type merge -p '{patch}'{}",
            self.options
        )
    }

    fn status_interval(&self) -> Duration {
        super::operator::STATUS_INTERVAL
    }

    async fn clusters(&self, name: Option<&str>) -> anyhow::Result<Vec<KnownCluster>> {
        let mut objects: Vec<KnownCluster> = Vec::new();
        if let Some(name) = name {
            let namespace = self.default_namespace();
            let api: Api<Decoded<EtcdCluster>> = Api::namespaced(self.client.clone(), namespace);
            let object = api.get_opt(name).await.context("reading the EtcdCluster")?;
            objects.push(
                object
                    .with_context(|| format!("EtcdCluster {name} does not exist in namespace {namespace}"))?
                    .0
                    .into(),
            );
        } else {
            for api in self.apis::<Decoded<EtcdCluster>>() {
                let listed = pages::list(&api, ListParams::default(), KnownCluster::from).await;
                objects.extend(listed.context("listing EtcdClusters")?);
            }
        }
        Ok(objects)
    }

    /// Keeps only the sizes of each page, because the operator calls this periodically.
    async fn database_sizes(&self) -> anyhow::Result<Vec<DatabaseSize>> {
        let mut sizes = Vec::new();
        for api in self.apis::<Decoded<EtcdCluster>>() {
            let listed = pages::list(&api, ListParams::default(), |object| DatabaseSize::of(&object.into())).await;
            sizes.extend(listed.context("listing EtcdClusters")?);
        }
        Ok(sizes)
    }

    async fn backups(&self, cluster: &KnownCluster) -> anyhow::Result<Vec<EtcdBackup>> {
        let all = pages::list(&self.api(cluster), ListParams::default(), |backup: EtcdBackup| backup)
            .await
            .context("listing EtcdBackups")?;
        Ok(all.into_iter().filter(|backup| backup.is_of(&cluster.name)).collect())
    }

    async fn backup(&self, cluster: &KnownCluster, name: &str) -> anyhow::Result<Option<EtcdBackup>> {
        let found = self.api::<Decoded<EtcdBackup>>(cluster).get_opt(name).await;
        Ok(found.context("reading the EtcdBackup")?.map(|Decoded(backup)| backup))
    }

    fn standalone_backups(&self) -> anyhow::Result<Vec<EtcdBackup>> {
        Ok(Vec::new())
    }

    async fn events(&self, cluster: &KnownCluster) -> anyhow::Result<Vec<ClusterEvent>> {
        events::list(&self.api(cluster), &cluster.name).await
    }

    async fn backups_of_each(&self, clusters: &[KnownCluster]) -> anyhow::Result<Vec<Vec<EtcdBackup>>> {
        let with_cluster = |backup: EtcdBackup| {
            let cluster = backup.spec.cluster_ref.as_ref().map_or("", |cluster| &cluster.name);
            (Key::new(&backup.namespace().unwrap_or_default(), cluster), backup)
        };
        let mut backups = Vec::new();
        for api in self.apis() {
            let listed = pages::list(&api, ListParams::default(), with_cluster).await;
            backups.extend(listed.context("listing EtcdBackups")?);
        }
        Ok(self.group(backups, clusters))
    }

    async fn events_of_each(&self, clusters: &[KnownCluster]) -> anyhow::Result<Vec<Vec<ClusterEvent>>> {
        let mut events = Vec::new();
        for api in self.apis() {
            match events::list_all(&api).await {
                Ok(listed) => events.extend(listed),
                // The permission is optional.
                Err(error) => tracing::debug!("{error:#}"),
            }
        }
        Ok(self.group(events, clusters))
    }

    fn creation(&self, cluster: &KnownCluster) -> anyhow::Result<Option<Creation>> {
        Ok(cluster.object.as_ref().and_then(|object| {
            Some(Creation {
                uid: object.uid(),
                time: convert::lineage_start(object)?,
            })
        }))
    }

    fn spec(&self, cluster: &KnownCluster) -> anyhow::Result<Option<EtcdClusterSpec>> {
        Ok(cluster.object.as_ref().map(|object| object.spec.clone()))
    }

    async fn operator(&self) -> Operator {
        let found = operator::find(&self.client, self.namespaces.first().map_or("", String::as_str)).await;
        found.unwrap_or_else(|error| Operator::Unknown(crate::cli::describe::error(error)))
    }

    /// The operator writes only changes, so an old status is not a stale one.
    fn why_stale(&self, _: &KnownCluster) -> Option<String> {
        None
    }

    fn manifest_error(&self) -> Option<String> {
        None
    }

    fn processes(&self, _: &KnownCluster) -> Option<Processes> {
        None
    }

    fn api_server_cas(&self) -> &[Vec<u8>] {
        &self.api_server_cas
    }

    async fn alerting(&self) -> Alerting {
        alerting::rules(&self.client).await
    }

    async fn client_port(&self, cluster: &KnownCluster) -> ClientPort {
        let read = async {
            let object = cluster.require_object()?;
            anyhow::Ok(client_port::read(&self.client, self.namespace(cluster), object).await?)
        };
        read.await
            .unwrap_or_else(|error| ClientPort::Unseen(describe::error(error)))
    }

    async fn unused_credentials(&self, cluster: &KnownCluster) -> anyhow::Result<Option<super::Leftovers>> {
        let namespace = self.namespace(cluster);
        let names = secrets::unused_copies(&self.client, namespace).await?;
        let command = format!("kubectl -n {namespace} delete secret {}", names.join(" "));
        Ok(super::Leftovers::new(names, command))
    }

    async fn unused_volumes(&self, cluster: &KnownCluster) -> anyhow::Result<Option<super::Leftovers>> {
        let namespace = self.namespace(cluster);
        let names = volumes::unused(&self.client, namespace, cluster).await?;
        let command = format!("kubectl -n {namespace} delete pvc {}", names.join(" "));
        Ok(super::Leftovers::new(names, command))
    }

    async fn add_to_report(&self, archive: &mut Archive, clusters: &[KnownCluster]) -> anyhow::Result<()> {
        for cluster in clusters {
            report::add_cluster(archive, &self.client, self.namespace(cluster), cluster).await?;
        }
        report::add_operator(archive, &self.client, self.default_namespace()).await
    }

    async fn connect(&self, cluster: &KnownCluster) -> anyhow::Result<MemberConnections> {
        if !self.is_in_pod_network {
            return connect::connect(&self.client, self.namespace(cluster), cluster).await;
        }
        let mut observer = self.observer(cluster).await?;
        observer.observe().await?;
        let endpoints = observer.endpoints().iter().map(|(name, url)| MemberEndpoint {
            name: name.clone(),
            url: url.clone(),
            host: None,
        });
        Ok(MemberConnections::observed(endpoints.collect(), observer.connections()))
    }

    async fn ca(&self, cluster: &KnownCluster, side: Side) -> anyhow::Result<Option<CertificateAuthority>> {
        let name = connect::names(self.namespace(cluster), cluster)?.ca(side.name);
        let secret = self.api::<Secret>(cluster).get_opt(&name).await;
        let secret = secret.with_context(|| format!("reading Secret {name}"))?;
        let stored = secret.and_then(|secret| secret.data?.remove(TRUST));
        let parsed = stored.map(|stored| serde_json::from_slice(&stored.0)).transpose();
        parsed.with_context(|| format!("Secret {name} is damaged"))
    }

    fn store(
        &self,
        cluster: &KnownCluster,
        backup: &EtcdBackup,
        image: Option<&str>,
    ) -> anyhow::Result<Box<dyn HistoryStore>> {
        Ok(Box::new(reader::PodStore::new(
            self.client.clone(),
            cluster,
            backup,
            image,
        )))
    }

    async fn plan(&self, cluster: &KnownCluster) -> anyhow::Result<ClusterPlan> {
        if !self.is_in_pod_network && !cluster.is_external() {
            forward::check_permission(&self.api(cluster)).await?;
        }
        Ok(preview(&mut self.observer(cluster).await?).await?)
    }

    async fn plan_manifest(&self, file: &Path, texts: Vec<(PathBuf, String)>) -> anyhow::Result<ManifestPlan> {
        plan::plan(&self.client, self.default_namespace(), file, texts).await
    }

    /// A request waits in its object until an operator runs.
    fn require_operator(&self) -> anyhow::Result<()> {
        Ok(())
    }

    fn published_credentials(&self, cluster: &KnownCluster) -> Vec<String> {
        cluster.object.as_ref().map(secrets::published).unwrap_or_default()
    }

    async fn annotate(&self, cluster: &KnownCluster, annotation: &str, value: &str) -> anyhow::Result<()> {
        self.api::<Decoded<EtcdCluster>>(cluster)
            .patch(
                &cluster.name,
                &PatchParams::default(),
                &annotation_patch(annotation, value),
            )
            .await
            .with_context(|| format!("annotating EtcdCluster {}", cluster.name))?;
        Ok(())
    }

    async fn create_backup(&self, cluster: &KnownCluster, backup: EtcdBackup, dry_run: bool) -> anyhow::Result<()> {
        let params = PostParams {
            field_manager: Some("kubectl-quorate".to_owned()),
            dry_run,
        };
        let created = self.api(cluster).create(&params, &backup).await;
        created.with_context(|| format!("creating EtcdBackup {}", backup.name_any()))?;
        Ok(())
    }

    async fn annotate_backup(
        &self,
        cluster: &KnownCluster,
        backup: &str,
        annotation: &str,
        value: &str,
    ) -> anyhow::Result<()> {
        self.api::<Decoded<EtcdBackup>>(cluster)
            .patch(backup, &PatchParams::default(), &annotation_patch(annotation, value))
            .await
            .with_context(|| format!("annotating EtcdBackup {backup}"))?;
        Ok(())
    }
}

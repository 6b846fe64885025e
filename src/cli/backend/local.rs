//! Clusters in the data directory of `quorate local up`.

mod events;
mod report;

use super::Leftovers;
use super::report::Archive;
use super::{
    Alerting, Backend, BackupPlan, ClientPort, ClusterEvent, Creation, HistoryStore, KnownCluster, ManifestPlan,
    MemberConnections, MemberEndpoint, Operator, Processes,
};
use crate::api::EtcdBackup;
use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::schedule::parse_rfc3339;
use crate::certificates::{CertificateAuthority, Identity};
use crate::etcd_client::Access;
use crate::etcd_client::login::Login;
use crate::operator::reconciler::certificates::Side;
use crate::operator::reconciler::preview::{ClusterPlan, moved_secrets, preview};
use crate::operator::runtime::local::arguments::member_process;
use crate::operator::runtime::local::credentials::LOGIN;
use crate::operator::runtime::local::kept;
use crate::operator::runtime::local::manifests::Manifests;
use crate::operator::runtime::local::records::{ClusterRecord, Layout};
use crate::operator::runtime::local::{LocalObserver, backups, lock, secure, up};
use crate::planner::Timestamp;
use crate::system::environment::{Environment, SystemEnvironment};
use crate::system::files;
use crate::system::process::Programs;
use crate::system::shell::quoted;
use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use futures_util::future::try_join_all;
use kube::ResourceExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A running operator that has not written the status of a cluster for this long cannot write it.
const STALE_AFTER: Duration = Duration::from_secs(30);

pub struct Local {
    directory: PathBuf,
    /// Set within `quorate local up`. Other commands look the path up in the directory.
    manifest: Option<PathBuf>,
    programs: Programs,
}

impl Local {
    /// The directory need not exist: `quorate plan` works before the first `local up`.
    pub fn new(directory: &Path, programs: Programs) -> Local {
        Local {
            directory: std::fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned()),
            manifest: None,
            programs,
        }
    }

    /// For the process that applies the manifest. Its clusters are listed with their objects.
    pub fn for_operator(options: &up::Options) -> Local {
        Local {
            manifest: Some(options.file.clone()),
            ..Local::new(&options.directory, options.programs.clone())
        }
    }

    fn layout(&self, cluster: &KnownCluster) -> Layout {
        Layout::new(&self.directory, &cluster.name)
    }

    fn manifests(&self) -> anyhow::Result<Manifests> {
        let path = self.manifest.clone().or_else(|| up::manifest_path(&self.directory));
        Ok(Manifests::read(&path.context("the manifest is unknown")?)?)
    }

    async fn preview(&self, name: &str, manifests: &Manifests) -> anyhow::Result<ClusterPlan> {
        let object = manifests.clusters.get(name);
        let object = object.with_context(|| format!("{name} is not in the manifest"))?;
        let mut observer = LocalObserver::open(&self.directory, name, self.programs.clone())?;
        observer.update(object, Arc::new(manifests.clone()))?;
        let mut plan = preview(&mut observer).await?;
        let record = ClusterRecord::load(&Layout::new(&self.directory, name))?;
        if let Some(accepted) = record.and_then(|record| record.accepted()) {
            plan.moved_secrets = moved_secrets(&accepted.spec, &object.spec, "");
        }
        Ok(plan)
    }
}

#[async_trait]
impl Backend for Local {
    fn name(&self) -> String {
        self.directory.display().to_string()
    }

    fn hint_without_clusters(&self) -> String {
        let directory = self.name();
        format!("no cluster in {directory}: start one with `quorate local up -f FILE --dir {directory}`")
    }

    fn command(&self, name: &str, cluster: &KnownCluster) -> String {
        format!("quorate {name} {} --dir {}", cluster.name, quoted(&self.name()))
    }

    fn approval_command(&self, cluster: &KnownCluster, hash: &str) -> String {
        let directory = quoted(&self.name());
        format!("quorate recover {} --approve {hash} --dir {directory}", cluster.name)
    }

    fn status_interval(&self) -> Duration {
        Duration::from_secs(5)
    }

    async fn clusters(&self, name: Option<&str>) -> anyhow::Result<Vec<KnownCluster>> {
        ensure!(
            self.directory.exists(),
            "no such directory: {}; set --dir to the data directory of `local up`",
            self.name()
        );
        let mut found = read_statuses(&self.directory)?;
        if let Some(name) = name {
            found.retain(|known| known.name == name);
            ensure!(!found.is_empty(), "cluster {name} does not exist in {}", self.name());
        }
        // While an edit is invalid, the objects are unknown.
        if let Some(Ok(mut manifests)) = self.manifest.as_deref().map(Manifests::read) {
            for known in &mut found {
                known.object = manifests.clusters.remove(&known.name);
            }
        }
        Ok(found)
    }

    async fn backups(&self, cluster: &KnownCluster) -> anyhow::Result<Vec<EtcdBackup>> {
        let mut objects = backups::objects(&self.layout(cluster))?;
        objects.retain(|backup| backup.is_of(&cluster.name));
        Ok(objects)
    }

    async fn backup(&self, cluster: &KnownCluster, name: &str) -> anyhow::Result<Option<EtcdBackup>> {
        Ok(files::read_json(&backups::file(&self.layout(cluster), name))?)
    }

    fn standalone_backups(&self) -> anyhow::Result<Vec<EtcdBackup>> {
        Ok(backups::objects(&backups::standalone(&self.directory))?)
    }

    async fn events(&self, cluster: &KnownCluster) -> anyhow::Result<Vec<ClusterEvent>> {
        Ok(events::list(&self.layout(cluster)))
    }

    async fn backups_of_each(&self, clusters: &[KnownCluster]) -> anyhow::Result<Vec<Vec<EtcdBackup>>> {
        try_join_all(clusters.iter().map(|cluster| self.backups(cluster))).await
    }

    async fn events_of_each(&self, clusters: &[KnownCluster]) -> anyhow::Result<Vec<Vec<ClusterEvent>>> {
        try_join_all(clusters.iter().map(|cluster| self.events(cluster))).await
    }

    fn creation(&self, cluster: &KnownCluster) -> anyhow::Result<Option<Creation>> {
        Ok(ClusterRecord::load(&self.layout(cluster))?.map(|record| Creation {
            uid: Some(record.uid),
            time: Timestamp(record.created),
        }))
    }

    fn spec(&self, cluster: &KnownCluster) -> anyhow::Result<Option<EtcdClusterSpec>> {
        Ok(ClusterRecord::load(&self.layout(cluster))?.and_then(|record| Some(record.accepted()?.spec)))
    }

    async fn operator(&self) -> Operator {
        Operator::Local {
            pid: lock::holder(&self.directory),
        }
    }

    /// The operator's last warning.
    fn why_stale(&self, cluster: &KnownCluster) -> Option<String> {
        let observed = cluster.observed_at().and_then(parse_rfc3339)?;
        if SystemEnvironment.timestamp().since(observed) < STALE_AFTER || lock::holder(&self.directory).is_none() {
            return None;
        }
        let warning = events::list(&self.layout(cluster))
            .into_iter()
            .rfind(|event| event.warning);
        Some(warning.map_or_else(|| "the cause is unknown".to_owned(), |event| event.message))
    }

    fn manifest_error(&self) -> Option<String> {
        up::refusal(&self.directory)
    }

    fn processes(&self, cluster: &KnownCluster) -> Option<Processes> {
        let layout = self.layout(cluster);
        let members = cluster.status.members.iter();
        let running =
            members.filter_map(|member| Some((member.name.clone(), member_process(&layout, &member.name)?.pid)));
        Some(Processes {
            operator: lock::holder(&self.directory),
            members: running.collect(),
        })
    }

    fn api_server_cas(&self) -> &[Vec<u8>] {
        &[]
    }

    async fn alerting(&self) -> Alerting {
        Alerting::Unknown
    }

    async fn client_port(&self, _: &KnownCluster) -> ClientPort {
        ClientPort::Loopback
    }

    async fn unused_credentials(&self, _: &KnownCluster) -> anyhow::Result<Option<Leftovers>> {
        let names: Vec<String> = kept::unused(&self.directory)?
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        let quoted: Vec<String> = names.iter().map(|name| quoted(name)).collect();
        Ok(Leftovers::new(names, format!("rm {}", quoted.join(" "))))
    }

    /// A local cluster resumes from the directory that an earlier one has left.
    async fn unused_volumes(&self, _: &KnownCluster) -> anyhow::Result<Option<Leftovers>> {
        Ok(None)
    }

    async fn add_to_report(&self, archive: &mut Archive, clusters: &[KnownCluster]) -> anyhow::Result<()> {
        clusters
            .iter()
            .try_for_each(|cluster| report::add_cluster(archive, &self.directory, &cluster.name))
    }

    async fn connect(&self, cluster: &KnownCluster) -> anyhow::Result<MemberConnections> {
        connect(&self.directory, cluster)
    }

    async fn ca(&self, cluster: &KnownCluster, side: Side) -> anyhow::Result<Option<CertificateAuthority>> {
        Ok(files::read_json(&secure::ca_file(&self.layout(cluster), side))?)
    }

    fn store(
        &self,
        _: &KnownCluster,
        backup: &EtcdBackup,
        _image: Option<&str>,
    ) -> anyhow::Result<Box<dyn HistoryStore>> {
        let manifests = self.manifests().context("cannot find its store; set --source")?;
        Ok(Box::new(manifests.location(&backup.spec.destination)?))
    }

    async fn plan(&self, cluster: &KnownCluster) -> anyhow::Result<ClusterPlan> {
        let manifests = self.manifests()?;
        self.preview(&cluster.name, &manifests).await
    }

    async fn plan_manifest(&self, file: &Path, texts: Vec<(PathBuf, String)>) -> anyhow::Result<ManifestPlan> {
        let manifests = Manifests::from_texts(file, texts)?;
        let mut clusters = Vec::new();
        for name in manifests.clusters.keys() {
            clusters.push(self.preview(name, &manifests).await?);
        }
        let mut backups = Vec::new();
        for written in &manifests.backups {
            let existing = backups::objects(&backups::home(&self.directory, written))?;
            let existing = existing
                .iter()
                .find(|existing| existing.name_any() == written.name_any());
            backups.extend(BackupPlan::new(written, existing, SystemEnvironment.timestamp()));
        }
        let mut not_in_manifest = Vec::new();
        if self.directory.is_dir() {
            let known = read_statuses(&self.directory)?.into_iter().map(|known| known.name);
            not_in_manifest.extend(known.filter(|name| !manifests.clusters.contains_key(name)));
        }
        Ok(ManifestPlan {
            clusters,
            backups,
            not_in_manifest,
        })
    }

    fn require_operator(&self) -> anyhow::Result<()> {
        match lock::holder(&self.directory) {
            Some(_) => Ok(()),
            None => bail!("no operator manages {}: start `quorate local up` first", self.name()),
        }
    }

    fn published_credentials(&self, cluster: &KnownCluster) -> Vec<String> {
        let layout = self.layout(cluster);
        let mut places = vec![layout.file("tls"), layout.file("root")];
        places.extend(
            std::fs::read_dir(layout.file("clients"))
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path()),
        );
        places.sort();
        places
            .iter()
            .filter(|place| place.exists())
            .map(|place| place.display().to_string())
            .collect()
    }

    async fn annotate(&self, cluster: &KnownCluster, annotation: &str, value: &str) -> anyhow::Result<()> {
        Ok(up::request(&self.layout(cluster), annotation, value)?)
    }

    async fn create_backup(&self, cluster: &KnownCluster, backup: EtcdBackup, dry_run: bool) -> anyhow::Result<()> {
        let (name, layout) = (backup.name_any(), self.layout(cluster));
        let is_new = if dry_run {
            backups::objects(&layout)?.iter().all(|known| known.name_any() != name)
        } else {
            backups::create(&layout, backup)?
        };
        ensure!(is_new, "EtcdBackup {name} exists: choose another --name");
        Ok(())
    }

    async fn annotate_backup(
        &self,
        cluster: &KnownCluster,
        backup: &str,
        annotation: &str,
        value: &str,
    ) -> anyhow::Result<()> {
        Ok(backups::edit(&self.layout(cluster), backup, |object| {
            object.annotations_mut().insert(annotation.to_owned(), value.to_owned());
        })?)
    }
}

/// The last status of every cluster in a data directory.
pub fn read_statuses(directory: &Path) -> anyhow::Result<Vec<KnownCluster>> {
    let entries = std::fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))?;
    let mut found = Vec::new();
    for entry in entries {
        let path = entry?.path().join("status.yaml");
        let Ok(text) = std::fs::read_to_string(&path) else {
            continue;
        };
        let name = path.parent().and_then(Path::file_name).unwrap_or_default();
        found.push(KnownCluster {
            name: name.to_string_lossy().into_owned(),
            namespace: None,
            object: None,
            status: serde_yaml::from_str(&text).with_context(|| format!("{} is damaged", path.display()))?,
        });
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

fn connect(directory: &Path, known: &KnownCluster) -> anyhow::Result<MemberConnections> {
    let layout = Layout::new(directory, &known.name);
    let record = ClusterRecord::load(&layout)?
        .with_context(|| format!("{} has no cluster {}", directory.display(), known.name))?;

    let tls = layout.file("tls");
    let read = |name: &str| {
        let path = tls.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let access = if tls.join("ca.crt").exists() {
        Some(Access {
            ca_bundle: read("ca.crt")?,
            identity: Identity {
                // An external cluster may not need a client certificate.
                certificate: read("client.crt").unwrap_or_default(),
                key: read("client.key").unwrap_or_default(),
            },
        })
    } else {
        None
    };

    let scheme = if access.is_some() { "https" } else { "http" };
    let endpoints = record.volumes.iter().map(|(name, volume)| MemberEndpoint {
        name: name.clone(),
        url: format!("{scheme}://127.0.0.1:{}", volume.ports.client),
        host: None,
    });
    let endpoints = endpoints.chain(known.external_endpoints()).collect();
    Ok(MemberConnections::new(
        endpoints,
        access,
        Login::from_directory(&layout.file(LOGIN)),
        Vec::new(),
    ))
}

//! Finds the backup that a cluster is restored from: by the status of its EtcdBackup, or by the manifests in a store.

use super::{Failure, KubernetesRuntime, apply, pods};
use crate::api::parts::Store;
use crate::backup::location::set_artifact;
use crate::backup::source::run_from_manifest;
use crate::backup::{Manifest, pod};
use crate::clock::{self, Instant};
use crate::planner::ClusterId;
use crate::planner::backup::Run;
use crate::planner::spec::BackupSource;
use crate::reconciler::runtime::FoundBackup;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::Api;
use std::time::Duration;

/// The result of a search is reused for this long.
const SEARCH_INTERVAL: Duration = Duration::from_secs(300);

/// The newest verified backup of the cluster in one destination, and its location.
#[derive(Debug)]
pub(super) struct Search {
    at: Instant,
    found: Result<Option<(Run, Store)>, String>,
}

impl KubernetesRuntime {
    /// The store of a backup with the key of its artifact. If no object has the key any more: the store, and arguments that
    /// search it.
    pub(super) fn backup_location(&self, backup: &BackupSource) -> Result<(Store, Vec<String>), Failure> {
        let name = match backup {
            BackupSource::Location(text) => {
                let location = serde_json::from_str(text).map_err(|error| {
                    Failure::Other(format!("spec.bootstrap.restore.source cannot be read: {error}"))
                })?;
                return Ok((location, Vec::new()));
            }
            BackupSource::Backup(name) => name,
        };
        let object = self.backups.iter().find(|object| object.name_any() == *name);
        if let Some((object, key)) = object.and_then(|object| Some((object, pod::artifact_key(object)?))) {
            let mut location = object.spec.destination.clone();
            set_artifact(&mut location, &key);
            return Ok((location, Vec::new()));
        }
        let mut found = self
            .searches
            .values()
            .filter_map(|search| search.found.as_ref().ok()?.as_ref());
        if let Some((_, location)) = found.find(|(run, _)| run.name == *name) {
            return Ok((location.clone(), Vec::new()));
        }
        let object = object.ok_or_else(|| {
            Failure::Other(format!(
                "there is no EtcdBackup {name} in this namespace: create it with the destination that holds the backup"
            ))
        })?;
        let mut search = vec![format!("--sought-backup={name}")];
        search.extend(
            object
                .spec
                .cluster_ref
                .iter()
                .map(|of| format!("--sought-cluster={}", of.name)),
        );
        Ok((object.spec.destination.clone(), search))
    }

    /// Returns what the search pods have found so far.
    pub(super) async fn search_stores(&mut self, id: ClusterId) -> Result<Vec<FoundBackup>, Failure> {
        self.is_searching = true;
        let cluster = self.render.wanted.name.clone();
        let own = self.backups.iter().filter(|backup| backup.is_of(&cluster));
        let destinations: Vec<(String, Store)> = own.map(|b| (b.name_any(), b.spec.destination.clone())).collect();
        let mut all = Vec::new();
        for (backup, destination) in destinations {
            let arguments = vec![
                "volume".to_owned(),
                "search".to_owned(),
                format!("--location={}", serde_json::to_string(&destination).unwrap_or_default()),
                format!("--cluster={cluster}"),
                format!("--cluster-id={id}"),
            ];
            let pod = self.render.names.search_pod(&arguments.join(" "));
            let known = self.searches.get(&pod);
            if known.is_none_or(|search| clock::since(search.at) >= SEARCH_INTERVAL) {
                self.search_store(&pod, arguments, &destination).await?;
            }
            if let Some(search) = self.searches.get(&pod) {
                let found = search.found.clone().map(|found| found.map(|(run, _)| run));
                all.push(FoundBackup { policy: backup, found });
            }
        }
        Ok(all)
    }

    /// Starts the search of a destination, or stores its result. Does not wait for it.
    async fn search_store(&mut self, name: &str, arguments: Vec<String>, destination: &Store) -> Result<(), Failure> {
        let pods: Api<Pod> = self.api();
        let Some(live) = pods.get_opt(name).await? else {
            let pod = self.render.work_pod(name, None, arguments, Some(destination));
            return self.create_job(&pod).await.map(drop);
        };
        self.must_be_ours(&live)?;
        let Some(result) = pods::job_result(&live) else {
            return Ok(());
        };
        let found = result.and_then(|text| {
            let manifest: Option<Manifest> = serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))?;
            Ok(manifest.map(|manifest| {
                let mut location = destination.clone();
                set_artifact(&mut location, &manifest.artifact);
                (run_from_manifest(&manifest), location)
            }))
        });
        apply::delete(&pods, &live, Some(0)).await?;
        let at = clock::now();
        self.searches.insert(name.to_owned(), Search { at, found });
        Ok(())
    }
}

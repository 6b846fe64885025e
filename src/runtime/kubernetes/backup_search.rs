//! Finds the backup that a cluster is restored from: by the status of its EtcdBackup, or by the manifests in a store.

use super::chores::Chore;
use super::names::MEMBER;
use super::{Failure, KubernetesObserver, pods};
use crate::api::parts::Store;
use crate::backup::Manifest;
use crate::backup::location::set_artifact;
use crate::backup::source::run_from_manifest;
use crate::clock::{self, Instant};
use crate::planner::ClusterId;
use crate::planner::spec::BackupSource;
use crate::reconciler::runtime::FoundBackup;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::time::Duration;

/// The result of a search is reused for this long.
const SEARCH_INTERVAL: Duration = Duration::from_secs(300);

/// The newest verified backup of the cluster in one destination, and its location.
#[derive(Debug)]
pub(super) struct Search {
    at: Instant,
    destination: Store,
    found: Result<Option<Manifest>, String>,
}

impl KubernetesObserver {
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
        if let Some((object, key)) = object.and_then(|object| Some((object, object.artifact_key()?))) {
            let mut location = object.spec.destination.clone();
            set_artifact(&mut location, key);
            return Ok((location, Vec::new()));
        }
        let mut found = self
            .searches
            .values()
            .filter_map(|search| Some((search, search.found.as_ref().ok()?.as_ref()?)));
        if let Some((search, manifest)) = found.find(|(_, manifest)| manifest.backup == *name) {
            let mut location = search.destination.clone();
            set_artifact(&mut location, &manifest.artifact);
            return Ok((location, Vec::new()));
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
            if known.is_none_or(|search| clock::since(search.at) >= SEARCH_INTERVAL)
                && self.api::<Pod>().get_opt(&pod).await?.is_none()
            {
                let job = self.render.work_pod(&pod, None, arguments, Some(&destination));
                self.chores.push(Chore::CreateJob(Box::new(job)));
            }
            if let Some(search) = self.searches.get(&pod) {
                let found = search.found.clone().map(|found| found.as_ref().map(run_from_manifest));
                all.push(FoundBackup { policy: backup, found });
            }
        }
        Ok(all)
    }

    /// Keeps the result of a finished search pod. Returns whether it is one: they are the only jobs without a member label.
    pub(super) fn note_search_result(&mut self, pod: &Pod) -> bool {
        let is_search = pods::is_data_job(pod) && !pod.labels().contains_key(MEMBER);
        let Some(result) = pods::job_result(pod).filter(|_| is_search) else {
            return false;
        };
        let location = pods::job_arguments(pod)
            .iter()
            .find_map(|argument| argument.strip_prefix("--location="));
        if let Some(destination) = location.and_then(|text| serde_json::from_str(text).ok()) {
            let found = result.and_then(|text| serde_json::from_str(&text).map_err(|error| format!("{error}: {text}")));
            let at = clock::now();
            self.searches.insert(pod.name_any(), Search { at, destination, found });
        }
        true
    }
}

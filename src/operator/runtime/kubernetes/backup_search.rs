//! Searches the destinations of a cluster's EtcdBackups by the manifests there. Pods do that, because they have the credentials.

use super::chores::Chore;
use super::cluster_jobs::with_policy_settings;
use super::jobs::{self, JobFailure, Progress};
use super::{Failure, KubernetesObserver};
use crate::api::parts::Store;
use crate::backup::Manifest;
use crate::backup::source::{BackupFilter, run_from_manifest};
use crate::operator::reconciler::runtime::FoundBackup;
use crate::planner::backup::Search;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::collections::BTreeSet;
use std::time::Duration;

/// The result of a search is reused for this long, ...
const SEARCH_INTERVAL: Duration = Duration::from_secs(300);
/// ... and its failure for this long.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The newest matching backup in one destination.
#[derive(Debug)]
pub(super) struct SearchResult {
    expires: Instant,
    found: Result<Option<Manifest>, String>,
}

impl KubernetesObserver {
    /// Returns what the search pods have found so far, and asks for new ones.
    pub(super) async fn search_stores(&mut self, search: &Search) -> Result<Vec<FoundBackup>, Failure> {
        let desired = &self.render.desired;
        let selection = BackupFilter::of_search(search, &desired.name, &desired.uid);
        let (mut all, mut searched) = (Vec::new(), BTreeSet::new());
        // Policies first: they have the current encryption Secret.
        let mut objects: Vec<_> = self
            .backups
            .iter()
            .filter(|backup| backup.is_of(&desired.name))
            .collect();
        objects.sort_by_key(|object| object.spec.schedule.is_none());
        for object in objects {
            // Manifests are not encrypted.
            let store = Store {
                encryption_secret_ref: None,
                ..object.spec.destination.clone()
            };
            let mut arguments = vec!["volume".to_owned(), "search".to_owned()];
            arguments.extend(selection_arguments(&store, &selection));
            let name = self.render.names.search_pod(&arguments.join(" "));
            if !searched.insert(name.clone()) {
                continue;
            }
            let known = self.searches.get(&name);
            if known.is_none_or(|result| clock::now() >= result.expires) {
                let backup = with_policy_settings(object, &self.backups);
                let pod = self
                    .render
                    .search_job(&name, arguments, store, &backup)
                    .render(&self.render.settings);
                match self.api::<Pod>().get_opt(&name).await? {
                    None => self.chores.push(Chore::CreateJob(Box::new(pod))),
                    Some(live) => {
                        let is_blocked = matches!(self.job_progress(&live), Progress::Blocked(_));
                        if is_blocked && self.is_ours(&live) && jobs::is_outdated(&live, &pod) {
                            self.chores.push(Chore::DeleteJob(Box::new(live)));
                        }
                    }
                }
            }
            all.extend(known.map(|result| FoundBackup {
                policy: object.name_any(),
                found: result.found.clone().map(|found| found.as_ref().map(run_from_manifest)),
            }));
        }
        self.searches.retain(|name, _| searched.contains(name));
        // The search of a decision starts without a result, and the previous one still names the destination.
        if !all.is_empty() {
            self.found.clone_from(&all);
        }
        Ok(all)
    }

    /// Keeps the result of a finished search pod, and deletes the pod.
    pub(super) fn finish_search(&mut self, pod: &Pod, result: Result<String, JobFailure>) {
        self.chores.push(Chore::DeleteJob(Box::new(pod.clone())));
        if pod.metadata.deletion_timestamp.is_some() {
            return;
        }
        let result = result.map_err(|failure| format!("pod {} {failure}", pod.name_any()));
        let found = result.and_then(|text| serde_json::from_str(&text).map_err(|error| format!("{error}: {text}")));
        let expires = clock::now() + if found.is_ok() { SEARCH_INTERVAL } else { RETRY_INTERVAL };
        self.searches.insert(pod.name_any(), SearchResult { expires, found });
    }
}

pub(super) fn selection_arguments(store: &Store, selection: &BackupFilter) -> [String; 2] {
    [
        format!("--location={}", serde_json::to_string(store).unwrap_or_default()),
        format!("--selection={}", serde_json::to_string(selection).unwrap_or_default()),
    ]
}

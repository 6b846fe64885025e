//! Finds and fetches the data that a member is restored from.

use super::backups::objects;
use super::{Layout, LocalObserver};
use crate::api::EtcdBackup;
use crate::backup;
use crate::backup::source::{self, BackupFilter, Fetched, run_from_manifest};
use crate::operator::reconciler::runtime::{Error, FoundBackup, found_in};
use crate::planner::backup::{Fingerprint, Search};
use crate::planner::continuous::Target;
use crate::planner::spec::BackupSource;
use crate::system::files;
use kube::ResourceExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Stores are searched this often while a recovery needs a backup that no object describes.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

impl LocalObserver {
    /// Downloads and verifies a backup, and describes it.
    pub(super) async fn download(
        &self,
        backup: &BackupSource,
        (expected, target): (Option<&Fingerprint>, Option<Target>),
        into: &Path,
    ) -> Result<Fetched, Error> {
        let objects = self.backup_objects()?;
        let objects: Vec<&EtcdBackup> = objects.iter().collect();
        let spec = self
            .record
            .accepted()
            .ok_or_else(|| Error::refused("no spec has been accepted yet"))?
            .spec;
        let found = self.found.as_ref().and_then(|(_, _, found)| found_in(found, expected));
        let mut failure = None;
        for source::Candidate { store, selection, .. } in
            source::locate(backup, (expected, target), (&self.desired.name, &spec), &objects, found)
                .map_err(|invalid| Error::Unusable(invalid.to_string()))?
        {
            let fetched = async { source::download(&self.manifests.location(&store)?, &selection, into).await };
            match fetched.await {
                Ok(fetched) => return Ok(fetched),
                // A store that cannot be read may hold the backup.
                Err(error) => {
                    failure = failure
                        .filter(|known: &backup::Error| known.defect().is_none() || error.defect().is_some())
                        .or(Some(error))
                }
            }
        }
        Err(match failure {
            Some(error) if error.defect().is_none() => Error::runtime(error),
            other => Error::Unusable(other.map(|error| error.to_string()).unwrap_or_default()),
        })
    }

    /// The objects of this cluster, then those of the other clusters in the directory, then those only in the manifest.
    fn backup_objects(&self) -> Result<Vec<EtcdBackup>, files::Error> {
        let mut all = objects(&self.layout)?;
        let directory = self.layout.root().parent().unwrap_or(self.layout.root());
        let siblings = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let siblings = siblings.flat_map(|entry| {
            objects(&Layout::new(directory, &entry.file_name().to_string_lossy())).unwrap_or_default()
        });
        for other in siblings.chain(self.manifests.backups.iter().cloned()) {
            if all.iter().all(|known| known.metadata.name != other.metadata.name) {
                all.push(other);
            }
        }
        Ok(all)
    }

    pub(super) async fn search_stores(&mut self, search: &Search) -> Result<Vec<FoundBackup>, files::Error> {
        if let Some((at, known, found)) = &self.found
            && known == search
            && at.elapsed() < SEARCH_INTERVAL
        {
            return Ok(found.clone());
        }
        let selection = BackupFilter::of_search(search, &self.desired.name, &self.record.uid);
        let (mut found, mut searched) = (Vec::new(), Vec::new());
        for object in self
            .backup_objects()?
            .into_iter()
            .filter(|object| object.is_of(&self.desired.name))
        {
            // Manifests are not encrypted.
            let mut store = object.spec.destination.clone();
            store.encryption_secret_ref = None;
            if searched.contains(&store) {
                continue;
            }
            let manifests = async { source::search(&self.manifests.location(&store)?, &selection).await };
            found.push(FoundBackup {
                policy: object.name_any(),
                found: manifests
                    .await
                    .map(|all| all.last().map(run_from_manifest))
                    .map_err(|error| error.to_string()),
            });
            searched.push(store);
        }
        self.found = Some((Instant::now(), search.clone(), found.clone()));
        Ok(found)
    }
}

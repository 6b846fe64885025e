//! Finds the backup that a cluster is restored from: by the status of its EtcdBackup, or by the manifests in a store.

use super::backups::{file, objects};
use super::{Layout, LocalObserver};
use crate::api::EtcdBackup;
use crate::api::parts::Store as Written;
use crate::backup::location::{BackupQuery, StoreLocation};
use crate::backup::source::{self, run_from_manifest};
use crate::files;
use crate::planner::ClusterId;
use crate::planner::spec::BackupSource;
use crate::reconciler::runtime::{Error, FoundBackup};
use kube::ResourceExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Stores are searched this often while a cluster has no data to resume from.
const STORE_SEARCH_INTERVAL: Duration = Duration::from_secs(15);

impl LocalObserver {
    /// The store of a backup, and its key there.
    pub(super) async fn locate(&self, source: &BackupSource) -> Result<(StoreLocation, String), Error> {
        match source {
            BackupSource::Backup(name) => self.place_of(name).await,
            BackupSource::Location(text) => self.place_at(text).await,
        }
    }

    /// The location of a backup: from its status, else from the manifests in its destination.
    async fn place_of(&self, name: &str) -> Result<(StoreLocation, String), Error> {
        let kept = self.find_backup(name).map_err(Error::runtime)?;
        let written = self.manifests.backups.iter().find(|backup| backup.name_any() == name);
        if let Some(object) = &kept
            && let Some(key) = object.artifact_key()
        {
            return Ok((
                self.manifests
                    .location(&object.spec.destination)
                    .map_err(Error::runtime)?,
                key.to_owned(),
            ));
        }
        // The object of a scheduled backup may be gone. Then search every destination of this cluster.
        let objects = match kept.or_else(|| written.cloned()) {
            Some(object) => vec![object],
            None => self.own_objects().map_err(Error::runtime)?,
        };
        if objects.is_empty() {
            return Err(Error::runtime(format!(
                "there is no EtcdBackup {name} here, neither in the manifest nor in this directory: name one that is, or \
                 give bootstrap.restore.source"
            )));
        }
        let mut searched = Vec::new();
        for object in objects {
            let place = self
                .manifests
                .location(&object.spec.destination)
                .map_err(Error::runtime)?;
            let of = object.spec.cluster_ref.as_ref().map(|of| of.name.clone());
            let sought = BackupQuery {
                cluster: of.as_deref(),
                backup: Some(name),
                ..BackupQuery::default()
            };
            if let Some(manifest) = place.newest(&sought).await.map_err(Error::runtime)? {
                return Ok((place, manifest.artifact));
            }
            searched.push(place.store.uri(&place.prefix));
        }
        Err(Error::runtime(format!(
            "EtcdBackup {name} is not completed, and no manifest of a verified backup with this name was \
             found in {}",
            searched.join(", ")
        )))
    }

    /// The artifact that `restore.source` names, or the newest verified backup below it.
    async fn place_at(&self, text: &str) -> Result<(StoreLocation, String), Error> {
        let mut written: Written = serde_json::from_str(text).map_err(Error::runtime)?;
        let mut key = written.object_names().and_then(|names| names.key.clone());
        if let Some(directory) = &mut written.directory {
            let path = PathBuf::from(&directory.path);
            if !self.manifests.base.join(&path).is_dir() {
                // The path names the artifact itself.
                directory.path = path.parent().unwrap_or(Path::new("")).display().to_string();
                key = Some(path.file_name().unwrap_or_default().to_string_lossy().into_owned());
            }
        }
        let place = self.manifests.location(&written).map_err(Error::runtime)?;
        if let Some(key) = key {
            return Ok((place, key));
        }
        let found = source::newest(&place).await;
        let manifest = found.map_err(|error| Error::runtime(format!("bootstrap.restore.source: {error}")))?;

        Ok((place, manifest.artifact))
    }

    /// Objects of this cluster, from its directory and from the manifests.
    fn own_objects(&self) -> Result<Vec<EtcdBackup>, files::Error> {
        let cluster = self.layout.root().file_name().unwrap_or_default().to_string_lossy();
        let mut all = objects(&self.layout)?;
        for written in self.manifests.backups.iter().filter(|backup| backup.is_of(&cluster)) {
            if all.iter().all(|known| known.name_any() != written.name_any()) {
                all.push(written.clone());
            }
        }
        Ok(all)
    }

    pub(super) async fn search_stores(&mut self, id: ClusterId) -> Result<Vec<FoundBackup>, files::Error> {
        if let Some((at, found)) = &self.found
            && at.elapsed() < STORE_SEARCH_INTERVAL
        {
            return Ok(found.clone());
        }
        let id = id.to_string();
        let mut found = Vec::new();
        for object in self.own_objects()? {
            let sought = BackupQuery {
                cluster: Some(&self.wanted.name),
                cluster_id: Some(&id),
                backup: None,
            };
            let newest = match self.manifests.location(&object.spec.destination) {
                Ok(place) => place.newest(&sought).await.map_err(|error| error.to_string()),
                Err(error) => Err(format!("spec.{error}")),
            };
            found.push(FoundBackup {
                policy: object.name_any(),
                found: newest.map(|manifest| manifest.as_ref().map(run_from_manifest)),
            });
        }
        self.found = Some((Instant::now(), found.clone()));
        Ok(found)
    }

    /// A backup of this cluster, or of another one in the same directory.
    fn find_backup(&self, name: &str) -> Result<Option<EtcdBackup>, files::Error> {
        if let Some(object) = files::read_json(&file(&self.layout, name))? {
            return Ok(Some(object));
        }
        let directory = self.layout.root().parent().unwrap_or(self.layout.root());
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            let sibling = Layout::new(directory, &entry.file_name().to_string_lossy());
            if let Some(object) = files::read_json(&file(&sibling, name))? {
                return Ok(Some(object));
            }
        }
        Ok(None)
    }
}

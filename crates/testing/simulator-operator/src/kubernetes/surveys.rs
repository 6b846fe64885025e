//! The pods that survey the store and restore from it. The store is described to the real catalog, so the real resolver decides.

use super::argument;
use super::backup_jobs::{Defect, STORE_DOWN};
use crate::etcd::Etcd;
use crate::etcd::data::DataDir;
use quorate::backup::catalog::{self, Contents, Lookups, Place};
use quorate::backup::recovery::survey::{message, missing_markers};
use quorate::planner::Timestamp;
use quorate::planner::resolver::{self, Question, RestorePlan, Subject};
use serde_json::Value;

fn contents(etcd: &Etcd) -> Contents {
    let mut contents = Contents::default();
    for backup in etcd.backups.values() {
        let manifest = backup.manifest();
        if backup.defect == Some(Defect::Sealed) {
            contents
                .defects
                .insert(manifest.artifact.clone(), "its key is missing".to_owned());
        }
        contents.keys.insert(manifest.artifact.clone());
        contents.manifests.insert(manifest.artifact.clone(), manifest);
    }
    contents
        .keys
        .extend(etcd.archives.values().flat_map(|archive| archive.keys()));
    contents.keys.extend(etcd.markers.iter().cloned());
    contents
}

pub(super) fn survey(etcd: &mut Etcd, pod: &Value, now: Timestamp) -> Result<String, String> {
    if etcd.store_down {
        return Err(STORE_DOWN.to_owned());
    }
    let question: Question =
        serde_json::from_str(argument(pod, "--selection").unwrap_or_default()).map_err(|error| error.to_string())?;
    let location: Value = serde_json::from_str(argument(pod, "--location").unwrap_or_default()).unwrap_or_default();
    let place = Place {
        key: location["s3"]["key"].as_str().map(str::to_owned),
        ..Place::default()
    };
    if let (true, Subject::Known(identity)) = (question.records_links, &question.subject) {
        let markers = missing_markers(&contents(etcd), identity, now);
        etcd.markers.extend(
            markers
                .iter()
                .map(|marker| format!("{}/{}", question.cluster, marker.name())),
        );
    }
    let inventory = catalog::inventory(&contents(etcd), &place, &question, &Lookups::new(), now).inventory;
    message::encode(inventory, &question, message::BYTES_MAX).map_err(|error| error.to_string())
}

/// The data of a plan with the words by which the status names it, or the object that is unusable.
pub(super) fn read(etcd: &Etcd, plan: &RestorePlan) -> Result<Result<(DataDir, String), resolver::Defect>, String> {
    if etcd.store_down {
        return Err(STORE_DOWN.to_owned());
    }
    let snapshot = &plan.route.snapshot;
    let defect = |cause: &str| resolver::Defect {
        key: snapshot.key.clone(),
        cause: cause.to_owned(),
    };
    let Some(backup) = etcd.backups.values().find(|backup| backup.key() == snapshot.key) else {
        return Ok(Err(defect("the expected backup does not exist")));
    };
    Ok(match backup.defect {
        _ if snapshot.fingerprint != Some(backup.manifest().fingerprint()) => Err(defect("it was replaced")),
        Some(Defect::Damaged) => Err(defect("it is damaged")),
        Some(Defect::Sealed) => Err(defect("its key is missing")),
        Some(Defect::Foreign) => Ok((backup.data.clone(), "restore the data of another cluster".to_owned())),
        None => {
            let replayed = super::recorder::replay(etcd, &backup.data, plan.route.revision);
            replayed.map(|data| (data, format!("restore backup {} ", backup.name)))
        }
    })
}

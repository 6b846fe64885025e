//! One store, which holds the completed backups of the world and an optional archive.

use super::World;
use crate::backups::backup::Phase;
use crate::backups::continuous::Window;
use crate::backups::resolver::{Branch, KnownStore, Snapshot, StoredBackup, Subject};
use crate::prelude::*;
use crate::vocabulary::survey::{Outcome, Progress, Stores, SurveyJob};

impl World {
    fn store(&self) -> KnownStore {
        let completed = self.backups.iter().filter(|run| run.phase == Phase::Completed);
        let backups = completed.map(|run| StoredBackup {
            snapshot: Snapshot {
                key: run.name.clone(),
                backup: run.name.clone(),
                fingerprint: Some(run.stored.clone()),
                revision: run.stored.revision,
                taken: run.completed.unwrap_or_default(),
                keys: run.keys,
                ..Snapshot::default()
            },
            cluster_id: run.stored.cluster_id.unwrap_or_default(),
            is_verified: run.verified,
            defect: None,
            checked: None,
        });
        KnownStore {
            id: "s".into(),
            name: "the store".into(),
            is_own: true,
            is_origin: true,
            policies: self.spec.backups.iter().map(|policy| policy.name.clone()).collect(),
            backups: backups.collect(),
            windows: self.archive.iter().cloned().collect(),
            ..KnownStore::default()
        }
    }

    pub(super) fn observe_stores(&self) -> Stores {
        let exists = !self.backups.is_empty() || !self.spec.backups.is_empty();
        Stores {
            known: Vec::from_iter(exists.then(|| self.store())),
            policies: self.spec.backups.iter().map(|policy| policy.name.clone()).collect(),
            site: Some("here".into()),
            ..Stores::default()
        }
    }

    /// The result of a survey.
    pub(super) fn survey(&self, job: &SurveyJob) -> (String, Progress) {
        if self.is_store_down {
            return (job.id.clone(), Progress::Ended(Outcome::Failed("it is down".into())));
        }
        let mut store = self.store();
        for backup in &mut store.backups {
            let defect = job
                .question
                .defects
                .iter()
                .find(|defect| defect.key == backup.snapshot.key);
            backup.defect = defect.map(|defect| defect.cause.clone());
        }
        let mut inventory = store.claims(&job.question.request);
        for branch in &mut inventory.branches {
            let archive = self
                .archive
                .as_ref()
                .filter(|window| window.cluster_id == Some(branch.id));
            branch.archive_end = archive.map(|window| format!("{} {}", window.last, window.to.0));
            branch.sites = [if self.is_store_foreign { "there" } else { "here" }.to_owned()].into();
        }
        inventory.remarks = job.question.defects.iter().map(|defect| defect.cause.clone()).collect();
        if let Subject::Known(identity) = &job.question.subject {
            inventory.branches.extend(identity.links.iter().map(|link| Branch {
                id: link.cluster_id,
                parent: Some(link.parent.clone()),
                from: link.at.unwrap_or(self.now),
                to: self.now,
                ..Branch::default()
            }));
        }
        (job.id.clone(), Progress::Ended(Outcome::Read(inventory)))
    }

    /// Lets the archive continue the newest backup up to a revision.
    pub(super) fn archive_up_to(&mut self, last: i64) -> Option<()> {
        let base = self.backups.last()?;
        self.archive = Some(Window {
            timeline: "timeline".into(),
            base: base.name.clone(),
            last,
            to: self.now,
            ..Window::instant(base.stored.cluster_id?, base.stored.revision, base.completed?)
        });
        Some(())
    }
}

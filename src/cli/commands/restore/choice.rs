//! Asks the resolver what a restore would use, and lets the operator check that snapshot.
//!
//! It starts from the status of the cluster's `EtcdBackup`s, which needs no access to the stores. Only if that leads
//! nowhere are the stores read. The operator resolves the request again before it restores anything.

use super::Options;
use super::snapshot::{check, unusable};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::status::ConditionType;
use crate::backup::recovery::query::{Query, Response};
use crate::backup::recovery::stores::ClusterStores;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe;
use crate::planner::continuous::Target;
use crate::planner::resolver::{
    self, Choice, KnownStore, Refusal, Request, Resolution, RestorePlan, Source, Subject, Survivor,
};
use crate::planner::survey::Outcome;
use anyhow::{Context, bail};
use kube::ResourceExt;
use std::collections::BTreeMap;

pub(super) struct Chosen {
    pub plan: RestorePlan,
    /// The object of the plan's snapshot, after its check. No object describes a snapshot from before a rebuild.
    pub snapshot: Option<EtcdBackup>,
    /// A policy that writes to the plan's store, or else any policy.
    pub policy: Option<String>,
    /// Why it is unknown whether the snapshot can be restored.
    pub unchecked: Option<String>,
    /// Names of the snapshots that turned out to be unusable.
    pub skipped: Vec<String>,
    pub warnings: Vec<String>,
}

pub(super) struct Chooser<'a> {
    pub backend: &'a dyn Backend,
    pub cluster: &'a KnownCluster,
    pub options: &'a Options,
    pub objects: Vec<EtcdBackup>,
}

impl Chooser<'_> {
    fn stores(&self) -> ClusterStores {
        let mut all = ClusterStores::new(&self.cluster.name, None, &self.objects.iter().collect::<Vec<_>>());
        for store in &mut all.stores.known {
            store.is_origin = true;
        }
        all
    }

    /// Resolves the request and checks the chosen snapshot, until one passes or no alternative is left. If the check
    /// had no result, `Chosen::unchecked` has the reason.
    pub async fn choose(mut self) -> anyhow::Result<Chosen> {
        let subject = self
            .backend
            .identity(self.cluster)?
            .map(Subject::Known)
            .unwrap_or_default();
        let request = match &self.options.backup {
            Some(name) => self.stores().stores.request(name, None),
            None => Request::State(self.options.at.unwrap_or(Target::Latest)),
        };

        // This maps the id of each unreachable store to the cause.
        let mut unreachable: BTreeMap<String, String> = BTreeMap::new();
        let (mut skipped, mut warnings, mut fallback) = (Vec::new(), Vec::new(), None);
        loop {
            let all = self.stores();
            let resolution = match (self.by_status(&all, &subject, &request, &unreachable), fallback.take()) {
                (Ok(resolution), _) => resolution,
                // No other store has the data, so the previous round's choice is returned unchecked.
                (Err(_), Some(unchecked)) => return Ok(unchecked),
                (Err(refusal), None) => self.by_stores(&all, &subject, &request, refusal).await?,
            };
            let Choice::Backup(plan) = resolution.choice else {
                bail!("there is no usable backup");
            };

            // A restore that names a policy (a scheduled EtcdBackup) searches all stores of that policy's cluster. So
            // any policy will do if none writes to the chosen store.
            let store = all.stores.known.iter().find(|store| store.id == plan.store);
            let policies = store
                .into_iter()
                .chain(&all.stores.known)
                .flat_map(|store| &store.policies);
            let mut chosen = Chosen {
                policy: policies.into_iter().next().cloned(),
                snapshot: None,
                unchecked: None,
                skipped: skipped.clone(),
                warnings: warnings.clone(),
                plan: *plan,
            };
            if let Request::State(_) = request {
                chosen
                    .warnings
                    .extend(resolution.caveats.iter().map(ToString::to_string));
            }
            chosen.warnings.extend(unreachable.values().cloned());

            let snapshot = &chosen.plan.route.snapshot;
            let is_its_object = |object: &&mut EtcdBackup| {
                object.name_any() == snapshot.backup && object.artifact_key() == Some(&snapshot.key)
            };
            // A check is requested through an EtcdBackup, so a snapshot that exists only in a store cannot get one.
            let Some(object) = self.objects.iter_mut().find(is_its_object) else {
                return Ok(chosen);
            };
            (*object, chosen.unchecked) = check(self.backend, self.cluster, object, self.options).await;
            chosen.snapshot = Some(object.clone());

            match &chosen.unchecked {
                // The snapshot is unusable. The next round sees its updated object, and chooses another.
                _ if object.phase() != BackupPhase::Completed && !skipped.contains(&object.name_any()) => {
                    skipped.push(object.name_any());
                    warnings.push(unusable(object));
                }
                // The check had no result, so the other stores are tried before this choice is accepted. A dry run
                // would not check those either. Each store is excluded only once, so that the loop ends.
                Some(why) if !self.options.change.dry_run && !unreachable.contains_key(&chosen.plan.store) => {
                    unreachable.insert(chosen.plan.store.clone(), why.clone());
                    fallback = Some(chosen);
                }
                Some(_) | None => return Ok(chosen),
            }
        }
    }

    fn by_status(
        &self,
        all: &ClusterStores,
        subject: &Subject,
        request: &Request,
        unreachable: &BTreeMap<String, String>,
    ) -> Result<Resolution, Refusal> {
        // A recorder reports only the windows that belong to its cluster, so they all get the cluster's UID.
        let mut subject = subject.clone();
        let uid = match &mut subject {
            Subject::Known(identity) => Some(identity.uid.get_or_insert_with(|| self.cluster.name.clone()).clone()),
            Subject::New { .. } => None,
        };
        let claims = |store: &KnownStore| {
            if let Some(why) = unreachable.get(&store.id) {
                return Outcome::Failed(why.clone());
            }
            let mut inventory = self.anticipate(store, request).claims(request);
            let has_window = |id| store.windows.iter().any(|window| window.cluster_id == Some(id));
            for branch in inventory.branches.iter_mut().filter(|branch| has_window(branch.id)) {
                branch.uid.clone_from(&uid);
            }
            Outcome::Read(inventory)
        };
        let outcomes: Vec<Outcome> = all.stores.known.iter().map(claims).collect();
        resolve(all, &outcomes, &subject, request, None)
    }

    /// The status is seconds behind a recorder that works, so its last window is extended to the target.
    fn anticipate(&self, store: &KnownStore, request: &Request) -> KnownStore {
        let is_recording = |object: &EtcdBackup| {
            store.policies.contains(&object.name_any())
                && object
                    .condition(ConditionType::Archiving)
                    .is_some_and(|condition| condition.is_true())
        };
        let mut store = store.clone();
        if let Some(open) = store.windows.iter_mut().max_by_key(|window| window.to)
            && self.objects.iter().any(is_recording)
        {
            match request {
                Request::State(Target::Time(time)) if *time > open.to => (open.to, open.is_timed) = (*time, true),
                Request::State(Target::Revision(revision)) => open.last = open.last.max(*revision),
                Request::State(_) | Request::Backup { .. } => {}
            }
        }
        store
    }

    /// Resolves the request from the stores, which may hold more than the status knows: an earlier destination, or
    /// backups whose objects are lost. `by_status` is why the status alone gave no result.
    async fn by_stores(
        &self,
        all: &ClusterStores,
        subject: &Subject,
        request: &Request,
        by_status: Refusal,
    ) -> anyhow::Result<Resolution> {
        if all.stores.known.is_empty() {
            return Err(by_status.into());
        }
        // On Kubernetes, reading a store starts a pod, which a dry run must not do.
        if self.options.change.dry_run {
            bail!("{by_status}\nWithout --dry-run, the stores are searched too.");
        }

        let survey = async |store: &KnownStore| {
            let object = all
                .access(&store.id)?
                .object
                .as_ref()
                .context("no EtcdBackup names it")?;
            let mut reader = self.backend.store(self.cluster, object, None)?;
            let response = reader
                .query(&Query::Survey(store.question(subject, request)), &tempfile::tempfile()?)
                .await;
            reader.close().await;
            match response? {
                Response::Inventory(inventory) => anyhow::Ok(inventory),
                Response::Lineage(_) | Response::Part | Response::Unusable(_) => bail!("its reader did not list it"),
            }
        };
        let read = futures_util::future::join_all(all.stores.known.iter().map(survey)).await;

        let outcome =
            |read: anyhow::Result<_>| read.map_or_else(|error| Outcome::Failed(describe::error(error)), Outcome::Read);
        let outcomes: Vec<Outcome> = read.into_iter().map(outcome).collect();
        resolve(all, &outcomes, subject, request, self.cluster.observed()).map_err(|refusal| {
            if refusal.unread.len() < outcomes.len() {
                return refusal.into();
            }
            // No store could be read, so the reason from the status still stands.
            Refusal {
                unread: refusal.unread,
                ..by_status
            }
            .into()
        })
    }
}

fn resolve(
    all: &ClusterStores,
    outcomes: &[Outcome],
    subject: &Subject,
    request: &Request,
    observed: Option<Survivor>,
) -> Result<Resolution, Refusal> {
    let stores = all.stores.known.iter().zip(outcomes);
    let sources = Vec::from_iter(stores.map(|(store, outcome)| Source {
        store,
        reading: outcome.reading(),
    }));
    resolver::resolve(subject, &sources, observed, request)
}

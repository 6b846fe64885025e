//! The part of the runtime that reads. What an observation learns stays in memory until the runtime stores it, which a
//! preview never does.

use super::journal;
use super::manifests::{Manifests, recreation_advice};
use super::records::{ClusterRecord, Layout, ProcessRecord};
use super::{backups, now, random_uid, up, upstream};
use crate::api::schedule::rfc3339;
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::etcd_client::Connections;
use crate::operator::reconciler::external::ExternalMembers;
use crate::operator::reconciler::member_names::FreshNames;
use crate::operator::reconciler::opening::OpeningProgress;
use crate::operator::reconciler::runtime::{Error, MemberVolume, Observer};
use crate::planner::resources::short_hash;
use crate::planner::spec::Engine;
use crate::planner::spec::Mode;
use crate::planner::state::Health;
use crate::planner::{ClusterSpec, ClusterState, Timestamp};
use crate::system::files;
use crate::system::process::{self, Programs, RunningProcess};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Observes one cluster in a directory.
pub struct LocalObserver {
    pub(super) layout: Layout,
    pub(super) programs: Programs,
    upstream: upstream::UpstreamEtcd,
    pub(super) record: ClusterRecord,
    pub(super) desired: Arc<ClusterSpec>,
    pub(super) manifests: Arc<Manifests>,
    pub(super) connections: Arc<Connections>,
    /// Running processes by member.
    pub(super) processes: BTreeMap<String, RunningProcess>,
    /// Processes whose end is not stored yet.
    pub(super) exits: BTreeMap<String, ProcessRecord>,
    /// The health of each member when it was last observed.
    pub(super) health: BTreeMap<String, Health>,
    pub(super) fresh_names: FreshNames,
    /// The latest tick of the defragmentation schedule.
    pub(super) defrag_tick: Option<Timestamp>,
    pub(super) surveys: super::surveys::Surveys,
    /// Client URLs by member, of the members that were running when they were last observed.
    pub(super) endpoints: BTreeMap<String, String>,
    pub(super) external: ExternalMembers,
    pub(super) opening: OpeningProgress,
    /// Annotations of the manifest to which a command has given another value.
    pub(super) overridden: Vec<String>,
}

impl LocalObserver {
    /// Opens the cluster `name` under `directory`, which need not exist.
    pub fn open(directory: &Path, name: &str, programs: Programs) -> Result<LocalObserver, files::Error> {
        let layout = Layout::new(directory, name);
        let mut record = ClusterRecord::load(&layout)?.unwrap_or_else(|| ClusterRecord::new(random_uid(), now().0));
        record.adopt_volumes(&layout)?;
        Ok(LocalObserver {
            layout,
            programs,
            upstream: upstream::UpstreamEtcd::default(),
            desired: Arc::new(ClusterSpec::new(name, &record.uid, 0)),
            record,
            manifests: Arc::default(),
            connections: Connections::new(),
            processes: BTreeMap::new(),
            exits: BTreeMap::new(),
            health: BTreeMap::new(),
            fresh_names: FreshNames::default(),
            defrag_tick: None,
            surveys: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            external: ExternalMembers::default(),
            opening: OpeningProgress::default(),
            overridden: Vec::new(),
        })
    }

    /// Sets the desired state, with the metadata that an API server would add. Call it before each reconciliation.
    pub fn update(&mut self, cluster: &EtcdCluster, manifests: Arc<Manifests>) -> Result<(), Error> {
        let mut cluster = cluster.clone();
        // Commands store their requests as annotations in a separate file. These override the manifest's annotations.
        let mut requests = up::requests(&self.layout)?;
        let deleted = requests.remove(up::DELETED_AT).and_then(|at| at.parse().ok());
        cluster.metadata.deletion_timestamp = deleted.map(Time);
        let is_overridden = |name: &&String| {
            cluster
                .annotations()
                .get(*name)
                .is_some_and(|own| *own != requests[*name])
        };
        self.overridden = requests.keys().filter(is_overridden).cloned().collect();
        cluster.annotations_mut().extend(requests);

        let spec = short_hash(&serde_json::to_string(&cluster.spec).map_err(Error::runtime)?);
        if self.record.spec != spec {
            (self.record.spec, self.record.generation) = (spec, self.record.generation + 1);
        }
        cluster.metadata.uid = Some(self.record.uid.clone());
        cluster.metadata.generation = Some(self.record.generation);
        cluster.metadata.creation_timestamp = rfc3339(Timestamp(self.record.created)).parse().ok().map(Time);

        // An API server refuses forbidden changes. Here the file may have been edited while no operator was running.
        let mut rejected = None;
        if let Some(accepted) = self.record.accepted() {
            let has_id = journal::load(&self.layout)?.cluster_id.is_some();
            let stage = convert::Stage::new(!self.record.volumes.is_empty(), has_id);
            let errors = convert::check_change(&accepted.spec, &cluster.spec, stage);
            // A cluster without volumes has no data that the change could harm.
            if !errors.is_empty() && !self.record.volumes.is_empty() {
                let advice = recreation_advice(&self.layout, &errors).map(|advice| format!(". {advice}"));
                let invalid = convert::Invalid {
                    object: format!("EtcdCluster {}", cluster.name_any()),
                    errors,
                };
                rejected = Some(format!("{invalid}{}", advice.unwrap_or_default()));
                cluster = accepted.apply_to(&cluster);
            }
        }

        // The manifest has no status or creation time, so they come from the policy's stored object. A new policy needs
        // a creation time too, because its schedule starts then.
        let mut policies = manifests.backups.clone();
        for policy in policies.iter_mut().filter(|backup| backup.spec.schedule.is_some()) {
            let known: Option<EtcdBackup> = files::read_json(&backups::file(&self.layout, &policy.name_any()))?;
            let (created, status) = known
                .map(|known| (known.metadata.creation_timestamp, known.status))
                .unwrap_or_default();
            policy.status = status;
            policy.metadata.creation_timestamp = created.or_else(|| Some(Time(jiff::Timestamp::now())));
        }

        self.defrag_tick = convert::defrag_tick(&cluster.spec, now());
        let mut desired = convert::cluster_spec(&cluster, &policies, now()).map_err(Error::runtime)?;
        desired.rejected = rejected;
        self.record.accepted = serde_json::to_value(convert::Accepted::of(&cluster)).ok();

        // Members restart for a new image, but not for a new version. There are no images here, so upstream etcd's
        // version stands in for one. The same applies to the intermediate versions (`via`) of a migration.
        if desired.engine == Engine::Etcd {
            desired.image = Some(desired.program().to_string());
        }
        if let Mode::Migrating(migration) = &mut desired.mode {
            for stage in &mut migration.via {
                stage.image = Some(stage.to_string());
            }
        }

        (self.desired, self.manifests) = (Arc::new(desired), manifests);
        Ok(())
    }

    /// The program that members run.
    pub(super) async fn server_program(&mut self) -> Result<process::Program, upstream::EtcdNotFound> {
        let version = match (self.desired.engine, &self.desired.version) {
            (Engine::Etcd, Some(version)) => version.clone(),
            (Engine::Etcd, None) | (Engine::Quorate, _) => return Ok(self.programs.server.clone()),
        };
        match &self.programs.upstream {
            Some(program) => Ok(program.clone()),
            None => self.upstream.find(&version).await,
        }
    }
}

impl Observer for LocalObserver {
    fn now(&self) -> Timestamp {
        now()
    }

    fn desired(&self) -> Arc<ClusterSpec> {
        Arc::clone(&self.desired)
    }

    async fn observe(&mut self) -> Result<ClusterState, Error> {
        self.observe_cluster().await
    }

    fn add_backups(&self, state: &mut ClusterState) -> Result<(), Error> {
        let objects = backups::objects(&self.layout)?;
        state.backups = objects.iter().filter_map(convert::run).collect();
        state.stores = self.observe_stores()?;
        Ok(())
    }

    fn connections(&self) -> Arc<Connections> {
        Arc::clone(&self.connections)
    }

    fn endpoints(&self) -> &BTreeMap<String, String> {
        &self.endpoints
    }

    fn volume(&self, member: &str) -> Option<MemberVolume> {
        let own = self.record.volumes.get(member).map(|volume| MemberVolume {
            uid: volume.uid.clone(),
            state: volume.state.clone(),
        });
        own.or_else(|| self.external.volume(member))
    }
}

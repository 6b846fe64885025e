//! Observes a cluster: its volumes, its pods, their nodes, and what the members report.
//!
//! The recorded state of a volume says whether a process was `started` on it, whether one `wrote` data, whether that
//! data was `lost`, and whether the server has `refused` it as corrupt or foreign. `salvage` is what can still be read
//! from refused data. A chore is a write that is queued until the observation is complete.
//!
//! Invariants:
//! 1. Pods, claims and nodes may come from the watch caches. [`super::source`] makes sure that stale ones change
//!    nothing.
//! 2. All members are queried concurrently: an observation takes as long as the slowest, not as their sum.
//! 3. A recorded volume that does not exist any more is reported as deleted, whatever is running.

use super::admitted::Additions;
use super::chores::Chore;
use super::observer::KubernetesObserver;
use crate::api::convert;
use crate::api::schedule::parse_rfc3339;
use crate::operator::reconciler::runtime::Observer;
use crate::operator::reconciler::{etcd, exit_log, running_settings};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::pod_settings;
use crate::operator::runtime::kubernetes::names::{CLUSTER_UID, INSTANCE, METRICS_PORT, RESIZED, SHAPE, TEMPLATE};
use crate::operator::runtime::kubernetes::objects::claims::{self, is_unbound};
use crate::operator::runtime::kubernetes::objects::{containers, pods, suspension};
use crate::operator::runtime::kubernetes::record::{Record, VolumeRecord, state_of, unreadable};
use crate::planner::migration::restrained;
use crate::planner::resources::template;
use crate::planner::spec::{DeletionPolicy, Engine};
use crate::planner::state::{ClusterState, Data, Health, Member, Process, RetiredVolume, Scheduling, Volume};
use crate::planner::step::StartMode;
use crate::planner::{ClusterId, ClusterSpec, MemberSettings, Program, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use mutant::Bug;
use std::collections::BTreeMap;
use std::sync::Arc;

/// PersistentVolumeClaims by name.
type Claims = BTreeMap<String, PersistentVolumeClaim>;

impl KubernetesObserver {
    /// Reads the record unless the one in memory is current. A late write of the previous leader may have changed it.
    pub(crate) async fn refresh_record(&mut self) -> Result<(), Failure> {
        let watched = self.watched.versions::<ConfigMap>();
        // A record that was deleted stays in memory: it knows more than the volumes and the status.
        if let Some(known) = self.record_version()
            && (watched.version(&self.key(&self.render.names.record()))).is_some_and(|cached| cached != known)
            && (self.stored_record_version().await?).is_some_and(|stored| stored != known)
        {
            self.record = None;
        }
        if self.record.is_none() {
            self.record = Some(self.read_record().await?);
        }
        Ok(())
    }

    /// Builds the planner's input and queues the chores. Errors that leave the rest of the observation usable are
    /// reported in `problems`.
    pub(crate) async fn observe_once(&mut self) -> Result<ClusterState, Failure> {
        let at = self.now();
        self.chores.clear();

        let mut problems = Vec::new();
        let loaded = self.load_client_certificate().await;
        problems.extend(loaded.err().map(|error| error.to_string()));
        problems.extend(self.load_login().await);
        self.observe_service().await?;

        let render = Arc::clone(&self.render);
        let (claims, pods) = self.claims_and_pods().await;
        let blind = claims.is_err() && mutant::planted(Bug::TreatTimeoutAsNotFound);
        let claims = if blind { Vec::new() } else { claims? };
        let mut pods = pods?;
        self.restore_labels(&mut pods).await?;
        let mut claims: Claims = claims.into_iter().map(|claim| (claim.name_any(), claim)).collect();

        // The predecessor is what is left of an earlier cluster with the same name.
        let predecessor = self.observe_predecessor(&claims, &pods).await?;
        problems.extend(self.observe_jobs(&pods));
        self.find_stale_pods(&pods, &claims);
        self.find_abandoned_restores(&pods, &claims);
        let lacks_room = self.lacks_room_for_job(&pods);
        let pods = self.member_pods(pods);

        if !blind {
            self.add_unlabelled_claims(&mut claims).await?;
        }
        self.adopt_volumes(&claims);
        self.record_nodes(&pods);
        self.find_claim_chores(&claims);
        let mut record = self.record.clone().unwrap_or_default();
        record.journal.fence = self.unstored_fence.or(record.journal.fence);
        self.has_unusable_claims = has_unusable_claim(&record, &render.desired, &claims);

        self.nodes.admitted = Additions::of(pods.values(), &render.desired, record.journal.updates.as_ref());
        let mut members = self.observe_members(&record, &claims, &pods, at, &mut problems).await;
        self.find_dispensable_pods(&members, &pods, lacks_room);
        self.find_pods_out_of_service(&members, &pods);
        let services = self.observe_adopted_services(record.journal.adopted).await?;
        let eligible_nodes = self.eligible_nodes(&members).await;
        match self.observe_external(&members, at).await {
            Ok(external) => members.extend(external),
            Err(error) => problems.push(error.to_string()),
        }
        problems.extend(self.diagnose(&record, &members, at));

        // No backup pod can start in a terminating namespace, so the deletion must not wait for one there.
        let is_archived = render.desired.backups.iter().any(|policy| policy.continuous.is_some());
        let needs_backup = is_archived || render.desired.deletion_policy == DeletionPolicy::SnapshotThenDelete;
        if render.desired.deleting.is_some() && needs_backup {
            self.chores.push(Chore::ProbeNamespace);
        }

        let mut state = ClusterState {
            members,
            retired: retired_volumes(&record, &claims),
            // The planner requires one name more than there are replicas.
            fresh_names: self.fresh_names(&claims, render.desired.replicas as usize + 1),
            journal: record.journal,
            defrag_tick: convert::defrag_tick(&render.object.spec, at),
            problems,
            eligible_nodes,
            predecessor,
            services,
            ..ClusterState::default()
        };

        // If the journal has no working settings yet, they are read from a member that serves with other settings than
        // the spec's.
        if let Some(member) = running_settings::source(&render.desired, &state) {
            // The cache omits the spec of a pod.
            let pod = self.find::<Pod>(&member.name).await?;
            state.running_settings = pod.and_then(|pod| self.settings_of(member, &pod));
        }
        Ok(state)
    }

    /// Returns this cluster's member pods by name, and notes a chore for each outdated annotation.
    fn member_pods(&mut self, pods: Vec<Pod>) -> BTreeMap<String, Pod> {
        let pods: BTreeMap<String, Pod> = pods
            .into_iter()
            .filter(|pod| self.is_ours(pod) && pods::is_member(pod))
            .map(|pod| (pod.name_any(), pod))
            .collect();
        for pod in pods.values().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
            let patch = suspension::confirmation(pod).or_else(|| self.render.eviction_patch(pod));
            self.chores
                .extend(patch.map(|patch| Chore::Annotate(Box::new(pod.clone()), patch)));
        }
        pods
    }

    /// A deletion restarts members, which must be able to return to their nodes even if the operator restarts meanwhile.
    fn record_nodes(&mut self, pods: &BTreeMap<String, Pod>) {
        let Some(record) = self.record.as_mut().filter(|_| self.render.desired.deleting.is_some()) else {
            return;
        };
        for (name, volume) in &mut record.volumes {
            let node = pods.get(name).map(pods::node_name).filter(|node| !node.is_empty());
            // A foreground deletion removes the pods before this runs for the first time.
            let mut listed = self.render.object.status.iter().flat_map(|status| &status.members);
            let last_listed = listed
                .find(|member| member.name == *name)
                .and_then(|member| member.node.clone());
            volume.node = node.or(volume.node.take()).or(last_listed);
        }
    }

    /// Reads the recorded claims that the list lacks. A volume is not lost just because its labels were removed.
    async fn add_unlabelled_claims(&self, claims: &mut Claims) -> Result<(), Failure> {
        let known = self.record.iter().flat_map(|record| record.volumes.keys().cloned());
        let unlabelled: Vec<String> = known.filter(|name| !claims.contains_key(name)).collect();
        for name in unlabelled {
            if let Some(claim) = self.api::<PersistentVolumeClaim>().get_opt(&name).await? {
                claims.insert(name, claim);
            }
        }
        Ok(())
    }

    fn find_claim_chores(&mut self, claims: &Claims) {
        for (name, claim) in claims {
            if let Some(cause) = unreadable::uncopied_state(claim, &self.render.desired.uid) {
                self.chores
                    .push(Chore::KeepUnreadableState(Box::new(claim.clone()), cause));
            }
            if claim.labels().contains_key(INSTANCE) && self.recorded_volume(name).is_some() {
                self.chores.push(Chore::RemoveInstanceLabel(Box::new(claim.clone())));
            }
        }
    }

    /// Observes and queries every member that is not retired. Adds the causes of unbound claims to `problems`.
    async fn observe_members(
        &mut self,
        record: &Record,
        claims: &Claims,
        pods: &BTreeMap<String, Pod>,
        at: Timestamp,
        problems: &mut Vec<String>,
    ) -> Vec<Member> {
        self.endpoints.clear();
        self.running.clear();
        let mut queries = Vec::new();
        for (name, volume) in &record.volumes {
            if volume.state.retired.is_some() {
                continue;
            }

            // A claim with the same name but another uid is not this member's volume.
            let claim = claims
                .get(name)
                .filter(|claim| claim.uid().as_deref() == Some(&volume.uid));
            let pod = pods.get(name);
            let mut member = self.observe_member(name, claim, volume, pod, at).await;
            if let Process::Pending { reason, .. } = &mut member.process
                && let Some(claim) = claim.filter(|claim| is_unbound(claim))
                && let Some(cause) = self.why_unbound(claim).await
            {
                if !problems.contains(&cause) {
                    problems.push(cause.clone());
                }
                *reason = cause;
            }

            let address = pod.and_then(pods::address);
            let endpoint = address.as_ref().map(|address| {
                if member.is_fenced {
                    self.render.fence_url(address)
                } else {
                    self.render.client_url(address)
                }
            });
            // A process that has yet to start reads its Secret then.
            if member.may_run() && !member.has_unstarted_pod {
                self.running.insert(name.clone(), address);
            }
            if let Some(endpoint) = &endpoint {
                self.connections
                    .set_server_name(endpoint, &self.render.names.member_host(name));
                self.endpoints.insert(name.clone(), endpoint.clone());
            }
            queries.push((member, endpoint));
        }

        let mut members = etcd::observe_all(&self.connections, queries, at).await;
        for member in &mut members {
            self.update_volume(member, claims.get(&member.name), pods.get(&member.name));
        }
        let metrics_address = |name: &str| Some((pods::address(pods.get(name)?)?, METRICS_PORT));
        self.opening
            .complete(self.connections.dialer(), &mut members, metrics_address, at)
            .await;
        super::blocked::mark_blocked_connections(&mut members, at);
        members
    }

    /// Returns the problems with the nodes, the members' network and the spec.
    fn diagnose(&self, record: &Record, members: &[Member], at: Timestamp) -> Vec<String> {
        let mut problems = Vec::from_iter(self.nodes.error.as_ref().map(ToString::to_string));
        problems.extend(super::blocked::isolated_members(members, at));
        problems.extend(super::blocked::isolated_joiner(members));

        let render = &self.render;
        problems.extend(version_mismatch(&restrained(&render.desired, &record.journal), members));
        let schedule = convert::schedule_problem(&render.object.spec);
        problems.extend(schedule.map(|problem| problem.to_string()));
        problems.extend(convert::update_stage(&render.object).err());
        problems
    }

    fn settings_of(&self, member: &Member, pod: &Pod) -> Option<MemberSettings> {
        let container = containers::spec(pod, containers::MEMBER)?;
        let is_upstream = container.command.is_some();
        let version = member.report.as_ref().map(|report| report.version.clone()).or(self
            .render
            .desired
            .version
            .clone());
        Some(MemberSettings {
            program: Program {
                engine: if is_upstream { Engine::Etcd } else { Engine::Quorate },
                version: version.filter(|_| is_upstream),
                image: container.image.clone(),
            },
            pod: pod_settings::of_pod(pod, self.render.spec())?,
            ..running_settings::from_arguments(&self.render.desired, member, container.args.as_ref()?)
        })
    }

    /// Reads the record from the API server. Without a cluster id in it, the one in the status counts: a cluster that
    /// was bootstrapped is never bootstrapped again because a ConfigMap was deleted or emptied.
    pub(crate) async fn read_record(&self) -> Result<Record, Failure> {
        let mut record = Record::read(&self.api(), &self.render.names.record(), &self.render.desired.uid).await?;
        let status = self.render.object.status.as_ref();
        if record.journal.cluster_id.is_none()
            && let Some(id) = status.and_then(|status| ClusterId::parse(status.cluster_id.as_deref()?))
        {
            record.journal.cluster_id = Some(id);
        }
        Ok(record)
    }

    /// Updates the record from the volumes: their latest state, and unrecorded volumes that this cluster created.
    fn adopt_volumes(&mut self, claims: &Claims) {
        let Some(record) = &mut self.record else { return };
        for (name, claim) in claims {
            let (Some(uid), Some(state)) = (claim.uid(), state_of(claim)) else {
                continue;
            };
            let adopt = match record.volumes.get(name) {
                // The state on the volume is the newer one, unless another cluster has taken the volume.
                Some(known) => {
                    known.uid == uid && claim.annotations().get(CLUSTER_UID) == Some(&self.render.desired.uid)
                }
                None => record.expects(claim, &self.render.desired.uid) && !state.is_partial_restore(),
            };
            if adopt {
                let created = pods::creation_time(claim).0;
                let node = record.volumes.get(name).and_then(|known| known.node.clone());
                let volume = VolumeRecord {
                    uid,
                    created,
                    state,
                    node,
                };
                record.volumes.insert(name.clone(), volume);
            }
        }
        // Retired volumes that were deleted are forgotten. Names are random, so reuse stays unlikely.
        record.volumes.retain(|name, volume| {
            volume.state.retired.is_none()
                || claims
                    .get(name)
                    .is_some_and(|claim| claim.uid().as_deref() == Some(&volume.uid))
        });
    }

    /// Describes a member as its claim, pod and node show it, without querying the member itself.
    async fn observe_member(
        &mut self,
        name: &str,
        claim: Option<&PersistentVolumeClaim>,
        volume: &VolumeRecord,
        pod: Option<&Pod>,
        at: Timestamp,
    ) -> Member {
        let binding = match claim {
            Some(claim) => self.binding(claim).await,
            None => Default::default(),
        };
        // Without a scheduled pod, the member's node is the one that its volume is bound to, if any.
        let node_name = pod
            .map(pods::node_name)
            .filter(|node| !node.is_empty())
            .or(binding.host)
            .unwrap_or_default();
        let mut node = self.observe_node(&node_name, at).await;
        let process = pods::process_of(pod, node.state, at);
        // The status of a pod on a silent node is stale: its process may have started since.
        let has_unstarted_pod = pod.is_some_and(pods::is_unstarted) && !matches!(process, Process::Unknown { .. });
        if has_unstarted_pod && node.scheduling == Scheduling::Excluded && pod.is_some_and(|pod| self.is_placed(pod)) {
            node.scheduling = Scheduling::Allowed;
        }
        let certificate = self.certificate_of(name).await;

        let state = &volume.state;
        let data = match (&state.refused, state.lost) {
            (_, true) if mutant::planted(Bug::TreatLostVolumeAsPresent) => Data::Present,
            (_, true) => Data::Lost,
            (Some(refusal), _) => refusal.into(),
            (None, false) if state.wrote => Data::Present,
            // The member is starting and may have written already.
            (None, false) if state.started && pod.is_some() => Data::Unknown,
            (None, false) => Data::Fresh,
        };

        // The member counts as unhealthy for this reason until the caller has queried it.
        let why = match &process {
            Process::Running { .. } | Process::Pending { .. } => String::new(),
            Process::Absent if !state.started => "never started".to_owned(),
            Process::Absent | Process::Exited { .. } => "its process is not running".to_owned(),
            Process::Unknown { .. } => format!("node {node_name} is not responding"),
        };

        Member {
            name: name.to_owned(),
            peer_url: self.render.peer_url(name),
            process,
            node,
            in_service: pod.is_some_and(pods::in_service),
            is_fenced: pod.is_some_and(pods::is_fenced),
            is_suspended: pod
                .is_some_and(|pod| suspension::is_suspended(pod) && pod.metadata.deletion_timestamp.is_none()),
            has_unstarted_pod,
            data,
            disk_full: false,
            health: Health::unhealthy(why, at),
            report: None,
            log: state.log,
            salvage: state.salvage.as_ref().map(Into::into),
            last_crash: pod.and_then(pods::last_crash),
            template: pod.and_then(|pod| pod.annotations().get(TEMPLATE)).cloned(),
            is_resizable: pod.is_some_and(|pod| self.is_resizable(pod)),
            resized: pod
                .and_then(|pod| pod.annotations().get(RESIZED)?.parse().ok())
                .map(Timestamp),
            certificate,
            external_url: None,
            peer_problem: None,
            tokens: None,
            v2_keys: None,
            access_denied: None,
            opening_progress: None,
            volume: Volume {
                topology: binding.topology,
                is_terminating: claim.is_some_and(|claim| self.watched.is_volume_terminating(claim)),
                size_bytes: claim.and_then(claims::usable_bytes).unwrap_or(0),
                requested_bytes: claim.and_then(claims::requested_bytes).unwrap_or(0),
                grows_at_start: claim.is_some_and(claims::grows_at_start),
                classes: claim.map(claims::classes).unwrap_or_default(),
                deleted: claim.is_none_or(|claim| claim.metadata.deletion_timestamp.is_some()),
                ..state.observed(&volume.uid, Timestamp(volume.created))
            },
        }
    }

    /// Whether the scheduler has found a node for a pod with the settings of the spec. That overrules our prediction.
    fn is_placed(&self, pod: &Pod) -> bool {
        let is_current = pod.annotations().get(TEMPLATE) == Some(&template(&self.render.desired));
        is_current && !pods::node_name(pod).is_empty()
    }

    /// Whether a running pod is outdated, and differs from a new one in its resources at most.
    fn is_resizable(&self, pod: &Pod) -> bool {
        if pods::address(pod).is_none() || pod.annotations().get(TEMPLATE) == Some(&template(&self.render.desired)) {
            return false;
        }
        let next = self.render.pod(&pod.name_any(), &StartMode::Resume);
        next.annotations().get(SHAPE) == pod.annotations().get(SHAPE)
    }

    /// Updates a volume's state from its member's response (`report`) or exit. Also carries over the time at which the
    /// member's health last changed.
    fn update_volume(&mut self, member: &mut Member, claim: Option<&PersistentVolumeClaim>, pod: Option<&Pod>) {
        let Some(volume) = self.recorded_volume(&member.name).cloned() else {
            return;
        };

        let mut state = volume.state.clone();
        if let Some(report) = &member.report {
            state.identify(report.member_id, report.cluster_id);
            state.recovering = None;
            if !state.wrote || state.lost || state.refused.is_some() {
                // A member that responds has written: its pod must never bootstrap or join again.
                self.chores
                    .extend(pod.map(|pod| Chore::ResumeOnly(Box::new(pod.clone()))));
                (state.wrote, state.lost, state.refused) = (true, false, None);
                state.salvage = None;
            }
        } else if let Some(pod) = pod
            && let Process::Exited { message, .. } = &member.process
            // Settings that have never worked may keep a member from reading intact data, so its errors under them
            // prove nothing.
            && self
                .record
                .as_ref()
                .is_none_or(|record| record.journal.trusts_errors_of(member.template.as_deref()))
        {
            match pods::refusal(pod) {
                Some(refusal) => state.refused = Some(refusal),
                None if state.wrote && exit_log::found_no_data(message) => state.lost = true,
                None => {}
            }
        }

        member.volume.member_id = state.member_id;
        member.volume.cluster_id = state.cluster_id;
        if state != volume.state {
            // `member.data` was derived from the previous state.
            if state.wrote && member.data == Data::Unknown {
                member.data = Data::Present;
            }
            if state.lost && !mutant::planted(Bug::TreatLostVolumeAsPresent) {
                member.data = Data::Lost;
            }
            if let Some(refusal) = &state.refused {
                member.data = refusal.into();
            }

            // The state is stored on the claim and in the record. If the claim is deleted or replaced, only the record
            // gets it.
            let is_live = |claim: &PersistentVolumeClaim| {
                claim.metadata.deletion_timestamp.is_none() && claim.uid().as_deref() == Some(&volume.uid)
            };
            if claim.is_some_and(is_live) {
                let (member, uid, state) = (member.name.clone(), volume.uid, Box::new(state.clone()));
                self.chores.push(Chore::SaveVolume { member, uid, state });
            }
            self.record_state(&member.name, state);
        }

        let health = &mut member.health;
        let before = self
            .health
            .get(&member.name)
            .cloned()
            .or_else(|| self.published_health(&member.name, health));
        if let Some(before) = before {
            health.continue_from(&before);
        }
        self.health.insert(member.name.clone(), health.clone());
    }

    /// Since when a member's health is what it is, as the previous operator published it.
    fn published_health(&self, name: &str, now: &Health) -> Option<Health> {
        let published = self.render.object.status.as_ref()?;
        let member = published.members.iter().find(|member| member.name == name)?;
        Some(Health {
            status: member.health(),
            since: parse_rfc3339(&member.health_since)?,
            ..now.clone()
        })
    }

    pub(crate) fn published_health_of_all(&self, at: Timestamp) -> Vec<(String, Health)> {
        let status = self.render.object.status.iter();
        let names = status.flat_map(|status| status.members.iter().map(|member| member.name.clone()));
        let now = Health::unhealthy(String::new(), at);
        names
            .filter_map(|name| self.published_health(&name, &now).map(|health| (name, health)))
            .collect()
    }

    fn fresh_names(&mut self, claims: &Claims, count: usize) -> Vec<String> {
        let record = self.record.as_ref();
        let bootstrap = record.and_then(|record| record.journal.bootstrap.as_ref());
        let is_used = |name: &str| {
            record.is_some_and(|record| record.volumes.contains_key(name))
                || claims.contains_key(name)
                || bootstrap.is_some_and(|decision| decision.members.iter().any(|member| member == name))
        };
        let (environment, names) = (&self.environment, &self.render.names);
        self.fresh_names
            .list(count, is_used, || names.member(environment.random()))
    }
}

fn retired_volumes(record: &Record, claims: &Claims) -> Vec<RetiredVolume> {
    let retired = record.volumes.iter().filter_map(|(name, volume)| {
        // Nothing is left to purge without a claim.
        claims
            .get(name)
            .filter(|claim| claim.uid().as_deref() == Some(&volume.uid))?;
        Some(RetiredVolume {
            name: name.clone(),
            volume: volume.uid.clone(),
            member_id: volume.state.member_id,
            cluster_id: volume.state.cluster_id,
            data: match (volume.state.lost, volume.state.wrote) {
                (true, _) => Data::Lost,
                (false, true) => Data::Present,
                (false, false) => Data::Fresh,
            },
            at: volume.state.retired?,
        })
    });
    retired.collect()
}

/// Reports a member with the current template that runs another version than `spec.version`. With an image of the
/// owner's own, the version only selects the flags.
fn version_mismatch(desired: &ClusterSpec, members: &[Member]) -> Option<String> {
    let numbers = |version: &str| version.split(['-', '+']).next().unwrap_or_default().to_owned();
    let requested = desired.version.as_deref()?;
    let current = template(desired);
    members.iter().find_map(|member| {
        let runs = &member.report.as_ref()?.version;
        let other = member.template.as_ref() == Some(&current) && numbers(runs) != numbers(requested);
        other.then(|| {
            format!(
                "spec.version is {requested}, and {} runs {runs}: spec.image names the binary that runs, change that \
                 too",
                member.name
            )
        })
    })
}

/// Whether the observed claims include one that may have to be created again.
fn has_unusable_claim(record: &Record, desired: &ClusterSpec, claims: &Claims) -> bool {
    let mut untouched = record.volumes.iter().filter(|(_, volume)| !volume.state.wrote);
    untouched.any(|(name, volume)| {
        let claim = claims
            .get(name)
            .filter(|claim| claim.uid().as_deref() == Some(&volume.uid));
        claim.is_none_or(|claim| is_unbound(claim) && !desired.storage.accepts(&claims::classes(claim)))
    })
}

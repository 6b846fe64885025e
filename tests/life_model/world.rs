//! A cluster with its policies, perhaps a drill beside it, a clock and their stores. A step that cannot be taken, such as a restore
//! during an outage, is skipped.

use super::check::{self, Promise, Violation};
use super::clocks::{Clocks, Process};
use super::model::{Data, Model, Position};
use super::operator::{REPAIR_AFTER, User};
use super::policy::{CLUSTER, HOUR, Policy};
use super::restore;
use super::steps::{Action, Background, Step};
use super::store::{Access, Body, Bucket, Cloud, Object};
use archive::{Base, Timeline};
use proto::mvccpb::event::EventType;
use quorate::api::parts::{NameRef, Store};
use quorate::api::schedule::rfc3339;
use quorate::api::{EtcdBackup, EtcdCluster, convert};
use quorate::backup::catalog::{self, Contents, Marker, RecordedCluster};
use quorate::backup::recovery::stores::ClusterStores;
use quorate::planner::backup::{self, Provenance, Request};
use quorate::planner::continuous::{Target, Window, extra_snapshot};
use quorate::planner::resolver::{Identity, Inventory, Question, Subject};
use quorate::planner::{ClusterId, ClusterSpec, Journal, Timestamp};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const START: u64 = 1_800_000_000_000;
/// The pause between two steps. It exceeds the recorder's tolerance, so a recorder that has missed a step knows that it is late.
pub const PAUSE: u64 = 70_000;
/// While time passes, the operator runs this often.
const HOP: u64 = 17 * HOUR;

/// Each of these must happen in a sample.
pub const EVENTS: [&str; 21] = [
    "deletions beside a writer",
    "disturbed recoveries",
    "clock jumps",
    "emptied buckets",
    "objects that a lifecycle rule has taken",
    "rollbacks",
    "rollbacks without quorum",
    "rollbacks to a backup",
    "recoveries from a member",
    "recoveries from the store",
    "survivors that lack archived writes",
    "restores beside a store that is down",
    "rebuilds",
    "rebuilds behind a descendant",
    "rebuilds that wait for a cluster id",
    "drills",
    "damaged objects",
    "merges",
    "expired archive objects",
    "pruned backups",
    "settled steps",
];

/// Faults that Quorate once had. They are planted in the input of the real code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A restore sees only the branches that have a snapshot.
    IgnoreTimelineWithoutSnapshot,
    /// Nothing in a store records the parent of a branch.
    NoParentLink,
    /// A rebuild ignores the highest revision in the store.
    NoRevisionFloor,
    /// Windows start from the snapshots of any policy.
    RelyOnOtherPolicy,
    /// The backup before a rollback has the settings of an old backup.
    OutdatedKey,
    /// A backup is located without its policy.
    OutdatedCredentials,
    /// Everything in the directory of a cluster counts as its own.
    NameMeansOwnership,
    /// A recovery from a survivor does not look at the stores.
    SurvivorIgnoresStores,
    /// A store that is down is reported as empty.
    UnreadableIsEmpty,
    /// The marker of a restore is reported, but not stored.
    RestoreIsNotRecorded,
    /// A bootstrap does not know which stores are those of its own policies.
    BootstrapIgnoresOwnStores,
    /// The snapshot with the latest time supersedes the objects with earlier times.
    OrderByTime,
    /// A restore lists only the visible objects.
    IgnoreHidden,
    /// A deletion stops the members without waiting for the archives.
    DeletionIgnoresArchive,
    /// A recovery that has changed its survivor is dropped instead of set aside.
    ForgetChangedSurvivor,
}

/// An EtcdCluster with its data.
pub struct Cluster {
    pub model: Model,
    pub object: EtcdCluster,
    /// The first one is continuous.
    pub policies: Vec<Policy>,
    /// Its UID is derived from this time.
    pub created: u64,
    pub journal: Journal,
    /// What the volumes of its members record.
    pub provenance: Option<Provenance>,
    /// The target in its manifest, and the state that this means.
    pub target: Option<(Target, Position)>,
}

impl Cluster {
    pub fn new(model: Model, now: u64) -> Cluster {
        let object = json!({
            "apiVersion": "quorate.dev/v1alpha1",
            "kind": "EtcdCluster",
            "metadata": {"name": CLUSTER, "uid": format!("uid-{now}"), "creationTimestamp": rfc3339(Timestamp(now))},
            "spec": {
                "tls": {"insecure": true},
                "repair": {"after": format!("{}s", REPAIR_AFTER / 1000)},
                "bootstrap": {"restore": {"backupRef": {"name": "daily"}, "optional": true}},
            },
        });
        Cluster {
            model,
            object: serde_json::from_value(object).unwrap(),
            policies: Vec::new(),
            created: now,
            journal: Journal::default(),
            provenance: None,
            target: None,
        }
    }

    pub fn spec(&self, now: u64) -> ClusterSpec {
        convert::cluster_spec(
            &self.object,
            self.policies.iter().map(|policy| &policy.object),
            Timestamp(now),
        )
        .unwrap()
    }

    pub fn identity(&self) -> Identity {
        Identity {
            cluster_id: ClusterId(self.model.head().position.0),
            uid: self.object.metadata.uid.clone(),
            links: self.journal.links.clone(),
        }
    }
}

pub struct World {
    bug: Option<Bug>,
    pub now: u64,
    pub clocks: Clocks,
    pub cloud: Cloud,
    pub cluster: Cluster,
    /// A second cluster from the same manifests. Later edits do not reach it.
    pub drill: Option<Cluster>,
    /// A store may have writes that the cluster does not descend from, so a rebuild may have to ask for a cluster id.
    pub may_have_forked: bool,
    pub promises: BTreeMap<(String, &'static str), Promise>,
    /// The stores are up, and the recorders and the operator have nothing left to do.
    pub is_settled: bool,
    /// The same before the current step.
    pub was_settled: bool,
    /// The surveys of one store fail, although it was up when the current step began.
    pub has_late_outage: bool,
    /// A recovery from a survivor is disturbed before its member starts.
    pub disturbs_recovery: bool,
    /// Counts the edits of all destinations that have changed nothing but their versions.
    pub store_edits: u32,
    /// Why the planner has last restored nothing.
    pub refusal: String,
    pub counts: BTreeMap<&'static str, u64>,
}

pub fn choose<T>(mut candidates: Vec<T>, pick: usize) -> Option<T> {
    let index = pick.checked_rem(candidates.len())?;
    Some(candidates.swap_remove(index))
}

fn bucket_of(policy: &Policy) -> &String {
    &policy.object.spec.destination.s3.as_ref().unwrap().bucket
}

impl World {
    pub fn new(bug: Option<Bug>) -> World {
        let mut world = World {
            bug,
            now: START,
            clocks: Clocks::default(),
            cloud: Cloud::default(),
            cluster: Cluster::new(Model::default(), START),
            drill: None,
            may_have_forked: false,
            promises: BTreeMap::new(),
            is_settled: false,
            was_settled: false,
            has_late_outage: false,
            disturbs_recovery: false,
            store_edits: 0,
            refusal: String::new(),
            counts: BTreeMap::new(),
        };
        let store = world.new_store();
        world
            .cluster
            .policies
            .push(Policy::new("daily", ("0 3 * * *", 72), true, &store, START));
        world.cluster.model.start_branch(1, Data::new(), START);
        world.observe();
        world
    }

    /// An empty bucket, with the current encryption key.
    fn new_store(&mut self) -> Store {
        let name = format!("bucket-{}", self.cloud.buckets.len());
        let bucket = Bucket {
            credentials: "credentials".to_owned(),
            ..Bucket::default()
        };
        self.cloud.buckets.insert(name.clone(), bucket);
        let key = self.cloud.keys.first().map(|name| json!({"name": name}));
        let store = json!({"s3": {"bucket": name, "credentialsSecretRef": {"name": "credentials"}}, "encryptionSecretRef": key});
        serde_json::from_value(store).unwrap()
    }

    /// Takes a step, and checks all rules.
    pub fn apply(&mut self, Step(action, background): Step) -> Result<(), Violation> {
        self.now += PAUSE;
        self.was_settled = std::mem::take(&mut self.is_settled);
        for bucket in self.cloud.buckets.values_mut() {
            bucket.outage = bucket.outage.saturating_sub(1);
        }
        self.on_drill(|world| {
            world.write(2..5, EventType::Put, Background::Recorders);
            world.run_background(Background::RecordersAndOperator);
        });
        self.act(action, background)?;
        self.run_background(background);
        if background == Background::RecordersAndOperator {
            self.now += 2000;
            let plan = self.plan(&self.healthy_members());
            check::conditions(self, &plan.status.conditions)?;
        }
        self.count("settled steps", usize::from(self.is_settled));
        self.promises = check::all(self, false)?;
        Ok(())
    }

    fn act(&mut self, action: Action, background: Background) -> Result<(), Violation> {
        match action {
            Action::Write { key } => self.write(key..key + 2, EventType::Put, background),
            Action::Delete { from } => self.write(from..8, EventType::Delete, background),
            Action::Compact => {
                self.write(0..1, EventType::Put, background);
                self.write(1..2, EventType::Put, background);
                self.cluster.model.compact();
            }
            Action::Snapshot => self.take_requested(&Request {
                policy: "daily".to_owned(),
                name: format!("{CLUSTER}-manual-{:x}", self.now),
                scheduled: Timestamp(self.now),
            }),
            Action::Wait { hours } => {
                let end = self.now + hours * HOUR;
                while self.now + HOP < end {
                    self.now += HOP;
                    self.run_background(background);
                }
                self.now = end;
            }
            Action::RollBack { pick, has_quorum } => self.roll_back_to_point(pick, has_quorum)?,
            Action::RollBackToBackup { pick } => self.roll_back_to_backup(pick)?,
            Action::Recover {
                lag,
                user,
                is_automatic,
            } => self.recover(lag, user, is_automatic)?,
            Action::Rebuild { hours, manifests } => {
                // A store that is down may have writes that the new cluster never learns of.
                self.may_have_forked |= !self.are_stores_up();
                self.rebuild(hours, manifests)?;
            }
            Action::DisturbedRecovery => {
                self.disturbs_recovery = true;
                self.recover(Some(0), User::Waits, true)?;
                self.disturbs_recovery = false;
            }
            Action::DeleteAndApply => self.delete_and_apply()?,
            Action::ToggleDrill => {
                self.may_have_forked = true;
                self.toggle_drill()?;
            }
            Action::Neighbour { pick } => self.add_neighbour(pick),
            Action::ChangeDestination { copy } => self.change_destination(copy),
            Action::ChangeKey => {
                let name = format!("key{}", self.cloud.keys.len());
                self.drill = None;
                self.stop_recorders(true);
                for policy in &mut self.cluster.policies {
                    policy.object.spec.destination.encryption_secret_ref = Some(NameRef { name: name.clone() });
                }
                self.cloud.keys.insert(0, name);
            }
            Action::RenameCredentials => {
                let (bucket, name) = (
                    bucket_of(&self.cluster.policies[0]).clone(),
                    format!("credentials-{}", self.now),
                );
                self.drill = None;
                self.edit(|store| {
                    store.s3.as_mut().unwrap().credentials_secret_ref = Some(NameRef { name: name.clone() })
                });
                self.cloud.buckets.get_mut(&bucket).unwrap().credentials = name;
            }
            Action::ToggleSecondPolicy {
                continuous,
                has_own_store,
            } => self.toggle_second_policy(continuous, has_own_store),
            Action::Outage { pick, steps } => {
                let bucket = bucket_of(&self.cluster.policies[pick % self.cluster.policies.len()]);
                self.cloud.buckets.get_mut(bucket).unwrap().outage = steps + 1;
            }
            Action::Damage { pick } => self.damage(pick)?,
            Action::SetClock { process, seconds } => self.set_clock(process, seconds),
            Action::Protect(deletion) => self.first_bucket().deletion = deletion,
            Action::Lifecycle { hours, archives } => self.apply_lifecycle(hours, archives),
            Action::DeleteEverything => self.delete_everything()?,
            Action::RestartRecorders { graceful } => self.stop_recorders(graceful),
        }
        Ok(())
    }

    fn set_clock(&mut self, process: Process, seconds: i64) {
        self.clocks.set(process, seconds * 1000, self.now);
        // Two incarnations may now seem to have run at once.
        self.may_have_forked = true;
        self.count("clock jumps", 1);
        let Process::Recorder(index) = process else { return };
        for cluster in self.drill.iter_mut().chain([&mut self.cluster]) {
            if let Some(archiver) = cluster
                .policies
                .get_mut(index)
                .and_then(|policy| policy.archiver.as_mut())
            {
                archiver.has_clock_jumped = true;
            }
        }
    }

    pub fn count(&mut self, event: &'static str, number: usize) {
        if number > 0 {
            *self.counts.entry(event).or_default() += number as u64;
        }
    }

    pub fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub fn access(&self, policy: &Policy) -> Access {
        self.cloud.access(&policy.object.spec.destination).unwrap()
    }

    /// Whether the current destinations of the policies are up.
    pub fn are_stores_up(&self) -> bool {
        self.cluster
            .policies
            .iter()
            .all(|policy| self.cloud.is_up(&self.access(policy)))
    }

    /// The same for previous destinations too.
    pub fn are_all_stores_up(&self) -> bool {
        let all = self.stores();
        all.stores
            .known
            .iter()
            .all(|store| self.cloud.open(&all.access(&store.id).unwrap().store).is_some())
    }

    pub fn stores(&self) -> ClusterStores {
        let policies = &self.cluster.policies;
        let hides_policies = self.has(Bug::OutdatedCredentials) && self.cluster.object.metadata.annotations.is_some();
        let shown = policies.iter().filter(|_| !hides_policies).map(|policy| &policy.object);
        let objects: Vec<&EtcdBackup> = shown
            .chain(policies.iter().flat_map(|policy| &policy.backups))
            .collect();
        ClusterStores::new(CLUSTER, Some(&self.cluster.object.spec), &objects)
    }

    /// The objects in the cluster's directory of the policies' stores that are up, as far as they say something about a state. The name
    /// of a segment says what it held. A snapshot is described only by its manifest.
    pub fn evidence(&self) -> impl Iterator<Item = &Object> {
        let buckets: BTreeSet<&String> = self.cluster.policies.iter().map(bucket_of).collect();
        let buckets = buckets
            .into_iter()
            .map(|name| &self.cloud.buckets[name])
            .filter(|bucket| bucket.outage == 0);
        let objects = buckets
            .flat_map(|bucket| &bucket.objects)
            .filter(|(key, _)| catalog::home(key) == "db/");
        objects.map(|(_, object)| object).filter(|object| match object.body {
            Body::Segment(_) | Body::Mark => true,
            Body::Manifest(_) => !object.is_damaged,
            Body::Snapshot(_) => false,
        })
    }

    pub fn write(&mut self, keys: std::ops::Range<u8>, kind: EventType, background: Background) {
        self.record(background, false);
        self.now += 1000;
        self.cluster.model.commit(keys, kind, self.now);
        self.record(background, false);
    }

    /// Its name has the first one's as a prefix.
    fn toggle_second_policy(&mut self, continuous: bool, has_own_store: bool) {
        if let Some(mut policy) = self.cluster.policies.split_off(1).pop() {
            policy.prune(&mut self.cloud, |name| backup::is_created_by(name, "daily-b"));
            self.promises.retain(|_, promise| promise.policy != policy.name);
            return;
        }
        let store = if has_own_store {
            self.new_store()
        } else {
            self.cluster.policies[0].object.spec.destination.clone()
        };
        self.cluster.policies.push(Policy::new(
            "daily-b",
            ("0 */12 * * *", 24),
            continuous,
            &store,
            self.now,
        ));
    }

    /// Edits the policies that store where the first one does. That restarts the recorders.
    fn edit(&mut self, change: impl Fn(&mut Store)) {
        self.stop_recorders(true);
        let bucket = bucket_of(&self.cluster.policies[0]).clone();
        for policy in self
            .cluster
            .policies
            .iter_mut()
            .filter(|policy| *bucket_of(policy) == bucket)
        {
            change(&mut policy.object.spec.destination);
        }
    }

    fn change_destination(&mut self, copy: bool) {
        let (old, name) = (
            bucket_of(&self.cluster.policies[0]).clone(),
            format!("bucket-{}", self.cloud.buckets.len()),
        );
        self.edit(|store| store.s3.as_mut().unwrap().bucket = name.clone());
        let mut bucket = self.cloud.buckets[&old].clone();
        if !copy {
            bucket.objects.clear();
            self.promises.clear();
        }
        self.cloud.buckets.insert(name, bucket);
    }

    /// Damage may cost only the points that need the object.
    fn damage(&mut self, pick: usize) -> Result<(), Violation> {
        self.promises = check::all(self, true)?;
        let access = self.access(&self.cluster.policies[pick % self.cluster.policies.len()]);
        let objects = self.cloud.objects_mut(&access).iter_mut();
        let objects = objects.filter(|(_, object)| !matches!(object.body, Body::Mark));
        let Some((key, object)) = choose(objects.collect(), pick / 2) else {
            return Ok(());
        };
        object.is_damaged = true;
        self.promises.retain(|_, promise| !promise.needs(key));
        self.count("damaged objects", 1);
        check::all(self, true)?;
        // Some points may now depend on the snapshots of another policy, which can expire.
        self.promises.clear();
        Ok(())
    }

    fn stop_recorders(&mut self, graceful: bool) {
        for policy in &mut self.cluster.policies {
            let access = self.cloud.access(&policy.object.spec.destination).unwrap();
            if let Some(archiver) = &mut policy.archiver {
                archiver.stop(&mut self.cloud, &access, graceful);
            }
        }
    }

    fn record(&mut self, background: Background, flush: bool) {
        for (index, policy) in self
            .cluster
            .policies
            .iter_mut()
            .enumerate()
            .filter(|_| background >= Background::Recorders)
        {
            let access = self.cloud.access(&policy.object.spec.destination).unwrap();
            if let Some(archiver) = &mut policy.archiver {
                archiver.record(
                    &self.cluster.model,
                    &mut self.cloud,
                    &access,
                    self.clocks.read(Process::Recorder(index), self.now),
                    flush,
                );
            }
        }
    }

    pub fn run_background(&mut self, background: Background) {
        self.now += 1000;
        self.record(background, false);
        if background < Background::RecordersAndOperator {
            return;
        }
        self.plan(&self.healthy_members());
        self.is_settled = self.are_stores_up();
        self.run_policies();
    }

    /// The recorders upload all that they have, and the operator reconciles each policy.
    pub fn run_policies(&mut self) {
        self.record(Background::Recorders, true);
        for index in (0..self.cluster.policies.len()).rev() {
            self.reconcile(index);
        }
    }

    fn archive(&self, policy: &Policy) -> (Contents, Vec<Timeline>, Vec<Base>) {
        let Some(archiver) = &policy.archiver else {
            return Default::default();
        };
        let contents = self.cloud.contents(&self.access(policy));
        let bases = if self.has(Bug::RelyOnOtherPolicy) {
            contents.bases(|_| true)
        } else {
            contents.bases_of(policy.name, &[])
        };
        let timelines = archiver.timelines(&contents);
        (contents, timelines, bases)
    }

    /// What the status of a policy advertises.
    pub fn windows(&self, policy: &Policy) -> Vec<Window> {
        let (contents, mut timelines, bases) = self.archive(policy);
        // A real recorder deletes the parts of a merge in the same round.
        for timeline in &mut timelines {
            let parts = archive::timeline::contained(timeline.segments(), |_| true);
            let parts = BTreeSet::from_iter(parts.into_iter().map(|(part, _)| part.clone()));
            timeline.exclude(|segment| parts.contains(segment));
        }
        contents
            .own_windows(&timelines, &bases, Some(&self.cluster.identity()))
            .1
    }

    /// One round of a recorder's maintenance, and one of the operator.
    fn reconcile(&mut self, index: usize) {
        let policy = &self.cluster.policies[index];
        let (access, identity) = (self.access(policy), self.cluster.identity());
        let now = Timestamp(self.clocks.read(Process::Operator, self.now));
        let recorder_time = self.clocks.read(Process::Recorder(index), self.now);
        let ((contents, timelines, bases), windows) = (self.archive(policy), self.windows(policy));
        let mut needs_snapshot = false;
        if let Some(archiver) = policy.archiver.as_ref().filter(|_| self.cloud.is_up(&access)) {
            let (current, revision) = archiver.stored().unwrap();
            let current = timelines.iter().find(|timeline| timeline.id == current).unwrap();
            needs_snapshot = contents.missing_base(current, &bases, revision).is_some();
            let merges = archiver.merge(&mut self.cloud, &access, &timelines, recorder_time);
            let archive = (&contents, &timelines[..], &bases[..]);
            let cluster = &RecordedCluster {
                id: identity.cluster_id,
                uid: identity.uid.clone(),
            };
            let horizon = now.0.min(recorder_time) - policy.max_age;
            let expired = archiver.delete_garbage((&mut self.cloud, &access), archive, cluster, horizon);
            self.count("merges", merges);
            self.count("expired archive objects", expired);
        }
        let policy = &mut self.cluster.policies[index];
        policy.check_backups(&self.cloud);
        let (mut settings, runs) = (convert::policy(&policy.object, now).unwrap(), policy.runs());
        if let Some(continuous) = &mut settings.continuous {
            continuous.windows = windows;
        }
        let runs: Vec<_> = runs.into_iter().filter(|run| run.policy.is_some()).collect();
        let due = backup::plan(&settings, &runs, Some(Timestamp(self.cluster.created)), now);
        policy.prune(&mut self.cloud, |name| due.prune.contains(name));
        let extra = || extra_snapshot(&settings, &runs, Some(identity.cluster_id), now).filter(|_| needs_snapshot);
        match due.create.or_else(extra) {
            Some(request) => {
                let backup = convert::requested(&policy.object, &request);
                self.take(index, backup);
                self.record(Background::Recorders, true);
            }
            None => self.is_settled &= !needs_snapshot,
        }
        self.count("pruned backups", due.prune.len());
    }

    fn take(&mut self, index: usize, backup: EtcdBackup) {
        self.now += 1000;
        let parent = self
            .cluster
            .journal
            .provenance
            .as_ref()
            .and_then(Provenance::parent)
            .filter(|_| !self.has(Bug::NoParentLink));
        let cluster = (
            self.cluster.model.head(),
            self.cluster.object.metadata.uid.as_deref().unwrap(),
            parent.as_ref(),
        );
        self.cluster.policies[index].take(
            backup,
            &mut self.cloud,
            cluster,
            (self.now, self.clocks.read(Process::BackupJob, self.now)),
        );
    }

    /// Takes a backup that no retention deletes.
    pub fn take_requested(&mut self, request: &Request) {
        let policies = &self.cluster.policies;
        let policy = policies
            .iter()
            .find(|policy| policy.name == request.policy)
            .unwrap_or(&policies[0]);
        let old = policy
            .backups
            .first()
            .filter(|_| self.has(Bug::OutdatedKey) && request.name.contains("before"));
        self.take(0, convert::requested(old.unwrap_or(&policy.object), request));
    }

    pub fn contents_for_restore(&self, access: &Access) -> Contents {
        if self.has(Bug::IgnoreHidden) {
            return self.cloud.contents(access);
        }
        let mut contents = self.cloud.contents_below(access, "db/");
        if self.has(Bug::OrderByTime)
            && let Some(newest) = contents.bases(|_| true).iter().max_by_key(|base| base.taken)
        {
            let is_current = |key: &String| {
                let Object { position, time, .. } = self.cloud.objects(access)[key];
                position.1 <= newest.revision || time >= newest.taken
            };
            contents.keys.retain(is_current);
            contents
                .manifests
                .retain(|key, _| self.cloud.objects(access).contains_key(key) && is_current(key));
        }
        if self.has(Bug::IgnoreTimelineWithoutSnapshot) {
            let bases = contents.bases(|_| true);
            for timeline in contents
                .timelines()
                .iter()
                .filter(|timeline| timeline.bases(&bases).is_empty())
            {
                contents.keys.retain(|key| !key.starts_with(&timeline.directory));
            }
            contents.keys.retain(|key| Marker::parse(key).is_none());
        }
        contents
    }

    pub fn inventory(&self, access: &Access, question: &Question) -> Inventory {
        self.inventory_of(access, &self.contents_for_restore(access), question)
    }

    pub fn inventory_of(&self, access: &Access, contents: &Contents, question: &Question) -> Inventory {
        let mut inventory = restore::inventory(
            (&self.cloud, access),
            contents,
            question,
            self.clocks.read(Process::Survey, self.now),
        );
        if let (true, Subject::Known(identity)) = (self.has(Bug::NameMeansOwnership), &question.subject) {
            for branch in &mut inventory.branches {
                branch.uid.clone_from(&identity.uid);
            }
        }
        inventory
    }
}

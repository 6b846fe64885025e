//! One cluster with its policies, a clock and a store. A step that cannot be taken, such as a restore during an outage, is skipped.

use crate::check::{self, Promise, Rule, Violation};
use crate::model::{Data, Model, Position};
use crate::policy::{CLUSTER, HOUR, Policy};
use crate::restore::{Reader, Restored};
use crate::steps::{Action, Background, Step};
use crate::store::{Access, Body, Bucket, Cloud};
use archive::{Base, Timeline};
use proto::mvccpb::event::EventType;
use quorate::api::etcd_cluster::EtcdClusterSpec;
use quorate::api::parts::{NameRef, Store};
use quorate::api::{EtcdBackup, convert};
use quorate::backup::catalog::{Contents, Point};
use quorate::backup::source::{self, BackupFilter};
use quorate::operator::reconciler::data_dir::RevisionFloor;
use quorate::planner::backup::{self, Parent, Phase, Request};
use quorate::planner::continuous::{Target, Window, extra_snapshot};
use quorate::planner::spec::BackupSource;
use quorate::planner::{ClusterId, Timestamp};
use serde_json::json;
use std::collections::BTreeMap;

const START: u64 = 1_800_000_000_000;
/// The pause between two steps. It exceeds the recorder's tolerance, so a recorder that has missed a step knows that it is late.
const PAUSE: u64 = 70_000;
/// While time passes, the operator runs this often.
const HOP: u64 = 17 * HOUR;

/// Each of these must happen in a sample.
pub const EVENTS: [&str; 9] = [
    "rollbacks",
    "rollbacks to a backup",
    "recoveries from the store",
    "rebuilds",
    "damaged objects",
    "merges",
    "expired archive objects",
    "pruned backups",
    "settled steps",
];

/// Faults that Quorate once had. They are planted in the input of the real code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A restore sees only the timelines that have a snapshot.
    IgnoreTimelineWithoutSnapshot,
    /// Manifests and timelines do not record their parent.
    NoParentLink,
    /// A rebuild ignores the highest revision in the store.
    NoRevisionFloor,
    /// Windows start from the snapshots of any policy.
    RelyOnOtherPolicy,
    /// The backup before a rollback has the settings of an old backup.
    OutdatedKey,
    /// A backup is located without its policy.
    OutdatedCredentials,
}

pub struct World {
    bug: Option<Bug>,
    pub now: u64,
    pub model: Model,
    pub cloud: Cloud,
    /// The first one is continuous. All have the same destination.
    pub policies: Vec<Policy>,
    spec: EtcdClusterSpec,
    /// When the EtcdCluster was created. Its UID is derived from that.
    created: u64,
    parent: Option<Parent>,
    /// What the first state of each restored cluster id was restored from.
    pub origins: BTreeMap<Position, Position>,
    pub promises: BTreeMap<(String, &'static str), Promise>,
    /// The store is up, and the recorders and the operator have nothing left to do.
    pub is_settled: bool,
    pub counts: BTreeMap<&'static str, u64>,
}

fn main_policy(store: &Store, now: u64) -> Policy {
    Policy::new("daily", ("0 3 * * *", 72), true, store, now)
}

/// Its name starts with that of the first one.
fn second_policy(continuous: bool, store: &Store, now: u64) -> Policy {
    Policy::new("daily-b", ("0 */12 * * *", 24), continuous, store, now)
}

fn choose<T>(mut candidates: Vec<T>, pick: usize) -> Option<T> {
    let index = pick.checked_rem(candidates.len())?;
    Some(candidates.swap_remove(index))
}

impl World {
    pub fn new(bug: Option<Bug>) -> World {
        let store = json!({"s3": {"bucket": "first", "credentialsSecretRef": {"name": "credentials"}}});
        let spec = json!({"bootstrap": {"restore": {"backupRef": {"name": "daily"}, "optional": true}}});
        let mut world = World {
            bug,
            now: START,
            model: Model::default(),
            cloud: Cloud::default(),
            policies: vec![main_policy(&serde_json::from_value(store).unwrap(), START)],
            spec: serde_json::from_value(spec).unwrap(),
            created: START,
            parent: None,
            origins: BTreeMap::new(),
            promises: BTreeMap::new(),
            is_settled: false,
            counts: BTreeMap::new(),
        };
        let bucket = Bucket {
            credentials: "credentials".to_owned(),
            ..Bucket::default()
        };
        world.cloud.buckets.insert("first".to_owned(), bucket);
        world.model.start_branch(1, Data::new(), START);
        world
    }

    /// Takes a step, and checks all rules.
    pub fn apply(&mut self, Step(action, background): Step) -> Result<(), Violation> {
        self.now += PAUSE;
        self.is_settled = false;
        self.cloud.outage = self.cloud.outage.saturating_sub(1);
        self.act(action, background)?;
        self.run_background(background);
        self.count("settled steps", usize::from(self.is_settled));
        self.promises = check::all(self)?;
        Ok(())
    }

    fn act(&mut self, action: Action, background: Background) -> Result<(), Violation> {
        match action {
            Action::Write { key } => self.write(key..key + 2, EventType::Put, background),
            Action::Delete { from } => self.write(from..8, EventType::Delete, background),
            Action::Compact => {
                self.write(0..1, EventType::Put, background);
                self.write(1..2, EventType::Put, background);
                self.model.compact();
            }
            Action::Snapshot => self.take_single("manual", &self.policies[0].object.clone()),
            Action::Wait { hours } => {
                let end = self.now + hours * HOUR;
                while self.now + HOP < end {
                    self.now += HOP;
                    self.run_background(background);
                }
                self.now = end;
            }
            Action::RollBack { pick } => self.roll_back(pick)?,
            Action::RollBackToBackup { pick } => self.roll_back_to_backup(pick)?,
            Action::RecoverFromMember => {
                let (data, revision) = (self.model.head().data.clone(), self.model.head().position.1);
                let floor = RevisionFloor {
                    above: Some(revision),
                    bump: None,
                };
                self.model
                    .start_branch(revision + floor.bump_from(revision), data, self.now);
            }
            Action::RecoverFromStore => self.recover_from_store()?,
            Action::Rebuild { hours, pick } => self.rebuild(hours, pick)?,
            Action::ChangeDestination { copy } => self.change_destination(copy),
            Action::ChangeKey => {
                let name = format!("key{}", self.cloud.keys.len());
                self.edit(|store| store.encryption_secret_ref = Some(NameRef { name: name.clone() }));
                self.cloud.keys.insert(0, name);
            }
            Action::RenameCredentials => {
                let (bucket, name) = (self.access().bucket, format!("credentials-{}", self.now));
                self.edit(|store| {
                    store.s3.as_mut().unwrap().credentials_secret_ref.as_mut().unwrap().name = name.clone()
                });
                self.cloud.buckets.get_mut(&bucket).unwrap().credentials = name;
            }
            Action::ToggleSecondPolicy { continuous } => match self.policies.split_off(1).pop() {
                Some(mut policy) => {
                    policy.prune(&mut self.cloud, |name| backup::is_created_by(name, "daily-b"));
                    self.promises.retain(|_, promise| promise.policy != policy.name);
                }
                None => self.add_second_policy(continuous),
            },
            Action::Outage { steps } => self.cloud.outage = steps + 1,
            Action::Damage { pick } => self.damage(pick)?,
            Action::RestartRecorders { graceful } => self.stop_recorders(graceful),
        }
        Ok(())
    }

    fn count(&mut self, event: &'static str, number: usize) {
        if number > 0 {
            *self.counts.entry(event).or_default() += number as u64;
        }
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn uid(&self) -> String {
        format!("uid-{}", self.created)
    }

    fn destination(&self) -> &Store {
        &self.policies[0].object.spec.destination
    }

    fn access(&self) -> Access {
        self.cloud.access(self.destination()).unwrap()
    }

    fn write(&mut self, keys: std::ops::Range<u8>, kind: EventType, background: Background) {
        self.record(background, false);
        self.now += 1000;
        self.model.commit(keys, kind, self.now);
        self.record(background, false);
    }

    fn add_second_policy(&mut self, continuous: bool) {
        self.policies
            .push(second_policy(continuous, self.destination(), self.now));
    }

    /// An edit of a policy restarts its recorder.
    fn edit(&mut self, change: impl Fn(&mut Store)) {
        self.stop_recorders(true);
        for policy in &mut self.policies {
            change(&mut policy.object.spec.destination);
        }
    }

    fn change_destination(&mut self, copy: bool) {
        let (old, name) = (self.access().bucket, format!("bucket-{}", self.now));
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
        let access = self.access();
        let objects = self.cloud.objects_mut(&access).iter_mut();
        let objects = objects.filter(|(_, object)| !matches!(object.body, Body::Mark));
        let Some((key, object)) = choose(objects.collect(), pick) else {
            return Ok(());
        };
        object.is_damaged = true;
        self.promises.retain(|_, promise| !promise.needs(key));
        self.count("damaged objects", 1);
        check::all(self)?;
        // Some points may now depend on the snapshots of another policy, which can expire.
        self.promises.clear();
        Ok(())
    }

    fn stop_recorders(&mut self, graceful: bool) {
        let access = self.access();
        for archiver in self.policies.iter_mut().filter_map(|policy| policy.archiver.as_mut()) {
            archiver.stop(&mut self.cloud, &access, graceful);
        }
    }

    fn record(&mut self, background: Background, flush: bool) {
        let access = self.access();
        let archivers = self.policies.iter_mut().filter_map(|policy| policy.archiver.as_mut());
        for archiver in archivers.filter(|_| background >= Background::Recorders) {
            archiver.record(&self.model, &mut self.cloud, &access, self.now, flush);
        }
    }

    fn run_background(&mut self, background: Background) {
        self.now += 1000;
        self.record(background, false);
        if background < Background::RecordersAndOperator {
            return;
        }
        self.is_settled = self.cloud.outage == 0;
        self.record(background, true);
        for index in (0..self.policies.len()).rev() {
            self.reconcile(index);
        }
    }

    /// The snapshots from which the windows of a policy start.
    fn bases(&self, policy: &Policy, contents: &Contents) -> Vec<Base> {
        match self.has(Bug::RelyOnOtherPolicy) {
            true => contents.bases(|_| true),
            false => contents.bases_of(policy.name, &[]),
        }
    }

    fn archive(&self, policy: &Policy) -> (Contents, Vec<Timeline>, Vec<Base>) {
        let Some(archiver) = &policy.archiver else {
            return Default::default();
        };
        let contents = self.cloud.contents(&self.access());
        let (timelines, bases) = (archiver.timelines(&contents), self.bases(policy, &contents));
        (contents, timelines, bases)
    }

    /// What the status of a policy advertises.
    pub fn windows(&self, policy: &Policy) -> Vec<Window> {
        let (contents, timelines, bases) = self.archive(policy);
        contents.windows(&timelines, &bases)
    }

    /// One round of a recorder's maintenance, and one of the operator.
    fn reconcile(&mut self, index: usize) {
        let (access, uid, id) = (self.access(), self.uid(), self.model.head().position.0);
        let (contents, timelines, bases) = self.archive(&self.policies[index]);
        let (policy, now) = (&self.policies[index], Timestamp(self.now));
        let mut needs_snapshot = false;
        if let Some(archiver) = policy.archiver.as_ref().filter(|_| self.cloud.outage == 0) {
            if let Some(parent) = &self.parent {
                archiver.record_parent(&mut self.cloud, &access, parent);
            }
            let (current, revision) = archiver.stored().unwrap();
            let current = timelines.iter().find(|timeline| timeline.id == current).unwrap();
            needs_snapshot = contents.missing_base(current, &bases, revision).is_some();
            let merges = archiver.merge(&mut self.cloud, &access, &timelines, now.0);
            let archive = (&contents, &timelines[..], &bases[..]);
            let horizon = now.0 - policy.max_age;
            let expired = archiver.delete_garbage((&mut self.cloud, &access), archive, (id, Some(&uid)), horizon);
            self.count("merges", merges);
            self.count("expired archive objects", expired);
        }
        let policy = &mut self.policies[index];
        policy.check_backups(&self.cloud);
        let (mut settings, runs) = (convert::policy(&policy.object, now).unwrap(), policy.runs());
        if let Some(continuous) = &mut settings.continuous {
            continuous.windows = contents.windows(&timelines, &bases);
        }
        let runs: Vec<_> = runs.into_iter().filter(|run| run.policy.is_some()).collect();
        let due = backup::plan(&settings, &runs, Some(Timestamp(self.created)), now);
        policy.prune(&mut self.cloud, |name| due.prune.contains(name));
        let extra = || extra_snapshot(&settings, &runs, Some(ClusterId(id)), now).filter(|_| needs_snapshot);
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
        let uid = self.uid();
        let cluster = (self.model.head(), uid.as_str(), self.parent.as_ref());
        self.policies[index].take(backup, &mut self.cloud, cluster, self.now);
    }

    /// Takes a backup that no retention deletes.
    fn take_single(&mut self, purpose: &str, settings: &EtcdBackup) {
        let request = Request {
            policy: self.policies[0].name.to_owned(),
            name: format!("{CLUSTER}-{purpose}-{:x}", self.now),
            scheduled: Timestamp(self.now),
        };
        self.take(0, convert::requested(settings, &request));
    }

    /// Where a restore looks for a policy or a backup.
    pub fn locate(&self, name: &str, target: Option<Target>) -> Result<(Access, BackupFilter), Violation> {
        let policies = self.policies.iter().map(|policy| &policy.object);
        let hides_policy = self.has(Bug::OutdatedCredentials) && name != self.policies[0].name;
        let backups = self.policies.iter().flat_map(|policy| &policy.backups);
        let objects: Vec<&EtcdBackup> = policies.filter(|_| !hides_policy).chain(backups).collect();
        let source = BackupSource::Backup(name.to_owned());
        let found = source::locate(&source, (None, target), (CLUSTER, &self.spec), &objects, None);
        let found = found.unwrap().remove(0);
        let refused = || Rule::AdvertisedPointRestores.broken(format!("{name} is read with credentials that are gone"));
        Ok((self.cloud.access(&found.store).ok_or_else(refused)?, found.selection))
    }

    pub fn contents_for_restore(&self, access: &Access) -> Contents {
        let mut contents = self.cloud.contents(access);
        if self.has(Bug::IgnoreTimelineWithoutSnapshot) {
            let bases = contents.bases(|_| true);
            for timeline in contents
                .timelines()
                .iter()
                .filter(|timeline| timeline.bases(&bases).is_empty())
            {
                contents.keys.retain(|key| !key.starts_with(&timeline.directory));
            }
        }
        contents
    }

    /// A point that the first policy advertises.
    fn advertised(&self, pick: usize) -> Option<(Target, Position)> {
        let windows = self.windows(&self.policies[0]);
        let targets = windows.iter().flat_map(|window| check::targets(&self.model, window));
        choose(targets.map(|(target, position, _)| (target, position)).collect(), pick)
    }

    /// Returns the state, the id of its lineage, and the highest revision in the store. Without a target, it is the selected snapshot.
    fn fetch(&self, access: &Access, selection: &BackupFilter) -> Result<(Restored, String, i64), String> {
        let contents = self.contents_for_restore(access);
        let reader = Reader::new((&self.cloud, access), &contents, selection, self.now)?;
        let restored = match selection.target {
            Some(target) => reader.restore(target)?,
            None => reader.replay(&Point::snapshot(reader.catalog.bases.last().ok_or("it is not usable")?))?,
        };
        Ok((restored, reader.catalog.lineage.id(), reader.catalog.highest_revision()))
    }

    /// Continues with restored data. `seen` is the revision that the operator has last observed.
    fn start_from(
        &mut self,
        (restored, lineage, highest): (Restored, String, i64),
        seen: Option<i64>,
    ) -> Result<(), Violation> {
        let (cluster_id, revision) = restored.position;
        let floor = RevisionFloor {
            above: seen.max(Some(highest).filter(|_| !self.has(Bug::NoRevisionFloor))),
            bump: None,
        };
        let start = revision + floor.bump_from(revision);
        check::start_revision(&self.model, &self.cloud, &self.access(), start)?;
        self.now += PAUSE;
        self.model.start_branch(start, restored.data, self.now);
        self.origins.insert(self.model.head().position, restored.position);
        let parent = Parent {
            lineage,
            cluster_id,
            revision,
            start,
        };
        self.parent = Some(parent).filter(|_| !self.has(Bug::NoParentLink));
        Ok(())
    }

    /// Restores a point that is known to be restorable.
    fn fetch_advertised(
        &self,
        access: &Access,
        selection: &BackupFilter,
        expected: Position,
    ) -> Result<(Restored, String, i64), Violation> {
        let fetched = self.fetch(access, selection);
        let fetched = fetched.map_err(|why| Rule::AdvertisedPointRestores.broken(format!("{selection:?}: {why}")))?;
        check::exact(
            &self.model,
            &fetched.0,
            expected,
            selection.target.unwrap_or(Target::Revision(expected.1)),
        )?;
        Ok(fetched)
    }

    fn roll_back(&mut self, pick: usize) -> Result<(), Violation> {
        let Some((target, expected)) = self.advertised(pick).filter(|_| self.cloud.outage == 0) else {
            return Ok(());
        };
        let policy = &self.policies[0];
        let (access, mut selection) = self.locate(policy.name, Some(target))?;
        // The planner passes the cluster id of the window.
        selection.cluster_id = Some(format!("{:x}", expected.0));
        if pick.is_multiple_of(2) {
            let old = policy.backups.first().filter(|_| self.has(Bug::OutdatedKey));
            self.take_single("before", &old.unwrap_or(&policy.object).clone());
        }
        let fetched = self.fetch_advertised(&access, &selection, expected)?;
        self.count("rollbacks", 1);
        self.start_from(fetched, Some(self.model.head().position.1))
    }

    fn roll_back_to_backup(&mut self, pick: usize) -> Result<(), Violation> {
        self.policies[0].check_backups(&self.cloud);
        let mut runs = self.policies[0].runs();
        runs.retain(|run| run.phase == Phase::Completed && run.policy.is_some() && self.cloud.outage == 0);
        // A backup in a previous destination keeps the credentials that it was taken with.
        let is_here = |name: &String| {
            let mut backups = self.policies[0].backups.iter();
            backups.any(|backup| {
                backup.metadata.name.as_ref() == Some(name) && backup.spec.destination.is_same_place(self.destination())
            })
        };
        runs.retain(|run| is_here(&run.name));
        let Some(run) = choose(runs, pick) else { return Ok(()) };
        let (access, selection) = self.locate(&run.name, None)?;
        let expected = (run.stored.cluster_id.unwrap().0, run.stored.revision);
        let fetched = self.fetch_advertised(&access, &selection, expected)?;
        self.count("rollbacks to a backup", 1);
        self.start_from(fetched, Some(self.model.head().position.1))
    }

    /// Starts from the newest backup of the policy, and replays as much of the archive as possible.
    fn recover_from_store(&mut self) -> Result<(), Violation> {
        let Some(run) = self.policies[0].runs().pop().filter(|_| self.cloud.outage == 0) else {
            return Ok(());
        };
        let target = Target::AtLeast(run.stored.revision);
        let located = self.locate(&run.name, Some(target)).ok();
        let Some(Ok(fetched)) = located.map(|(access, selection)| self.fetch(&access, &selection)) else {
            return Ok(());
        };
        check::exact(&self.model, &fetched.0, fetched.0.position, target)?;
        self.count("recoveries from the store", 1);
        self.start_from(fetched, Some(self.model.head().position.1))
    }

    fn rebuild(&mut self, hours: u64, pick: Option<usize>) -> Result<(), Violation> {
        let point = pick.and_then(|pick| self.advertised(pick));
        let (access, selection) = self.locate(self.policies[0].name, point.map(|(target, _)| target))?;
        let fetched = match point {
            Some((_, expected)) => Some(self.fetch_advertised(&access, &selection, expected)?),
            None => self.fetch(&access, &selection).ok(),
        };
        let Some(fetched) = fetched.filter(|_| self.cloud.outage == 0) else {
            return Ok(());
        };
        self.now += hours * HOUR + PAUSE;
        self.created = self.now;
        let second = self.policies.get(1).map(|policy| policy.archiver.is_some());
        self.policies = vec![main_policy(self.destination(), self.now)];
        if let Some(continuous) = second {
            self.add_second_policy(continuous);
        }
        self.count("rebuilds", 1);
        self.start_from(fetched, None)
    }
}

//! The rules that hold after every step. What is expected comes from the model, never from the catalog.
//!
//! A restore cannot know of a rollback or a recovery that has left no readable object in any store. So "latest" and the revision floor
//! are compared with the cluster ids of which the stores have evidence.

use super::model::{Model, Position};
use super::restore::{self, Restored};
use super::store::{Access, Body};
use super::world::World;
use archive::Segment;
use quorate::backup::artifact::manifest::SUFFIX;
use quorate::backup::catalog::Contents;
use quorate::planner::continuous::{Target, Window};
use quorate::planner::resolver::{self, Choice, KnownStore, Reading, Request, Source, Subject};
use quorate::planner::status::Condition;
use quorate::planner::status::values::ConditionStatus;
use quorate::planner::{ClusterId, Timestamp};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    AdvertisedPointRestores,
    RestoreIsExact,
    LatestIsCurrent,
    NoRevisionIsReused,
    NothingDisappears,
    OnlyCurrentKey,
    OnlyOwnData,
    NothingIsDiscarded,
    UnreadableIsNotEmpty,
    RestoreIsRecorded,
    NoSilentReturn,
    BackupReadyIsTrue,
    ObjectsAreBounded,
    DeletionEnds,
    RequestChangesNothing,
}

#[derive(Debug)]
pub struct Violation {
    pub rule: Rule,
    pub detail: String,
}

impl Rule {
    pub fn broken(self, detail: String) -> Violation {
        Violation { rule: self, detail }
    }

    pub fn require(self, holds: bool, detail: impl FnOnce() -> String) -> Result<(), Violation> {
        if holds { Ok(()) } else { Err(self.broken(detail())) }
    }
}

/// A target that a policy has advertised.
#[derive(Clone, Debug)]
pub struct Promise {
    pub target: Target,
    pub position: Position,
    pub policy: &'static str,
    /// When it leaves `maxAge`.
    pub until: u64,
    /// Its last restore.
    pub restored: Restored,
}

impl Promise {
    /// Whether its restore reads the object `key`, or that is a segment with its revision. The name of a segment dates its revisions.
    pub fn needs(&self, key: &str) -> bool {
        let segment = Segment::from_key(key);
        let key = key.strip_suffix(SUFFIX).unwrap_or(key);
        // A time before the snapshot is in a window only because of an older snapshot and its segments.
        matches!(self.target, Target::Time(time) if time.0 < self.restored.taken)
            || self.restored.keys.iter().any(|known| known == key)
            || segment.is_some_and(|segment| (segment.after..=segment.last).contains(&self.position.1))
    }
}

/// Every revision of a window, its ends, and the times on both sides of each write. Each has the time of its state.
pub fn targets(world: &World, window: &Window) -> Vec<(Target, Position, u64)> {
    let model = &world.cluster.model;
    let (mut targets, mut times) = (Vec::new(), vec![window.from.0, window.to.0]);
    let id = window.cluster_id.unwrap().0;
    for revision in window.first..=window.last {
        let time = model.at((id, revision)).map_or(0, |commit| commit.time);
        targets.push((Target::Revision(revision), (id, revision), time));
        times.extend([time.saturating_sub(1), time]);
    }
    times.retain(|time| window.contains(Target::Time(Timestamp(*time))) && world.clocks.were_right_at(*time));
    let position = |time| model.at_time(time).unwrap().position;
    targets.extend(
        times
            .into_iter()
            .map(|time| (Target::Time(Timestamp(time)), position(time), time)),
    );
    targets
}

/// The newest state of which the stores have evidence.
pub fn newest_stored(world: &World) -> Option<Position> {
    let stored: Vec<Position> = world.evidence().map(|object| object.position).collect();
    let mut positions = world.cluster.model.commits.iter().map(|commit| commit.position);
    positions.rfind(|position| stored.contains(position))
}

pub fn exact(model: &Model, restored: &Restored, expected: Position, what: &str) -> Result<(), Violation> {
    Rule::OnlyOwnData.require(model.at(restored.position).is_some(), || {
        format!("{what} yields {restored:?}, which this cluster never had")
    })?;
    let written = model.at(expected).map(|commit| &commit.data);
    Rule::RestoreIsExact.require(restored.position == expected && written == Some(&restored.data), || {
        format!("{what} is {expected:?} with {written:?}, but the result is {restored:?}")
    })
}

/// A restored cluster starts above every revision of the newest cluster id in the stores, even those that were never stored.
pub fn start_revision(world: &World, start: i64) -> Result<(), Violation> {
    let used = newest_stored(world).and_then(|(id, _)| world.cluster.model.branch(id).next_back());
    let used = used.map_or(0, |commit| commit.position.1);
    Rule::NoRevisionIsReused.require(start > used, || {
        format!("the cluster starts at revision {start}, but clients have seen {used}")
    })
}

/// Whether this is the state of a drill, and the stores have no sign that production has lived since. Nothing then tells the drill from
/// a rebuild.
pub fn is_unrecognizable_clone(world: &World, (id, _): Position) -> bool {
    let is_own = |id: u64| world.cluster.model.branch(id).next().is_some();
    let start = world
        .evidence()
        .filter(|object| object.position.0 == id)
        .map(|object| object.time)
        .min();
    let has_lived = |start: u64| {
        world
            .evidence()
            .any(|object| is_own(object.position.0) && object.time > start && world.clocks.were_right_at(object.time))
    };
    !is_own(id) && start.is_some_and(|start| !has_lived(start) || !world.clocks.were_right_at(start))
}

/// The latest state that a cluster without a record gets.
pub fn latest(world: &World, restored: &Restored, is_settled: bool) -> Result<(), Violation> {
    let model = &world.cluster.model;
    exact(model, restored, restored.position, "the latest state")?;
    let newest = if is_settled {
        model.head().position
    } else {
        newest_stored(world).unwrap()
    };
    // Anyone can forge unencrypted data, so it does not count beside encrypted data.
    let has_plaintext = |object: &&super::store::Object| object.position == newest && object.key_id.is_none();
    let is_ignored = !is_settled
        && !world.cloud.keys.is_empty()
        && world
            .evidence()
            .any(|object| has_plaintext(&object) && !matches!(object.body, Body::Mark));
    Rule::LatestIsCurrent.require(
        model.written_at(restored.position) == model.written_at(newest) || is_ignored,
        || format!("the newest state is {newest:?}, but latest is {restored:?}"),
    )
}

/// Asks the resolver, as the command line does.
struct Reader<'a> {
    world: &'a World,
    stores: Vec<(KnownStore, Access, Contents)>,
}

impl<'a> Reader<'a> {
    /// Reads the current stores of the policies. With `sees_all`, outages do not matter.
    fn new(world: &'a World, sees_all: bool) -> Reader<'a> {
        let all = world.stores();
        let open = |store: &KnownStore| {
            let access = world
                .cloud
                .access(&all.access(&store.id).ok()?.store)
                .filter(|access| sees_all || world.cloud.is_up(access))?;
            let contents = world.contents_for_restore(&access);
            let store = KnownStore {
                backups: Vec::new(),
                ..store.clone()
            };
            Some((store, access, contents))
        };
        let current = all.stores.known.iter().filter(|store| !store.policies.is_empty());
        Reader {
            world,
            stores: current.filter_map(open).collect(),
        }
    }

    fn restore(&self, subject: &Subject, target: Target) -> Result<Restored, String> {
        let request = Request::State(target);
        let inventory = |(store, access, contents): &(KnownStore, Access, Contents)| {
            self.world
                .inventory_of(access, contents, &store.question(subject, &request))
        };
        let inventories: Vec<_> = self.stores.iter().map(inventory).collect();
        let stores = self.stores.iter().zip(&inventories);
        let sources = Vec::from_iter(stores.map(|((store, ..), inventory)| Source {
            store,
            reading: Reading::Read(inventory),
        }));
        let resolution = resolver::resolve(subject, &sources, None, &request).map_err(|refusal| refusal.to_string())?;
        let Choice::Backup(plan) = resolution.choice else {
            unreachable!()
        };
        let (_, access, _) = self.stores.iter().find(|(store, ..)| store.id == plan.store).unwrap();
        restore::replay(&self.world.cloud, access, &plan)
    }
}

/// What a rebuild with this target would get.
pub fn restore(world: &World, target: Target) -> Result<Restored, String> {
    Reader::new(world, true).restore(&Subject::default(), target)
}

fn anchored(id: u64) -> Subject {
    Subject::chosen(Some(ClusterId(id)))
}

/// What a rebuild would get now.
fn rebuild(world: &World) -> Result<(), Violation> {
    let reader = Reader::new(world, false);
    let mut result = reader.restore(&Subject::default(), Target::Latest);
    if result.as_ref().is_err_and(|why| why.contains("clusterID")) && world.may_have_forked {
        result = reader.restore(&anchored(world.cluster.model.head().position.0), Target::Latest);
    }
    let restored = match result {
        Ok(restored) if is_unrecognizable_clone(world, restored.position) && !world.is_settled => return Ok(()),
        Ok(restored) => restored,
        // Only its time says that a backup without a readable manifest is older.
        Err(why) if world.clocks.error_max > 0 && why.contains("may be newer") => return Ok(()),
        // A refusal is safe, but must end when the operator has done its work.
        Err(why) => return Rule::LatestIsCurrent.require(!world.is_settled, || format!("it is refused: {why}")),
    };
    latest(world, &restored, world.is_settled)?;
    let is_encrypted = |key: &String| {
        world
            .cloud
            .buckets
            .values()
            .any(|bucket| bucket.objects.get(key).is_some_and(|object| object.key_id.is_some()))
    };
    let has_own_stores = world.cluster.policies.iter().all(|policy| policy.archiver.is_some());
    let must_be_encrypted = world.is_settled && !world.cloud.keys.is_empty() && has_own_stores;
    Rule::OnlyCurrentKey.require(!must_be_encrypted || restored.keys.iter().all(is_encrypted), || {
        format!("latest depends on unencrypted data: {restored:?}")
    })
}

/// The conditions that the operator has just published are true.
pub fn conditions(world: &World, conditions: &[Condition]) -> Result<(), Violation> {
    let status = |kind: &str| {
        conditions
            .iter()
            .find(|known| known.kind.name() == kind)
            .map(|known| known.status)
    };
    let id = world.cluster.model.head().position.0;
    if world.cluster.provenance.is_some() {
        let knows = |policy: &super::policy::Policy| {
            let bucket = &world.cloud.buckets[&policy.object.spec.destination.s3.as_ref().unwrap().bucket];
            bucket.objects.values().any(|object| object.position.0 == id)
        };
        let is_reported = status("RestoreRecorded") == Some(ConditionStatus::False);
        let is_true = if is_reported {
            !world.are_all_stores_up()
        } else {
            world.cluster.policies.iter().all(knows)
        };
        Rule::RestoreIsRecorded.require(is_true, || format!("cluster id {id}: {conditions:?}"))?;
    }
    if status("BackupReady") != Some(ConditionStatus::True) {
        return Ok(());
    }
    let restored = Reader::new(world, false).restore(&Subject::Known(world.cluster.identity()), Target::Latest);
    restored.map(drop).map_err(|why| Rule::BackupReadyIsTrue.broken(why))
}

/// Checks all rules. Returns the promises that must hold from now on. Unless `is_thorough`, only some of the old ones are tried again.
pub fn all(world: &World, is_thorough: bool) -> Result<BTreeMap<(String, &'static str), Promise>, Violation> {
    let wrong = &world.cloud.wrongly_encrypted;
    Rule::OnlyCurrentKey.require(wrong.is_empty(), || format!("{wrong:?} do not have the newest key"))?;
    rebuild(world)?;

    let (reader, model, own) = (
        Reader::new(world, true),
        &world.cluster.model,
        Subject::Known(world.cluster.identity()),
    );
    let restore = |subject: &Subject, target: Target, expected: Position, rule: Rule| {
        let refused = |why| rule.broken(format!("{target}, at {}: {why}", Timestamp(world.now).exact()));
        let restored = reader.restore(subject, target).map_err(refused)?;
        exact(model, &restored, expected, &target.to_string()).map(|()| restored)
    };
    let mut turn = world.now / 1000;
    let mut is_due = || {
        turn += 1;
        is_thorough || turn.is_multiple_of(5)
    };
    let mut promises = BTreeMap::new();
    for policy in &world.cluster.policies {
        let backups = policy.backups.len();
        Rule::ObjectsAreBounded.require(backups <= 40, || format!("{} has {backups} EtcdBackups", policy.name))?;
        let contents = world.cloud.contents(&world.access(policy));
        for window in world.windows(policy) {
            let id = window.cluster_id.unwrap().0;
            Rule::OnlyOwnData.require(model.branch(id).next().is_some(), || {
                format!("the status has {window:?}")
            })?;
            let mut manifests = contents.manifests.values();
            let base = manifests.find(|manifest| manifest.backup == window.base && manifest.cluster_id.0 == id);
            let taken = base.unwrap().taken_at.as_millisecond() as u64;
            for (target, position, time) in targets(world, &window) {
                let index = (format!("{target:?}"), policy.name);
                let restored = match world.promises.get(&index) {
                    Some(known) if !is_due() => known.restored.clone(),
                    _ => restore(&own, target, position, Rule::AdvertisedPointRestores)?,
                };
                // A window can start before its snapshot if the cluster was idle. A merge moves that start up to the snapshot.
                if !matches!(target, Target::Time(time) if time.0 < taken) {
                    let (policy, until) = (policy.name, time + policy.max_age);
                    promises.insert(
                        index,
                        Promise {
                            target,
                            position,
                            policy,
                            until,
                            restored,
                        },
                    );
                }
            }
        }
    }
    // A rebuild may have left these behind, so their cluster id is named.
    let holds = |promise: &Promise| {
        promise.until >= world.now + 2 * world.clocks.error_max
            && !matches!(promise.target, Target::Time(time) if !world.clocks.were_right_at(time.0))
    };
    for (index, promise) in world.promises.iter().filter(|(_, promise)| holds(promise)) {
        if !promises.contains_key(index) {
            let mut promise = promise.clone();
            if is_due() {
                promise.restored = restore(
                    &anchored(promise.position.0),
                    promise.target,
                    promise.position,
                    Rule::NothingDisappears,
                )?;
            }
            promises.insert(index.clone(), promise);
        }
    }
    // `quorate backups` lists these too.
    for (_, _, contents) in &reader.stores {
        let windows = contents.windows(&contents.timelines(), &contents.bases(|_| true));
        let own = windows
            .iter()
            .filter(|window| model.branch(window.cluster_id.unwrap().0).next().is_some());
        for (target, position, _) in own.flat_map(|window| targets(world, window)) {
            if !is_thorough && is_due() {
                restore(&anchored(position.0), target, position, Rule::AdvertisedPointRestores)?;
            }
        }
    }
    Ok(promises)
}

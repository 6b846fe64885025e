//! The rules that hold after every step. What is expected comes from the model, never from the catalog.
//!
//! A restore cannot know of a rollback or a recovery that has left no readable object in the store. So "latest" and the revision floor
//! are compared with the cluster ids of which the store has evidence.

use crate::model::{Model, Position};
use crate::restore::{Reader, Restored};
use crate::store::{Access, Body, Cloud};
use crate::world::World;
use archive::Segment;
use quorate::backup::manifest::SUFFIX;
use quorate::planner::Timestamp;
use quorate::planner::continuous::{Target, Window};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    AdvertisedPointRestores,
    RestoreIsExact,
    LatestIsCurrent,
    NoRevisionIsReused,
    NothingDisappears,
    OnlyCurrentKey,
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
        let segment = key.rsplit('/').next().and_then(Segment::parse);
        let key = key.strip_suffix(SUFFIX).unwrap_or(key);
        // A time before the snapshot is in a window only because of an older snapshot and its segments.
        matches!(self.target, Target::Time(time) if time.0 < self.restored.taken)
            || self.restored.keys.iter().any(|known| known == key)
            || segment.is_some_and(|segment| (segment.after..=segment.last).contains(&self.position.1))
    }
}

/// Every revision of a window, its ends, and the times on both sides of each write. Each has the time of its state.
pub fn targets(model: &Model, window: &Window) -> Vec<(Target, Position, u64)> {
    let (mut targets, mut times) = (Vec::new(), vec![window.from.0, window.to.0]);
    let id = window.cluster_id.unwrap().0;
    for revision in window.first..=window.last {
        let time = model.at((id, revision)).map_or(0, |commit| commit.time);
        targets.push((Target::Revision(revision), (id, revision), time));
        times.extend([time.saturating_sub(1), time]);
    }
    times.retain(|time| window.contains(Target::Time(Timestamp(*time))));
    let position = |time| model.at_time(time).unwrap().position;
    targets.extend(
        times
            .into_iter()
            .map(|time| (Target::Time(Timestamp(time)), position(time), time)),
    );
    targets
}

/// The newest state of which the store has evidence.
fn newest_stored(model: &Model, cloud: &Cloud, access: &Access) -> Option<Position> {
    // The name of a segment says what it held. A snapshot is described only by its manifest.
    let evidence = cloud.objects(access).values().filter(|object| match object.body {
        Body::Segment(_) => true,
        Body::Manifest(_) => !object.is_damaged,
        Body::Snapshot(_) | Body::Mark => false,
    });
    let stored: Vec<Position> = evidence.map(|object| object.position).collect();
    let mut positions = model.commits.iter().map(|commit| commit.position);
    positions.rfind(|position| stored.contains(position))
}

pub fn exact(model: &Model, restored: &Restored, expected: Position, what: Target) -> Result<(), Violation> {
    let written = model.at(expected).map(|commit| &commit.data);
    Rule::RestoreIsExact.require(restored.position == expected && written == Some(&restored.data), || {
        format!("{what} is {expected:?} with {written:?}, but the result is {restored:?}")
    })
}

/// A restored cluster starts above every revision of the newest cluster id in the store, even those that were never stored.
pub fn start_revision(model: &Model, cloud: &Cloud, access: &Access, start: i64) -> Result<(), Violation> {
    let used = newest_stored(model, cloud, access).and_then(|(id, _)| model.branch(id).next_back());
    let used = used.map_or(0, |commit| commit.position.1);
    Rule::NoRevisionIsReused.require(start > used, || {
        format!("the cluster starts at revision {start}, but clients have seen {used}")
    })
}

fn latest(world: &World, reader: &Result<Reader<'_>, String>, access: &Access) -> Result<(), Violation> {
    let result = reader.as_ref().map_err(Clone::clone);
    let restored = match result.and_then(|reader| reader.restore(Target::Latest)) {
        Ok(restored) => restored,
        // A refusal is safe, but must end when the operator has done its work.
        Err(why) => return Rule::LatestIsCurrent.require(!world.is_settled, || format!("it is refused: {why}")),
    };
    exact(&world.model, &restored, restored.position, Target::Latest)?;
    let newest = match world.is_settled {
        true => world.model.head().position,
        false => newest_stored(&world.model, &world.cloud, access).unwrap(),
    };
    // A restored cluster without writes has the data that it was restored from.
    let is_current = restored.position == newest || world.origins.get(&newest) == Some(&restored.position);
    Rule::LatestIsCurrent.require(is_current, || {
        format!("the newest state is {newest:?}, but latest is {restored:?}")
    })?;
    let objects = world.cloud.objects(access);
    let is_encrypted = restored.keys.iter().all(|key| objects[key].key_id.is_some());
    Rule::OnlyCurrentKey.require(is_encrypted || !world.is_settled || world.cloud.keys.is_empty(), || {
        format!("latest depends on unencrypted data: {restored:?}")
    })
}

/// Checks all rules. Returns the promises that must hold from now on.
pub fn all(world: &World) -> Result<BTreeMap<(String, &'static str), Promise>, Violation> {
    let wrong = &world.cloud.wrongly_encrypted;
    Rule::OnlyCurrentKey.require(wrong.is_empty(), || format!("{wrong:?} do not have the newest key"))?;
    let (access, selection) = world.locate(world.policies[0].name, None)?;
    let contents = world.contents_for_restore(&access);
    let reader = Reader::new((&world.cloud, &access), &contents, &selection, world.now);
    latest(world, &reader, &access)?;

    let mut results: BTreeMap<(bool, u64), Restored> = BTreeMap::new();
    let mut restore = |target: Target, expected: Position, rule: Rule| -> Result<Restored, Violation> {
        let index = match target {
            Target::Time(time) => (true, time.0),
            _ => (false, expected.1 as u64),
        };
        if let Entry::Vacant(entry) = results.entry(index) {
            let restored = reader
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|reader| reader.restore(target));
            let refused = |why| rule.broken(format!("{target}, at {}: {why}", Timestamp(world.now).exact()));
            entry.insert(restored.map_err(refused)?);
        }
        exact(&world.model, &results[&index], expected, target)?;
        Ok(results[&index].clone())
    };
    let mut promises = BTreeMap::new();
    for policy in &world.policies {
        for window in world.windows(policy) {
            let base = contents
                .manifests
                .values()
                .find(|manifest| manifest.backup == window.base);
            let taken = base.unwrap().taken_at.as_millisecond() as u64;
            for (target, position, time) in targets(&world.model, &window) {
                let promise = Promise {
                    target,
                    position,
                    policy: policy.name,
                    until: time + policy.max_age,
                    restored: restore(target, position, Rule::AdvertisedPointRestores)?,
                };
                // A window can start before its snapshot if the cluster was idle. A merge moves that start up to the snapshot.
                if !matches!(target, Target::Time(time) if time.0 < taken) {
                    promises.insert((format!("{target:?}"), policy.name), promise);
                }
            }
        }
    }
    for (index, promise) in world.promises.iter().filter(|(_, promise)| promise.until >= world.now) {
        if !promises.contains_key(index) {
            let restored = restore(promise.target, promise.position, Rule::NothingDisappears)?;
            promises.insert(
                index.clone(),
                Promise {
                    restored,
                    ..promise.clone()
                },
            );
        }
    }
    // `quorate backups` lists these too.
    for window in reader.iter().flat_map(|reader| reader.catalog.windows()) {
        for (target, position, _) in targets(&world.model, &window) {
            restore(target, position, Rule::AdvertisedPointRestores)?;
        }
    }
    Ok(promises)
}

//! Recorders on a simulated cluster, watch and store. They are killed and overlap, the store is down for minutes, the history is
//! compacted, and segments are lost. Whatever the windows claim must replay to exactly what was committed.
//!
//! Invariant: merges and retention never break a chain, with any number of recorders.

use archive::recorder::{Break, Cut, Probe, Recorder, TOLERANCE};
use archive::replay::{self, Cursor, RevisionAt};
use archive::segment::{self, Kind};
use archive::timeline::Lookup;
use archive::{Base, Change, Segment, Timeline, TimelineId};
use planner::ClusterId;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::{Event, KeyValue};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, VecDeque};

const CLUSTER: ClusterId = ClusterId(7);
const STEP: u64 = 1000;
const INTERVAL: u64 = 5000;

fn event(key: &str, revision: i64, deleted: bool) -> Event {
    let value = if deleted {
        String::new()
    } else {
        format!("value {revision}")
    };
    let kv = KeyValue {
        key: key.to_owned().into(),
        mod_revision: revision,
        value: value.into(),
        ..KeyValue::default()
    };
    Event {
        r#type: i32::from(deleted),
        kv: Some(kv),
        prev_kv: None,
    }
}

fn response(events: &[Event], fragment: bool) -> WatchResponse {
    WatchResponse {
        events: events.to_vec(),
        fragment,
        ..WatchResponse::default()
    }
}

fn probe(time: u64, revision: i64) -> Probe {
    Probe {
        time,
        revision,
        ..Probe::default()
    }
}

#[derive(Default)]
struct Process {
    recorder: Option<Recorder>,
    /// The next revision of its watch.
    watch: Option<i64>,
    spool: VecDeque<Cut>,
    down_until: u64,
    stalled_until: u64,
}

#[derive(Default)]
struct World {
    now: u64,
    /// Commit time and events by revision.
    history: BTreeMap<i64, (u64, Vec<Event>)>,
    compacted: i64,
    store: BTreeMap<String, Vec<u8>>,
    store_down_until: u64,
    bases: Vec<Base>,
}

impl World {
    fn head(&self) -> i64 {
        self.history.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    fn timelines(&self) -> Vec<Timeline> {
        Timeline::parse(self.store.keys().map(String::as_str))
    }

    fn put(&mut self, timeline: TimelineId, segment: Segment, file: Vec<u8>) {
        let name = segment.stored_as(&file, None).name();
        self.store.insert(format!("db/p.archive/{timeline}/{name}"), file);
    }

    fn snapshot(&mut self) {
        let (name, revision) = (format!("snapshot-{}", self.now), self.head());
        self.bases.push(Base {
            name,
            cluster_id: CLUSTER,
            revision,
            started: self.now,
            taken: self.now,
            may_reuse_revisions: false,
        });
    }

    fn run(&mut self, process: &mut Process, random: &mut StdRng) {
        let is_store_up = self.now >= self.store_down_until;
        let probe = Probe {
            compacted: self.compacted,
            ..probe(self.now, self.head())
        };
        if process.recorder.is_none() && is_store_up {
            let timelines = self.timelines();
            let tip = timelines.last().and_then(|timeline| Some((timeline, timeline.tip()?)));
            process.recorder = Some(tip.map_or(Recorder::start(CLUSTER, probe), |(timeline, tip)| {
                let (header, _) = segment::open(&self.store[&timeline.key(tip)], timeline.id, tip).unwrap();
                Recorder::resume(timeline.id, tip, header.anchor_last)
            }));
        }
        let Some(recorder) = &mut process.recorder else { return };
        let mut watch = || {
            let next = match process.watch.take().filter(|next| *next > self.compacted) {
                Some(next) => recorder.probe(probe).map(|()| next)?,
                None => recorder.connect(probe)?,
            };
            if self.now < process.stalled_until {
                return Ok(Some(next));
            }
            for (_, (_, events)) in self.history.range(next..) {
                let (first, rest) = events.split_at(random.random_range(0..events.len()));
                recorder.receive(response(first, true), &|_| 0, self.now)?;
                if random.random_bool(0.01) {
                    return Ok(None);
                }
                recorder.receive(response(rest, false), &|_| 0, self.now)?;
            }
            Ok(Some(self.head() + 1))
        };
        match watch() {
            Ok(next) => process.watch = next,
            Err(Break::Compacted { .. }) => {
                recorder.flush_changes().unwrap();
                process.spool.extend(recorder.take_finished());
                *recorder = Recorder::start(CLUSTER, probe);
            }
            Err(other) => panic!("{other}"),
        }
        recorder.tick(self.now, INTERVAL).unwrap();
        process.spool.extend(recorder.take_finished());
        while let Some(cut) = process.spool.pop_front_if(|_| is_store_up) {
            self.put(cut.timeline, cut.segment, cut.file);
        }
    }

    /// Merges and deletes, and may crash between the two.
    fn maintain(&mut self, deletes: bool) {
        for timeline in self.timelines() {
            for (merged, parts) in timeline.merges(self.now) {
                let parts: Vec<_> = parts
                    .into_iter()
                    .map(|part| (part.clone(), self.store[&timeline.key(&part)].clone()))
                    .collect();
                let file = replay::merge(timeline.id, &merged, &parts).unwrap();
                self.put(timeline.id, merged, file);
            }
        }
        for key in self
            .timelines()
            .iter()
            .flat_map(|timeline| timeline.redundant(|_| deletes))
        {
            self.store.remove(&key);
        }
    }

    /// The revisions in windows.
    fn restorable(&self) -> Vec<i64> {
        let windows = self
            .timelines()
            .into_iter()
            .flat_map(|timeline| timeline.windows(&self.bases));
        let mut revisions: Vec<i64> = windows.flat_map(|window| window.first..=window.last).collect();
        revisions.sort_unstable();
        revisions.dedup();
        revisions
    }

    fn revision_at(&self, time: u64) -> i64 {
        self.history
            .iter()
            .rfind(|(_, (at, _))| *at <= time)
            .map_or(1, |(revision, _)| *revision)
    }

    /// Returns the number of times that were looked up.
    fn check(&self, random: &mut StdRng) -> usize {
        let mut lookups = 0;
        for timeline in self.timelines() {
            for window in timeline.windows(&self.bases) {
                let start = self
                    .bases
                    .iter()
                    .find(|base| base.name == window.base)
                    .unwrap()
                    .revision;
                let (mut cursor, mut changes) = (
                    Cursor {
                        revision: start,
                        anchor: 0,
                    },
                    Vec::<Change>::new(),
                );
                for segment in timeline
                    .chain(start)
                    .into_iter()
                    .take_while(|segment| segment.after < window.last)
                {
                    cursor
                        .read(
                            &self.store[&timeline.key(segment)],
                            (timeline.id, segment),
                            window.last,
                            &mut changes,
                        )
                        .unwrap();
                }
                let committed = self
                    .history
                    .range(start + 1..)
                    .take_while(|(revision, _)| **revision <= window.last);
                let expected = committed
                    .flat_map(|(_, (_, events))| events.iter().zip(0..))
                    .map(|(event, sub)| Change {
                        sub,
                        ..Change::new(event.kv.clone().unwrap(), event.r#type == 1)
                    });
                assert!(
                    changes
                        .into_iter()
                        .map(|change| Change { time: 0, ..change })
                        .eq(expected),
                    "{window:?}"
                );
                for time in (0..4)
                    .map(|_| random.random_range(window.from..=window.to))
                    .filter(|_| window.is_timed)
                {
                    let found = match timeline.lookup(&window, time) {
                        Lookup::Revision(revision) => revision,
                        Lookup::Read(segment) => {
                            let mut found = RevisionAt {
                                time,
                                revision: segment.after,
                            };
                            segment::read(&self.store[&timeline.key(segment)], timeline.id, segment, &mut found)
                                .unwrap();
                            found.revision
                        }
                    };
                    let allowed = self.revision_at(time.saturating_sub(TOLERANCE))..=self.revision_at(time);
                    assert!(
                        allowed.contains(&found),
                        "revision {found} at {time}, not {allowed:?}: {window:?}"
                    );
                    lookups += 1;
                }
            }
        }
        lookups
    }
}

fn simulate(seed: u64) -> usize {
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::default());
    let (mut processes, mut rate): ([Process; 2], _) = (Default::default(), 0.5);
    processes[1].down_until = u64::MAX;
    for step in 1..1500 {
        world.now = step * STEP;
        if random.random_bool(rate) {
            let revision = world.head() + 1;
            let events =
                (0..random.random_range(1..4)).map(|key| event(&format!("k{key}"), revision, random.random_bool(0.3)));
            world.history.insert(revision, (world.now, events.collect()));
        }
        let (victim, until) = (
            random.random_range(0..2),
            world.now + random.random_range(1..200) * STEP,
        );
        // The last minutes have no faults.
        match random.random_range(0..400) + if step < 1200 { 0 } else { 400 } {
            0..3 => {
                processes[victim] = Process {
                    down_until: until,
                    ..Process::default()
                }
            }
            3 => processes[victim].stalled_until = until,
            4 => world.store_down_until = until,
            5 | 6 => world.compacted = world.head(),
            7..10 => world.snapshot(),
            10 => rate = [0.0, 0.1, 1.0][random.random_range(0..3)],
            11 if !world.store.is_empty() => {
                let key = world
                    .store
                    .keys()
                    .nth(random.random_range(0..world.store.len()))
                    .cloned();
                world.store.remove(&key.unwrap());
            }
            12..18 => {
                let before = world.restorable();
                world.maintain(random.random_bool(0.7));
                assert_eq!(world.restorable(), before, "seed {seed}");
            }
            _ => {}
        }
        for process in &mut processes {
            if world.now >= process.down_until {
                world.run(process, &mut random);
            }
        }
        if step == 1450 {
            (rate, processes[0].stalled_until) = (1.0, 0);
            world.snapshot();
        }
    }
    let newest = world.restorable().pop().unwrap_or(0);
    assert!(
        newest >= world.revision_at(world.now - INTERVAL - STEP),
        "seed {seed}: more than an interval is lost"
    );
    let horizon = 700 * STEP;
    let recent = |world: &World| {
        Vec::from_iter(
            world
                .restorable()
                .into_iter()
                .filter(|revision| *revision > world.revision_at(horizon)),
        )
    };
    let (lookups, before) = (world.check(&mut random), recent(&world));
    for key in world
        .timelines()
        .iter()
        .flat_map(|timeline| timeline.expired(&world.bases, horizon))
    {
        world.store.remove(&key);
    }
    assert_eq!(recent(&world), before, "seed {seed}: retention broke a chain");
    lookups + world.check(&mut random)
}

fn seeds() -> u64 {
    let seeds = std::env::var("QUORATE_ARCHIVE_SEEDS").ok();
    seeds.and_then(|text| text.parse().ok()).unwrap_or(30)
}

#[test]
fn windows_are_true_despite_faults() {
    let lookups: usize = (0..seeds()).inspect(|seed| println!("seed {seed}")).map(simulate).sum();
    assert!(lookups > 0);
}

/// A step of a recorder's maintenance. It was planned from a listing that may be minutes old when the step is taken.
enum Chore {
    Merge(Box<Timeline>, Segment, Vec<Segment>),
    Delete(String),
}

impl World {
    /// A listing is not atomic, so it may lack objects. Only a complete one lets segments expire.
    fn chores(&self, horizon: u64, random: &mut StdRng) -> VecDeque<Chore> {
        let is_complete = random.random_bool(0.5);
        let keys = self.store.keys().filter(|_| is_complete || random.random_bool(0.9));
        let mut chores = VecDeque::new();
        for timeline in Timeline::parse(keys.map(String::as_str)) {
            let merges = timeline.merges(self.now).into_iter();
            chores.extend(merges.map(|(merged, parts)| Chore::Merge(Box::new(timeline.clone()), merged, parts)));
            chores.extend(timeline.redundant(|_| true).into_iter().map(Chore::Delete));
            if is_complete {
                chores.extend(timeline.expired(&self.bases, horizon).into_iter().map(Chore::Delete));
            }
        }
        chores
    }

    /// Returns whether the other recorder had already deleted an object of this step.
    fn carry_out(&mut self, chore: Chore) -> bool {
        match chore {
            Chore::Delete(key) => self.store.remove(&key).is_none(),
            Chore::Merge(timeline, merged, parts) => {
                let read = |part: Segment| Some((part.clone(), self.store.get(&timeline.key(&part))?.clone()));
                let Some(parts) = parts.into_iter().map(read).collect::<Option<Vec<_>>>() else {
                    return true;
                };
                let file = replay::merge(timeline.id, &merged, &parts).unwrap();
                self.put(timeline.id, merged, file);
                false
            }
        }
    }
}

/// A recorder on a failed node may keep running beside its successor, or wake up later and continue what it was doing.
/// Returns how often the maintenance of one met that of the other.
fn simulate_overlap(seed: u64) -> usize {
    const RETENTION: u64 = 400 * STEP;
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::default());
    let mut recorders: [(Process, VecDeque<Chore>); 2] = Default::default();
    recorders[1].0.down_until = random.random_range(10..100) * STEP;
    let (mut collisions, mut promised) = (0, Vec::new());

    for step in 1..1000 {
        world.now = step * STEP;
        if random.random_bool(0.5) {
            let revision = world.head() + 1;
            world
                .history
                .insert(revision, (world.now, vec![event("k", revision, false)]));
        }
        match random.random_range(0..300) {
            0 => world.compacted = world.head(),
            choice @ 1..3 => recorders[choice - 1].0.down_until = world.now + random.random_range(1..150) * STEP,
            choice if choice < 7 || step == 5 => world.snapshot(),
            _ => {}
        }

        let horizon = world.now.saturating_sub(RETENTION);
        for (process, chores) in &mut recorders {
            if world.now < process.down_until {
                continue;
            }
            world.run(process, &mut random);
            match chores.pop_front() {
                Some(chore) => collisions += usize::from(world.carry_out(chore)),
                None if random.random_bool(0.1) => *chores = world.chores(horizon, &mut random),
                None => {}
            }
        }

        let (restorable, expired) = (world.restorable(), world.revision_at(horizon));
        let is_lost = |revision: &&i64| **revision > expired && restorable.binary_search(revision).is_err();
        assert_eq!(promised.iter().find(is_lost), None, "seed {seed}, step {step}");
        promised = restorable;
    }
    assert!(!promised.is_empty(), "seed {seed}");
    world.check(&mut random);
    collisions
}

#[test]
fn overlapping_recorders_lose_no_revision() {
    let collisions: usize = (0..seeds() / 3).map(simulate_overlap).sum();
    assert!(collisions > 0);
}

fn recorded(events: &[Event]) -> Recorder {
    let mut recorder = Recorder::start(CLUSTER, probe(0, 1));
    recorder.receive(response(events, false), &|_| 0, 1).unwrap();
    recorder
}

#[test]
fn idle_cluster_gets_twelve_segments_an_hour() {
    let mut recorder = Recorder::start(CLUSTER, probe(0, 5));
    for second in 0..3600 {
        recorder.probe(probe(second * 1000, 5)).unwrap();
        recorder.tick(second * 1000, INTERVAL).unwrap();
    }
    assert_eq!(recorder.take_finished().len(), 12);
    recorder
        .receive(response(&[event("a", 6, false)], false), &|_| 0, 3_600_000)
        .unwrap();
    recorder.tick(3_600_000, INTERVAL).unwrap();
    let [cut] = &recorder.take_finished()[..] else {
        panic!("the first write after a pause is stored at once")
    };
    assert_eq!((cut.segment.last, cut.segment.kind), (6, Kind::Exact));
}

/// etcd before 3.5.16 drops a deletion at the compaction revision from a watch that starts there.
#[test]
fn deletion_at_compaction_revision_is_never_missed() {
    let mut recorder = recorded(&[event("a", 2, false)]);
    assert!(matches!(
        recorder.connect(Probe {
            compacted: 3,
            ..probe(9, 4)
        }),
        Err(Break::Compacted { .. })
    ));
    assert_eq!(
        recorder
            .connect(Probe {
                compacted: 2,
                ..probe(9, 4)
            })
            .unwrap(),
        2
    );
    let skipping = recorder.receive(response(&[event("b", 4, false)], false), &|_| 0, 9);
    assert!(matches!(skipping, Err(Break::Skipped { recorded: 2, found: 4 })));
}

#[test]
fn restored_cluster_with_same_id_ends_timeline() {
    let mut recorder = recorded(&[event("a", 2, false), event("b", 3, false)]);
    assert!(matches!(recorder.connect(probe(9, 2)), Err(Break::Restored(3))));
    recorder.connect(probe(9, 4)).unwrap();
    let other = response(&[event("other", 3, false), event("c", 4, false)], false);
    assert!(matches!(recorder.receive(other, &|_| 0, 9), Err(Break::Restored(3))));
}

#[test]
fn damaged_or_renamed_segment_is_rejected() {
    let mut recorder = recorded(&[event("a", 2, false), event("a", 3, true)]);
    recorder.flush().unwrap();
    let Cut {
        timeline,
        segment,
        file,
    } = recorder.take_finished().remove(0);
    let segment = segment.stored_as(&file, None);
    assert_eq!(Segment::parse(&segment.name()).as_ref(), Some(&segment));
    let read = |file: &[u8], segment: &Segment| segment::read(file, timeline, segment, &mut Vec::new());
    assert!(read(&file, &segment).is_ok());
    assert!(
        read(
            &file,
            &Segment {
                last: 4,
                ..segment.clone()
            }
        )
        .is_err()
    );
    for at in 0..file.len() {
        assert!(read(&file[..at], &segment).is_err(), "truncated at {at}");
        let mut flipped = file.clone();
        flipped[at] ^= 0x10;
        assert!(!segment.matches(&flipped));
        let _no_panic = read(&flipped, &segment);
    }
    let foreign = Cursor { revision: 2, anchor: 1 }.read(&file, (timeline, &segment), 3, &mut Vec::new());
    assert!(matches!(foreign, Err(archive::Error::Diverged(2))));
}

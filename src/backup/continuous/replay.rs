//! Restores a revision or a time: downloads a snapshot, and replays segments on top of it.
//!
//! Invariants:
//! - The result has exactly the requested revision. Only [`Target::AtLeast`] accepts what is left of a damaged archive.
//! - An unusable segment or snapshot is excluded, and the search starts again. Another one may lead to the same revision.

use super::{Catalog, base, blocking, failure, now, read_segment};
use crate::backup::location::StoreLocation;
use crate::backup::{Error, Etcdutl, Manifest, fetch};
use crate::planner::continuous::{self, Target, Window};
use crate::planner::{ClusterId, Timestamp};
use archive::database::{Snapshot, SnapshotWriter};
use archive::recorder::{HEARTBEAT, TOLERANCE};
use archive::replay::{Hasher, RevisionAt, Survivors};
use archive::segment::{self, Kind};
use archive::timeline::Lookup;
use archive::{Base, Sink, Timeline};
use futures_util::StreamExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Segments that are downloaded ahead.
const PREFETCH: usize = 3;
/// A target just after the end of a growing archive is waited for this long.
const UPLOAD_WAIT: Duration = Duration::from_secs(12);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// A state that can be restored.
#[derive(Clone, Debug)]
pub(super) struct Point {
    pub base: Base,
    /// Directory of the timeline; `None` if the snapshot has the revision.
    pub timeline: Option<String>,
    pub revision: i64,
    /// What the user should know about it.
    pub notes: Vec<String>,
}

impl Point {
    pub fn snapshot(base: &Base) -> Point {
        Point {
            base: base.clone(),
            timeline: None,
            revision: base.revision,
            notes: Vec::new(),
        }
    }

    /// Starts from the newest snapshot that leads to the revision.
    pub fn replayed(timeline: &Timeline, bases: &[Base], revision: i64) -> Option<Point> {
        let leads_there = |base: &&Base| base.revision <= revision && timeline.reach(base.revision) >= revision;
        let base = timeline.bases(bases).into_iter().rfind(leads_there)?;
        let stale_users = timeline
            .auth_changed(revision - 1)
            .filter(|changed| *changed > base.started);
        Some(Point {
            base: base.clone(),
            timeline: (revision > base.revision).then(|| timeline.directory.clone()),
            revision,
            notes: Vec::from_iter(stale_users.map(|changed| {
                format!(
                    "users and roles are those of the snapshot; they changed at {}",
                    Timestamp(changed).exact()
                )
            })),
        })
    }
}

/// Works on the snapshots that `accepts`.
pub(super) struct Replay<'a> {
    pub catalog: Catalog,
    pub accepts: &'a (dyn Fn(&Manifest) -> bool + Sync),
    pub etcdutl: &'a Etcdutl,
}

impl<'a> Replay<'a> {
    /// Lists the directory of the snapshot `key`, in which the archives of its cluster are.
    pub async fn beside(
        location: &StoreLocation,
        key: &str,
        accepts: &'a (dyn Fn(&Manifest) -> bool + Sync),
        etcdutl: &'a Etcdutl,
    ) -> Result<Replay<'a>, Error> {
        let prefix = key.rfind('/').map_or("", |at| &key[..=at]);
        let mut catalog = Catalog::new(location.clone(), prefix.to_owned());
        catalog.refresh().await?;
        Ok(Replay {
            catalog,
            accepts,
            etcdutl,
        })
    }

    pub fn bases(&self) -> Vec<Base> {
        self.catalog.bases(self.accepts)
    }

    fn refuse(&self, why: String) -> Error {
        let causes = self.catalog.defects.values().take(3).map(|cause| format!(". {cause}"));
        Error::Search(why + &causes.collect::<String>())
    }

    /// Finds the snapshot and the revision of a target.
    pub async fn resolve(&mut self, target: Target) -> Result<Point, Error> {
        let end = Instant::now() + UPLOAD_WAIT;
        loop {
            let (timelines, bases) = (self.catalog.timelines(), self.bases());
            let defects = self.catalog.defects.len();
            let found = match target {
                Target::Latest | Target::AtLeast(_) => return self.latest(&timelines, &bases, target),
                Target::Revision(_) | Target::Time(_) => self.exact(&timelines, &bases, target).await?,
            };
            if let Some(point) = found {
                return Ok(point);
            }
            let is_due = |tip: &archive::Segment| match target {
                Target::Time(time) => time.0 > tip.to && now() < time.0 + 60_000,
                _ => matches!(target, Target::Revision(revision) if revision > tip.last) && now() < tip.to + HEARTBEAT,
            };
            if self.catalog.defects.len() == defects {
                if Instant::now() > end || !timelines.last().and_then(Timeline::tip).is_some_and(is_due) {
                    return Err(self.refuse(continuous::refusal(&self.windows(&timelines, &bases), target)));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            self.catalog.refresh().await?;
        }
    }

    /// The windows of all timelines, and one for each snapshot.
    fn windows(&self, timelines: &[Timeline], bases: &[Base]) -> Vec<Window> {
        let mut all: Vec<Window> = Vec::new();
        for timeline in timelines {
            all.extend(
                timeline
                    .windows(bases)
                    .iter()
                    .map(|window| self.catalog.window(timeline, window)),
            );
        }
        all.extend(bases.iter().map(|base| Window {
            cluster_id: Some(ClusterId(base.cluster_id)),
            first: base.revision,
            last: base.revision,
            from: Timestamp(base.taken),
            to: Timestamp(base.taken),
            is_timed: true,
            ..Window::default()
        }));
        all
    }

    fn latest(&self, timelines: &[Timeline], bases: &[Base], target: Target) -> Result<Point, Error> {
        let newest = bases
            .last()
            .ok_or_else(|| self.refuse("there is no usable backup".to_owned()))?;
        let owners = timelines
            .iter()
            .filter(|timeline| timeline.bases(bases).contains(&newest));
        let owner = owners.max_by_key(|timeline| timeline.reach(newest.revision));
        let point = owner.and_then(|timeline| Point::replayed(timeline, bases, timeline.reach(newest.revision)));
        let mut point = point.unwrap_or_else(|| Point::snapshot(newest));
        let reached = point.revision;
        // What is stored, whether it is usable or not.
        let snapshots = self
            .catalog
            .manifests
            .values()
            .filter(|manifest| (self.accepts)(manifest))
            .map(base);
        let later = snapshots
            .filter(|base| base.taken > newest.taken)
            .map(|base| base.revision);
        let all = Timeline::parse(self.catalog.keys.iter().map(String::as_str));
        let own = all
            .iter()
            .filter(|timeline| timeline.id.cluster_id == newest.cluster_id);
        let tips = own.filter_map(Timeline::tip).filter(|tip| tip.to > newest.taken);
        let stored = later.chain(tips.map(|tip| tip.last)).max().unwrap_or(reached);
        let incomplete =
            |needed: i64| format!("revision {needed} was backed up, but only revision {reached} can be reached");
        match target {
            Target::AtLeast(needed) if reached < needed => Err(self.refuse(incomplete(needed))),
            Target::Latest if reached < stored => Err(self.refuse(format!(
                "{}. To accept that loss, set the target to revision {reached}",
                incomplete(stored)
            ))),
            _ => {
                point.notes.extend((reached < stored).then(|| incomplete(stored)));
                Ok(point)
            }
        }
    }

    async fn exact(&mut self, timelines: &[Timeline], bases: &[Base], target: Target) -> Result<Option<Point>, Error> {
        for timeline in timelines.iter().rev() {
            let windows = timeline.windows(bases);
            let Some(window) = windows
                .iter()
                .rfind(|window| self.catalog.window(timeline, window).contains(target))
            else {
                continue;
            };
            let revision = match target {
                Target::Time(time) => self.revision_at(timeline, window, time.0).await?,
                Target::Revision(revision) => Some(revision),
                Target::Latest | Target::AtLeast(_) => None,
            };
            return Ok(revision.and_then(|revision| Point::replayed(timeline, bases, revision)));
        }
        let is_target =
            |base: &&Base| [Target::Revision(base.revision), Target::Time(Timestamp(base.taken))].contains(&target);
        let idle = || idle_point(timelines.last()?, bases, target);
        Ok(bases.iter().rfind(is_target).map(Point::snapshot).or_else(idle))
    }

    /// `None` if the segment with that time turns out to be unusable.
    async fn revision_at(
        &mut self,
        timeline: &Timeline,
        window: &archive::Window,
        time: u64,
    ) -> Result<Option<i64>, Error> {
        let segment = match timeline.lookup(window, time) {
            Lookup::Revision(revision) => return Ok(Some(revision)),
            Lookup::Read(segment) => segment,
        };
        let (key, location) = (timeline.key(segment), &self.catalog.location);
        let mut found = RevisionAt {
            time,
            revision: segment.after,
        };
        let read = read_segment(location, &key, segment).await.and_then(|file| {
            segment::read(&file, timeline.id, segment, &mut found).map_err(failure(location.store.uri(&key)))
        });
        match read {
            // The snapshot at the start of the window may have a write that the recorder received later.
            Ok(_) => Ok(Some(found.revision.max(window.first))),
            Err(error) => self.catalog.note_defect(&key, error).map(|()| None),
        }
    }

    /// Downloads the snapshot of a point. `None` if it turns out to be unusable.
    pub async fn download(&mut self, base: &Base, into: &Path) -> Result<Option<Arc<Snapshot>>, Error> {
        let location = &self.catalog.location;
        tracing::info!("downloading {}", location.store.uri(&base.name));
        let expected = self.catalog.manifests.get(&base.name).map(Manifest::fingerprint);
        if let Err(error) = fetch::fetch(location, &base.name, expected.as_ref(), into, self.etcdutl).await {
            return self.catalog.note_defect(&base.name, error).map(|()| None);
        }
        let path = into.to_owned();
        let snapshot = blocking(move || Snapshot::open(&path)).await;
        Ok(Some(Arc::new(
            snapshot.map_err(failure(location.store.uri(&base.name)))?,
        )))
    }

    /// Passes the changes of the snapshot and of the segments up to the point to the sink. `None` if they do not reach it.
    pub async fn feed<S: Sink + 'static>(
        &mut self,
        snapshot: &Arc<Snapshot>,
        point: &Point,
        mut sink: S,
    ) -> Result<Option<S>, Error> {
        let (until, location, source) = (point.revision, self.catalog.location.clone(), Arc::clone(snapshot));
        let read = blocking(move || source.read(until, &mut sink).map(|()| sink)).await;
        let mut sink = read.map_err(failure(location.store.uri(&point.base.name)))?;
        let (mut cursor, mut reported) = (snapshot.end, Instant::now());
        'listing: while cursor.revision < until {
            let timelines = self.catalog.timelines();
            let timeline = timelines
                .iter()
                .find(|known| Some(&known.directory) == point.timeline.as_ref());
            let Some(timeline) = timeline.filter(|timeline| timeline.reach(cursor.revision) >= until) else {
                return Ok(None);
            };
            let mut downloads = Vec::new();
            for segment in timeline.chain(cursor.revision) {
                let (key, segment, location) = (timeline.key(segment), segment.clone(), &location);
                downloads.push(async move { (read_segment(location, &key, &segment).await, key, segment) });
            }
            let mut downloads = futures_util::stream::iter(downloads).buffered(PREFETCH);
            while cursor.revision < until
                && let Some((file, key, segment)) = downloads.next().await
            {
                let file = match file {
                    Ok(file) => file,
                    // A merge may have replaced it since the listing.
                    Err(error) => {
                        self.catalog.note_defect(&key, error)?;
                        self.catalog.refresh().await?;
                        continue 'listing;
                    }
                };
                let (id, is_first) = (timeline.id, cursor.revision == snapshot.end.revision);
                let read = blocking(move || {
                    cursor
                        .read(&file, (id, &segment), until, &mut sink)
                        .map(|()| (cursor, sink))
                });
                (cursor, sink) = match read.await {
                    Ok(advanced) => advanced,
                    Err(error) => {
                        let is_foreign = is_first && matches!(error, archive::Error::Diverged(_));
                        let key = if is_foreign { &point.base.name } else { &key };
                        return self
                            .catalog
                            .note_defect(key, failure(location.store.uri(key))(error))
                            .map(|()| None);
                    }
                };
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    reported = Instant::now();
                    tracing::info!("replayed revision {} of {until}", cursor.revision);
                }
            }
        }
        Ok(Some(sink))
    }

    /// The HashKV of a point with this compaction revision. Needs no space for the result.
    pub async fn hash(
        &mut self,
        snapshot: &Arc<Snapshot>,
        point: &Point,
        compacted: i64,
    ) -> Result<Option<u32>, Error> {
        let Some(survivors) = self.feed(snapshot, point, Survivors::at(point.revision)).await? else {
            return Ok(None);
        };
        let hasher = self.feed(snapshot, point, Hasher::new(survivors, compacted)).await?;
        Ok(hasher.map(|hasher| hasher.hash))
    }

    /// Writes the snapshot of a point. `None` if a part turns out to be unusable.
    async fn write(&mut self, point: &Point, into: &Path) -> Result<Option<()>, Error> {
        if point.timeline.is_none() {
            return Ok(self.download(&point.base, into).await?.map(drop));
        }
        let scratch =
            tempfile::TempPath::try_from_path(into.with_added_extension("base")).map_err(super::spool_failure(into))?;
        let Some(snapshot) = self.download(&point.base, &scratch).await? else {
            return Ok(None);
        };
        let timelines = self.catalog.timelines();
        let timeline = timelines
            .iter()
            .find(|known| Some(&known.directory) == point.timeline.as_ref());
        let compacted = timeline.map_or(0, |timeline| timeline.compacted(point.revision));
        let mut compaction = None;
        if compacted > snapshot.compacted.max(1) {
            let until = Point {
                revision: compacted,
                ..point.clone()
            };
            compaction = self.feed(&snapshot, &until, Survivors::at(compacted)).await?;
            if compaction.is_none() {
                return Ok(None);
            }
        }
        tokio::fs::remove_file(into).await.ok();
        let failed = || failure(into.display().to_string());
        let writer = SnapshotWriter::create(into, &snapshot, compaction).map_err(failed())?;
        match self.feed(&snapshot, point, writer).await? {
            Some(writer) => blocking(move || writer.finish()).await.map(Some).map_err(failed()),
            None => Ok(None),
        }
    }

    pub fn describe(&self, point: &Point) -> String {
        let (name, taken) = (
            self.catalog.backup_name(&point.base.name),
            Timestamp(point.base.taken).exact(),
        );
        let source = match point.timeline {
            Some(_) => format!(
                "the archive, on top of backup {name} (revision {})",
                point.base.revision
            ),
            None => format!("backup {name}, taken {taken}"),
        };
        source + &point.notes.iter().map(|note| format!("; {note}")).collect::<String>()
    }
}

/// An idle cluster gets few segments, so none may follow the target. Its recorder would have stored the next write at once.
fn idle_point(timeline: &Timeline, bases: &[Base], target: Target) -> Option<Point> {
    let Target::Time(Timestamp(time)) = target else {
        return None;
    };
    let tip = timeline.tip().filter(|tip| tip.kind == Kind::Idle)?;
    let is_covered = (tip.to..=tip.to + HEARTBEAT + TOLERANCE).contains(&time) && now() >= time + TOLERANCE;
    let mut point =
        Point::replayed(timeline, bases, tip.last).filter(|point| is_covered && point.base.started <= time)?;
    let since = Timestamp(tip.to).exact();
    point.notes.push(format!(
        "the cluster was idle at {since}, and the archive has no later write"
    ));
    Some(point)
}

/// Writes the snapshot of a target, and describes it. `key` is the newest snapshot that `accepts`. Returns `None` if that snapshot is
/// all there is to restore.
pub async fn restore(
    location: &StoreLocation,
    (key, accepts): (&str, &(dyn Fn(&Manifest) -> bool + Sync)),
    target: Target,
    into: &Path,
    etcdutl: &Etcdutl,
) -> Result<Option<String>, Error> {
    let mut replay = Replay::beside(location, key, accepts, etcdutl).await?;
    let is_optional = matches!(target, Target::Latest | Target::AtLeast(0));
    if is_optional && (replay.catalog.timelines().is_empty() || replay.bases().is_empty()) {
        return Ok(None);
    }
    loop {
        let point = replay.resolve(target).await?;
        let before = (replay.catalog.defects.len(), replay.catalog.keys.clone());
        let written = replay.write(&point, into).await;
        if let Ok(Some(())) = written {
            return Ok(Some(format!(
                "revision {} from {}",
                point.revision,
                replay.describe(&point)
            )));
        }
        tokio::fs::remove_file(into).await.ok();
        written?;
        if replay.catalog.defects.len() == before.0 && replay.catalog.keys == before.1 {
            return Err(replay.refuse(format!("the archive does not continue backup {}", point.base.name)));
        }
    }
}

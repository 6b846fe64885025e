//! Restores a revision or a time: downloads a snapshot, and replays segments on top of it.
//!
//! Invariant: an unusable segment or snapshot is excluded, and the catalog is asked again. Another one may lead to the same revision.

use super::{failure, now, read_segment};
use crate::backup::catalog::{Catalog, Contents, Point, Resolution};
use crate::backup::listing::Listing;
use crate::backup::source::BackupFilter;
use crate::backup::worker::blocking;
use crate::backup::{Error, Manifest, examine, fetch};
use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use archive::database::{Snapshot, SnapshotWriter};
use archive::replay::{RevisionAt, Survivors};
use archive::{Base, Hasher, Sink, segment};
use futures_util::StreamExt;
use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Segments that are downloaded ahead.
const PREFETCH: usize = 3;
/// A target just after the end of a growing archive is waited for this long.
const UPLOAD_WAIT: Duration = Duration::from_secs(12);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Works on the lineage that a selection means.
pub struct Replay {
    pub listing: Listing,
    selection: BackupFilter,
    /// See [`Catalog::encrypted_branch`].
    ignores_plaintext: bool,
}

impl Replay {
    pub fn new(listing: Listing, selection: BackupFilter) -> Replay {
        Replay {
            listing,
            selection,
            ignores_plaintext: false,
        }
    }

    fn contents(&self) -> Cow<'_, Contents> {
        match self.ignores_plaintext {
            true => Cow::Owned(self.listing.contents.encrypted()),
            false => Cow::Borrowed(&self.listing.contents),
        }
    }

    fn select<'c>(&self, contents: &'c Contents) -> Result<Catalog<'c>, Error> {
        Catalog::select(contents, &self.selection, Timestamp(now())).map_err(|why| self.listing.refuse(why))
    }

    /// The catalog of everything in the store, encrypted or not.
    pub fn catalog(&self) -> Result<Catalog<'_>, Error> {
        self.select(&self.listing.contents)
    }

    /// Finds the snapshot and the revision of a target.
    pub async fn resolve(&mut self, target: Target) -> Result<Point, Error> {
        let is_automatic = matches!(target, Target::Latest | Target::AtLeast(_));
        if let Some(id) = self.catalog()?.encrypted_branch().filter(|_| is_automatic) {
            (self.selection.cluster_id, self.ignores_plaintext) = (Some(format!("{id:x}")), true);
        }
        let end = Instant::now() + UPLOAD_WAIT;
        loop {
            let contents = self.contents().into_owned();
            let catalog = self.select(&contents)?;
            match catalog.resolve(target, Timestamp(now())) {
                Resolution::Point(point) => return Ok(point),
                Resolution::Read {
                    timeline,
                    segment,
                    first,
                } => {
                    let (key, location) = (timeline.key(segment), &self.listing.location);
                    let time = if let Target::Time(time) = target {
                        time.0
                    } else {
                        u64::MAX
                    };
                    let mut found = RevisionAt {
                        time,
                        revision: segment.after,
                    };
                    let read = read_segment(location, &key, segment).await.and_then(|file| {
                        segment::read(&file, timeline.id, segment, &mut found)
                            .map_err(failure(location.store.uri(&key)))
                    });
                    if let Err(error) = read {
                        self.listing.note_defect(&key, error)?;
                    } else {
                        // The snapshot at the start of the window may have a write that the recorder received later.
                        let point = Point::replayed_at(timeline, &catalog.bases, found.revision.max(first), time);
                        return point.ok_or_else(|| self.listing.refuse(format!("no snapshot leads to {target}")));
                    }
                }
                Resolution::Refused { why, is_due } if !is_due || Instant::now() > end => {
                    return Err(self.listing.refuse(why));
                }
                Resolution::Refused { .. } => tokio::time::sleep(Duration::from_secs(1)).await,
            }
            self.listing.refresh().await?;
        }
    }

    /// Writes and verifies the snapshot of a target. Also returns the revision of its last record.
    pub async fn restore(&mut self, target: Target, into: &Path) -> Result<(Point, i64), Error> {
        loop {
            let point = self.resolve(target).await?;
            let before = (self.listing.contents.defects.len(), self.listing.contents.keys.clone());
            let written = self.write(&point, into).await;
            if let Ok(Some(snapshot)) = &written {
                return Ok((point, snapshot.last_record));
            }
            tokio::fs::remove_file(into).await.ok();
            written?;
            if self.listing.contents.defects.len() == before.0 && self.listing.contents.keys == before.1 {
                let why = format!("the archive does not continue backup {}", point.base.name);
                return Err(self.listing.refuse(why));
            }
        }
    }

    /// Downloads the snapshot of a point. `None` if it turns out to be unusable.
    pub async fn download(&mut self, base: &Base, into: &Path) -> Result<Option<Arc<Snapshot>>, Error> {
        let location = &self.listing.location;
        tracing::info!("downloading {}", location.store.uri(&base.name));
        let expected = self
            .listing
            .contents
            .manifests
            .get(&base.name)
            .map(Manifest::fingerprint);
        if let Err(error) = fetch::fetch(location, &base.name, expected.as_ref(), into).await {
            return self.listing.note_defect(&base.name, error).map(|()| None);
        }
        let snapshot = examine::open(into).await;
        snapshot.map(Some).map_err(failure(location.store.uri(&base.name)))
    }

    /// Passes the changes of the snapshot and of the segments up to the point to the sink. `None` if they do not reach it.
    pub async fn feed<S: Sink + 'static>(
        &mut self,
        snapshot: &Arc<Snapshot>,
        point: &Point,
        mut sink: S,
    ) -> Result<Option<S>, Error> {
        let (until, location, source) = (point.revision, self.listing.location.clone(), Arc::clone(snapshot));
        let read = blocking(move || source.read(until, &mut sink).map(|()| sink)).await;
        let mut sink = read.map_err(failure(location.store.uri(&point.base.name)))?;
        let (mut cursor, mut reported) = (snapshot.end, Instant::now());
        'listing: while cursor.revision < until {
            let timelines = self.contents().timelines();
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
                        self.listing.note_defect(&key, error)?;
                        self.listing.refresh().await?;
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
                            .listing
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
        let hasher = self.feed(snapshot, point, Hasher::new(compacted)).await?;
        Ok(hasher.map(Hasher::finish))
    }

    /// Writes the snapshot of a point. `None` if a part turns out to be unusable.
    async fn write(&mut self, point: &Point, into: &Path) -> Result<Option<Arc<Snapshot>>, Error> {
        if point.timeline.is_none() {
            return self.download(&point.base, into).await;
        }
        let scratch =
            tempfile::TempPath::try_from_path(into.with_added_extension("base")).map_err(Error::unwritable(into))?;
        let Some(snapshot) = self.download(&point.base, &scratch).await? else {
            return Ok(None);
        };
        let timelines = self.contents().timelines();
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
        let Some(writer) = self.feed(&snapshot, point, writer).await? else {
            return Ok(None);
        };
        blocking(move || writer.finish()).await.map_err(failed())?;
        Ok(Some(examine::examine_written(into).await?.0))
    }

    pub fn describe(&self, point: &Point) -> String {
        let (name, taken) = (
            self.listing.contents.backup_name(&point.base.name),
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

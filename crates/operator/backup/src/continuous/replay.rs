//! Follows a route: downloads its snapshot, and replays segments on top of it.
//!
//! Invariant: an unusable segment or snapshot is noted as a defect.
//! Only a segment with the same revisions takes its place.

mod holes;

use super::{failure, read_segment};
use crate::Error;
use crate::artifact::structure;
use crate::artifact::worker::blocking;
use crate::catalog::{Replays, exclude_unencrypted};
use crate::objects::fetch;
use crate::objects::listing::Listing;
use crate::storage::location::StoreLocation;
use archive::database::{Snapshot, SnapshotWriter};
use archive::replay::{Cursor, Survivors};
use archive::{Hasher, Segment, Sink, Timeline};
use futures_util::StreamExt;
use holes::Holes;
use planner::resolver::{self, Defect, Route};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Segments that are downloaded ahead.
const PREFETCH: usize = 3;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Where [`Replay::write`] keeps the snapshot from which it writes the file `into`.
pub fn base_path(into: &Path) -> PathBuf {
    into.with_added_extension("base")
}

pub struct Replay {
    pub listing: Listing,
}

impl Replay {
    /// Lists the timeline of a route, if it has one.
    pub async fn open(location: &StoreLocation, route: &Route) -> Result<Replay, Error> {
        let mut listing = Listing::new(location.clone(), route.timeline.clone().unwrap_or_default());
        if route.timeline.is_some() {
            listing.replays = Replays::From(route.snapshot.revision);
            listing.refresh().await?;
        }
        Ok(Replay { listing })
    }

    /// Why a route could not be followed.
    pub fn defect(&self, route: &Route) -> Defect {
        match self.listing.contents.defects.first_key_value() {
            Some((key, cause)) => Defect {
                key: key.clone(),
                cause: cause.clone(),
            },
            None => Defect {
                key: String::new(),
                cause: format!(
                    "the archive does not continue backup {} up to revision {}",
                    route.snapshot.backup, route.revision
                ),
            },
        }
    }

    fn timeline(&self, route: &Route) -> Option<Timeline> {
        let mut timelines = self.listing.contents.timelines().into_iter();
        let mut timeline = timelines.find(|known| Some(&known.directory) == route.timeline.as_ref())?;
        if route.is_encrypted_only {
            exclude_unencrypted(&mut timeline);
        }
        Some(timeline)
    }

    /// Downloads a snapshot. `None` if it turns out to be unusable.
    pub async fn download(&mut self, stored: &resolver::Snapshot, into: &Path) -> Result<Option<Arc<Snapshot>>, Error> {
        let location = &self.listing.location;
        let uri = location.store.uri(&stored.key);
        tracing::info!("downloading {uri}");
        if let Err(error) = fetch::fetch(location, stored, into).await {
            return self.listing.note_defect(&stored.key, error).map(|()| None);
        }
        structure::open(into).await.map(Some).map_err(failure(uri))
    }

    /// Passes the changes of the snapshot and of the segments of the route to the sink.
    /// `None` if they do not reach its revision.
    pub async fn feed<S: Sink + 'static>(
        &mut self,
        snapshot: &Arc<Snapshot>,
        route: &Route,
        mut sink: S,
    ) -> Result<Option<S>, Error> {
        let (until, source) = (route.revision, Arc::clone(snapshot));
        let read = blocking(move || source.read(until, &mut sink).map(|()| sink)).await;
        let sink = read.map_err(failure(self.listing.location.store.uri(&route.snapshot.key)))?;
        self.feed_segments(snapshot.end, route, sink).await
    }

    /// Passes the changes from `start`, the end of the route's snapshot, up to the route's revision to the sink.
    /// Returns `None` if missing or unusable objects make that revision unreachable.
    async fn feed_segments<S: Sink + 'static>(
        &mut self,
        start: Cursor,
        route: &Route,
        mut sink: S,
    ) -> Result<Option<S>, Error> {
        let (until, location) = (route.revision, self.listing.location.clone());
        let (mut cursor, mut reported) = (start, Instant::now());
        'listing: while cursor.revision < until {
            let timeline = self.timeline(route);
            let Some(timeline) = timeline.filter(|timeline| timeline.reach(cursor.revision) >= until) else {
                return Ok(None);
            };

            let chain = Vec::from_iter(timeline.chain(cursor.revision).into_iter().cloned());
            let download = |segment: Segment| {
                let (key, location) = (timeline.key(&segment), &location);
                async move { (read_segment(location, &key, &segment).await, key, segment) }
            };
            let mut downloads = futures_util::stream::iter(chain).map(download).buffered(PREFETCH);
            while cursor.revision < until
                && let Some((file, key, segment)) = downloads.next().await
            {
                let file = match file {
                    Ok(file) => file,
                    // A merge may have replaced the segment, so the store is listed again. `note_defect` excludes the
                    // segment from the next chain, or returns the error if the segment itself is not at fault.
                    Err(error) => {
                        self.listing.note_defect(&key, error)?;
                        self.listing.refresh().await?;
                        continue 'listing;
                    }
                };

                let (id, is_first) = (timeline.id, cursor.revision == start.revision);
                let read = blocking(move || {
                    cursor
                        .read(&file, (id, &segment), until, &mut sink)
                        .map(|()| (cursor, sink))
                });
                (cursor, sink) = match read.await {
                    Ok(advanced) => advanced,
                    Err(error) => {
                        // If the first segment does not continue the snapshot, the snapshot belongs to another history
                        // and gets the defect.
                        let is_foreign = is_first && matches!(error, archive::Error::Diverged(_));
                        let key = if is_foreign { &route.snapshot.key } else { &key };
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

    /// The HashKV at the end of a route with this compaction revision. Needs no space for the result.
    pub async fn hash(
        &mut self,
        snapshot: &Arc<Snapshot>,
        route: &Route,
        compacted: i64,
    ) -> Result<Option<u32>, Error> {
        let hasher = self.feed(snapshot, route, Hasher::new(compacted)).await?;
        Ok(hasher.map(Hasher::finish))
    }

    /// Writes and verifies the state at the end of a route. `None` if a part turns out to be unusable.
    pub async fn write(&mut self, route: &Route, into: &Path) -> Result<Option<Arc<Snapshot>>, Error> {
        let scratch = tempfile::TempPath::try_from_path(base_path(into)).map_err(Error::unwritable(into))?;
        let Some(snapshot) = self.download(&route.snapshot, &scratch).await? else {
            return Ok(None);
        };

        let timeline = self.timeline(route);
        let compacted = timeline.map_or(0, |timeline| timeline.compacted(route.revision));
        let mut compaction = None;
        // If the cluster was compacted after the snapshot, a first pass finds the changes that the compaction kept.
        // Revision 1 is the empty database, so a compaction up to it removes nothing.
        if compacted > snapshot.compacted.max(1) {
            let until = Route {
                revision: compacted,
                ..route.clone()
            };
            compaction = self.feed(&snapshot, &until, Survivors::at(compacted)).await?;
            if compaction.is_none() {
                return Ok(None);
            }
        }

        // The writer must not open an existing database. Usually there is no file to remove.
        tokio::fs::remove_file(into).await.ok();
        let failed = || failure(into.display().to_string());
        let mut writer = SnapshotWriter::create(into, &snapshot, compaction).map_err(failed())?;
        let (start, until) = (snapshot.end, route.revision);
        // The volume may lack room for two databases. If so, the copied parts of the downloaded snapshot are freed by
        // punching holes. That file is always deleted before the segments are added.
        let copy = move || {
            let mut holes = Holes::if_room_is_short(&scratch);
            snapshot.read_and_release(until, &mut writer, &mut |extent| holes.add(extent))?;
            Ok(writer)
        };
        let writer = blocking(copy).await.map_err(failed())?;

        let Some(writer) = self.feed_segments(start, route, writer).await? else {
            return Ok(None);
        };
        blocking(move || writer.finish()).await.map_err(failed())?;
        Ok(Some(structure::examine_written(into).await?.0))
    }
}

//! Reads the history of some keys from a store: from the archive where there is one, otherwise from snapshots.

use super::failure;
use super::replay::Replay;
use crate::backup::catalog::{Catalog, Point};
use crate::backup::listing::Listing;
use crate::backup::location::StoreLocation;
use crate::backup::source::BackupFilter;
use crate::backup::worker::blocking;
use crate::backup::{Error, fetch};
use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use archive::Base;
use archive::database::Snapshot;
use history::excerpt::Writer;
use history::{Filter, Part};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::Path;

/// It is passed to pods as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    pub filter: Filter,
    pub span: Span,
    pub selection: BackupFilter,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Span {
    /// One part that ends at the target, or at the nearest earlier state that is stored.
    At(Target),
    /// All parts that are needed for the changes since this time in milliseconds, oldest first.
    Since(u64),
}

/// Writes the excerpt into `out`, which must be empty.
pub async fn run(location: &StoreLocation, query: &Query, out: &File, spool: &Path) -> Result<(), Error> {
    let directory = tempfile::tempdir_in(spool).map_err(Error::unwritable(spool))?;
    let scratch = directory.path().join("snapshot.db");
    let writer = || {
        out.set_len(0)?;
        Writer::new(&query.filter, out.try_clone()?)
    };
    let failed = || failure(spool.display().to_string());
    if let Some(key) = &location.key {
        fetch::fetch(location, key, None, &scratch).await?;
        return read_file(
            &scratch,
            location.store.uri(key),
            query.span,
            writer().map_err(failed())?,
        )
        .await;
    }
    let mut replay = Replay::new(Listing::read(location, None).await?, query.selection.clone());
    'plan: for _ in 0..=replay.listing.contents.keys.len() {
        let points = match query.span {
            Span::At(target) => vec![at(&mut replay, target).await?],
            Span::Since(time) => since(&replay.catalog()?, time),
        };
        let mut writer = writer().map_err(failed())?;
        for point in points {
            let Some(snapshot) = replay.download(&point.base, &scratch).await? else {
                continue 'plan;
            };
            let part = Part {
                source: replay.describe(&point),
                cluster_id: point.base.cluster_id,
                first: snapshot.compacted.max(1),
                last: point.revision,
            };
            writer.start_part(&part).map_err(failed())?;
            writer = match replay.feed(&snapshot, &point, writer).await? {
                Some(writer) => writer,
                None => continue 'plan,
            };
        }
        for cause in replay.listing.contents.defects.values() {
            tracing::warn!("skipped: {cause}");
        }
        return writer.finish().map_err(failed());
    }
    Err(Error::Search("the archive does not continue its snapshots".to_owned()))
}

/// A single snapshot has no times, but it has the revisions since its compaction.
async fn read_file(path: &Path, uri: String, span: Span, mut writer: Writer) -> Result<(), Error> {
    let snapshot = Snapshot::open(path).map_err(failure(uri.clone()))?;
    let (first, end) = (snapshot.compacted.max(1), snapshot.end.revision);
    let last = match span {
        Span::Since(_) | Span::At(Target::Latest | Target::AtLeast(_)) => end,
        Span::At(Target::Revision(revision)) if (first..=end).contains(&revision) => revision,
        Span::At(target) => {
            let why =
                format!("{uri} does not have {target}: it has the revisions {first} to {end}, without their times");
            return Err(Error::Search(why));
        }
    };
    let part = Part {
        source: format!("the snapshot {uri}"),
        cluster_id: 0,
        first,
        last,
    };
    let read = blocking(move || {
        writer.start_part(&part)?;
        snapshot.read(last, &mut writer)?;
        writer.finish()
    });
    read.await.map_err(failure(uri))
}

/// The target itself, or else the nearest earlier state.
async fn at(replay: &mut Replay, target: Target) -> Result<Point, Error> {
    let refusal = match replay
        .resolve(if target == Target::Latest {
            Target::AtLeast(0)
        } else {
            target
        })
        .await
    {
        Err(refusal @ Error::Search(_)) => refusal,
        resolved => return resolved,
    };
    let Catalog { bases, timelines, .. } = replay.catalog()?;
    if let Target::Revision(revision) = target {
        let has_history = |base: &&Base| {
            let manifest = replay.listing.contents.manifests.get(&base.name);
            manifest.is_some_and(|manifest| (manifest.compact_revision..=base.revision).contains(&revision))
        };
        if let Some(base) = bases.iter().find(has_history) {
            return Ok(Point {
                revision,
                ..Point::snapshot(base)
            });
        }
    }
    let mut states: Vec<(u64, Point)> = bases.iter().map(|base| (base.taken, Point::snapshot(base))).collect();
    for timeline in timelines {
        let windows = timeline.windows(&bases).into_iter();
        states.extend(windows.filter_map(|window| Some((window.to, Point::replayed(&timeline, &bases, window.last)?))));
    }
    let is_earlier = |(time, point): &(u64, Point)| match target {
        Target::Time(target) => *time <= target.0,
        _ => matches!(target, Target::Revision(revision) if point.revision <= revision),
    };
    let (time, mut point) = states
        .into_iter()
        .filter(is_earlier)
        .max_by_key(|(time, _)| *time)
        .ok_or(refusal)?;
    point.notes.push(format!(
        "{target} is not stored, so this is the nearest earlier state, of {}",
        Timestamp(time).exact()
    ));
    Ok(point)
}

/// Each chain that reaches the time, from its last snapshot before it, and the snapshots outside of chains.
fn since(catalog: &Catalog<'_>, time: u64) -> Vec<Point> {
    let bases = &catalog.bases;
    let mut points: Vec<Point> = Vec::new();
    let mut replayed: Vec<&Base> = Vec::new();
    for timeline in &catalog.timelines {
        let own = timeline.bases(bases);
        for chain in own.chunk_by(|earlier, later| timeline.reach(earlier.revision) >= later.revision) {
            let start = chain.iter().rfind(|base| base.taken <= time).unwrap_or(&chain[0]);
            let revision = timeline.reach(start.revision);
            let has_gap = timeline.tip().is_some_and(|tip| tip.last > revision);
            let note = has_gap.then(|| format!("warning: the archive has a gap after revision {revision}"));
            points.push(Point {
                timeline: Some(timeline.directory.clone()),
                revision,
                notes: Vec::from_iter(note),
                ..Point::snapshot(start)
            });
        }
        replayed.extend(own);
    }
    points.extend(
        bases
            .iter()
            .filter(|base| !replayed.contains(base))
            .map(Point::snapshot),
    );
    points.sort_by_key(|point| point.base.taken);
    let first = points.iter().rposition(|point| point.base.taken <= time);
    points.split_off(first.unwrap_or(0))
}

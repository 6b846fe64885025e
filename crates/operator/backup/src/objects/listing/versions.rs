//! Adds the version listing of an S3 bucket to its plain listing.
//!
//! Every merged segment leaves a delete marker, so a timeline can have thousands of pages. The first pass finds the
//! snapshots, and leaves each timeline after one page. The second pass lists what a replay from them can use. It can
//! search for that, because the name of a segment starts with its first revision.
//!
//! A replay is the range of revisions that a restore may apply on top of a snapshot. A segment contains the revisions
//! that follow its revision `after`.
//!
//! Invariants:
//! - The end of every timeline is listed, so that writes which cannot be reached are still reported.
//! - Within a replay, only the revisions that a listed segment has are skipped.

use crate::catalog::Thinning;
use crate::storage::s3::Bucket;
use crate::storage::s3::hidden::{Position, VersionPage};
use crate::storage::store::Error;
use archive::Segment;
use archive::timeline::MERGE_PERIOD_MAX;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A search needs only one segment from each request, but proofs may come before it.
const SEARCH_ENTRIES: i32 = 20;

/// A timeline of which only the start has been listed.
pub(super) struct LongTimeline {
    /// The start of its keys, with a trailing slash.
    pub directory: String,
    position: Position,
}

fn add(page: &VersionPage, keys: &mut Thinning) {
    page.live.iter().for_each(|key| keys.add(key.clone()));
    page.hidden.keys().for_each(|key| keys.add_hidden(key.clone()));
}

/// The first pass. The bucket remembers the versions of deleted backups, so that each is read with one request.
pub(super) async fn list(bucket: &mut Bucket, prefix: &str, keys: &mut Thinning) -> Result<Vec<LongTimeline>, Error> {
    let (mut timelines, mut backups) = (Vec::<LongTimeline>::new(), BTreeMap::new());
    let mut next = Some(Position::default());
    while let Some(position) = next {
        let page = bucket.list_versions(prefix, &position, None).await?;
        add(&page, keys);
        backups.extend(
            page.hidden
                .into_iter()
                .filter(|(key, _)| Segment::from_key(key).is_none()),
        );
        next = page.next;

        let segment = page.keys.last().filter(|key| Segment::from_key(key).is_some());
        if let Some(directory) = segment.and_then(|key| key.get(..=key.rfind('/')?))
            && timelines.iter().all(|known| known.directory != directory)
            && let Some(next) = &mut next
        {
            timelines.push(LongTimeline {
                directory: directory.to_owned(),
                // No name in a timeline sorts after the tilde.
                position: std::mem::replace(next, Position::after(format!("{directory}~"))),
            });
        }
    }
    bucket.known_versions = Arc::new(backups);
    Ok(timelines)
}

/// The second pass over one timeline.
pub(super) struct TimelinePass<'a> {
    pub bucket: &'a Bucket,
    /// That of the first pass, because a position may be valid only for its own listing.
    pub prefix: &'a str,
    pub timeline: &'a LongTimeline,
    pub replays: Vec<RangeInclusive<i64>>,
    /// The id of the current encryption key.
    pub key_id: Option<String>,
}

impl TimelinePass<'_> {
    /// Lists the rest of one timeline into `keys`, and skips the pages that no replay needs.
    pub async fn run(&self, keys: &mut Thinning) -> Result<(), Error> {
        let (mut position, mut searched, mut furthest_jump) = (self.timeline.position.clone(), None, None);
        loop {
            let page = self.bucket.list_versions(self.prefix, &position, None).await?;
            add(&page, keys);
            let has_left_timeline = page
                .keys
                .last()
                .is_some_and(|key| !key.starts_with(&self.timeline.directory));
            let Some(next) = page.next.clone().filter(|_| !has_left_timeline) else {
                return Ok(());
            };

            // The next segments can be skipped if a listed one already has their revisions.
            let mut skip_to = page.keys.last().and_then(|key| keys.skip(key));
            // There is a `target` only if no replay continues after this page. It is the revision at which the next
            // replay starts, or else the timeline's end. `searched` prevents a second search for the same target.
            if let Some((first, last)) = self.segments(&page).next().zip(self.segments(&page).next_back())
                && let Some(target) = self.next_target(keys, last.after)
                && searched.replace(target) != Some(target)
            {
                let page_revisions = last.after.saturating_sub(first.after).max(1);
                // A search costs requests, and is not needed if a listed segment contains the target.
                let revision = match keys.start_of(&self.timeline.directory, self.key_id.clone(), target) {
                    Some(revision) => revision,
                    None => self.search(last, target, page_revisions).await?,
                };
                skip_to = skip_to.max(Some(self.key_before(revision)));
            }

            // A jump must lead beyond the next page's start and beyond every earlier jump. Otherwise, a server that
            // ignores an unknown key would be sent to the same one forever.
            let skip_to = skip_to.filter(|key| next.precedes(key) && Some(key) > furthest_jump.as_ref());
            furthest_jump = furthest_jump.max(skip_to.clone());
            position = skip_to.map_or(next, Position::after);
        }
    }

    fn key_before(&self, revision: i64) -> String {
        format!("{}{revision:012}", self.timeline.directory)
    }

    fn segments(&self, page: &VersionPage) -> impl DoubleEndedIterator<Item = Segment> {
        let names = page
            .keys
            .iter()
            .filter_map(|key| key.strip_prefix(&self.timeline.directory));
        names.filter_map(Segment::parse)
    }

    /// The revision at which the next replay starts, or the highest one if only the end of the timeline is left.
    /// `None` if a replay leads to the revision `listed`, so that the following segments may continue it.
    fn next_target(&self, keys: &Thinning, listed: i64) -> Option<i64> {
        let open = self.replays.iter().filter(|replay| replay.contains(&listed));
        let start = open.map(|replay| *replay.start()).max();
        if start.is_some_and(|start| keys.reach(&self.timeline.directory, start) >= listed) {
            return None;
        }
        let starts = self.replays.iter().map(|replay| *replay.start());
        Some(starts.filter(|start| *start > listed).min().unwrap_or(i64::MAX))
    }

    /// The first segment that starts at a revision or later, even if only its delete marker is left.
    async fn first_from(&self, revision: i64) -> Result<Option<Segment>, Error> {
        let position = Position::after(self.key_before(revision));
        let page = self
            .bucket
            .list_versions(self.prefix, &position, Some(SEARCH_ENTRIES))
            .await?;
        Ok(self.segments(&page).next().filter(|segment| segment.after >= revision))
    }

    /// A revision before which no segment starts that has `target`, or that ends the timeline if none has it.
    async fn search(&self, listed: Segment, target: i64, page_revisions: i64) -> Result<i64, Error> {
        let start = listed.after;
        let (mut nearest, mut end, mut step) = (listed, target, page_revisions);
        while end.saturating_sub(nearest.after) > page_revisions {
            step = step.saturating_mul(8).min(end.saturating_sub(nearest.after) / 2);
            let revision = nearest.after + step;
            match self.first_from(revision).await? {
                Some(segment) if segment.after < target => nearest = segment,
                Some(_) | None => end = revision,
            }
        }

        // A merged segment sorts with its first part, and outlives its parts. No merge joins two segments whose names
        // are more than a merge period apart.
        let mut distance = page_revisions;
        while distance < nearest.after.saturating_sub(start) {
            let earlier = self.first_from(nearest.after - distance).await?;
            if earlier.is_some_and(|segment| segment.to.saturating_add(MERGE_PERIOD_MAX) < nearest.from) {
                return Ok(nearest.after - distance);
            }
            distance = distance.saturating_mul(2);
        }
        Ok(start)
    }
}

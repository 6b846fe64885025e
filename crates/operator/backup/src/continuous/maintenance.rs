//! The background work of a recorder: it lists the store, reads segments back, and merges and deletes them.
//!
//! Invariants:
//! - The parts of a merge are deleted only right after the result was read back.
//! - Nothing is merged or deleted before the recorder has reached its cluster.
//! - An object that cannot be read or deleted does not stop the work on other timelines.

use super::proof::prove_regularly;
use super::recorder::Recording;
use super::{failure, now, read_segment, spool_segment, upload};
use crate::Error;
use crate::artifact::worker::blocking;
use crate::objects::listing::{Listing, unlisted};
use crate::storage::store::{self, Store};
use archive::recorder::HEARTBEAT;
use archive::timeline::contained;
use archive::{Segment, Timeline, TimelineId, replay, segment};
use history::activity::Activity;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The pause between two listings: at least, after new segments, and at most.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(60);
const PAUSE_IDLE: u64 = HEARTBEAT;
/// A store that keeps what is deleted is listed less often, so that it returns this many keys a second on average.
const LISTING_RATE: u64 = 200;
/// By default, each segment is read again after this long.
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Limits the bytes that one round reads for verification, and for merges.
const ROUND_BYTES: u64 = 256 << 20;
/// Verified segments are kept for their next merge, up to this size in total and for this long.
const CACHE_BYTES: usize = 24 << 20;
const CACHE_TIME: Duration = Duration::from_secs(20 * 60);
/// When the store has refused this many deletions in a timeline, the others are postponed for this long.
const REFUSALS_MAX: usize = 10;
const LOCK_PAUSE: Duration = Duration::from_secs(3600);

pub(super) async fn run(recording: &Recording) {
    tokio::join!(
        list_regularly(recording),
        maintain_regularly(recording),
        prove_regularly(recording)
    );
}

async fn list_regularly(recording: &Recording) {
    loop {
        let result = list(recording).await;
        let (listed, has_failed) = (now(), result.is_err());
        recording.state().note_listing_result(result);
        tokio::time::sleep(PAUSE_MIN).await;
        loop {
            let objects = recording.state().listing.as_ref().map_or(0, |listing| listing.objects);
            let pause = if has_failed {
                PAUSE_MIN * 5
            } else {
                Duration::from_secs(objects / LISTING_RATE).clamp(PAUSE, LOCK_PAUSE)
            };
            let is_woken = tokio::time::timeout(pause, recording.wake.notified()).await.is_ok();
            if is_woken || has_failed || recording.state().has_work || now().abs_diff(listed) >= PAUSE_IDLE {
                break;
            }
        }
    }
}

async fn list(recording: &Recording) -> Result<(), Error> {
    let location = (recording.job.open)()?.for_archive()?;
    let (before, known) = recording.state().start_listing();
    let prefix = format!("{}{}/", location.below(), recording.job.cluster);
    let mut listing = Listing::new(location, prefix);
    listing.contents.manifests = before.manifests;
    listing.contents.unreadable = before.unreadable;
    listing.contents.defects = before.defects;
    listing.garbage_prefix = Some(recording.directory(&listing));
    listing.refresh().await?;

    // The previous keys include the recorder's own uploads.
    let mut suspects = unlisted(before.keys.iter(), &listing.contents.keys);
    suspects.extend(recording.state().omission.as_ref().map(|known| known.key.clone()));
    let omission = listing.find_omission(&suspects).await?;
    recording.state().finish_listing(listing, known, omission);
    Ok(())
}

/// The timelines of this policy, newest first.
pub(super) fn own_timelines(recording: &Recording) -> Option<(Listing, Vec<Timeline>)> {
    let listing = recording.state().listing.clone()?;
    let directory = recording.directory(&listing);
    let timelines = listing.contents.timelines().into_iter().rev();
    let own = timelines
        .filter(|timeline| timeline.directory.starts_with(&directory))
        .collect();
    Some((listing, own))
}

/// One round follows each listing. It is separate from the listing, so that a long one does not delay the report.
async fn maintain_regularly(recording: &Recording) {
    let mut done = 0;
    let mut maintenance = Maintenance {
        recording,
        cache: BTreeMap::new(),
        postponed: BTreeMap::new(),
        merged: 0,
        verified: 0,
    };
    loop {
        tokio::time::sleep(PAUSE_MIN).await;
        let listings = recording.state().listings;
        if std::mem::replace(&mut done, listings) != listings {
            let problem = maintenance.round().await.err().map(|error| error.to_string());
            if let Some(problem) = &problem {
                tracing::warn!("cannot maintain the archive: {problem}");
            }
            recording.state().maintenance_problem = problem;
        }
    }
}

struct Maintenance<'a> {
    recording: &'a Recording,
    /// The files of recently verified segments, by key.
    cache: BTreeMap<String, (Instant, Vec<u8>)>,
    /// When and how the store last refused a deletion.
    postponed: BTreeMap<TimelineId, (Instant, store::Error)>,
    /// The bytes that were due in this round.
    merged: u64,
    verified: u64,
}

impl Maintenance<'_> {
    /// Returns the first error.
    async fn round(&mut self) -> Result<(), Error> {
        (self.merged, self.verified) = (0, 0);
        self.cache.retain(|_, (at, _)| at.elapsed() < CACHE_TIME);
        self.postponed.retain(|_, (at, _)| at.elapsed() < LOCK_PAUSE);
        let mut result = Ok(());
        if let Some((listing, timelines)) = own_timelines(self.recording) {
            for timeline in timelines {
                result = result.and(self.merge_and_verify(&listing, timeline).await);
            }
        }
        self.recording.state().has_work |= self.merged.max(self.verified) > ROUND_BYTES;
        if self.recording.may_change_archive()
            && let Some((listing, timelines)) = own_timelines(self.recording)
        {
            for timeline in &timelines {
                if !self.postponed.contains_key(&timeline.id) {
                    result = result.and(self.delete_garbage(&listing, timeline).await);
                }
            }
        }

        // A lock is intended. Any other refusal may be a missing permission, which lets the archive grow without limit.
        let mut refusals = self.postponed.values().map(|(_, refusal)| refusal);
        let unexplained = refusals.find(|refusal| !matches!(refusal, store::Error::Retained { .. }));
        self.recording.state().refused_deletion = unexplained.map(ToString::to_string);
        result
    }

    fn was_verified(&self, key: &str, within: Duration) -> bool {
        let last = self.recording.state().verified.get(key).copied();
        last.is_some_and(|last| u128::from(now().abs_diff(last)) < within.as_millis())
    }

    async fn merge_and_verify(&mut self, listing: &Listing, mut timeline: Timeline) -> Result<(), Error> {
        let parts = contained(timeline.segments(), |_| true).into_iter();
        let mut done: BTreeSet<Segment> = parts.map(|(part, _)| part.clone()).collect();
        timeline.exclude(|segment| done.contains(segment));
        let may_merge = self.recording.may_change_archive();
        for (result, parts) in timeline.merges(now()).into_iter().filter(|_| may_merge) {
            self.merged += result.bytes;
            if self.merged <= ROUND_BYTES {
                self.merge(listing, &timeline, result, &parts).await?;
                done.extend(parts);
            }
        }
        let interval = self.recording.state().known.verify_interval.unwrap_or(VERIFY_INTERVAL);
        for segment in timeline.segments().iter().rev() {
            if !done.contains(segment) && !self.was_verified(&timeline.key(segment), interval) {
                self.verified += segment.bytes;
                if self.verified <= ROUND_BYTES.max(segment.bytes) {
                    self.verify_and_keep(listing, &timeline, segment).await?;
                }
            }
        }
        Ok(())
    }

    async fn verify_and_keep(
        &mut self,
        listing: &Listing,
        timeline: &Timeline,
        segment: &Segment,
    ) -> Result<(), Error> {
        let Some(file) = verify(self.recording, listing, timeline, segment).await? else {
            return Ok(());
        };
        let cached: usize = self.cache.values().map(|(_, file)| file.len()).sum();
        // Older and longer segments are merged only every six hours.
        let is_merged_soon = u128::from(now().abs_diff(segment.from)) < CACHE_TIME.as_millis() / 4;
        if is_merged_soon && cached + file.len() <= CACHE_BYTES {
            self.cache.insert(timeline.key(segment), (Instant::now(), file));
        }
        Ok(())
    }

    async fn merge(
        &mut self,
        listing: &Listing,
        timeline: &Timeline,
        result: Segment,
        parts: &[Segment],
    ) -> Result<(), Error> {
        let (recording, mut files) = (self.recording, Vec::new());
        for part in parts {
            let file = match self.cache.remove(&timeline.key(part)) {
                Some((_, file)) => Some(file),
                None => verify(recording, listing, timeline, part).await?,
            };
            let Some(file) = file else { return Ok(()) };
            files.push((part.clone(), file));
        }
        let (id, location, spool) = (timeline.id, listing.location.clone(), recording.job.spool.clone());
        let uri = location.store.uri(&timeline.directory);
        let (segment, file) = blocking(move || {
            let file = replay::merge(id, &result, &files).map_err(failure(uri))?;
            spool_segment(&location, &spool, result, file)
        })
        .await?;
        upload(&listing.location, &timeline.key(&segment), &file).await?;
        recording.state().add_key(timeline.key(&segment));
        self.verify_and_keep(listing, timeline, &segment).await
    }

    fn expired(&self, listing: &Listing, timeline: &Timeline) -> Vec<String> {
        let state = self.recording.state();
        // Nothing expires because one clock is ahead.
        let time = now().min(state.operator_time);
        let horizon = time.saturating_sub(self.recording.retention());
        // While nothing is recorded, the archive may be all that is left of the cluster.
        let is_recording = state.stored.is_some_and(|(_, (_, time))| time > horizon);
        match &state.cluster {
            // A manifest that was not listed or read may show that the timeline belongs to another cluster.
            Some(cluster) if is_recording && listing.incomplete.is_none() && state.omission.is_none() => listing
                .contents
                .expired(timeline, &state.bases(self.recording.policy()), cluster, horizon),
            _ => Vec::new(),
        }
    }

    async fn delete_garbage(&mut self, listing: &Listing, timeline: &Timeline) -> Result<(), Error> {
        let parts = contained(timeline.segments(), |_| true).into_iter();
        let parts = Vec::from_iter(parts.map(|(part, merged)| (timeline.key(part), Some(merged))));
        let expired = Vec::from_iter(self.expired(listing, timeline).into_iter().map(|key| (key, None)));
        for garbage in [parts, expired] {
            let mut refusals = 0;
            for (key, merged) in garbage {
                // A failed proof must outlive its segments.
                if refusals >= REFUSALS_MAX || (refusals > 0 && Segment::from_key(&key).is_none()) {
                    break;
                }
                if let Some(merged) = merged
                    && !self.was_verified(&timeline.key(merged), Duration::from_millis(PAUSE_IDLE))
                    && verify(self.recording, listing, timeline, merged).await?.is_none()
                {
                    return Ok(());
                }
                if let Some(refusal) = delete(&listing.location.store, &key).await? {
                    refusals += 1;
                    self.postponed.insert(timeline.id, (Instant::now(), refusal));
                } else {
                    self.recording.state().remove_key(&key);
                }
            }
        }
        Ok(())
    }
}

/// Deletes an object. Returns the refusal if a store that works keeps it.
async fn delete(store: &Store, key: &str) -> Result<Option<store::Error>, store::Error> {
    let error = match store.delete(key).await {
        // The store hides a locked object, and its lifecycle rule removes it later.
        Ok(()) | Err(store::Error::Locked { .. }) => return Ok(None),
        Err(refusal @ store::Error::Retained { .. }) => return Ok(Some(refusal)),
        Err(error) => error,
    };
    // Each server has its own codes for a lock, so only another request can tell a refusal from an outage.
    match store.get(key).await {
        Ok(Some(_)) | Err(store::Error::Inaccessible { .. }) => Ok(Some(error)),
        Ok(None) => {
            tracing::warn!(%error, "the deleted object may stay in the store as an old version");
            Ok(None)
        }
        Err(_) => Err(error),
    }
}

/// Reads a segment and records the result. Returns its file, unless it is unusable.
async fn verify(
    recording: &Recording,
    listing: &Listing,
    timeline: &Timeline,
    segment: &Segment,
) -> Result<Option<Vec<u8>>, Error> {
    let key = timeline.key(segment);
    let read = async {
        let file = read_segment(&listing.location, &key, segment).await?;
        let (id, segment) = (timeline.id, segment.clone());
        let decoded = blocking(move || {
            let mut activity = Activity::new(segment.to);
            segment::read(&file, id, &segment, &mut activity)?;
            activity.shrink();
            Ok((file, activity))
        });
        decoded.await.map_err(failure(listing.location.store.uri(&key)))
    };

    match read.await {
        Ok((file, activity)) => {
            let mut state = recording.state();
            state.verified.insert(key.clone(), now());
            state.activity.insert(key, activity);
            Ok(Some(file))
        }
        // Another recorder may have merged it. The listing shows whether it left a hole.
        Err(Error::Missing { .. }) => {
            recording.wake.notify_one();
            Ok(None)
        }
        Err(error) => recording.state().note_defect(&key, error).map(|()| None),
    }
}

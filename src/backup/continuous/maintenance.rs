//! The background work of a recorder: it lists the store, reads segments back, merges and deletes them, and proves each chain with
//! the next snapshot.
//!
//! Invariant: the parts of a merge are deleted only after the result was read back.

use super::difference::different_keys;
use super::recorder::Recording;
use super::replay::Replay;
use super::{failure, now, read_segment, spool_segment, upload, upload_empty};
use crate::backup::listing::Listing;
use crate::backup::worker::blocking;
use crate::backup::{Error, store};
use crate::planner::resolver::Route;
use archive::recorder::HEARTBEAT;
use archive::timeline::Proof;
use archive::{Base, Segment, Timeline, replay, segment};
use history::activity::Activity;
use std::time::Duration;

/// The pause between two listings: at least, after new segments, and at most.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(60);
const PAUSE_IDLE: u64 = HEARTBEAT;
/// Each segment is read again after this many milliseconds.
const VERIFY_INTERVAL: u64 = 24 * 3_600_000;
/// Limits the bytes that one round reads for verification, and for merges.
const ROUND_BYTES: u64 = 256 << 20;
const PROOF_RETRY: Duration = Duration::from_secs(600);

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
            let pause = if has_failed { PAUSE_MIN * 5 } else { PAUSE };
            let is_woken = tokio::time::timeout(pause, recording.wake.notified()).await.is_ok();
            if is_woken || has_failed || recording.state().has_work || now().abs_diff(listed) >= PAUSE_IDLE {
                break;
            }
        }
    }
}

async fn list(recording: &Recording) -> Result<(), Error> {
    let location = (recording.job.open)()?;
    let (before, known) = recording.state().start_listing();
    let prefix = format!("{}{}/", location.below(), recording.job.cluster);
    let mut listing = Listing::new(location, prefix);
    listing.contents.manifests = before;
    listing.refresh().await?;
    recording.state().finish_listing(listing, known);
    Ok(())
}

/// The timelines of this policy, newest first.
fn own_timelines(recording: &Recording) -> Option<(Listing, Vec<Timeline>)> {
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
    loop {
        tokio::time::sleep(PAUSE_MIN).await;
        let listings = recording.state().listings;
        if std::mem::replace(&mut done, listings) != listings {
            let problem = maintain(recording).await.err().map(|error| error.to_string());
            if let Some(problem) = &problem {
                tracing::warn!("cannot maintain the archive: {problem}");
            }
            recording.state().maintenance_problem = problem;
        }
    }
}

async fn maintain(recording: &Recording) -> Result<(), Error> {
    let Some((listing, timelines)) = own_timelines(recording) else {
        return Ok(());
    };
    let (mut merged, mut verified) = (0, 0);
    for timeline in &timelines {
        let mut read = Vec::new();
        for (result, parts) in timeline.merges(now()) {
            merged += result.bytes;
            if merged <= ROUND_BYTES {
                merge(recording, &listing, timeline, result, &parts).await?;
                read.extend(parts);
            }
        }
        read.sort();
        for segment in timeline
            .segments()
            .iter()
            .rev()
            .filter(|segment| read.binary_search(segment).is_err())
        {
            let last = recording.state().verified.get(&timeline.key(segment)).copied();
            if last.is_none_or(|last| now().abs_diff(last) >= VERIFY_INTERVAL) {
                verified += segment.bytes;
                if verified <= ROUND_BYTES.max(segment.bytes) {
                    verify(recording, &listing, timeline, segment).await?;
                }
            }
        }
    }
    recording.state().has_work |= merged.max(verified) > ROUND_BYTES;
    delete_garbage(recording).await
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

async fn merge(
    recording: &Recording,
    listing: &Listing,
    timeline: &Timeline,
    result: Segment,
    parts: &[Segment],
) -> Result<(), Error> {
    let mut files = Vec::new();
    for part in parts {
        let Some(file) = verify(recording, listing, timeline, part).await? else {
            return Ok(());
        };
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
    verify(recording, listing, timeline, &segment).await.map(drop)
}

async fn delete_garbage(recording: &Recording) -> Result<(), Error> {
    let Some((listing, timelines)) = own_timelines(recording) else {
        return Ok(());
    };
    let (bases, horizon) = (
        recording.state().bases(recording.policy()),
        now().saturating_sub(recording.retention()),
    );
    let cluster = recording.state().cluster.clone();
    for timeline in &timelines {
        // Only a verification that has just happened justifies a deletion.
        let is_verified = |segment: &Segment| {
            let verified = recording.state().verified.get(&timeline.key(segment)).copied();
            verified.is_some_and(|at| now().abs_diff(at) < PAUSE_IDLE)
        };
        let mut garbage = timeline.redundant(is_verified);
        // While nothing is recorded, the archive may be all that is left of the cluster.
        let is_recording = recording.state().stored.is_some_and(|(_, (_, time))| time > horizon);
        // A manifest that was not read may show that the timeline belongs to another cluster.
        if let Some(cluster) = &cluster
            && is_recording
            && listing.incomplete.is_none()
        {
            garbage.extend(listing.contents.expired(timeline, &bases, cluster, horizon));
        }
        for key in garbage {
            match listing.location.store.delete(&key).await {
                // The store hides a locked object, and its lifecycle rule removes it later.
                Ok(()) | Err(store::Error::Locked { .. }) => recording.state().remove_key(&key),
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

async fn prove_regularly(recording: &Recording) {
    let mut done = None;
    loop {
        tokio::time::sleep(PAUSE_MIN).await;
        let version = {
            let state = recording.state();
            Some((state.listings, state.stored))
        };
        if std::mem::replace(&mut done, version) != version
            && let Err(error) = prove_next(recording).await
        {
            tracing::warn!("cannot compare the archive with the newest snapshot: {error}");
            tokio::time::sleep(PROOF_RETRY).await;
        }
    }
}

/// Replays the chain before the newest snapshot of a timeline, and compares the hashes.
async fn prove_next(recording: &Recording) -> Result<(), Error> {
    let Some((listing, timelines)) = own_timelines(recording) else {
        return Ok(());
    };
    // Any snapshot can serve as a witness.
    let unusable = recording.state().known.unusable.clone();
    let contents = &listing.contents;
    let bases = contents.bases(|manifest| contents.can_open(manifest) && !unusable.contains(&manifest.backup));
    let due = timelines
        .iter()
        .filter(|timeline| timeline.disproof().is_none())
        .find_map(|timeline| {
            let own = timeline.bases(&bases);
            let newest = *own.last()?;
            let before: &Base = own.iter().rfind(|base| base.revision < newest.revision)?;
            let is_open = timeline.proofs.iter().all(|proof| proof.to != newest.revision);
            // etcd's hash of an empty key space depends on the progress of its compaction.
            let manifest = contents
                .manifests
                .get(&newest.name)
                .filter(|manifest| manifest.live_keys != Some(0))?;
            (is_open && timeline.reach(before.revision) >= newest.revision)
                .then_some((timeline, before, newest, manifest))
        });
    let Some((timeline, before, newest, manifest)) = due else {
        return Ok(());
    };
    let spool = &recording.job.spool;
    let directory = tempfile::tempdir_in(spool).map_err(Error::unwritable(spool))?;
    let mut replay = Replay {
        listing: listing.clone(),
    };
    let route = Route {
        timeline: Some(timeline.directory.clone()),
        revision: newest.revision,
        ..Route::to_snapshot(contents.snapshot(before))
    };
    let scratch = directory.path().join("snapshot.db");
    let hash = match replay.download(&route.snapshot, &scratch).await? {
        Some(snapshot) => replay.hash(&snapshot, &route, manifest.compact_revision).await?,
        None => None,
    };
    let Some(hash) = hash else {
        if let Some(listing) = &mut recording.state().listing {
            listing.contents.defects.extend(replay.listing.contents.defects);
        }
        recording.wake.notify_one();
        return Err(Error::Search("part of the segment chain is unusable".to_owned()));
    };
    let proof = Proof {
        from: before.revision,
        to: newest.revision,
        holds: hash == manifest.hash,
    };
    let key = format!("{}{}", timeline.directory, proof.name());
    upload_empty(&listing.location, &key, spool).await?;
    recording.state().add_key(key);
    let (from, to) = (proof.from, proof.to);
    if proof.holds {
        tracing::info!("the replay from revision {from} to {to} has the hash of the snapshot");
        return Ok(());
    }
    tracing::warn!(
        "the replay from revision {from} to {to} has hash {hash}, but the snapshot has {}",
        manifest.hash
    );
    recording.state().disproved.insert(timeline.id);
    if let Some(keys) = different_keys(
        &mut replay,
        [route, Route::to_snapshot(contents.snapshot(newest))],
        &scratch,
    )
    .await?
    {
        let witnesses = if manifest.confirmed_by.is_empty() {
            "no other member confirms the snapshot, so either may be correct"
        } else {
            "another member confirms the snapshot"
        };
        let difference = format!(
            "the replay up to revision {to} differs from backup {} in {keys}; {witnesses}",
            manifest.backup
        );
        tracing::warn!("{difference}");
        recording.state().differences.insert(timeline.id, difference);
    }
    Ok(())
}

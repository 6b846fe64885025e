//! The background work of a recorder: it lists the store, reads segments back, merges and deletes them, and proves each chain with
//! the next snapshot.
//!
//! Invariants:
//! - The parts of a merge are deleted only after the result was read back.
//! - The timelines of an earlier cluster with the same name are never deleted.

use super::recorder::Recording;
use super::replay::{Point, Replay};
use super::{Catalog, blocking, failure, now, read_segment, spool_failure, spool_segment, upload};
use crate::backup::{Error, Manifest, store};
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
    let mut catalog = Catalog::new(location, prefix);
    catalog.manifests = before;
    catalog.refresh().await?;
    recording.state().finish_listing(catalog, known);
    Ok(())
}

/// The timelines of this policy, newest first.
fn own_timelines(recording: &Recording) -> Option<(Catalog, Vec<Timeline>)> {
    let catalog = recording.state().catalog.clone()?;
    let directory = recording.directory(&catalog);
    let timelines = catalog.timelines().into_iter().rev();
    let own = timelines
        .filter(|timeline| timeline.directory.starts_with(&directory))
        .collect();
    Some((catalog, own))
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
    let Some((catalog, timelines)) = own_timelines(recording) else {
        return Ok(());
    };
    let (mut merged, mut verified) = (0, 0);
    for timeline in &timelines {
        let mut read = Vec::new();
        for (result, parts) in timeline.merges(now()) {
            merged += result.bytes;
            if merged <= ROUND_BYTES {
                merge(recording, &catalog, timeline, result, &parts).await?;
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
                    verify(recording, &catalog, timeline, segment).await?;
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
    catalog: &Catalog,
    timeline: &Timeline,
    segment: &Segment,
) -> Result<Option<Vec<u8>>, Error> {
    let key = timeline.key(segment);
    let read = async {
        let file = read_segment(&catalog.location, &key, segment).await?;
        let (id, segment) = (timeline.id, segment.clone());
        let decoded = blocking(move || {
            let mut activity = Activity::new(segment.to);
            segment::read(&file, id, &segment, &mut activity)?;
            activity.shrink();
            Ok((file, activity))
        });
        decoded.await.map_err(failure(catalog.location.store.uri(&key)))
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
    catalog: &Catalog,
    timeline: &Timeline,
    result: Segment,
    parts: &[Segment],
) -> Result<(), Error> {
    let mut files = Vec::new();
    for part in parts {
        let Some(file) = verify(recording, catalog, timeline, part).await? else {
            return Ok(());
        };
        files.push((part.clone(), file));
    }
    let (id, location, spool) = (timeline.id, catalog.location.clone(), recording.job.spool.clone());
    let uri = location.store.uri(&timeline.directory);
    let (segment, file) = blocking(move || {
        let file = replay::merge(id, &result, &files).map_err(failure(uri))?;
        spool_segment(&location, &spool, result, file)
    })
    .await?;
    upload(&catalog.location, &timeline.key(&segment), &file).await?;
    recording.state().add_key(timeline.key(&segment));
    verify(recording, catalog, timeline, &segment).await.map(drop)
}

async fn delete_garbage(recording: &Recording) -> Result<(), Error> {
    let Some((catalog, timelines)) = own_timelines(recording) else {
        return Ok(());
    };
    let (bases, horizon) = (recording.state().bases(), now().saturating_sub(recording.retention()));
    let cluster = recording.state().cluster.clone();
    for timeline in &timelines {
        // Only a verification that has just happened justifies a deletion.
        let is_verified = |segment: &Segment| {
            let verified = recording.state().verified.get(&timeline.key(segment)).copied();
            verified.is_some_and(|at| now().abs_diff(at) < PAUSE_IDLE)
        };
        let mut garbage = timeline.redundant(is_verified);
        let is_foreign = |manifest: &Manifest| {
            let is_own = cluster.as_ref().is_some_and(|(id, uid)| match uid {
                Some(_) => *uid == manifest.cluster_uid,
                None => *id == timeline.id.cluster_id,
            });
            super::base(manifest).cluster_id == timeline.id.cluster_id && !is_own
        };
        // While nothing is recorded, the archive may be all that is left of the cluster.
        let is_recording = recording.state().stored.is_some_and(|(_, (_, time))| time > horizon);
        if is_recording && !catalog.manifests.values().any(is_foreign) {
            garbage.extend(timeline.expired(&bases, horizon));
        }
        for key in garbage {
            match catalog.location.store.delete(&key).await {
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
    let Some((catalog, timelines)) = own_timelines(recording) else {
        return Ok(());
    };
    let bases = recording.state().bases();
    let due = timelines
        .iter()
        .filter(|timeline| timeline.disproof().is_none())
        .find_map(|timeline| {
            let own = timeline.bases(&bases);
            let newest = *own.last()?;
            let before: &Base = own.iter().rfind(|base| base.revision < newest.revision)?;
            let is_open = timeline.proofs.iter().all(|proof| proof.to != newest.revision);
            // etcd's hash of an empty key space depends on the progress of its compaction.
            let manifest = catalog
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
    let directory = tempfile::tempdir_in(spool).map_err(spool_failure(spool))?;
    let mut replay = Replay {
        catalog: catalog.clone(),
        accepts: &|_| true,
        etcdutl: &recording.job.etcdutl,
    };
    let point = Point {
        timeline: Some(timeline.directory.clone()),
        revision: newest.revision,
        ..Point::snapshot(before)
    };
    let hash = match replay.download(before, &directory.path().join("snapshot.db")).await? {
        Some(snapshot) => replay.hash(&snapshot, &point, manifest.compact_revision).await?,
        None => None,
    };
    let Some(hash) = hash else {
        if let Some(catalog) = &mut recording.state().catalog {
            catalog.defects.extend(replay.catalog.defects);
        }
        recording.wake.notify_one();
        return Err(Error::Search("part of the segment chain is unusable".to_owned()));
    };
    let proof = Proof {
        from: before.revision,
        to: newest.revision,
        holds: hash == manifest.hash,
    };
    let (key, empty) = (
        format!("{}{}", timeline.directory, proof.name()),
        directory.path().join("proof"),
    );
    std::fs::write(&empty, "").map_err(spool_failure(&empty))?;
    upload(&catalog.location, &key, &empty).await?;
    tracing::info!(
        "replay from revision {} to {}: hash {hash}, but the snapshot has {}",
        proof.from,
        proof.to,
        manifest.hash
    );
    let mut state = recording.state();
    state.add_key(key);
    state.disproved.extend((!proof.holds).then_some(timeline.id));
    Ok(())
}

//! Proves each chain of segments: its replay must have the hash of the next snapshot.

use super::difference::different_keys;
use super::maintenance::{PAUSE_MIN, own_timelines};
use super::recorder::Recording;
use super::replay::Replay;
use super::upload_empty;
use crate::{Error, Manifest};
use archive::Base;
use archive::timeline::Proof;
use planner::resolver::Route;
use std::fmt::Display;
use std::time::Duration;

const PROOF_RETRY: Duration = Duration::from_secs(600);

pub(super) async fn prove_regularly(recording: &Recording) {
    let mut done = None;
    loop {
        tokio::time::sleep(PAUSE_MIN).await;
        let version = {
            let state = recording.state();
            Some((state.listings, state.stored))
        };
        if recording.may_change_archive()
            && std::mem::replace(&mut done, version) != version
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

    // Unlike a window, a proof can also use the snapshots of other policies, because it needs them only once.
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
            let is_unproven = timeline.proofs.iter().all(|proof| proof.to != newest.revision);
            // etcd's hash of an empty key space depends on the progress of its compaction.
            let manifest = contents
                .manifests
                .get(&newest.name)
                .filter(|manifest| manifest.live_keys != Some(0))?;
            (is_unproven && timeline.reach(before.revision) >= newest.revision)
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
    // The replay has noted the unusable object only in its own copy of the listing.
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
    let routes = [route, Route::to_snapshot(contents.snapshot(newest))];
    if let Some(keys) = different_keys(&mut replay, routes, &scratch).await? {
        let difference = describe_difference(to, manifest, &keys);
        tracing::warn!("{difference}");
        recording.state().differences.insert(timeline.id, difference);
    }
    Ok(())
}

fn describe_difference(to: i64, manifest: &Manifest, keys: impl Display) -> String {
    let witnesses = if manifest.confirmed_by.is_empty() {
        "no other member confirms the snapshot, so either may be correct"
    } else {
        "another member confirms the snapshot"
    };
    format!(
        "the replay up to revision {to} differs from backup {} in {keys}; {witnesses}",
        manifest.backup
    )
}

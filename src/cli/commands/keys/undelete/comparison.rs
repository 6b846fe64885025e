//! Compares the old values with the present ones, and decides which of them are written.

use super::choice::Choice;
use super::plan::{KeyFailure, LISTED_MAX, Object, Plan};
use crate::cli::commands::keys::live::{Live, Progress, READ_KEYS};
use crate::cli::commands::keys::retry::retry;
use anyhow::ensure;
use archive::Change;
use bytes::Bytes;
use history::kubernetes::{self, Metadata};
use history::schedule::Write;
use history::undelete::{self, Skip};
use history::{Filter, display};
use proto::mvccpb::KeyValue;
use std::collections::BTreeMap;

/// Returns the writes that restore the keys of `choice`, and counts the skipped keys in `plan`. `live` reads the
/// present values from the members. Only Kubernetes objects have metadata.
pub(super) async fn compare(
    live: &Live,
    choice: &Choice,
    filter: &Filter,
    overwrite: bool,
    plan: &mut Plan,
) -> anyhow::Result<Vec<Write>> {
    let (mut writes, mut gone_uids, mut is_lease_alive, mut progress) =
        (Vec::new(), Vec::new(), BTreeMap::new(), Progress::new());
    for (number, batch) in choice.keys.chunks(READ_KEYS).enumerate() {
        let keys: Vec<Bytes> = batch.iter().map(|candidate| candidate.key.clone()).collect();
        for (candidate, present) in batch.iter().zip(retry(|| live.keys.get(&keys, 0)).await?) {
            let old = choice.excerpt.change(candidate.offset)?;
            let metadata = kubernetes::metadata(&old.value);
            if old.lease != 0 && !is_lease_alive.contains_key(&old.lease) {
                is_lease_alive.insert(old.lease, retry(|| live.keys.lease_ttl(old.lease)).await?.is_some());
            }

            let current = present
                .as_ref()
                .and_then(|present| kubernetes::metadata(&present.value));
            // A terminating object is about to disappear, so it does not count as the old one even with its UID.
            let is_same_object = (current.as_ref().zip(metadata.as_ref()))
                .is_some_and(|(current, old)| current.uid == old.uid && !current.is_terminating);
            // An interrupted undelete has left such an object without its owner references. It exists, but still has to
            // be completed.
            let is_detached = candidate.is_detached && is_same_object;

            // Some objects, such as Events, are skipped whatever their present value is. So are gracefully stopped pods
            // that a controller recreates, but only the history shows those, through `candidate.skip`.
            let was_stopped = false;
            let unconditional_skip =
                (candidate.skip).or(undelete::skip_reason(&old, metadata.as_ref(), filter, was_stopped));
            let skip = unconditional_skip.or(match &present {
                Some(_) if is_detached => None,
                Some(present) if present.value == old.value => Some(Skip::Unchanged),
                Some(_) if !overwrite => Some(Skip::Exists),
                _ => (is_lease_alive.get(&old.lease) == Some(&false)).then_some(Skip::LeaseEnded),
            });
            let Some(skip) = skip else {
                plan.warnings.extend(lost_volume(live, &old, metadata.as_ref()).await?);
                // The write is guarded by the key's revision, which is 0 while the key does not exist.
                let expected = present.map_or(0, |present| present.mod_revision);
                let mut write = Write::new(&old, candidate.offset, metadata, expected);
                (write.is_present, write.is_detached) = (is_same_object, is_detached);
                writes.push(write);
                continue;
            };

            *plan.skipped.entry(skip.describe()).or_default() += 1;
            if present.is_none() {
                plan.failures.extend(leased_key_failure(choice, &old, skip));
            }
            // The old object neither exists nor is restored, so its dependents lose this owner.
            if !is_same_object {
                gone_uids.extend(metadata.map(|metadata| metadata.uid));
            }
            // A terminating object still occupies the key. Skipping it is a failure, because it will soon be missing.
            if let Some(current) = current.filter(|current| skip == Skip::Exists && current.is_terminating) {
                ensure!(
                    current.builtin_kind() != Some("Namespace"),
                    "the namespace is still being deleted, and its controller would delete the restored objects: \
                     wait until it is gone, or use --overwrite"
                );
                plan.failures.push(KeyFailure {
                    key: display::key(&old.key),
                    reason: "it is still being deleted: run this again when it is gone".to_owned(),
                });
            }
        }
        progress.show(format_args!(
            "compared {} of {} keys",
            number * READ_KEYS,
            choice.keys.len()
        ));
    }

    // The garbage collector would delete a restored object again if its owners stay missing.
    let objects = writes.iter().map(|write| (write.uid.as_str(), write.owners.as_slice()));
    let abandoned = undelete::abandoned(gone_uids.iter().map(String::as_str), objects);
    if !abandoned.is_empty() {
        writes.retain(|write| !abandoned.contains(&write.uid));
        *plan.skipped.entry(Skip::OwnerGone.describe()).or_default() += abandoned.len();
    }

    add_to_plan(plan, choice, &writes)?;
    Ok(writes)
}

/// A missing key with a live lease is skipped, because its holder may have released it. Unless the key is known to be a
/// lock, it may as well have been deleted by accident, so the command must not report success.
fn leased_key_failure(choice: &Choice, old: &Change, skip: Skip) -> Option<KeyFailure> {
    let remedy = match (skip, choice.released.get(&old.key[..])) {
        _ if undelete::is_lock(old) => return None,
        (Skip::Released, Some(deletion)) => format!("--deletion {}", deletion.revision),
        (Skip::MayBeReleased, _) => "--at".to_owned(),
        _ => return None,
    };
    Some(KeyFailure {
        key: display::key(&old.key),
        reason: format!("it has a lease, and its holder may have released it: {remedy} restores it"),
    })
}

/// Lists and counts the objects that will be written.
fn add_to_plan(plan: &mut Plan, choice: &Choice, writes: &[Write]) -> anyhow::Result<()> {
    for write in writes {
        let object = Object::new(&choice.excerpt.change(write.offset)?);
        if let Some(kind) = &object.kind {
            *plan.kinds.entry(kind.clone()).or_default() += 1;
        }
        plan.overwrites += usize::from(write.expected != 0 && !write.is_detached);
        plan.objects.push(object);
    }

    plan.keys = writes.len();
    plan.examples = plan
        .objects
        .iter()
        .take(LISTED_MAX)
        .map(|object| object.key.clone())
        .collect();
    Ok(())
}

fn terminating_kind(present: &KeyValue) -> Option<String> {
    let metadata = kubernetes::metadata(&present.value).filter(|metadata| metadata.is_terminating)?;
    Some(display::key(metadata.kind.as_bytes()))
}

/// A warning if this is a claim whose volume was deleted.
async fn lost_volume(live: &Live, old: &Change, metadata: Option<&Metadata>) -> anyhow::Result<Option<String>> {
    let key = display::key(&old.key);
    let Some((root, claim)) = key.split_once("/persistentvolumeclaims/") else {
        return Ok(None);
    };
    if metadata.is_none() {
        let unknown = format!(
            "claim {claim} is encrypted, so it is unknown whether its volume exists. The contents of a deleted \
             volume cannot be restored"
        );
        return Ok(kubernetes::is_encrypted(&old.value).then_some(unknown));
    }
    let object = kubernetes::object(&old.value).unwrap_or_default();
    let Some(volume) = object["spec"]["volumeName"].as_str() else {
        return Ok(None);
    };
    let keys = [Bytes::from(format!("{root}/persistentvolumes/{volume}"))];
    let found = retry(|| live.keys.get(&keys, 0)).await?.pop().flatten();
    let volume = display::key(volume.as_bytes());
    let lost = format!(
        "volume {volume} of claim {claim} was deleted, and undelete cannot recover its contents: \
         restore them from a volume snapshot"
    );
    Ok(found
        .is_none_or(|found| terminating_kind(&found).is_some())
        .then_some(lost))
}

//! Consistency of watches, lists and acknowledged changes.

use super::watch::{ChangeType, Event};
use super::workload::ResourceLog;
use crate::harness::access::Access;
use anyhow::{Context, bail, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// Both watches received the same events in the same order.
pub fn check_watches_agree(resource: &ResourceLog) -> anyhow::Result<String> {
    let [first, second] = &resource.watches;
    let mut pairs = first.events.iter().zip(&second.events).enumerate();
    if let Some((index, (a, b))) = pairs.find(|(_, (a, b))| a != b) {
        bail!("event {index} is {a:?} in one watch and {b:?} in the other");
    }
    ensure!(
        first.events.len() == second.events.len(),
        "{} events in one watch and {} in the other",
        first.events.len(),
        second.events.len()
    );
    let count = |change: ChangeType| first.events.iter().filter(|event| event.change == change).count();
    Ok(format!(
        "{} events ({} added, {} modified, {} deleted), {} and {} reconnects",
        first.events.len(),
        count(ChangeType::Added),
        count(ChangeType::Modified),
        count(ChangeType::Deleted),
        first.reconnects,
        second.reconnects
    ))
}

/// Every acknowledged change has exactly one event.
pub fn check_changes_observed(resources: [&ResourceLog; 2]) -> anyhow::Result<String> {
    let mut count = 0;
    for resource in resources {
        let events = &resource.watches[0].events;
        let unique: BTreeSet<(&str, u64, ChangeType)> = events
            .iter()
            .map(|event| (event.name.as_str(), event.revision, event.change))
            .collect();
        ensure!(unique.len() == events.len(), "duplicate events of {}", resource.name);
        for acked in &resource.acked {
            let observed = match acked.revision {
                Some(revision) => unique.contains(&(acked.name.as_str(), revision, acked.change)),
                // The revision is unknown after a deletion, and if the first response was lost.
                None => events
                    .iter()
                    .any(|event| event.name == acked.name && event.change == acked.change),
            };
            ensure!(observed, "no event for {acked:?} of {}", resource.name);
            count += 1;
        }
    }
    Ok(format!("{count} changes"))
}

/// The objects that exist after the events up to a revision, with their revisions.
fn state_at(events: &[Event], revision: u64) -> BTreeMap<&str, u64> {
    let mut state = BTreeMap::new();
    for event in events.iter().take_while(|event| event.revision <= revision) {
        match event.change {
            ChangeType::Added | ChangeType::Modified => state.insert(event.name.as_str(), event.revision),
            ChangeType::Deleted => state.remove(event.name.as_str()),
        };
    }
    state
}

/// Whether the suite created the object. Others, such as kube-root-ca.crt, may be older than the watch.
fn is_own(name: &str) -> bool {
    name.starts_with("o-") || name.starts_with("zz-")
}

/// Every list equals the state that the events up to its revision result in.
pub fn check_lists(resource: &ResourceLog) -> anyhow::Result<String> {
    let events = &resource.watches[0].events;
    let mut largest = 0;
    for (revision, objects) in &resource.lists {
        let objects = objects.iter().filter(|(name, _)| is_own(name));
        let objects: BTreeMap<&str, u64> = objects.map(|(name, revision)| (name.as_str(), *revision)).collect();
        let mut expected = state_at(events, *revision);
        expected.retain(|name, _| is_own(name));
        if objects != expected {
            let missing = expected
                .iter()
                .find(|(name, revision)| objects.get(*name) != Some(revision));
            let unexpected = objects
                .iter()
                .find(|(name, revision)| expected.get(*name) != Some(revision));
            bail!(
                "a list of {} at {revision} has {} objects, expected {}: missing {missing:?}, unexpected {unexpected:?}",
                resource.name,
                objects.len(),
                expected.len()
            );
        }
        largest = largest.max(objects.len());
    }
    let lists = resource.lists.len();
    ensure!(lists > 1, "only {lists} lists of {}", resource.name);
    Ok(format!(
        "{lists} of {}, up to {largest} objects, {} restarted after expiry",
        resource.name, resource.expired_lists
    ))
}

/// The API server has compacted the store.
pub async fn check_compacted(access: &Access) -> anyhow::Result<String> {
    let mut client = access.client().await?;
    let response = client.get("compact_rev_key", None).await?;
    let kv = response.kvs().first().context("compact_rev_key is missing")?;
    let (revision, rounds) = (kv.value_str()?.to_owned(), kv.version());
    let options = etcd_client::GetOptions::new().with_revision(2);
    let Err(error) = client.get("compact_rev_key", Some(options)).await else {
        bail!("revision 2 can still be read; compact_rev_key is {revision}");
    };
    ensure!(error.to_string().contains("has been compacted"), "revision 2: {error}");
    Ok(format!("to revision {revision}, round {rounds}"))
}

#[cfg(test)]
mod tests {
    use super::super::watch::WatchLog;
    use super::super::workload::AckedChange;
    use super::*;

    fn event(change: ChangeType, name: &str, revision: u64) -> Event {
        let name = name.to_owned();
        Event { change, name, revision }
    }

    fn consistent() -> ResourceLog {
        let watch = || WatchLog {
            events: vec![
                event(ChangeType::Added, "o-1", 5),
                event(ChangeType::Modified, "o-1", 7),
                event(ChangeType::Added, "o-2", 8),
                event(ChangeType::Deleted, "o-1", 9),
            ],
            ..WatchLog::default()
        };
        let acked = |change, name: &str, revision| AckedChange {
            change,
            name: name.to_owned(),
            revision,
        };
        let list = |revision, objects: &[(&str, u64)]| {
            let objects = objects.iter().map(|(name, revision)| ((*name).to_owned(), *revision));
            (revision, objects.collect())
        };
        ResourceLog {
            name: "ConfigMaps",
            watches: [watch(), watch()],
            acked: vec![
                acked(ChangeType::Added, "o-1", Some(5)),
                acked(ChangeType::Added, "o-2", Some(8)),
                acked(ChangeType::Deleted, "o-1", None),
            ],
            lists: vec![list(7, &[("o-1", 7)]), list(9, &[("o-2", 8), ("kube-root-ca.crt", 3)])],
            expired_lists: 0,
        }
    }

    #[test]
    fn accepts_consistent_logs() {
        check_watches_agree(&consistent()).expect("watches agree");
        check_changes_observed([&consistent(), &consistent()]).expect("all changes are observed");
        check_lists(&consistent()).expect("lists are consistent");
    }

    #[test]
    fn detects_inconsistent_logs() {
        let mut lost_event = consistent();
        lost_event.watches[1].events.remove(1);
        assert!(check_watches_agree(&lost_event).is_err());
        let mut short_watch = consistent();
        short_watch.watches[1].events.pop();
        assert!(check_watches_agree(&short_watch).is_err());
        let mut unobserved = consistent();
        unobserved.acked[1].revision = Some(6);
        assert!(check_changes_observed([&unobserved, &consistent()]).is_err());
        let mut deleted_object = consistent();
        deleted_object.lists[1].1.insert("o-1".to_owned(), 7);
        assert!(check_lists(&deleted_object).is_err());
        let mut missing_object = consistent();
        missing_object.lists[0].1.clear();
        assert!(check_lists(&missing_object).is_err());
    }
}

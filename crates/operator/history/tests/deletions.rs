//! The choice of a run of deletions and the order of its writes, against plain models.

use archive::{Change, Sink};
use bytes::Bytes;
use history::deletions::{self, Criteria};
use history::excerpt::Writer;
use history::schedule::{self, Step, Write};
use history::{Excerpt, Filter, Part, display, kubernetes};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::collections::BTreeMap;

const SEEDS: u64 = 500;
const NAMESPACE: &str = "/registry/namespaces/shop";

type Values = BTreeMap<String, String>;

fn put(revision: i64, key: &str, value: impl Into<Bytes>) -> Change {
    let (key, value, time) = (key.to_owned().into(), value.into(), revision as u64 * 1000);
    Change {
        key,
        revision,
        value,
        time,
        version: 1,
        ..Change::default()
    }
}

fn delete(revision: i64, key: &str) -> Change {
    Change {
        deleted: true,
        ..put(revision, key, "")
    }
}

/// Each part has its first and last revision.
fn excerpt(filter: &Filter, parts: Vec<(i64, i64, Vec<Change>)>) -> Excerpt {
    let file = tempfile::tempfile().unwrap();
    let mut writer = Writer::new(filter, file.try_clone().unwrap()).unwrap();
    for (first, last, changes) in parts {
        writer
            .start_part(&Part {
                first,
                last,
                ..Part::default()
            })
            .unwrap();
        changes.into_iter().for_each(|change| writer.add(change).unwrap());
    }
    writer.finish().unwrap();
    Excerpt::open(file).unwrap()
}

fn object(kind: &str, uid: &str, owners: &[&str], terminating: bool) -> String {
    let owners = Vec::from_iter(owners.iter().map(|uid| json!({ "uid": uid, "controller": true })));
    let metadata = json!({ "uid": uid, "ownerReferences": owners, "deletionTimestamp": terminating.then_some("2026-01-01T00:00:00Z") });
    json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata }).to_string()
}

/// The keys and values that an undelete would write.
fn pending(parts: Vec<(i64, i64, Vec<Change>)>, criteria: &Criteria) -> Values {
    let filter = Filter::Prefix(String::new());
    let excerpt = excerpt(&filter, parts);
    let found = deletions::find(&excerpt, &filter, criteria).unwrap();
    let keys = found.selected.into_iter().flat_map(|index| found.runs[index].pending());
    keys.map(|key| {
        (
            display::key(&key.key),
            display::key(&excerpt.change(key.offset).unwrap().value),
        )
    })
    .collect()
}

fn newest(changes: &[Change]) -> Values {
    pending(
        vec![(1, changes.last().map_or(1, |last| last.revision), changes.to_vec())],
        &Criteria::default(),
    )
}

/// Users write, delete and undelete. Lease 1 is alive, and lease 2 has expired.
#[derive(Default)]
struct Model {
    changes: Vec<Change>,
    revision: i64,
    existing: BTreeMap<String, (String, i64)>,
    /// For each command: the revision of its first deletion, and its keys that are still missing.
    commands: Vec<(i64, Values)>,
}

impl Model {
    fn write(&mut self, key: String, value: String, lease: i64) {
        self.revision += 1;
        self.changes.push(Change {
            lease,
            ..put(self.revision, &key, value.clone())
        });
        for (_, missing) in &mut self.commands {
            missing.remove(&key);
        }
        self.existing.insert(key, (value, lease));
    }

    fn write_any(&mut self, random: &mut StdRng) {
        let key = format!("k{}", random.random_range(0..20));
        self.write(key, format!("v{}", self.revision), random.random_range(0..3));
    }

    /// One command deletes keys in one transaction, or one after another while other clients write.
    fn delete_some(&mut self, random: &mut StdRng) {
        self.revision += 200;
        let (is_transaction, mut command) = (random.random_bool(0.5), None);
        let keys = Vec::from_iter(self.existing.keys().map(|key| (key.clone(), random.random_bool(0.4))));
        for (position, (key, _)) in keys
            .iter()
            .cloned()
            .enumerate()
            .filter(|(_, (_, is_deleted))| *is_deleted)
        {
            if !is_transaction {
                self.revision += 1;
            }
            self.changes.push(delete(self.revision, &key));
            let (value, lease) = self.existing.remove(&key).unwrap();
            let neighbors = [position.wrapping_sub(1), position + 1].map(|position| keys.get(position));
            let is_swept = is_transaction && neighbors.iter().flatten().any(|(_, is_deleted)| *is_deleted);
            if lease == 0 || (lease == 1 && is_swept) {
                let index = *command.get_or_insert_with(|| {
                    self.commands.push((self.revision, Values::new()));
                    self.commands.len() - 1
                });
                self.commands[index].1.insert(key, value);
            }
            if !is_transaction && random.random_bool(0.3) {
                self.write_any(random);
            }
        }
    }

    fn newest(&self) -> Values {
        self.commands
            .last()
            .map(|(_, missing)| missing.clone())
            .unwrap_or_default()
    }
}

#[test]
fn only_the_newest_run_is_chosen_with_its_last_values() {
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = Model {
            revision: 1,
            ..Model::default()
        };
        for _ in 0..random.random_range(10..80) {
            match random.random_range(0..10) {
                0 | 1 => model.delete_some(&mut random),
                // An undelete, which may be interrupted.
                2 => {
                    for (key, value) in model.newest().into_iter().take(random.random_range(1..8)) {
                        model.write(key, value, 0);
                    }
                }
                _ => model.write_any(&mut random),
            }
        }
        let has_times = random.random_bool(0.5);
        for change in &mut model.changes {
            change.time = if has_times { change.time / 10 } else { 0 };
        }
        // Two sources overlap.
        let middle = random.random_range(1..=model.revision);
        let older = model
            .changes
            .iter()
            .filter(|change| change.revision <= middle)
            .cloned()
            .collect();
        let parts = vec![
            (1, middle, older),
            (random.random_range(1..=middle), model.revision, model.changes.clone()),
        ];
        let mut criteria = Criteria {
            live_leases: [1].into(),
            ..Criteria::default()
        };
        assert_eq!(pending(parts.clone(), &criteria), model.newest(), "seed {seed}");
        for (revision, missing) in &model.commands {
            criteria.revision = Some(*revision);
            let found = pending(parts.clone(), &criteria);
            assert!(
                missing.iter().all(|(key, value)| found.get(key) == Some(value)),
                "seed {seed}"
            );
            // It may also have keys whose replacements were deleted.
            assert!(found.keys().all(|key| !model.existing.contains_key(key)), "seed {seed}");
        }
    }
}

fn leased(revision: i64, key: &str, lease: i64) -> Change {
    Change {
        lease,
        ..put(revision, key, "")
    }
}

#[test]
fn released_lock_is_restored_only_by_its_revision() {
    let changes = vec![leased(2, "lock/1", 1), delete(3, "lock/1")];
    let restored = |revision| {
        let criteria = Criteria {
            live_leases: [1].into(),
            revision,
            ..Criteria::default()
        };
        pending(vec![(1, 3, changes.clone())], &criteria).len()
    };
    assert_eq!([restored(None), restored(Some(3))], [0, 1]);
}

#[test]
fn older_deletion_is_not_chosen_after_restored_keys_have_expired() {
    let mut changes = vec![
        put(2, "old", "1"),
        delete(3, "old"),
        leased(200, "a", 2),
        leased(201, "b", 2),
    ];
    changes.extend([delete(202, "a"), delete(202, "b")]);
    // So far, the lease may simply have expired.
    assert_eq!(newest(&changes).len(), 1);

    changes.extend([
        leased(203, "a", 2),
        leased(203, "b", 2),
        delete(204, "a"),
        delete(204, "b"),
    ]);
    assert_eq!(newest(&changes), Values::new());
}

#[test]
fn finds_deletion_between_two_snapshots() {
    let (old, new) = (vec![put(2, "a", "1"), put(3, "b", "1")], vec![put(3, "b", "1")]);
    let found = pending(vec![(1, 5, old), (50, 60, new)], &Criteria::default());
    assert_eq!(found, [("a".to_owned(), "1".to_owned())].into());
}

#[test]
fn slow_namespace_deletion_is_one_run_without_unrelated_deletions() {
    let (map, binding) = ("/registry/configmaps/shop/c", "/registry/rolebindings/other/admin");
    let (pod, endpoint) = ("/registry/pods/shop/p", "/registry/cilium.io/ciliumendpoints/shop/p");
    let mut changes = vec![
        put(2, NAMESPACE, object("Namespace", "n", &[], false)),
        put(3, map, object("ConfigMap", "c", &[], false)),
        put(4, binding, object("RoleBinding", "b", &[], false)),
        put(5, pod, object("Pod", "p", &["r"], false)),
        put(6, endpoint, object("CiliumEndpoint", "e", &["p"], false)),
        put(50, NAMESPACE, object("Namespace", "n", &[], true)),
        put(60, pod, object("Pod", "p", &["r"], true)),
        delete(70, pod),
        delete(71, endpoint),
        delete(500, map),
        delete(900, NAMESPACE),
    ];
    assert!(newest(&changes).keys().eq([map, NAMESPACE]));
    assert_eq!(newest(&changes)[NAMESPACE], object("Namespace", "n", &[], false));
    changes.push(delete(901, binding));
    assert!(newest(&changes).keys().eq([binding]));
}

#[test]
fn encrypted_objects_get_their_values_from_before_the_namespace_deletion() {
    let claim = "/registry/persistentvolumeclaims/shop/data";
    let changes = [
        put(2, NAMESPACE, "k8s:enc:created"),
        put(3, claim, "k8s:enc:created"),
        put(4, NAMESPACE, "k8s:enc:current"),
        put(5, claim, "k8s:enc:current"),
        put(50, NAMESPACE, "k8s:enc:terminating"),
        put(55, claim, "k8s:enc:terminating"),
        delete(56, claim),
        put(90, NAMESPACE, "k8s:enc:finalized"),
        delete(91, NAMESPACE),
    ];
    assert!(newest(&changes).values().eq(["k8s:enc:current"; 2]));
    let first_revision = Criteria {
        revision: Some(50),
        ..Criteria::default()
    };
    assert_eq!(
        pending(vec![(1, 91, changes.to_vec())], &first_revision),
        newest(&changes)
    );
}

#[test]
fn encrypted_events_are_skipped_but_custom_resources_with_that_plural_are_not() {
    let (event, custom) = ("/registry/events/shop/e", "/registry/example.com/events/shop/e");
    let changes = [
        put(2, event, "k8s:enc:1"),
        put(3, custom, "k8s:enc:2"),
        delete(4, custom),
        delete(5, event),
    ];
    assert!(newest(&changes).keys().eq([custom]));
}

#[test]
fn overwriting_existing_objects_does_not_remove_their_owner_references() {
    let changes = vec![
        put(2, "dependent", object("Widget", "d", &["o"], false)),
        put(2, "owner", object("Widget", "o", &[], false)),
    ];
    let excerpt = excerpt(&Filter::Prefix(String::new()), vec![(1, 2, changes)]);
    let overwrite = |offset| {
        let change = excerpt.change(offset).unwrap();
        let mut write = Write::new(&change, offset, kubernetes::metadata(&change.value), 3);
        write.is_present = true;
        write
    };
    let writes = Vec::from_iter(excerpt.state(0, 2).unwrap().into_values().map(overwrite));
    let steps = schedule::stages(&writes).into_iter().flat_map(|stage| stage.steps);
    assert!(steps.eq([Step::Put(vec![0]), Step::Put(vec![1])]));
}

#[test]
fn dependents_are_pending_until_they_refer_to_their_owner_again() {
    let mut changes = vec![
        put(2, "owner", object("Widget", "o", &[], false)),
        put(3, "dependent", object("Widget", "d", &["o"], false)),
        delete(10, "owner"),
        delete(900, "dependent"),
    ];
    assert!(newest(&changes).keys().eq(["dependent", "owner"]));
    let replacement = [put(901, "owner", object("Widget", "another", &[], false))];
    assert!(newest(&[&changes[..], &replacement].concat()).is_empty());
    changes.push(put(901, "dependent", object("Widget", "d", &[], false)));
    changes.push(put(902, "owner", object("Widget", "o", &[], false)));
    assert!(newest(&changes).keys().eq(["dependent"]));
    changes.push(put(903, "dependent", object("Widget", "d", &["o"], false)));
    assert!(newest(&changes).is_empty());
}

/// The garbage collector may see the writes of one stage in any order, and controllers react to each write at once.
#[test]
fn schedule_is_safe_from_the_garbage_collector_and_from_controllers() {
    const KINDS: [&str; 6] = [
        "Widget",
        "Widget",
        "Deployment",
        "Secret",
        "PersistentVolumeClaim",
        "Pod",
    ];
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let mut uids = Vec::from_iter((0..random.random_range(1..15)).map(|number| number.to_string()));
        uids.shuffle(&mut random);
        let changes = (0..uids.len()).map(|index| {
            let owners = uids[..index].iter().filter(|_| random.random_bool(0.2));
            let owners: Vec<&str> = owners.map(String::as_str).collect();
            put(
                2,
                &uids[index],
                object(KINDS[random.random_range(0..KINDS.len())], &uids[index], &owners, false),
            )
        });
        let excerpt = excerpt(&Filter::Prefix(String::new()), vec![(1, 2, changes.collect())]);
        let (mut writes, mut kinds) = (Vec::new(), Vec::new());
        for offset in excerpt.state(0, 2).unwrap().into_values() {
            let change = excerpt.change(offset).unwrap();
            let metadata = kubernetes::metadata(&change.value).unwrap();
            kinds.push(metadata.kind.clone());
            writes.push(Write::new(&change, offset, Some(metadata), 0));
        }
        let (mut written, mut complete) = (BTreeMap::new(), Vec::new());
        for (number, stage) in schedule::stages(&writes).iter().enumerate() {
            for step in &stage.steps {
                let index = match step {
                    Step::Put(batch) => {
                        assert_eq!(batch.len(), 1, "seed {seed}: objects share a revision");
                        batch[0]
                    }
                    Step::PutDetached(index) | Step::Attach(index) => *index,
                };
                let write = &writes[index];
                let existed = written.contains_key(&write.uid);
                assert_eq!(existed, matches!(step, Step::Attach(_)), "seed {seed}");
                written.entry(write.uid.clone()).or_insert(number);
                if ["Widget", "Deployment"].contains(&kinds[index].as_str()) {
                    let mut dependents = writes.iter().filter(|other| other.owners.contains(&write.uid));
                    assert!(
                        dependents.all(|other| written.contains_key(&other.uid)),
                        "seed {seed}: a controller replaces a dependent"
                    );
                }
                if !matches!(step, Step::PutDetached(_)) {
                    for owner in writes.iter().filter(|other| write.owners.contains(&other.uid)) {
                        let is_safe = |stage: &usize| owner.owners.is_empty() || *stage < number;
                        assert!(
                            written.get(&owner.uid).is_some_and(is_safe),
                            "seed {seed}: an object is collected"
                        );
                    }
                    complete.push(index);
                }
            }
        }
        complete.sort_unstable();
        assert!(complete.into_iter().eq(0..writes.len()), "seed {seed}");
    }
}

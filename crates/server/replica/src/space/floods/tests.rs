//! The decision alone, on keys that have only a size. `tests/space.rs` runs it in a member.

use std::cell::Cell;
use std::collections::BTreeMap;

use super::*;

const QUOTA: u64 = 100_000_000;
/// Sizes in the tables are in thousandths of the quota, and each is this many keys.
const KEYS_PER_UNIT: i64 = 4;
const KEY_BYTES: u64 = QUOTA / 1000 / KEYS_PER_UNIT as u64;

#[derive(Default)]
struct Store {
    /// The number of keys that begin with each name.
    names: BTreeMap<String, i64>,
    is_kubernetes: bool,
    measurements: Cell<usize>,
}

impl Keys for Store {
    fn size(&self, prefix: &[u8]) -> i64 {
        self.measurements.set(self.measurements.get() + 1);
        let prefix = std::str::from_utf8(prefix).unwrap();
        let from = self.names.range(prefix.to_owned()..);
        let keys = from.take_while(|(name, _)| name.starts_with(prefix));
        keys.map(|(_, keys)| keys * KEY_BYTES as i64).sum()
    }

    fn samples(&self, step_bytes: u64) -> Vec<Bytes> {
        let (mut samples, mut passed_bytes) = (Vec::new(), 0);
        for (name, keys) in &self.names {
            passed_bytes += *keys as u64 * KEY_BYTES;
            samples.resize_with((passed_bytes / step_bytes) as usize, || format!("{name}key").into());
        }
        samples
    }

    fn roots(&self) -> Option<BTreeSet<Bytes>> {
        self.is_kubernetes.then(|| ["/r/".into(), "/hosted/a/".into()].into())
    }
}

struct Member {
    store: Store,
    floods: Floods,
}

impl Member {
    /// Live data takes 90% of the quota, and the count has begun.
    fn new() -> Member {
        let sizes = [("/r/pods/a/", 500), ("/r/secrets/a/", 200), ("/r/secrets/b/", 200)];
        let names = sizes.map(|(name, size)| (name.to_owned(), size * KEYS_PER_UNIT));
        let store = Store {
            names: names.into(),
            is_kubernetes: true,
            ..Store::default()
        };
        let floods = Floods::default();
        let mut member = Member { store, floods };
        member.judge(true);
        member
    }

    fn live_bytes(&self) -> u64 {
        self.store.names.values().sum::<i64>() as u64 * KEY_BYTES
    }

    fn judge(&mut self, may_end: bool) {
        self.floods.judge(self.live_bytes(), QUOTA, may_end, &self.store);
    }

    /// Adds this size to each of the names, key by key and unless it is refused, or deletes it. No name restarts.
    fn run(&mut self, names: &str, size: i64) {
        if names.is_empty() {
            self.floods.count = None;
            self.judge(true);
        }
        for _ in 0..size.abs() * KEYS_PER_UNIT {
            for name in names.split(' ') {
                if size < 0 || !self.refused().iter().any(|prefix| name.starts_with(prefix)) {
                    *self.store.names.entry(name.to_owned()).or_default() += size.signum();
                    self.judge(true);
                }
            }
        }
    }

    fn refused(&self) -> Vec<&str> {
        let prefixes = self.floods.refused.keys();
        prefixes.map(|prefix| std::str::from_utf8(prefix).unwrap()).collect()
    }
}

type Change = (&'static str, i64);
const RESTART: Change = ("", 0);
const FLOOD: Change = ("/r/secrets/a/", 99);

#[track_caller]
fn check(cases: &[(&[Change], &[&str])]) {
    for (changes, refused) in cases {
        let mut member = Member::new();
        for (names, size) in *changes {
            member.run(names, *size);
        }
        assert_eq!(member.refused(), *refused, "{changes:?}");
        assert!(member.live_bytes() < share(QUOTA, CEILING_PERCENT), "{changes:?}");
    }
}

#[test]
fn prefix_is_refused_beyond_a_third_of_the_room() {
    // After a growth of 17.5, the room is 52.5.
    check(&[
        (&[], &[]),
        (&[("/r/secrets/a/", 17)], &[]),
        (&[("/r/secrets/a/", 20)], &["/r/secrets/a/"]),
        (&[("/r/secrets/a/", 12), ("/r/events/a/", 12)], &[]),
        (&[("/r/secrets/a/", 15), ("/r/events/a/", 13)], &["/r/secrets/a/"]),
        (&[("/r/pods/a/", -15), ("/r/events/a/", 20)], &[]),
    ]);
}

#[test]
fn narrowest_prefix_with_most_of_the_growth_is_refused() {
    check(&[
        (&[("/r/secrets/b/", 3), FLOOD], &["/r/secrets/a/"]),
        (&[("/r/secrets/a/ /r/secrets/b/", 99)], &["/r/secrets/"]),
        (&[("/r/nodes/", 99)], &["/r/nodes/"]),
        (&[("/r/x.org/reports/a/", 99)], &["/r/x.org/reports/a/"]),
        (&[("/openshift.io/images/", 99)], &["/openshift.io/images/"]),
        (&[("jobs/", 99)], &["jobs/"]),
        (&[("/1/2/3/4/5/6/7/8/9/", 99)], &["/1/2/3/4/5/6/7/"]),
    ]);
}

#[test]
fn second_prefix_in_a_directory_refuses_the_directory_but_never_a_root() {
    check(&[
        (&[FLOOD, ("/r/secrets/b/", 10)], &["/r/secrets/a/"]),
        (&[FLOOD, ("/r/secrets/b/", 99)], &["/r/secrets/"]),
        (&[FLOOD, ("/r/events/a/", 99)], &["/r/events/a/", "/r/secrets/a/"]),
        (&[("/r/x/", 99), ("/r/y/", 99)], &["/r/x/", "/r/y/"]),
        (&[("/hosted/b/", 99), ("/hosted/c/", 99)], &["/hosted/b/", "/hosted/c/"]),
        (&[("/r/", 60)], &[]),
        (&[("/hosted/", 60)], &[]),
        (&[("no-slash", 60)], &[]),
    ]);
}

#[test]
fn refusal_ends_below_half_of_the_allowance() {
    check(&[
        (&[FLOOD, ("/r/secrets/a/", -6)], &["/r/secrets/a/"]),
        (&[FLOOD, ("/r/secrets/a/", -10)], &[]),
        (&[FLOOD, ("/r/secrets/a/", -10), FLOOD], &["/r/secrets/a/"]),
    ]);
}

#[test]
fn restart_keeps_refusals_and_forgets_other_growth() {
    check(&[
        (&[FLOOD, RESTART], &["/r/secrets/a/"]),
        (&[FLOOD, RESTART, ("/r/secrets/b/", 10)], &["/r/secrets/a/"]),
        (&[FLOOD, RESTART, ("/r/secrets/b/", 99)], &["/r/secrets/"]),
        (&[FLOOD, RESTART, ("/r/secrets/a/", -10)], &[]),
        (&[("/r/events/a/", 17), RESTART, ("/r/events/a/", 10)], &[]),
    ]);
}

#[test]
fn flood_gains_no_room_from_restarts() {
    let mut member = Member::new();
    for _ in 0..10 {
        for (names, size) in [FLOOD, RESTART, ("/r/secrets/a/", -10)] {
            member.run(names, size);
            assert!(member.live_bytes() <= share(QUOTA, 92));
        }
    }
}

#[test]
fn refusal_lasts_while_the_log_is_replayed() {
    let mut member = Member::new();
    member.run(FLOOD.0, FLOOD.1);
    member.store.names.insert(FLOOD.0.into(), 200 * KEYS_PER_UNIT);
    member.judge(false);
    assert_eq!(member.refused(), [FLOOD.0]);
}

#[test]
fn store_without_an_api_server_refuses_nothing() {
    let mut member = Member::new();
    member.store.is_kubernetes = false;
    member.run(FLOOD.0, FLOOD.1);
    assert!(member.refused().is_empty());
}

#[test]
fn work_does_not_grow_with_the_directories() {
    let mut member = Member::new();
    let namespaces = (0..900 * KEYS_PER_UNIT).map(|n| (format!("/r/kind-{}/{n}/", n % 60), 1));
    (member.store.names, member.floods) = (namespaces.collect(), Floods::default());
    member.run("/r/kind-0/0/", 20);
    assert_eq!(member.refused(), ["/r/kind-0/0/"]);
    assert!(member.store.measurements.get() < member.store.names.len());
}

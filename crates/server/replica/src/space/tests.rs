//! The decision alone, as tables. Sizes are percentages of the quota. `tests/space.rs` runs it in a member.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use state_machine::mvcc::Totals;

use super::*;
use crate::config::AutoDefrag;

const PAGE: u64 = 4096;
const PERCENT: u64 = 2560 * PAGE;

struct NoKubernetes;

impl Keys for NoKubernetes {
    fn size(&self, _: &[u8]) -> i64 {
        0
    }

    fn samples(&self, _: u64) -> Vec<Bytes> {
        Vec::new()
    }

    fn roots(&self) -> Option<BTreeSet<Bytes>> {
        None
    }
}

/// A member whose file has been measured, and who has chosen a cut if it needs one.
struct Member {
    space: Space,
    facts: Facts,
    history_bytes: u64,
}

impl Member {
    /// `live`, `history`, `free`, `scattered` and `pinned` add up to the file. Other words set a fact.
    fn new(situation: &str) -> Member {
        let size = |name: &str| {
            let number = situation
                .split(' ')
                .find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            number.map_or(0, |number| number.parse::<u64>().unwrap() * PERCENT)
        };
        let is = |name| situation.split(' ').any(|word| word == name);
        let (stored_bytes, pinned_bytes) = (size("live") + size("history"), size("pinned"));
        let file_bytes = stored_bytes + pinned_bytes + size("free") + size("scattered");
        let facts = Facts {
            file: File {
                quota_bytes: Some(100 * PERCENT),
                size: file_bytes,
                size_in_use: stored_bytes,
                uncommitted_bytes: 0,
                written_bytes: 0,
            },
            records: Totals {
                keys: 1000,
                entries: 1000,
                live_bytes: size("live"),
                stored_bytes,
                newest: 9,
            },
            compacted: 0,
            may_cut: !is("precious"),
            turn: (!is("learner")).then(|| Duration::from_secs(is("follower").into())),
            refuses_floods: true,
            auto_defrag: if is("manual") { AutoDefrag::Off } else { AutoDefrag::On },
            is_defragmenting: false,
            is_compacting: is("compacting"),
            has_snapshot: is("snapshot"),
            is_disk_full: is("disk-full"),
            is_commit_overdue: is("hanging"),
            is_catching_up: is("catching-up"),
            has_alarm: is("alarm"),
        };

        let mut space = Space::default();
        let basis = Basis {
            committed_bytes: 0,
            is_settled: !is("compacting"),
        };
        if space.starts_measuring(&facts.file, Some(basis)) {
            let extents = vec![(1, size("scattered") / PAGE), (size("free") / PAGE, 1)];
            space.measured(FreeSpace::new(file_bytes, pinned_bytes, PAGE, extents));
        }
        let mut member = Member {
            space,
            facts,
            history_bytes: size("history"),
        };
        member.steps(0);
        member
    }

    fn steps(&mut self, seconds: u64) -> String {
        let mut names = Vec::new();
        for step in self
            .space
            .decide(&self.facts, &NoKubernetes, Duration::from_secs(seconds))
        {
            names.push(match step {
                Step::ChooseCut { kept_bytes } => {
                    let history_bytes = self.history_bytes;
                    let cut = Cut {
                        revision: 7,
                        history_bytes,
                        kept_bytes: kept_bytes.min(history_bytes),
                    };
                    self.space.cut_chosen((history_bytes > 0).then_some(cut));
                    return self.steps(seconds);
                }
                Step::Compact { .. } => "compact",
                Step::Defragment { is_urgent: true } => "defragment at once",
                Step::Defragment { is_urgent: false } => "defragment",
                other => panic!("{other:?}"),
            });
        }
        names.join(", ")
    }
}

#[test]
fn steps_without_a_waiting_write() {
    for (situation, seconds, expected) in [
        ("live=40 history=45", 0, ""),
        ("live=40 history=45 free=14", 0, ""),
        ("live=40 history=51", 0, "compact"),
        ("live=40 history=51 precious", 0, ""),
        ("live=40 history=51 follower", 0, ""),
        ("live=40 history=51 follower", 1, "compact"),
        ("live=40 history=51 learner", 3600, ""),
        ("live=40 history=51 snapshot", 0, ""),
        ("live=40 history=51 compacting", 0, ""),
        // Watchers keep a short history, until it exceeds the remaining room.
        ("live=89 history=3", 0, ""),
        ("live=95 history=3", 0, "compact"),
        ("live=95", 0, ""),
        ("live=101 history=3", 0, ""),
        ("live=30 free=60", 59, ""),
        ("live=30 free=60", 60, "defragment"),
        ("live=30 free=60 snapshot", 60, ""),
        ("live=30 free=60 disk-full", 60, ""),
        ("live=30 free=60 manual", 60, ""),
        ("live=10 free=20", 60, ""),
        ("live=10 free=20", 3600, "defragment"),
        ("live=60 free=40 alarm", 0, "defragment at once"),
    ] {
        assert_eq!(
            Member::new(situation).steps(seconds),
            expected,
            "{situation}, after {seconds} s"
        );
    }
}

#[test]
fn write_fits_waits_or_is_refused() {
    const SMALL: u64 = 1000;
    const LARGE: u64 = 1 << 20;
    for (situation, cost_bytes, room, steps) in [
        ("live=50", LARGE, Room::Available, ""),
        ("live=85 free=15", LARGE, Room::Available, ""),
        ("live=100", SMALL, Room::Exhausted, ""),
        ("live=50 history=50", SMALL, Room::Pending, "compact"),
        ("live=50 history=50 follower", SMALL, Room::Pending, "compact"),
        ("live=50 history=50 precious", SMALL, Room::Exhausted, ""),
        ("live=50 history=50 alarm", SMALL, Room::Available, "compact"),
        ("live=100 compacting", SMALL, Room::Pending, ""),
        // Large writes leave the last room to small ones.
        ("live=50 history=47", LARGE, Room::Pending, "compact"),
        ("live=50 history=47", SMALL, Room::Available, "compact"),
        ("live=85 scattered=15", SMALL, Room::Available, ""),
        ("live=85 scattered=15", LARGE, Room::Pending, "defragment at once"),
        ("live=85 scattered=15 manual", LARGE, Room::Exhausted, ""),
        ("live=60 pinned=40 snapshot", LARGE, Room::Pending, ""),
        ("live=60 pinned=40 snapshot", SMALL, Room::Available, ""),
    ] {
        let mut member = Member::new(situation);
        // The first attempt tells the member that the write waits.
        member.space.admit(&member.facts, cost_bytes, 0);
        let taken = member.steps(0);
        let found = (member.space.admit(&member.facts, cost_bytes, 0), taken);
        assert_eq!(found, (room, steps.to_owned()), "{situation}: {cost_bytes} bytes");
    }
}

#[test]
fn applied_write_beyond_the_quota() {
    for (situation, expected) in [
        ("live=85 free=15", "tolerate"),
        ("live=50 history=51", "tolerate"),
        ("live=101", "alarm"),
        ("live=101 alarm", "tolerate"),
        ("live=101 catching-up", "tolerate"),
        ("live=101 compacting catching-up", "delay"),
        ("live=110 compacting", "delay"),
        ("live=110 compacting hanging", "alarm"),
        ("live=110 compacting disk-full", "alarm"),
        ("live=60 pinned=50 snapshot", "delay and evict"),
    ] {
        let Member { mut space, facts, .. } = Member::new(situation);
        let step = space.judge_overdraft(&facts, Some(1000), Uptime::ZERO);
        let found = match (step, space.delays_entries(), space.evicts_readers()) {
            (None, false, false) => "tolerate",
            (None, true, false) => "delay",
            (None, true, true) => "delay and evict",
            (Some(Step::RaiseAlarm), false, false) => "alarm",
            other => panic!("{situation}: {other:?}"),
        };
        assert_eq!(found, expected, "{situation}");
    }
}

#[test]
fn alarm_is_disarmed_only_after_its_cause_has_gone() {
    let removed = || Source::Database { removed: vec![7] };
    for (owner, source, before, after, is_disarmed) in [
        (Owner::This, Source::Log, "live=100", "live=50 free=50", true),
        (Owner::This, Source::Log, "live=100", "live=95", false),
        (Owner::This, Source::Log, "live=50", "live=50", false),
        (Owner::This, Source::Restore, "live=50", "live=50", true),
        (Owner::Peer, Source::Log, "live=100", "live=50", false),
        (Owner::Absent, Source::Log, "live=50", "live=50", false),
        (Owner::Absent, removed(), "live=50", "live=50", true),
    ] {
        let (case, mut alarms) = (format!("{owner:?} {source:?} {before}"), Alarms::default());
        let mut observe = |source, situation, seconds| {
            let file = Member::new(situation).facts.file;
            alarms.observe(&[(7, owner)], source, &file, Duration::from_secs(seconds))
        };
        observe(source, before, 0);
        assert_eq!(observe(Source::Log, after, 1), [], "{case}");
        let disarms = observe(Source::Log, after, 16) == [Step::Disarm { member_id: 7 }];
        assert_eq!(disarms, is_disarmed, "{case}");
    }
}

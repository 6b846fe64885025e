//! Only live data fills the quota.

use std::time::Duration;

use bytes::Bytes;
use disk::{Disk as _, File as _, Open};
use prost::Message as _;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, InternalRaftRequest};
use proto::raftpb::{ConfChangeType, Entry, MessageType};
use replica::state_machine::quota::Quota;
use replica::{AutoCompaction, AutoDefrag, Config, Input, Room, SpaceEvent};

use crate::world::World;

const QUOTA: u64 = 4 << 20;
const SECOND: usize = 10;

fn quota_only(config: &mut Config) {
    config.state.quota = Quota::Bytes(QUOTA);
    config.state.backend.file.growth_bytes = 64 << 10;
}

/// The schedule never becomes due in these tests.
fn disposable(config: &mut Config) {
    quota_only(config);
    config.auto_compaction = Some(AutoCompaction::Periodic(Duration::from_secs(24 * 3600)));
}

/// A cluster whose clients write as the server lets them.
struct Cluster {
    world: World,
    leader: u64,
    /// Written since the last tick.
    recent_bytes: usize,
    largest_file: u64,
}

impl Cluster {
    fn new(members: usize, configure: fn(&mut Config)) -> Cluster {
        let mut world = World::new(members, 61, configure);
        let leader = world.elect();
        Cluster {
            world,
            leader,
            recent_bytes: 0,
            largest_file: 0,
        }
    }

    fn follower(&self) -> u64 {
        self.world.ids().into_iter().find(|id| *id != self.leader).unwrap()
    }

    fn tick(&mut self) {
        self.world.tick();
        self.recent_bytes = 0;
        for id in self.world.ids() {
            self.largest_file = self.largest_file.max(self.sizes(id).0);
        }
    }

    /// Returns `false` if the write is refused for the quota. Writers add up to 2% of the quota in a tick.
    fn write(&mut self, at: u64, key: &str, bytes: usize) -> bool {
        self.recent_bytes += bytes;
        if self.recent_bytes as u64 > QUOTA / 50 {
            self.tick();
        }
        for _ in 0..3 * SECOND {
            match self.world.node(at).replica.admit(bytes as u64 + 256) {
                Room::Available => return self.world.put(at, key, &"v".repeat(bytes)).unwrap().is_ok(),
                Room::Pending => self.tick(),
                Room::Exhausted => return false,
            }
        }
        panic!("a write of {bytes} bytes to {key} has waited for 3 s");
    }

    /// Adds keys until this share of the quota is in use, and returns their number.
    fn fill(&mut self, prefix: &str, percent: u64, bytes: usize) -> usize {
        let mut keys = 0;
        while self.percent_in_use() < percent {
            assert!(self.write(self.leader, &format!("{prefix}{keys}"), bytes));
            keys += 1;
        }
        keys
    }

    /// Updates one key until this many quotas are written. Returns `false` at the first refusal.
    fn update_in_a_loop(&mut self, at: u64, quotas: u64, bytes: usize) -> bool {
        (0..quotas * QUOTA / bytes as u64).all(|_| self.write(at, "hot", bytes))
    }

    fn request(&mut self, request: InternalRaftRequest) {
        let id = self.world.propose(self.leader, request);
        self.world.pump();
        self.world.node(self.leader).results.remove(&id).unwrap().unwrap();
    }

    fn delete(&mut self, prefix: &str) {
        let delete_range = Some(DeleteRangeRequest {
            key: prefix.to_owned().into(),
            range_end: proto::range::prefix_end(prefix.as_bytes()).into(),
            prev_kv: false,
        });
        self.request(InternalRaftRequest {
            delete_range,
            ..Default::default()
        });
    }

    fn compact_all(&mut self) {
        let compaction = Some(CompactionRequest {
            revision: self.revisions().1,
            physical: false,
        });
        self.request(InternalRaftRequest {
            compaction,
            ..Default::default()
        });
        self.world.ticks(3);
    }

    fn raise_alarm(&mut self) {
        self.raise_alarm_of(self.leader);
    }

    fn raise_alarm_of(&mut self, member_id: u64) {
        let alarm = Some(AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        });
        self.request(InternalRaftRequest {
            alarm,
            ..Default::default()
        });
    }

    /// Adds keys until one is refused, and raises the alarm as the server does then.
    fn exhaust(&mut self, prefix: &str) {
        let refused = (0..1000).find(|n| !self.write(self.leader, &format!("{prefix}{n}"), 8000));
        assert!(refused.is_some(), "the quota is not enforced");
        self.raise_alarm();
    }

    fn has_alarm(&mut self) -> bool {
        let state = self.world.node(self.leader).replica.state();
        state.alarms().is_active(AlarmType::Nospace)
    }

    /// The last compaction, and the current revision.
    fn revisions(&mut self) -> (i64, i64) {
        let store = self.world.node(self.leader).replica.state().store();
        (store.compact_revision(), store.current_revision())
    }

    /// The size of a file, and of its pages in use.
    fn sizes(&mut self, id: u64) -> (u64, u64) {
        let backend = self.world.node(id).replica.state().backend();
        (backend.size(), backend.size_in_use())
    }

    fn percent_of_file(&mut self) -> u64 {
        100 * self.sizes(self.leader).0 / QUOTA
    }

    fn percent_in_use(&mut self) -> u64 {
        100 * self.sizes(self.leader).1 / QUOTA
    }

    /// The prefixes that the leader refuses.
    fn refused(&mut self) -> Vec<String> {
        let mut events = self.world.node(self.leader).space_events.iter().rev();
        let last = events.find_map(|event| match event {
            SpaceEvent::Refused(prefixes) => Some(prefixes.clone()),
            _ => None,
        });
        let text = |prefix: Bytes| String::from_utf8(prefix.to_vec()).unwrap();
        last.into_iter().flatten().map(text).collect()
    }

    /// Adds keys to these resources in turn, until all are refused or this share of the quota is in use.
    fn flood(&mut self, resources: &[&str], percent: u64, bytes: usize) {
        loop {
            let refused = self.refused();
            let is_open = |resource: &&&str| !refused.iter().any(|prefix| resource.starts_with(prefix));
            let open: Vec<_> = resources.iter().filter(is_open).collect();
            if open.is_empty() || self.percent_in_use() >= percent {
                return;
            }
            for resource in open {
                let key = format!("{resource}{}", self.revisions().1);
                assert!(self.write(self.leader, &key, bytes), "the quota is exhausted");
            }
            self.tick();
        }
    }

    fn cuts(&mut self) -> usize {
        let is_cut = |event: &&SpaceEvent| matches!(event, SpaceEvent::HistoryCut { .. });
        let cuts_of = |id| {
            self.world.nodes[&id]
                .running
                .as_ref()
                .unwrap()
                .space_events
                .iter()
                .filter(is_cut)
                .count()
        };
        self.world.ids().into_iter().map(cuts_of).sum()
    }
}

#[test]
fn loop_beside_live_data_raises_no_alarm() {
    for (live_percent, bytes, cuts_max) in [(0, 30_000, 5), (70, 30_000, 25), (70, 5000, 35), (85, 9000, 90)] {
        let mut cluster = Cluster::new(3, disposable);
        cluster.fill("live/", live_percent, 7000);
        assert!(cluster.update_in_a_loop(cluster.follower(), 3, bytes));

        assert!(!cluster.has_alarm());
        assert!(cluster.largest_file < QUOTA * 21 / 20, "{}", cluster.largest_file);
        // The members do not repeat each other's compactions.
        assert!((1..=cuts_max).contains(&cluster.cuts()), "{}", cluster.cuts());
        cluster.world.assert_same();
    }
}

#[test]
fn loop_fits_beside_97_percent_of_live_data() {
    let mut cluster = Cluster::new(1, disposable);
    // The last keys are not in the file yet.
    cluster.fill("live/", 95, 7000);
    cluster.world.ticks(SECOND);
    assert_eq!(cluster.percent_in_use(), 97);
    assert!((0..100).all(|_| cluster.write(cluster.leader, "hot", 10_000)));
}

#[test]
fn newest_history_is_always_kept() {
    let (mut cluster, bytes) = (Cluster::new(1, disposable), 20_000);
    cluster.fill("live/", 70, 7000);
    for _ in 0..2 * QUOTA / bytes {
        assert!(cluster.write(cluster.leader, "hot", bytes as usize));
        let (compacted, current) = cluster.revisions();
        assert!((current - compacted) as u64 * (bytes + bytes / 20) >= QUOTA / 20);
    }
    assert!(cluster.cuts() > 5);
}

#[test]
fn keys_that_are_all_updated_leave_no_sparse_pages() {
    let mut cluster = Cluster::new(1, disposable);
    let keys = cluster.fill("live/", 70, 1100);
    // Few keys of each page survive a compaction.
    for n in 0..4 * keys {
        let key = if n % 3 == 0 { n * 7919 % keys } else { n % 10 };
        assert!(cluster.write(cluster.leader, &format!("live/{key}"), 1100), "write {n}");
    }
    assert!(!cluster.has_alarm());
}

#[test]
fn loop_beside_a_slow_backup_raises_no_alarm() {
    for writes_through_source in [true, false] {
        let mut cluster = Cluster::new(3, disposable);
        let source = cluster.follower();
        cluster.fill("live/", 70, 7000);
        while cluster.percent_in_use() < 86 {
            assert!(cluster.write(source, "hot", 30_000));
        }
        let backup = cluster.world.node(source).replica.state().snapshot().stream(4096);

        let at = if writes_through_source { source } else { cluster.leader };
        assert!(cluster.update_in_a_loop(at, 3, 30_000));
        assert!(!cluster.has_alarm() && !cluster.world.node(source).replica.pressure().evicts_readers);
        assert!(cluster.largest_file < QUOTA * 11 / 10, "{}", cluster.largest_file);
        assert!(backup.into_iter().all(|chunk| chunk.is_ok()));
    }
}

#[test]
fn reader_that_pins_too_much_is_evicted_before_the_alarm() {
    for releases in [true, false] {
        let mut cluster = Cluster::new(3, disposable);
        let (source, keys) = (cluster.follower(), cluster.fill("live/", 70, 7000));
        let mut backup = Some(cluster.world.node(source).replica.state().snapshot().stream(4096));

        let mut was_evicted = false;
        for n in 0..4 * keys {
            let is_written = cluster.write(cluster.leader, &format!("live/{}", n % keys), 7000);
            assert!(is_written || !releases);
            was_evicted |= cluster.world.node(source).replica.pressure().evicts_readers;
            backup.take_if(|_| was_evicted && releases);
        }
        assert_eq!((was_evicted, cluster.has_alarm()), (true, !releases));
        assert!(
            !releases || cluster.largest_file < QUOTA * 14 / 10,
            "{}",
            cluster.largest_file
        );
    }
}

#[test]
fn small_writes_do_not_wait_for_a_backup() {
    let mut cluster = Cluster::new(3, disposable);
    let (source, keys) = (cluster.follower(), cluster.fill("live/", 70, 7000));
    let _backup = cluster.world.node(source).replica.state().snapshot().stream(4096);

    let mut large_writes_waited = false;
    for n in 0..keys * 6 / 10 {
        assert!(cluster.write(cluster.leader, &format!("live/{n}"), 7000));
        let replica = &mut cluster.world.node(source).replica;
        assert_eq!(replica.admit(600), Room::Available);
        large_writes_waited |= replica.admit(20_000) == Room::Pending;
    }
    assert!(large_writes_waited && cluster.sizes(source).0 > QUOTA && !cluster.has_alarm());
}

#[test]
fn larger_writes_wait_first() {
    let mut cluster = Cluster::new(1, disposable);
    let id = cluster.leader;
    cluster.fill("live/", 70, 7000);
    while cluster.percent_in_use() < 86 {
        assert!(cluster.write(id, "hot", 30_000));
    }
    // The compaction makes no progress.
    let has_started = |cluster: &mut Cluster| cluster.world.node(id).replica.state().store().is_compacting();
    cluster.world.slow.insert(id);
    while !has_started(&mut cluster) {
        assert!(cluster.write(id, "hot", 30_000));
        cluster.tick();
        while !has_started(&mut cluster) && !cluster.world.node(id).commits.is_empty() {
            cluster.world.commit(id);
        }
    }

    for bytes in [100_000, 10_000, 1000, 200] {
        let mut accepted = 0;
        while cluster.world.node(id).replica.admit(bytes + 256) == Room::Available {
            cluster.world.must_put(id, "hot", &"v".repeat(bytes as usize));
            cluster.world.feed(id, Input::Tick);
            accepted += 1;
        }
        assert!(accepted > 0, "no room is left for {bytes} bytes");
        assert_eq!(cluster.world.node(id).replica.admit(bytes + 256), Room::Pending);
    }
    cluster.world.slow.clear();
    assert!(cluster.write(id, "hot", 100_000) && !cluster.has_alarm());
}

#[test]
fn history_below_the_threshold_is_kept() {
    let mut cluster = Cluster::new(3, disposable);
    while cluster.percent_in_use() < 86 {
        assert!(cluster.write(cluster.leader, "hot", 10_000));
    }
    cluster.world.ticks(300 * SECOND);
    assert_eq!(cluster.revisions().0, -1);
}

#[test]
fn history_is_kept_without_evidence_or_consent() {
    let switched_off: fn(&mut Config) = |config| {
        disposable(config);
        config.quota_compaction = false;
    };
    for configure in [quota_only, switched_off] {
        let mut cluster = Cluster::new(1, configure);
        assert!(cluster.write(cluster.leader, "hot", 10));
        cluster.compact_all();
        assert!(!cluster.update_in_a_loop(cluster.leader, 2, 30_000));
        assert_eq!(cluster.revisions().0, 2);
    }
}

#[test]
fn kubernetes_compacts_its_history_anyway() {
    let mut cluster = Cluster::new(1, quota_only);
    assert!(cluster.write(cluster.leader, "compact_rev_key", 1));
    assert!(cluster.update_in_a_loop(cluster.leader, 2, 30_000));
}

#[test]
fn write_fits_into_free_pages() {
    let mut cluster = Cluster::new(1, |config| {
        quota_only(config);
        config.auto_defrag = AutoDefrag::Off;
    });
    cluster.fill("old/", 80, 8000);
    let is_refused = (0..1000).any(|n| !cluster.write(cluster.leader, &format!("live/{n}"), 8000));
    cluster.delete("old/");
    cluster.compact_all();
    assert!(is_refused && cluster.percent_of_file() >= 99);

    cluster.fill("new/", 90, 8000);
    assert!(!cluster.has_alarm() && cluster.percent_of_file() <= 103);
}

#[test]
fn free_pages_that_are_too_short_are_joined() {
    let mut cluster = Cluster::new(1, quota_only);
    for n in 0.. {
        if !cluster.write(cluster.leader, &format!("{}/{n}", n % 2), 70_000) {
            break;
        }
    }
    cluster.delete("0/");
    cluster.compact_all();
    for n in 0..5 {
        assert!(cluster.write(cluster.leader, &format!("large/{n}"), 300_000));
    }
    assert!(cluster.largest_file < QUOTA * 21 / 20, "{}", cluster.largest_file);
}

/// A file at 85% of the quota that is nearly all free.
fn mostly_free(configure: fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::new(1, configure);
    cluster.fill("old/", 82, 8000);
    cluster.fill("live/", 85, 8000);
    cluster.delete("old/");
    cluster.compact_all();
    cluster
}

#[test]
fn file_near_the_quota_shrinks_after_a_minute() {
    let mut cluster = mostly_free(quota_only);
    cluster.world.ticks(58 * SECOND);
    assert!(cluster.percent_of_file() >= 85);
    cluster.world.ticks(3 * SECOND);
    assert!(cluster.percent_of_file() < 15);
}

#[test]
fn defragmentation_waits_for_snapshots_space_and_consent() {
    let stays = |cluster: &mut Cluster| {
        cluster.world.ticks(70 * SECOND);
        cluster.percent_of_file() >= 85
    };
    let mut cluster = mostly_free(quota_only);
    let id = cluster.leader;
    let snapshot = cluster.world.node(id).replica.state().snapshot().stream(4096);
    assert!(stays(&mut cluster));
    cluster.world.feed(id, Input::DiskFull(true));
    drop(snapshot);
    assert!(stays(&mut cluster));
    cluster.world.feed(id, Input::DiskFull(false));
    assert!(!stays(&mut cluster));

    assert!(stays(&mut mostly_free(|config| {
        quota_only(config);
        config.auto_defrag = AutoDefrag::Off;
    })));
}

#[test]
fn file_far_below_the_quota_shrinks_after_an_hour() {
    let near_quota: fn(&mut Config) = |config| config.auto_defrag = AutoDefrag::NearQuota;
    for (configure, shrinks) in [(near_quota, false), (|_| {}, true)] {
        let mut cluster = Cluster::new(1, configure);
        for n in 0..70 {
            assert!(cluster.write(cluster.leader, &format!("old/{n}"), 1 << 20));
        }
        assert!(cluster.write(cluster.leader, "live", 1 << 20));
        cluster.delete("old/");
        cluster.compact_all();
        cluster.world.ticks(SECOND);

        for (minutes, is_small) in [(59, false), (2, shrinks)] {
            cluster.world.now += Duration::from_secs(60 * minutes);
            cluster.world.ticks(3);
            assert_eq!(cluster.sizes(cluster.leader).0 < 8 << 20, is_small);
        }
    }
}

#[test]
fn alarm_ends_when_keys_are_deleted() {
    for restarts in [false, true] {
        let mut cluster = Cluster::new(3, disposable);
        cluster.fill("old/", 30, 8000);
        cluster.exhaust("live/");
        cluster.world.ticks(60 * SECOND);
        assert!(cluster.has_alarm());
        for id in cluster.world.ids().into_iter().filter(|_| restarts) {
            cluster.world.crash(id);
            cluster.world.restart(id);
        }
        cluster.leader = cluster.world.elect();

        cluster.delete("old/");
        cluster.world.ticks(14 * SECOND);
        assert!(cluster.has_alarm() && cluster.percent_of_file() < 80);
        cluster.world.ticks(4 * SECOND);
        assert!(!cluster.has_alarm() && cluster.write(cluster.leader, "new", 8000));
    }
}

#[test]
fn alarm_stays_without_a_cause_or_consent() {
    let mut cluster = Cluster::new(1, disposable);
    cluster.raise_alarm();
    cluster.world.ticks(60 * SECOND);
    assert!(cluster.has_alarm());
    assert_eq!(
        cluster.world.node(cluster.leader).space_events,
        [SpaceEvent::AlarmWithoutCause]
    );

    let mut cluster = Cluster::new(1, |config| {
        disposable(config);
        config.quota_compaction = false;
    });
    cluster.exhaust("live/");
    cluster.delete("live/");
    cluster.compact_all();
    cluster.world.ticks(60 * SECOND);
    assert!(cluster.has_alarm() && cluster.percent_of_file() < 20);
}

#[test]
fn member_that_catches_up_repeats_no_old_alarm() {
    let mut cluster = Cluster::new(3, |config| {
        quota_only(config);
        config.append_bytes = 1;
    });
    let (leader, behind) = (cluster.leader, cluster.follower());
    cluster.world.cut.insert(behind);
    for n in 0.. {
        if cluster
            .world
            .put(leader, &format!("live/{n}"), &"v".repeat(50_000))
            .unwrap()
            .is_err()
        {
            break;
        }
        cluster.tick();
    }
    cluster.delete("live/");
    cluster.compact_all();
    cluster.world.ticks(20 * SECOND);
    assert!(!cluster.has_alarm());

    // A member notices the quota only once its file has grown, so it gets the last writes after a commit.
    cluster.world.drops = |message| message.entries.iter().any(|entry| entry.index > 84);
    cluster.world.cut.clear();
    cluster.world.ticks(SECOND);

    // It then stays at the entry that has filled the quota.
    cluster.world.drops = |message| {
        let is_alarm = |entry: &Entry| InternalRaftRequest::decode(entry.data.clone()).is_ok_and(|r| r.alarm.is_some());
        message.r#type() == MessageType::MsgApp && message.entries.iter().any(is_alarm)
    };
    cluster.world.ticks(5 * SECOND);
    assert!(cluster.sizes(behind).1 >= QUOTA);
    let leader = &cluster.world.node(leader).replica;
    assert!(leader.node().last_index() == leader.applied() && !cluster.has_alarm());

    cluster.world.drops = |_| false;
    cluster.world.ticks(5 * SECOND);
    cluster.world.assert_same();
    assert!(!cluster.has_alarm());
}

#[test]
fn only_background_defragmentation_leaves_the_disk_to_the_log() {
    for is_for_client in [false, true] {
        let mut cluster = mostly_free(|config| {
            quota_only(config);
            config.defragment_pages = 1;
        });
        let id = cluster.leader;
        cluster.world.ticks(59 * SECOND);
        cluster.world.slow.insert(id);
        if is_for_client {
            cluster.world.feed(id, Input::Defragment);
        }

        let mut has_left_disk = false;
        let has_shrunk = (0..60 * SECOND).any(|_| {
            cluster.world.tick();
            has_left_disk |= cluster.world.node(id).replica.pressure().leaves_disk_to_log;
            for job in std::mem::take(&mut cluster.world.node(id).commits) {
                cluster.world.feed(id, Input::Database(job.run().unwrap()));
            }
            cluster.percent_of_file() < 15
        });
        assert!(has_shrunk);
        assert_eq!(has_left_disk, !is_for_client);
    }
}

#[test]
fn compaction_waits_for_a_snapshot_near_the_quota_unless_it_is_physical() {
    for is_physical in [false, true] {
        let mut cluster = Cluster::new(3, disposable);
        for n in 0.. {
            let key = if n % 3 == 0 {
                "hot".to_owned()
            } else {
                format!("live/{n}")
            };
            assert!(cluster.write(cluster.leader, &key, 1000));
            if cluster.percent_in_use() >= 84 {
                break;
            }
        }
        cluster.world.ticks(SECOND);
        let source = cluster.follower();
        let snapshot = cluster.world.node(source).replica.state().snapshot().stream(4096);
        let compaction = Some(CompactionRequest {
            revision: cluster.revisions().1,
            physical: is_physical,
        });
        cluster.request(InternalRaftRequest {
            compaction,
            ..Default::default()
        });
        cluster.world.ticks(5 * SECOND);

        let is_compacting = |cluster: &mut Cluster| cluster.world.node(source).replica.state().store().is_compacting();
        assert_eq!(is_compacting(&mut cluster), !is_physical);
        assert!(is_physical || cluster.write(source, "large", 200_000));
        drop(snapshot);
        cluster.world.ticks(5 * SECOND);
        assert!(!is_compacting(&mut cluster));
    }
}

#[test]
fn history_is_not_cut_for_live_data_that_does_not_fit() {
    let mut cluster = Cluster::new(1, disposable);
    let id = cluster.leader;
    cluster.fill("live/", 50, 7000);
    while cluster.percent_in_use() < 70 {
        assert!(cluster.write(id, "hot", 30_000));
    }

    cluster.world.crash(id);
    cluster.world.configure = |config| {
        disposable(config);
        config.state.quota = Quota::Bytes(QUOTA / 4);
    };
    cluster.world.restart(id);
    cluster.world.elect();
    cluster.world.ticks(20 * SECOND);
    assert!(!cluster.write(id, "new", 100));
    assert_eq!(cluster.revisions().0, -1);
}

#[test]
fn compaction_that_frees_nothing_delays_no_write() {
    let mut cluster = Cluster::new(1, disposable);
    let id = cluster.leader;
    cluster.fill("live/", 95, 7000);
    cluster.world.ticks(SECOND);
    cluster.world.slow.insert(id);
    cluster.compact_all();
    assert_eq!(cluster.world.node(id).replica.admit(60_000), Room::Available);
}

#[test]
fn alarm_ends_whatever_the_size_of_the_file() {
    let mut cluster = Cluster::new(1, |config| {
        disposable(config);
        config.auto_defrag = AutoDefrag::Off;
    });
    cluster.fill("old/", 20, 8000);
    cluster.exhaust("live/");
    cluster.delete("old/");
    cluster.world.ticks(18 * SECOND);
    assert!(!cluster.has_alarm() && cluster.percent_of_file() >= 90);
}

#[test]
fn alarm_of_another_member_ends_only_once_it_has_left() {
    let mut cluster = Cluster::new(3, disposable);
    let other = cluster.follower();
    cluster.raise_alarm_of(other);
    cluster.world.ticks(60 * SECOND);
    assert!(cluster.has_alarm());

    let removal = ConfChangeType::ConfChangeRemoveNode;
    cluster
        .world
        .change(cluster.leader, removal, other, String::new())
        .unwrap();
    cluster.world.ticks(16 * SECOND);
    assert!(!cluster.has_alarm());

    for no_member in [0, 123] {
        let mut cluster = Cluster::new(1, disposable);
        cluster.raise_alarm_of(no_member);
        cluster.world.ticks(60 * SECOND);
        assert!(cluster.has_alarm());

        cluster.world.crash(cluster.leader);
        cluster.world.restart(cluster.leader);
        cluster.world.ticks(60 * SECOND);
        assert!(cluster.has_alarm());
    }
}

#[test]
fn alarm_of_a_removed_member_ends_after_a_restart() {
    let mut cluster = Cluster::new(2, disposable);
    let (leader, other) = (cluster.leader, cluster.follower());
    cluster.raise_alarm_of(other);
    let removal = ConfChangeType::ConfChangeRemoveNode;
    cluster.world.change(leader, removal, other, String::new()).unwrap();
    cluster.world.ticks(6 * SECOND);
    cluster.world.crash(leader);
    cluster.world.restart(leader);
    assert!(cluster.has_alarm());

    cluster.world.ticks(20 * SECOND);
    assert!(!cluster.has_alarm());
}

const PODS: &str = "/registry/pods/default/";
const EVENTS: &str = "/registry/events/default/";
const REPORTS: &str = "/team/a/example.org/reports/";

/// Pods take half of the quota.
fn kubernetes(configure: fn(&mut Config)) -> Cluster {
    store_with("compact_rev_key", configure)
}

fn store_with(key: &str, configure: fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::new(1, configure);
    assert!(cluster.write(cluster.leader, key, 1));
    cluster.fill(PODS, 50, 7000);
    cluster
}

impl Cluster {
    fn restart(&mut self) {
        self.world.crash(self.leader);
        self.world.restart(self.leader);
    }

    fn serve(&mut self) {
        self.world.elect();
        self.world.ticks(SECOND);
    }
}

#[test]
fn prefixes_that_flood_are_refused_until_they_are_deleted() {
    for (floods, bytes) in [(&[EVENTS][..], 2100), (&[REPORTS], 30_000), (&[EVENTS, REPORTS], 7000)] {
        let mut cluster = kubernetes(quota_only);
        cluster.flood(floods, 100, bytes);
        assert_eq!(cluster.refused(), floods);
        assert!(
            (90..98).contains(&cluster.percent_in_use()),
            "{}",
            cluster.percent_in_use()
        );

        // Updates go on, and make no other prefix a flood.
        for _ in 0..QUOTA / 2000 {
            assert!(cluster.write(cluster.leader, "/registry/leases/node", 1000));
        }
        assert_eq!(cluster.refused(), floods);
        cluster.delete(floods[0]);
        cluster.world.ticks(3);
        assert!(cluster.refused().is_empty() && !cluster.has_alarm());
    }
}

#[test]
fn refusal_ends_when_other_keys_are_deleted() {
    let mut cluster = kubernetes(quota_only);
    cluster.flood(&[EVENTS], 100, 7000);
    cluster.delete(&format!("{PODS}1"));
    cluster.world.ticks(3);
    assert!(cluster.refused().is_empty());
}

#[test]
fn root_is_evidence_for_refusals_but_not_for_cuts() {
    let mut cluster = store_with("/team/a/namespaces/kube-system", quota_only);
    cluster.flood(&["/team/b/", "/team/c/"], 100, 7000);
    assert_eq!(cluster.refused(), ["/team/b/", "/team/c/"]);
    assert!(!cluster.world.node(cluster.leader).replica.pressure().compacts_for_room);
}

#[test]
fn member_that_starts_full_infers_nothing_from_the_past() {
    let mut cluster = store_with("other", quota_only);
    cluster.fill(EVENTS, 93, 7000);
    cluster.world.ticks(60 * SECOND);
    assert!(cluster.write(cluster.leader, "compact_rev_key", 1));
    cluster.restart();
    cluster.serve();
    assert!(cluster.refused().is_empty());

    cluster.flood(&[REPORTS], 100, 7000);
    assert_eq!(cluster.refused(), [REPORTS]);
}

#[test]
fn refusals_apply_from_the_start_after_a_crash() {
    let (mut cluster, floods) = (kubernetes(quota_only), [EVENTS, REPORTS]);
    cluster.fill("/registry/configmaps/", 77, 7000);
    cluster.flood(&floods, 100, 7000);
    for _ in 0..3 {
        cluster.restart();
        assert_eq!(cluster.refused(), floods);
        cluster.serve();
        assert_eq!(cluster.refused(), floods);
    }
}

#[test]
fn stored_refusals_end_with_a_larger_quota_or_the_switch() {
    let larger: fn(&mut Config) = |config| config.state.quota = Quota::Bytes(2 * QUOTA);
    for configure in [larger, switched_off] {
        let mut cluster = kubernetes(quota_only);
        cluster.flood(&[EVENTS], 100, 7000);
        for configure in [configure, quota_only] {
            cluster.world.configure = configure;
            cluster.restart();
            cluster.serve();
            assert!(cluster.refused().is_empty());
        }
    }
}

#[test]
fn damaged_file_of_refusals_is_reported_and_ignored() {
    let mut cluster = kubernetes(quota_only);
    cluster.flood(&[EVENTS], 100, 7000);
    let path = cluster.world.node(cluster.leader).replica.config().refused_prefixes();
    let file = cluster.world.nodes[&cluster.leader]
        .disk
        .open(&path, Open::Write)
        .unwrap();
    file.write_all_at(b"?", file.len().unwrap() - 8).unwrap();
    file.sync_data().unwrap();

    cluster.restart();
    cluster.serve();
    assert!(cluster.refused().is_empty());
    let events = &cluster.world.node(cluster.leader).space_events;
    assert!(matches!(events[0], SpaceEvent::RefusalsFileFailed(_)), "{events:?}");
}

fn switched_off(config: &mut Config) {
    quota_only(config);
    config.quota_compaction = false;
}

#[test]
fn nothing_is_refused_without_a_flood_of_kubernetes() {
    let cases = [
        (kubernetes(switched_off), EVENTS, 97),
        (kubernetes(quota_only), EVENTS, 89),
        (kubernetes(quota_only), "/registry/", 97),
        (store_with("other", quota_only), EVENTS, 97),
    ];
    for (mut cluster, prefix, percent) in cases {
        cluster.flood(&[prefix], percent, 7000);
        assert!(cluster.refused().is_empty(), "{prefix}");
    }

    // History, and the sparse pages that it leaves.
    let mut cluster = kubernetes(quota_only);
    let keys = cluster.fill(EVENTS, 75, 1100);
    for n in 0..8 * keys {
        let key = if n % 3 == 0 { n * 7919 % keys } else { n % 10 };
        assert!(cluster.write(cluster.leader, &format!("{EVENTS}{key}"), 1100));
    }
    let events = &cluster.world.node(cluster.leader).space_events;
    assert!(!events.iter().any(|event| matches!(event, SpaceEvent::Refused(_))));
}

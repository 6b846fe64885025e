//! Replicas elect leaders, write, crash, catch up and change members, and end up in the same state.

use crate::world;
use std::collections::VecDeque;
use std::path::Path;

use crate::world::{World, step};
use disk::{Disk, MemoryDisk, Open};
use prost::Message as _;
use proto::etcdserverpb::{CompactionRequest, InternalRaftRequest, LeaseGrantRequest, PutRequest};
use proto::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};
use replica::state_machine::lease::Renewal;
use replica::state_machine::membership::Member;
use replica::state_machine::quota::Quota;
use replica::state_machine::{Error, Response};
use replica::{Config, Identity, Input, LogWriter, OpenError, Output, Replica, Start};

fn defaults(_: &mut Config) {}

fn short_log(config: &mut Config) {
    config.snapshot_count = 50;
    config.catch_up_entries = 20;
}

/// Feeds an input to a member without a network, and everything that its disk returns.
fn run_offline(
    replica: &mut Replica<MemoryDisk>,
    writer: &mut LogWriter<MemoryDisk>,
    input: Input<MemoryDisk>,
    now: std::time::Duration,
) {
    let mut inputs = VecDeque::from([input]);
    while let Some(input) = inputs.pop_front() {
        for output in step(replica, input, now).unwrap() {
            match output {
                Output::Persist(job) => inputs.push_back(Input::Persisted(writer.persist(&mut vec![job]).unwrap())),
                Output::Database(job) => inputs.push_back(Input::Database(job.run().unwrap())),
                _ => {}
            }
        }
    }
}

#[test]
fn advanced_ticks_elect_a_single_member_once_whatever_its_timeout() {
    for seed in 0..40 {
        let mut world = World::new(1, seed, defaults);
        let id = world.elect();
        world.must_put(id, "k", "v");
        let term = world.node(id).replica.term();
        world.crash(id);
        world.restart(id);
        world.pump();
        world.feed(id, Input::AdvanceTicks(u64::MAX));
        world.pump();
        assert_eq!((world.leader(), world.node(id).replica.term()), (Some(id), term + 1));
    }
}

#[test]
fn single_member_survives_a_crash() {
    let mut world = World::new(1, 1, defaults);
    let id = world.ids()[0];
    assert_eq!(world.elect(), id);
    for n in 0..20 {
        world.must_put(id, &format!("k{n}"), "v");
    }
    assert!(world.read(id));
    assert!(world.nodes[&id].published);
    world.crash(id);
    world.restart(id);
    world.elect();
    assert_eq!(
        world.get(id, "k19").as_deref(),
        Some("v"),
        "an acknowledged write survives"
    );
    world.must_put(id, "again", "v");
    world.assert_same();
}

#[test]
fn every_member_serves_reads_and_writes() {
    let mut world = World::new(3, 2, defaults);
    let leader = world.elect();
    for (n, id) in world.ids().into_iter().cycle().take(30).enumerate() {
        world.must_put(id, &format!("k{n}"), &format!("v{n}"));
    }
    world.ticks(3);
    for id in world.ids() {
        assert!(world.nodes[&id].published, "{id:x}");
        assert!(world.read(id));
        assert_eq!(world.get(id, "k29").as_deref(), Some("v29"));
        let members = world.node(id).replica.members();
        assert_eq!(members.len(), 3);
        assert!(
            members
                .iter()
                .all(|member| !member.name.is_empty() && member.client_urls.len() == 1),
            "{members:?}"
        );
    }
    world.feed(
        leader,
        Input::Versions(world.ids().iter().map(|&id| (id, Some("3.7.3".into()))).collect()),
    );
    world.pump();
    let version = world.node(leader).replica.state().membership().version().cloned();
    assert_eq!(version.map(|version| version.to_string()).as_deref(), Some("3.7.0"));
    world.assert_same();
}

#[test]
fn isolated_leader_confirms_no_reads() {
    let mut world = World::new(3, 3, defaults);
    let old = world.elect();
    world.must_put(old, "k", "1");
    world.cut.insert(old);
    let new = loop {
        let leader = world.elect();
        if leader != old {
            break leader;
        }
    };
    world.must_put(new, "k", "2");
    assert!(!world.read(old), "without a quorum it may no longer be the leader");
    assert_eq!(world.put(old, "lost", "x"), None, "without a quorum it cannot commit");
    world.cut.clear();
    world.ticks(20);
    assert!(world.read(old));
    assert_eq!(world.get(old, "k").as_deref(), Some("2"));
    world.assert_same();
}

#[test]
fn acknowledged_writes_survive_crashes() {
    let mut world = World::new(3, 4, short_log);
    let mut written = 0;
    for round in 0..12 {
        let leader = world.elect();
        for _ in 0..25 {
            world.must_put(leader, &format!("k{written}"), &format!("{round}"));
            written += 1;
        }
        // One member after the other; every fourth time all at once.
        let victims = match round % 4 {
            3 => world.ids(),
            turn => vec![world.ids()[turn % 3]],
        };
        victims.iter().for_each(|&id| world.crash(id));
        world.ticks(5);
        victims.iter().for_each(|&id| world.restart(id));
    }
    let leader = world.elect();
    assert!(world.read(leader));
    for n in 0..written {
        assert!(world.get(leader, &format!("k{n}")).is_some(), "k{n}");
    }
    world.ticks(20);
    world.assert_same();
}

#[test]
fn snapshot_taken_right_after_a_restart_is_valid() {
    let mut world = World::new(1, 12, defaults);
    let only = world.elect();
    for n in 0..60 {
        world.must_put(only, "k", &n.to_string());
    }
    // The database has the last entry, but the log does not know yet that it was committed: that waits for the next
    // sync.
    world.node(only).replica.close().unwrap();
    let applied = world.node(only).replica.applied();
    let node = world.nodes.get_mut(&only).unwrap();
    node.running = None;
    let disk = node.disk.clone();
    disk.kill();
    let config = Config {
        snapshot_count: 10,
        ..world.config(only, Start::Resume)
    };
    let (mut replica, mut writer) = Replica::open(disk.clone(), config, world.now).unwrap();
    assert_eq!(replica.applied(), applied);
    run_offline(&mut replica, &mut writer, Input::TakeSnapshot, world.now);
    drop((replica, writer));
    let log = Path::new("/data/member/wal");
    let newest = wal::valid_snapshots(&disk, log).unwrap().pop().unwrap_or_default();
    assert_eq!(
        newest.index(),
        applied,
        "otherwise the log before it is released, and the log starts nowhere"
    );
}

#[test]
fn lagging_member_receives_a_snapshot() {
    let mut world = World::new(3, 5, short_log);
    let leader = world.elect();
    let behind = world.ids().into_iter().find(|&id| id != leader).unwrap();
    world.must_put(leader, "before", "1");
    world.cut.insert(behind);
    for n in 0..400 {
        world.must_put(leader, &format!("k{}", n % 50), &n.to_string());
    }
    // Another snapshot is being received meanwhile.
    let (disk, half) = (
        world.nodes[&behind].disk.clone(),
        Path::new("/data/member/snap/tmp-half"),
    );
    disk.open(half, Open::CreateNew).unwrap();
    world.cut.clear();
    world.ticks(20);
    assert!(world.snapshots_sent >= 1);
    assert!(
        world.node(behind).restored >= 1,
        "the log must be too short to catch up from"
    );
    assert!(disk.exists(half).unwrap(), "keeps the database that is being received");
    assert_eq!(world.get(behind, "k49").as_deref(), Some("399"));
    world.must_put(behind, "after", "1");
    world.assert_same();
    world.crash(behind);
    world.restart(behind);
    world.ticks(20);
    world.must_put(behind, "after restart", "1");
    world.assert_same();
}

#[test]
fn member_answers_its_leader_while_loading_a_snapshot() {
    let mut world = World::new(3, 21, short_log);
    let leader = world.elect();
    let others: Vec<u64> = world.ids().into_iter().filter(|&id| id != leader).collect();
    let (behind, lost) = (others[0], others[1]);
    world.cut.insert(behind);
    for n in 0..400 {
        world.must_put(leader, &format!("k{}", n % 50), &n.to_string());
    }
    world.slow.insert(behind);
    world.cut = [lost].into();
    world.ticks(15);
    assert!(world.snapshots_sent >= 1);
    let term = world.node(leader).replica.term();
    // For many election timeouts.
    world.ticks(100);
    assert_eq!(world.node(behind).restored, 0, "still loading");
    assert_eq!(
        (
            world.node(leader).replica.is_leader(),
            world.node(leader).replica.term()
        ),
        (true, term)
    );
    world.must_put(leader, "k1", "meanwhile");
    while !world.node(behind).commits.is_empty() {
        world.commit(behind);
    }
    world.ticks(5);
    assert_eq!(world.get(behind, "k1").as_deref(), Some("meanwhile"));
    world.slow.clear();
    while !world.node(behind).commits.is_empty() {
        world.commit(behind);
    }
    world.cut.clear();
    world.ticks(20);
    world.assert_same();
}

#[test]
fn snapshots_are_consistent_on_slow_disks() {
    let mut world = World::new(3, 13, |config| {
        short_log(config);
        config.commit_interval = config.tick;
    });
    let leader = world.elect();
    let behind = world.ids().into_iter().find(|&id| id != leader).unwrap();
    world.must_put(leader, "k0", "before");
    world.slow.insert(behind);
    world.ticks(3);
    world.must_put(leader, "k1", "waits for the next commit");
    world.cut.insert(behind);
    for n in 0..400 {
        world.must_put(leader, &format!("k{}", n % 50), &n.to_string());
    }
    // The leader's commit for the snapshot starts after the one in progress. Writes continue meanwhile.
    world.slow.insert(leader);
    world.must_put(leader, "x", "1");
    world.ticks(2);
    world.cut.clear();
    world.ticks(5);
    world.must_put(leader, "x", "2");
    world.commit(leader);
    world.must_put(leader, "x", "3");
    assert_eq!(world.snapshots_sent, 0);
    world.commit(leader);
    world.slow.remove(&leader);
    world.ticks(5);
    // First a commit to the replaced database finishes, then the new one is loaded.
    world.commit(behind);
    assert_eq!(world.node(behind).restored, 0);
    world.ticks(2);
    let waiting = world.node(behind).commits.len();
    assert_eq!(waiting, 1, "the replaced database must get no further commit");
    world.commit(behind);
    assert_eq!(world.node(behind).restored, 1);
    assert_eq!(world.get(behind, "k0").as_deref(), Some("350"));
    world.slow.clear();
    while !world.node(behind).commits.is_empty() {
        world.commit(behind);
    }
    while !world.node(leader).commits.is_empty() {
        world.commit(leader);
    }
    world.assert_same();
}

/// The entries that add the initial members arrive first, so the database has a membership without this member.
#[test]
fn joining_member_restarts_before_its_own_entry_arrives() {
    let mut world = World::new(3, 15, defaults);
    let leader = world.elect();
    let identity = world.node(leader).replica.identity();
    let initial = world.node(leader).replica.members();
    let own = Member::new("", &world::url("m4"), "", Some(1));
    let config = Config {
        data_dir: "/data".into(),
        start: Start::Join {
            cluster_id: identity.cluster_id,
            member_id: own.id,
            members: initial.iter().chain([&own]).cloned().collect(),
        },
        ..Config::default()
    };
    let disk = MemoryDisk::new(4);
    disk.create_dir_all(Path::new("/data")).unwrap();
    let (mut replica, mut writer) = Replica::open(disk.clone(), config.clone(), world.now).unwrap();
    let entries = initial.iter().zip(1..).map(|(member, index)| {
        let change = ConfChange {
            r#type: ConfChangeType::ConfChangeAddNode as i32,
            node_id: member.id,
            context: member.to_json().into(),
            id: 0,
        };
        Entry {
            term: 1,
            index,
            r#type: EntryType::EntryConfChange as i32,
            data: change.encode_to_vec().into(),
        }
    });
    let append = Message {
        r#type: MessageType::MsgApp as i32,
        from: leader,
        to: own.id,
        term: 1,
        commit: 3,
        entries: entries.collect(),
        ..Message::default()
    };
    run_offline(&mut replica, &mut writer, Input::Message(append), world.now);
    replica.close().unwrap();
    drop((replica, writer));
    disk.kill();
    let (replica, _) = Replica::open(disk, config, world.now).unwrap();
    assert_eq!((replica.applied(), replica.members().len()), (3, 3));
}

#[test]
fn adds_promotes_and_removes_members() {
    let mut world = World::new(3, 6, short_log);
    let leader = world.elect();
    for n in 0..200 {
        world.must_put(leader, &format!("k{n}"), "v");
    }
    let learner = world.add_member(leader, "m4", true);
    world.ticks(10);
    assert!(world.node(learner).replica.node().is_learner());
    assert_eq!(world.get(learner, "k199").as_deref(), Some("v"));
    let (matched, own) = world.node(leader).replica.node().match_index(learner).unwrap();
    assert!(matched * 10 >= own * 9, "{matched} of {own}");
    let members = world.promote(leader, learner).unwrap();
    assert!(members.iter().all(|member| !member.is_learner));
    world.ticks(3);
    assert!(!world.node(learner).replica.node().is_learner());
    assert_eq!(
        world.promote(leader, learner),
        Err(Error::MemberNotLearner),
        "rejected when it is applied"
    );

    // The leader removes itself: it steps down and stops.
    world
        .change(leader, ConfChangeType::ConfChangeRemoveNode, leader, String::new())
        .unwrap();
    assert!(world.nodes[&leader].removed);
    world.nodes.get_mut(&leader).unwrap().running = None;
    let next = world.elect();
    assert_ne!(next, leader);
    world.must_put(next, "after", "removal");
    assert_eq!(world.node(next).replica.members().len(), 3);
    world.assert_same();

    // After a restart the removed member knows that it was removed.
    world.nodes.get_mut(&leader).unwrap().removed = false;
    world.restart(leader);
    assert!(world.nodes[&leader].removed);
}

#[test]
fn leader_revokes_expired_leases() {
    let mut world = World::new(3, 7, defaults);
    let leader = world.elect();
    let grant = LeaseGrantRequest { id: 77, ttl: 2 };
    world.propose(
        leader,
        InternalRaftRequest {
            lease_grant: Some(grant),
            ..Default::default()
        },
    );
    let put = PutRequest {
        key: "leased".into(),
        value: "v".into(),
        lease: 77,
        ..Default::default()
    };
    world.propose(
        leader,
        InternalRaftRequest {
            put: Some(put),
            ..Default::default()
        },
    );
    world.pump();
    assert!(world.get(leader, "leased").is_some());
    world.ticks(10);
    assert!(world.get(leader, "leased").is_some(), "not expired after one second");
    world.ticks(40);
    assert_eq!(world.get(leader, "leased"), None);
    world.assert_same();
}

/// Otherwise it could lose its vote in a crash and be elected again in the same term, with another log.
#[test]
fn candidate_requests_votes_after_storing_its_own() {
    let mut world = World::new(3, 16, |config| config.pre_vote = false);
    let (id, now) = (world.ids()[0], world.now);
    let node = world.node(id);
    let requests_vote = |output: &Output<MemoryDisk>| {
        let is_vote = |message: &Message| message.r#type() == MessageType::MsgVote;
        matches!(output, Output::Send(messages) if messages.iter().any(is_vote))
    };
    for _ in 0..100 {
        let outputs = step(&mut node.replica, Input::Tick, now).unwrap();
        assert!(!outputs.iter().any(requests_vote));
        let jobs = outputs.into_iter().filter_map(|output| match output {
            Output::Persist(job) => Some(job),
            _ => None,
        });
        let report = node.writer.persist(&mut jobs.collect()).unwrap();
        let outputs = step(&mut node.replica, Input::Persisted(report), now).unwrap();
        if outputs.iter().any(requests_vote) {
            return;
        }
    }
    panic!("no vote was requested");
}

/// etcd #15247: it considered every lease expired, and its successor applied the revocations.
#[test]
fn paused_leader_revokes_no_leases() {
    let mut world = World::new(3, 14, defaults);
    let old = world.elect();
    let lease_grant = Some(LeaseGrantRequest { id: 77, ttl: 2 });
    world.propose(
        old,
        InternalRaftRequest {
            lease_grant,
            ..Default::default()
        },
    );
    world.pump();
    let paused = world.nodes.get_mut(&old).unwrap().running.take();
    let new = world.elect();
    for _ in 0..40 {
        let renewed = world.renew(new, 77);
        assert!(matches!(renewed, Renewal::Renewed { .. }), "{renewed:?}");
        world.tick();
    }
    world.nodes.get_mut(&old).unwrap().running = paused;
    // It ticks before it receives a message from the new leader.
    let heartbeat = Message {
        r#type: MessageType::MsgHeartbeat as i32,
        from: new,
        to: old,
        term: world.node(new).replica.term(),
        ..Message::default()
    };
    let now = world.now;
    let replica = &mut world.node(old).replica;
    assert!(replica.is_leader(), "it has not heard of the new leader yet");
    replica.feed(Input::Tick, now).unwrap();
    replica.feed(Input::Message(heartbeat), now).unwrap();
    world.ticks(3);
    assert!(world.node(new).replica.state().leases().info(77).is_some());
}

/// An overcommitted host stalls it now and then.
#[test]
fn stalling_leader_revokes_expired_leases() {
    let mut world = World::new(3, 15, |config| config.avoids_sick_members = false);
    let leader = world.elect();
    let lease_grant = Some(LeaseGrantRequest { id: 77, ttl: 2 });
    let grant = InternalRaftRequest {
        lease_grant,
        ..Default::default()
    };
    world.propose(leader, grant);
    world.pump();
    for _ in 0..4 {
        let stalled = world.nodes.get_mut(&leader).unwrap().running.take();
        world.ticks(4);
        world.nodes.get_mut(&leader).unwrap().running = stalled;
        world.ticks(12);
    }
    let replica = &world.node(leader).replica;
    assert!(replica.is_leader(), "the others did not wait for it");
    assert!(
        replica.state().leases().info(77).is_none(),
        "not expired after 6 seconds"
    );
}

#[test]
fn writes_after_a_pause_reach_the_next_leader() {
    let mut world = World::new(3, 16, defaults);
    let leader = world.elect();
    let paused = world.nodes.get_mut(&leader).unwrap().running.take();
    world.ticks(40);
    world.nodes.get_mut(&leader).unwrap().running = paused;
    assert!(world.node(leader).replica.is_leader(), "it has heard nothing yet");
    // The run loop handles an overdue tick and all requests that have arrived in one round.
    world.feed(leader, Input::Tick);
    let id = world.propose_put(leader, "k", "v");
    world.ticks(10);
    assert!(matches!(world.node(leader).results.remove(&id), Some(Ok(_))));
    world.assert_same();
}

#[test]
fn lost_alarm_is_raised_by_the_next_write() {
    let mut world = World::new(3, 13, defaults);
    let leader = world.elect();
    let full = world.ids().into_iter().find(|&id| id != leader).unwrap();
    world.configure = |config| config.state.quota = Quota::Bytes(1);
    world.crash(full);
    world.restart(full);
    world.ticks(5);
    world.drops = |message| {
        let raises_alarm = |entry: &Entry| {
            InternalRaftRequest::decode(entry.data.clone()).is_ok_and(|request| request.alarm.is_some())
        };
        message.r#type == replica::MSG_BOUND_PROPOSAL && message.entries.iter().any(raises_alarm)
    };
    world.must_put(full, "k", "v");
    world.ticks(25);

    world.drops = |_| false;
    world.must_put(full, "k", "v");
    world.ticks(2);
    assert_eq!(world.put(full, "k", "v"), Some(Err(Error::NoSpace)));
}

#[test]
fn all_members_compact_without_waiting_for_a_tick() {
    let mut world = World::new(3, 8, defaults);
    let leader = world.elect();
    for n in 0..50 {
        world.must_put(leader, "same", &n.to_string());
    }
    let compaction = CompactionRequest {
        revision: 40,
        physical: true,
    };
    let id = world.propose(
        leader,
        InternalRaftRequest {
            compaction: Some(compaction),
            ..Default::default()
        },
    );
    world.pump();
    assert!(matches!(
        world.node(leader).results.remove(&id),
        Some(Ok(Response::Compaction(_)))
    ));
    for id in world.ids() {
        let reader = world.node(id).replica.state().reader();
        assert_eq!(reader.compact_revision(), 40);
        assert_eq!(reader.compaction_hashes().len(), 1, "member {id} has not finished");
    }
    world.assert_same();
}

#[test]
fn proposals_wait_for_a_leader() {
    let mut world = World::new(3, 9, defaults);
    let leader = world.elect();
    let others: Vec<u64> = world.ids().into_iter().filter(|&id| id != leader).collect();
    world.crash(leader);
    // The others notice only after an election timeout that the leader is gone.
    world.elect();
    let id = world.propose_put(others[0], "waits", "v");
    world.ticks(30);
    assert!(matches!(world.node(others[0]).results.remove(&id), Some(Ok(_))));
    world.restart(leader);
    world.ticks(20);
    world.assert_same();
}

#[test]
fn forwarded_proposals_wait_during_a_transfer() {
    let mut world = World::new(3, 14, defaults);
    let leader = world.elect();
    let others: Vec<u64> = world.ids().into_iter().filter(|&id| id != leader).collect();
    // The transfer does not succeed before it times out.
    world.drops = |message| message.r#type() == MessageType::MsgTimeoutNow;
    world.feed(leader, Input::TransferLeader(others[0]));
    let id = world.propose_put(others[1], "forwarded", "v");
    world.ticks(20);
    assert!(matches!(world.node(others[1]).results.remove(&id), Some(Ok(_))));
    world.assert_same();
}

#[test]
fn refuses_foreign_and_incomplete_data() {
    let mut world = World::new(1, 10, defaults);
    let id = world.ids()[0];
    world.elect();
    world.must_put(id, "k", "v");
    world.ticks(3);
    let identity = world.node(id).replica.identity();
    world.nodes.get_mut(&id).unwrap().running = None;
    let disk = world.nodes[&id].disk.clone();
    let open = |configure: &dyn Fn(&mut Config)| {
        let mut config = world.config(id, Start::Resume);
        configure(&mut config);
        Replica::open(disk.fork(1), config, world.now).map(|_| ()).unwrap_err()
    };
    let other = Identity {
        member_id: 1,
        ..identity
    };
    assert!(matches!(
        open(&|config| config.expect = Some(other)),
        OpenError::OtherIdentity { .. }
    ));
    assert!(matches!(
        open(&|config| config.data_dir = "/elsewhere".into()),
        OpenError::NoData { .. }
    ));
    // As after a restore without --wal-dir: the member must not start from nothing.
    let error = open(&|config| config.wal_dir = Some("/data/other-wal".into()));
    assert!(matches!(error, OpenError::LogElsewhere { .. }), "{error}");
    let members = [("m1".to_owned(), world::url("m1"))].into();
    let start = Start::New {
        members,
        token: "world".into(),
    };
    disk.rename("/data/member/wal".as_ref(), "/data/moved".as_ref())
        .unwrap();
    let error = open(&|config| config.start = start.clone());
    assert!(
        matches!(error, OpenError::LogMissing { .. }),
        "a database without its log: {error}"
    );
}

#[test]
fn force_new_cluster_keeps_one_member() {
    let mut world = World::new(3, 11, defaults);
    let leader = world.elect();
    world.must_put(leader, "k", "v");
    world.ticks(3);
    let ids = world.ids();
    ids.iter().for_each(|&id| world.crash(id));
    let survivor = ids[0];
    let mut config = world.config(survivor, Start::Resume);
    config.force_new_cluster = true;
    let disk = world.nodes[&survivor].disk.clone();
    drop(Replica::open(disk, config, world.now).unwrap());
    world.restart(survivor);
    world.nodes.retain(|&id, _| id == survivor);
    world.elect();
    assert_eq!(world.get(survivor, "k").as_deref(), Some("v"));
    world.must_put(survivor, "alone", "v");
    assert_eq!(world.node(survivor).replica.members().len(), 1);
}

#[test]
fn force_new_cluster_is_rejected_on_a_learner_and_changes_nothing() {
    let mut world = World::new(1, 11, defaults);
    let voter = world.elect();
    let learner = world.add_member(voter, "learner", true);
    let force = |world: &mut World| {
        world.ticks(20);
        world.crash(learner);
        let mut config = world.config(learner, Start::Resume);
        config.force_new_cluster = true;
        Replica::open(world.nodes[&learner].disk.clone(), config, world.now).map(drop)
    };
    let error = force(&mut world).unwrap_err();
    assert!(matches!(error, OpenError::ForcedWithoutVote { .. }), "{error}");
    world.restart(learner);
    world.must_put(voter, "later", "v");
    world.ticks(20);
    world.assert_same();

    world.promote(voter, learner).unwrap();
    force(&mut world).unwrap();
}

#[test]
fn rejected_first_start_changes_nothing() {
    let world = World::new(1, 12, defaults);
    let disk = world.nodes[&world.ids()[0]].disk.fork(1);
    let start = Start::New {
        members: [("m1".to_owned(), world::url("m1"))].into(),
        token: "world".into(),
    };
    let config = Config {
        data_dir: "/new".into(),
        // It contains the files of another member.
        wal_dir: Some("/data".into()),
        ..world.config(world.ids()[0], start)
    };
    let error = Replica::open(disk.clone(), config, world.now).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::LogDirectoryInUse { .. }), "{error}");
    assert!(disk.exists("/data/member/wal".as_ref()).unwrap());
    assert!(!disk.exists("/new/member/incarnation".as_ref()).unwrap());
}

//! A cluster in one process, with disks in memory, a message queue as network and a manual clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use disk::{Disk, File, MemoryDisk, Open};
use prost::Message as _;
use proto::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader};
use proto::raftpb::{ConfChange, ConfChangeType, Message};
use replica::state_machine::lease::Renewal;
use replica::state_machine::membership::{ChangeContext, Member};
use replica::state_machine::{Error, Response};
use replica::{Config, DatabaseJob, Fatal, Input, LogWriter, Output, PersistJob, Proposal, Replica, Start};

pub type ProposalResult = Result<Response, Error>;

pub struct Node {
    pub name: String,
    pub disk: MemoryDisk,
    pub running: Option<Running>,
    pub removed: bool,
    pub published: bool,
    starts: u64,
}

pub struct Running {
    pub replica: Replica<MemoryDisk>,
    pub writer: LogWriter<MemoryDisk>,
    pub jobs: Vec<PersistJob>,
    /// Jobs that have not run yet. On slow disks only [`World::commit`] runs them.
    pub commits: VecDeque<DatabaseJob<MemoryDisk>>,
    /// Only a test runs it.
    pub prefetch: Option<replica::state_machine::txn::Prefetch>,
    pub results: BTreeMap<u64, ProposalResult>,
    pub configured: BTreeMap<u64, Result<Vec<Member>, Error>>,
    /// Proposals whose outcome is unknown.
    pub unknown: Vec<u64>,
    pub reads_ready: u64,
    pub restored: usize,
    pub space_events: Vec<replica::SpaceEvent>,
    reads: u64,
}

/// What happens to snapshots.
#[derive(PartialEq)]
pub enum Transfers {
    Succeed,
    Fail,
    Hang,
}

pub struct World {
    pub nodes: BTreeMap<u64, Node>,
    pub now: Duration,
    /// Members without a network.
    pub cut: BTreeSet<u64>,
    /// Members whose disk is slow.
    pub slow: BTreeSet<u64>,
    /// Members whose log hangs.
    pub hung: BTreeSet<u64>,
    /// Messages in transit.
    pub queue: VecDeque<Message>,
    pub configure: fn(&mut Config),
    pub snapshots_sent: usize,
    pub transfers: Transfers,
    /// The sender, message and database of each transfer that hangs.
    pub hung_transfers: Vec<(u64, Message, Vec<Bytes>)>,
    /// Selects messages that are lost.
    pub drops: fn(&Message) -> bool,
    pub dropped: Vec<Message>,
    /// Pairs of members without a link, the lower ID first.
    pub cut_links: BTreeSet<(u64, u64)>,
    /// Changes messages in transit.
    pub rewrites: fn(&mut Message),
}

/// Feeds an input and runs the replica until it has no more work.
pub fn step(
    replica: &mut Replica<MemoryDisk>,
    input: Input<MemoryDisk>,
    now: Duration,
) -> Result<Vec<Output<MemoryDisk>>, Fatal> {
    replica.feed(input, now)?;
    let mut outputs = Vec::new();
    while replica.has_work() {
        while let Some(output) = replica.poll(now)? {
            outputs.push(output);
        }
    }
    Ok(outputs)
}

fn put_request(key: &str, value: &str) -> InternalRaftRequest {
    let put = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    InternalRaftRequest {
        put: Some(put),
        ..Default::default()
    }
}

pub fn url(name: &str) -> Vec<String> {
    vec![format!("http://{name}:2380")]
}

impl World {
    /// A new cluster of members `m1`, `m2`, …
    pub fn new(size: usize, seed: u64, configure: fn(&mut Config)) -> World {
        let names: Vec<String> = (1..=size).map(|n| format!("m{n}")).collect();
        let members: BTreeMap<String, Vec<String>> = names.iter().map(|name| (name.clone(), url(name))).collect();
        let start = Start::New {
            members: members.clone(),
            token: "world".into(),
        };
        let mut world = World {
            nodes: BTreeMap::new(),
            now: Duration::from_secs(1),
            cut: BTreeSet::new(),
            slow: BTreeSet::new(),
            hung: BTreeSet::new(),
            queue: VecDeque::new(),
            configure,
            snapshots_sent: 0,
            transfers: Transfers::Succeed,
            hung_transfers: Vec::new(),
            drops: |_| false,
            dropped: Vec::new(),
            cut_links: BTreeSet::new(),
            rewrites: |_| {},
        };
        let (_, all) = replica::new_cluster(&members, "world");
        for (n, member) in all.iter().enumerate() {
            world.add_node(member.id, &member.name, seed * 100 + n as u64);
        }
        for member in all {
            world.start_with(member.id, start.clone());
        }
        world.pump();
        world
    }

    fn add_node(&mut self, id: u64, name: &str, seed: u64) {
        let disk = MemoryDisk::new(seed);
        disk.create_dir_all(Path::new("/data")).unwrap();
        let node = Node {
            name: name.to_owned(),
            disk,
            running: None,
            removed: false,
            published: false,
            starts: 0,
        };
        self.nodes.insert(id, node);
    }

    pub fn config(&self, id: u64, start: Start) -> Config {
        let node = &self.nodes[&id];
        let mut config = Config {
            data_dir: PathBuf::from("/data"),
            name: node.name.clone(),
            client_urls: vec![format!("http://{}:2379", node.name)],
            start,
            seed: id ^ node.starts,
            first_request_id: node.starts << 32,
            incarnation: u128::from(id) << 32 | u128::from(node.starts),
            ..Config::default()
        };
        (self.configure)(&mut config);
        config
    }

    pub fn start_with(&mut self, id: u64, start: Start) {
        let config = self.config(id, start);
        let node = self.nodes.get_mut(&id).unwrap();
        node.starts += 1;
        let (replica, writer) = Replica::open(node.disk.clone(), config, self.now).unwrap();
        assert_eq!(replica.identity().member_id, id);
        node.running = Some(Running {
            replica,
            writer,
            jobs: Vec::new(),
            commits: VecDeque::new(),
            prefetch: None,
            results: BTreeMap::new(),
            configured: BTreeMap::new(),
            unknown: Vec::new(),
            reads_ready: 0,
            restored: 0,
            space_events: Vec::new(),
            reads: 0,
        });
    }

    pub fn restart(&mut self, id: u64) {
        self.start_with(id, Start::Resume);
        self.pump();
    }

    /// A power cut: data that was not synced may be lost.
    pub fn crash(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.running = None;
        node.disk.crash();
    }

    pub fn node(&mut self, id: u64) -> &mut Running {
        self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Feeds an input and runs the member until it has no more work.
    pub fn feed(&mut self, id: u64, input: Input<MemoryDisk>) {
        let now = self.now;
        self.node(id).replica.feed(input, now).unwrap();
        self.run_round_and_commits(id);
        self.run(id);
    }

    /// Returns whether there was work.
    fn run(&mut self, id: u64) -> bool {
        let had_work = self.node(id).replica.has_work();
        while self.node(id).replica.has_work() {
            self.run_round_and_commits(id);
        }
        had_work
    }

    fn run_round_and_commits(&mut self, id: u64) {
        self.run_round(id);
        while !self.slow.contains(&id)
            && let Some(job) = self.node(id).commits.pop_front()
        {
            let (now, report) = (self.now, job.run().unwrap());
            self.node(id).replica.feed(Input::Database(report), now).unwrap();
        }
    }

    fn run_round(&mut self, id: u64) {
        let (now, applied) = (self.now, self.node(id).replica.applied());
        let mut has_applied = false;
        while let Some(output) = self.node(id).replica.poll(now).unwrap() {
            let replica = &self.node(id).replica;
            has_applied |= matches!(output, Output::Applied(_) | Output::ReadsReady(_));
            if matches!(output, Output::Send(_)) {
                assert!(!has_applied, "messages are sent before entries are applied");
                assert!(
                    !replica.is_leader() || replica.applied() == applied,
                    "a leader sends messages before it applies entries"
                );
            }
            self.handle_output(id, output);
        }
    }

    fn handle_output(&mut self, id: u64, output: Output<MemoryDisk>) {
        match output {
            Output::Persist(job) => self.node(id).jobs.push(job),
            Output::Database(job) => self.node(id).commits.push_back(job),
            Output::Prefetch(job) => self.node(id).prefetch = Some(job),
            Output::Send(messages) => {
                assert!(messages.iter().all(|message| message.to != id));
                self.queue.extend(messages);
            }
            Output::SendSnapshot { message, database, .. } => self.send_snapshot(id, message, database.stream(4096)),
            Output::Applied(results) => self.node(id).results.extend(results),
            Output::Configured { id: change, result } => {
                self.node(id).configured.insert(change, result);
            }
            Output::OutcomeUnknown(ids) => self.node(id).unknown.extend(ids),
            Output::ReadsReady(number) => self.node(id).reads_ready = number,
            Output::Published => self.nodes.get_mut(&id).unwrap().published = true,
            Output::Restored => self.node(id).restored += 1,
            Output::Removed => self.nodes.get_mut(&id).unwrap().removed = true,
            Output::Space(event) => self.node(id).space_events.push(event),
            Output::SnapshotTaken(_)
            | Output::Defragmented(_)
            | Output::LeadershipConfirmed(_)
            | Output::Leader { .. }
            | Output::ClusterChanged
            | Output::EntriesUnavailable(_)
            | Output::OtherOrigin(_)
            | Output::UncheckedOrigin
            | Output::MixedOrigins
            | Output::Compacted(_) => {}
        }
    }

    /// Waits until a member's changes are in its database file, and then makes reads of that file wait for the disk.
    pub fn make_cold(&mut self, id: u64) {
        let config = self.config(id, Start::Resume);
        self.ticks(config.commit_interval.div_duration_f64(config.tick) as usize + 3);
        assert!(!self.node(id).replica.state().has_uncommitted());
        self.nodes[&id].disk.set_cold(true);
    }

    /// Finishes the oldest job of a slow disk.
    pub fn commit(&mut self, id: u64) {
        let job = self.node(id).commits.pop_front().expect("a job is waiting");
        self.feed(id, Input::Database(job.run().unwrap()));
        self.pump();
    }

    fn send_snapshot<E: std::fmt::Debug>(
        &mut self,
        from: u64,
        message: Message,
        chunks: impl Iterator<Item = Result<Bytes, E>>,
    ) {
        self.snapshots_sent += 1;
        let chunks = chunks.map(Result::unwrap).collect();
        if self.transfers == Transfers::Hang {
            self.hung_transfers.push((from, message, chunks));
        } else {
            self.finish_transfer(from, message, chunks);
        }
    }

    pub fn finish_hung_transfers(&mut self) {
        self.transfers = Transfers::Succeed;
        for (from, message, chunks) in std::mem::take(&mut self.hung_transfers) {
            self.finish_transfer(from, message, chunks);
        }
    }

    fn finish_transfer(&mut self, from: u64, message: Message, chunks: Vec<Bytes>) {
        let to = message.to;
        let ok = self.reaches(from, to) && self.transfers == Transfers::Succeed;
        if ok {
            let disk = self.nodes[&to].disk.clone();
            let path = PathBuf::from(format!("/data/member/snap/tmp-{}", self.snapshots_sent));
            let file = disk.open(&path, Open::CreateNew).unwrap();
            let mut at = 0;
            for chunk in chunks {
                file.write_all_at(&chunk, at).unwrap();
                at += chunk.len() as u64;
            }
            file.sync_data().unwrap();
            self.feed(
                to,
                Input::SnapshotReceived {
                    message: Box::new(message),
                    path,
                },
            );
        }
        // The sender is in the middle of a round.
        let now = self.now;
        let replica = &mut self.node(from).replica;
        replica.feed(Input::SnapshotSent { member_id: to, ok }, now).unwrap();
    }

    fn reaches(&self, from: u64, to: u64) -> bool {
        let up = |id| self.nodes.get(&id).is_some_and(|node| node.running.is_some());
        !self.cut.contains(&from) && !self.cut.contains(&to) && up(to)
    }

    /// Finishes the jobs of a member's log. Returns whether there were any.
    pub fn persist(&mut self, id: u64) -> bool {
        let mut jobs = std::mem::take(&mut self.node(id).jobs);
        if jobs.is_empty() {
            return false;
        }
        let report = self.node(id).writer.persist(&mut jobs).unwrap();
        self.feed(id, Input::Persisted(report));
        true
    }

    /// Persists jobs and delivers messages until no member has work.
    pub fn pump(&mut self) {
        loop {
            let mut idle = true;
            for id in self.ids() {
                if self.nodes[&id].running.is_none() {
                    continue;
                }
                idle &= !self.run(id);
                if self.hung.contains(&id) {
                    continue;
                }
                idle &= !self.persist(id);
            }
            while let Some(mut message) = self.queue.pop_front() {
                (self.rewrites)(&mut message);
                idle = false;
                let link = (message.from.min(message.to), message.from.max(message.to));
                if (self.drops)(&message) || self.cut_links.contains(&link) {
                    self.dropped.push(message);
                    continue;
                }
                if self.reaches(message.from, message.to) {
                    self.feed(message.to, Input::Message(message));
                } else if self.nodes.get(&message.from).is_some_and(|node| node.running.is_some()) {
                    self.feed(message.from, Input::Unreachable(message.to));
                }
            }
            if idle {
                return;
            }
        }
    }

    pub fn tick(&mut self) {
        self.now += Duration::from_millis(100);
        for id in self.ids() {
            if self.nodes[&id].running.is_some() {
                self.feed(id, Input::Tick);
            }
        }
        self.pump();
    }

    pub fn ticks(&mut self, n: usize) {
        for _ in 0..n {
            self.tick();
        }
    }

    /// Waits until all reachable members follow one leader.
    pub fn elect(&mut self) -> u64 {
        for _ in 0..200 {
            self.tick();
            if let Some(leader) = self.leader() {
                return leader;
            }
        }
        panic!("no leader within 20 s");
    }

    pub fn leader(&self) -> Option<u64> {
        let up: Vec<_> = self
            .nodes
            .iter()
            .filter(|(id, node)| !self.cut.contains(id) && !node.removed)
            .filter_map(|(id, node)| Some((*id, &node.running.as_ref()?.replica)))
            .collect();
        let (leader, _) = *up.iter().find(|(_, replica)| replica.is_leader())?;
        up.iter()
            .all(|(_, replica)| replica.leader() == leader)
            .then_some(leader)
    }

    /// Proposes a request at a member. Its result appears in `results`, by the returned id.
    pub fn propose(&mut self, at: u64, request: InternalRaftRequest) -> u64 {
        let proposal = self.proposal(at, request);
        let id = proposal.id;
        self.feed(at, Input::Propose(proposal));
        id
    }

    fn proposal(&mut self, at: u64, mut request: InternalRaftRequest) -> Proposal {
        let id = self.node(at).replica.ids().next();
        request.header = Some(RequestHeader {
            id,
            ..Default::default()
        });
        Proposal::new(id, request.encode_to_vec().into())
    }

    pub fn put_proposal(&mut self, at: u64, key: &str, value: &str) -> Proposal {
        self.proposal(at, put_request(key, value))
    }

    pub fn propose_put(&mut self, at: u64, key: &str, value: &str) -> u64 {
        self.propose(at, put_request(key, value))
    }

    pub fn put(&mut self, at: u64, key: &str, value: &str) -> Option<ProposalResult> {
        let id = self.propose_put(at, key, value);
        self.pump();
        self.node(at).results.remove(&id)
    }

    pub fn must_put(&mut self, at: u64, key: &str, value: &str) {
        match self.put(at, key, value) {
            Some(Ok(Response::Put(_))) => {}
            other => panic!("put {key}: {other:?}"),
        }
    }

    pub fn get(&self, at: u64, key: &str) -> Option<String> {
        let replica = &self.nodes[&at].running.as_ref().unwrap().replica;
        let value = replica.state().reader().view().get(key.as_bytes()).unwrap();
        value.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }

    /// Whether a linearizable read is confirmed within some ticks.
    pub fn read(&mut self, at: u64) -> bool {
        let running = self.node(at);
        running.reads += 1;
        let number = running.reads;
        self.feed(at, Input::Read(number));
        self.pump();
        for _ in 0..10 {
            if self.node(at).reads_ready >= number {
                return true;
            }
            self.tick();
        }
        false
    }

    /// Renews a lease, and lets a quorum confirm the leadership if that is needed.
    pub fn renew(&mut self, at: u64, lease: i64) -> Renewal {
        let now = self.now;
        let leases = self.node(at).replica.state().leases().clone();
        if leases.renew(lease, now, now) == Renewal::ConfirmLeadershipFirst {
            self.feed(at, Input::ConfirmLeadership(now));
            self.pump();
        }
        leases.renew(lease, now, now)
    }

    pub fn change(
        &mut self,
        at: u64,
        kind: ConfChangeType,
        node_id: u64,
        context: String,
    ) -> Result<Vec<Member>, Error> {
        let id = self.node(at).replica.ids().next();
        let change = ConfChange {
            id,
            r#type: kind as i32,
            node_id,
            context: context.into(),
        };
        self.feed(at, Input::ProposeConfChange(change));
        self.pump();
        for _ in 0..5 {
            self.tick();
        }
        self.node(at)
            .configured
            .remove(&id)
            .expect("the change was not applied")
    }

    /// Adds a member through `at` and starts it with an empty disk.
    pub fn add_member(&mut self, at: u64, name: &str, learner: bool) -> u64 {
        let member = Member {
            is_learner: learner,
            ..Member::new("", &url(name), "", Some(1_700_000_000))
        };
        let id = member.id;
        let kind = if learner {
            ConfChangeType::ConfChangeAddLearnerNode
        } else {
            ConfChangeType::ConfChangeAddNode
        };
        let context = ChangeContext {
            member,
            is_promote: false,
        }
        .to_json();
        let members = self.change(at, kind, id, context).unwrap();
        self.add_node(id, name, id);
        let cluster_id = self.node(at).replica.identity().cluster_id;
        self.start_with(
            id,
            Start::Join {
                cluster_id,
                member_id: id,
                members,
            },
        );
        self.pump();
        id
    }

    pub fn promote(&mut self, at: u64, id: u64) -> Result<Vec<Member>, Error> {
        let member = Member {
            id,
            ..Member::default()
        };
        let context = ChangeContext {
            member,
            is_promote: true,
        }
        .to_json();
        self.change(at, ConfChangeType::ConfChangeAddNode, id, context)
    }

    /// Checks that all running members have the same keys, members and index.
    pub fn assert_same(&mut self) {
        self.ticks(3);
        let mut first = None;
        for (id, node) in &self.nodes {
            let Some(running) = node.running.as_ref().filter(|_| !node.removed) else {
                continue;
            };
            let state = running.replica.state();
            let (hash, revision) = state.reader().hash_kv(0).unwrap();
            let members: Vec<Member> = state.membership().members().cloned().collect();
            let this = (hash, revision, members, state.applied(), running.replica.term());
            match &first {
                None => first = Some((*id, this)),
                Some((other, that)) => assert_eq!(&this, that, "{id:x} and {other:x} differ"),
            }
        }
    }
}

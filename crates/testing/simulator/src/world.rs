//! A simulated cluster: a clock, an event queue, members with their disks, and a network.
//!
//! Invariants:
//! - Events run in order of their time, and in order of creation if at the same time. The world's generator makes all
//!   random decisions.
//! - A member's threads are events: its replica, its log writer, its database writer and its watchers each take a time
//!   of their own. Power may fail between any two events and in the middle of each.
//! - The first failed check ends the world and is its result.

mod checks;
mod damage;
mod event;
mod faults;
mod forced;
mod health;
mod lease_handovers;
mod liveness;
mod maintenance;
mod member;
mod memory;
mod network;
mod replacement;
mod replica_thread;
mod restored;
mod snapshots;
mod threads;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

use replica::state_machine::membership::Member as ClusterMember;
use replica::{Input, Start};

use self::event::ScheduledEvent;
use self::faults::FaultSource;
use self::liveness::Liveness;
use self::maintenance::Maintenance;
use self::replacement::Replacement;
use crate::client::Client;
use crate::config::{Mode, WorldConfig};
use crate::fault::ScheduledFault;
use crate::history::History;
use crate::oracle::Oracle;
use crate::random::Random;
use crate::script::Script;
use crate::stats::Stats;
use crate::trace::Trace;
use crate::watch_client::WatchClient;

pub use self::event::{Event, ProcessId};
pub(crate) use self::lease_handovers::UNKEPT_IDS;
pub(crate) use self::member::PendingRead;
pub use self::member::{Member, Process};

/// Microseconds of simulated time.
pub type Time = u64;
pub const MS: Time = 1000;
pub const SECOND: Time = 1_000_000;

/// The shortest and the longest TTL of a lease, in seconds.
pub const TTL_MIN: i64 = 1;
pub const TTL_MAX: i64 = 4;

/// `--initial-cluster-token`.
const TOKEN: &str = "world";

/// Time in which a cluster must recover after the last fault.
const RECOVERY_TIMEOUT: Time = 60 * SECOND;
/// A recovered cluster must stay healthy for this long.
const SETTLE_TIME: Time = 250 * MS;
/// Once nobody renews them, leases must end within their TTL, two election timeouts and this time, even if a member is
/// paused again and again.
const LEASE_DELAY: Time = 5 * SECOND;

pub struct World {
    pub now: Time,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    events_created: u64,
    pub(crate) random: Random,
    fault_source: FaultSource,
    /// All faults so far, for the script.
    injected: Vec<ScheduledFault>,
    pub config: WorldConfig,
    pub(crate) members: BTreeMap<u64, Member>,
    /// Arrival time of the last message on each link, which later messages do not overtake unless `config.reorder` is
    /// set.
    links: BTreeMap<(u64, u64), Time>,
    blocked_links: BTreeSet<(u64, u64)>,
    /// When each link has last delivered a message.
    delivered_at: BTreeMap<(u64, u64), Time>,
    /// Extra latency of slow links.
    slow_links: BTreeMap<(u64, u64), Time>,
    pub(crate) clients: Vec<Client>,
    pub(crate) watchers: Vec<WatchClient>,
    pub oracle: Oracle,
    pub history: History,
    pub(crate) trace: Trace,
    pub(crate) stats: Stats,
    failure: Option<String>,
    /// No more faults happen, and the cluster must recover.
    pub(crate) faults_over: bool,
    pub(crate) liveness: Liveness,
    maintenance: Maintenance,
    replacement: Option<Replacement>,
    /// The current members, and the index of the entry that changed them last.
    membership: (u64, Vec<ClusterMember>),
    /// Membership changes that were proposed and not applied anywhere. They may still take effect, much later.
    open_changes: BTreeSet<u64>,
    /// The next receiver of a snapshot loses power after this many disk calls.
    power_cut_at_snapshot: Option<u64>,
    /// The member that has started from other data than the restored cluster.
    outsider: Option<u64>,
    values_created: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Recovered {
    Fully,
    /// The cluster is in a state from which etcd does not recover either.
    Excluded,
}

/// The result of a simulation.
#[derive(Debug)]
pub struct Outcome {
    pub failure: Option<String>,
    /// Hash of everything that happened.
    pub hash: u64,
    pub stats: Stats,
    /// Log lines, if `verbose`.
    pub log: Vec<String>,
    /// Reproduces the world.
    pub script: Script,
}

/// Simulates the world of a seed.
pub fn run(seed: u64, mode: Mode, verbose: bool) -> Outcome {
    let [random, config, faults] = generators(seed);
    let config = WorldConfig::random(&mut { config }, mode);
    simulate(seed, World::new(random, config, FaultSource::Random(faults), verbose))
}

/// Simulates the world of a script, with the randomness of any seed.
pub fn replay(script: &Script, seed: u64, verbose: bool) -> Outcome {
    let [random, ..] = generators(seed);
    let faults = FaultSource::Script(script.faults.iter().cloned().collect());
    simulate(seed, World::new(random, script.config.clone(), faults, verbose))
}

fn generators(seed: u64) -> [Random; 3] {
    let mut random = Random::new(seed);
    [(); 3].map(|()| Random::new(random.any()))
}

/// Treats a panic as a failure.
fn simulate(seed: u64, mut world: World) -> Outcome {
    let result = catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    });
    if world.oracle.model.was_full {
        world.stats.count_fault("quota used up");
    }
    let mut stats = std::mem::take(&mut world.stats);
    stats.seeds = 1;
    stats.simulated = world.now;
    Outcome {
        failure: result.err(),
        hash: world.trace.hash(),
        stats,
        log: world.trace.into_lines(),
        script: Script {
            seed,
            config: world.config,
            faults: world.injected,
        },
    }
}

impl World {
    fn new(random: Random, config: WorldConfig, fault_source: FaultSource, verbose: bool) -> World {
        World {
            now: SECOND,
            queue: BinaryHeap::new(),
            events_created: 0,
            random,
            fault_source,
            injected: Vec::new(),
            members: BTreeMap::new(),
            links: BTreeMap::new(),
            blocked_links: BTreeSet::new(),
            delivered_at: BTreeMap::new(),
            slow_links: BTreeMap::new(),
            clients: (0..config.clients).map(Client::new).collect(),
            watchers: (0..config.watchers).map(WatchClient::new).collect(),
            oracle: Oracle::new(TTL_MIN, &config),
            history: History::default(),
            trace: Trace::new(verbose),
            stats: Stats::default(),
            failure: None,
            faults_over: false,
            liveness: Liveness::default(),
            maintenance: Maintenance::default(),
            replacement: None,
            membership: (0, Vec::new()),
            open_changes: BTreeSet::new(),
            power_cut_at_snapshot: None,
            outsider: None,
            values_created: 0,
            config,
        }
    }

    /// Fails the world. The first failure is the one that is reported.
    pub(crate) fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    pub(crate) fn check(&mut self, result: Result<(), String>) {
        if let Err(reason) = result {
            self.fail(reason);
        }
    }

    pub(crate) fn schedule_at(&mut self, at: Time, event: Event) {
        self.events_created += 1;
        self.queue.push(Reverse(ScheduledEvent {
            at,
            number: self.events_created,
            event,
        }));
    }

    pub(crate) fn schedule(&mut self, delay: Time, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    fn bootstrap(&mut self) {
        let members: BTreeMap<String, Vec<String>> = (0..self.config.members)
            .map(|_| self.maintenance.new_name())
            .map(|name| (name.clone(), vec![format!("http://{name}:2380")]))
            .collect();
        let start = Start::New {
            members: members.clone(),
            token: TOKEN.into(),
        };
        self.membership.1 = replica::new_cluster(&members, TOKEN).1;
        for (n, member) in self.membership.1.clone().into_iter().enumerate() {
            self.add_member(member.id, &member.name, start.clone());
            let delay = match self.config.outsider {
                Some(outsider) if n == 0 => outsider.delay,
                Some(_) => self.config.election_timeout() / 2 + self.random.within(0, 300 * MS),
                None => self.random.within(0, 300 * MS),
            };
            self.schedule(delay, Event::Start(member.id));
        }
        if self.config.restored_keys > 0 {
            let restored = self.restore_members(&members);
            self.check(restored.map_err(|error| format!("the restore: {error}")));
        }
        for client in 0..self.clients.len() {
            let delay = SECOND + self.random.within(0, SECOND);
            self.schedule(delay, Event::Client(client));
        }
        for watcher in 0..self.watchers.len() {
            let delay = SECOND + self.random.within(0, 2 * SECOND);
            self.schedule(delay, Event::WatchClient(watcher));
        }
        self.schedule_fault(SECOND);
        self.schedule(SECOND, Event::Maintenance);
    }

    fn run(&mut self) -> Result<(), String> {
        self.bootstrap();
        self.run_until(self.now + self.config.duration)?;
        let recovered = match self.config.mode {
            Mode::Recovery => {
                self.end_faults();
                self.wait_for_recovery()?
            }
            Mode::Liveness => self.check_liveness()?,
        };
        if recovered == Recovered::Excluded {
            return Ok(());
        }
        self.compare_all_members()?;
        self.history.check(&self.oracle, &mut self.stats)
    }

    fn wait_for_recovery(&mut self) -> Result<Recovered, String> {
        let deadline = self.now + RECOVERY_TIMEOUT;
        let mut healthy_since = None;
        let slowest_clock = 1000 + self.config.drift * 2;
        let lease_limit = TTL_MAX as Time * MS * slowest_clock + 2 * self.config.election_timeout() + LEASE_DELAY;

        loop {
            self.run_until(self.now + 250 * MS)?;
            let leases = &self.oracle.model.leases;
            match self.unhealthy_reason() {
                None => {
                    let since = *healthy_since.get_or_insert(self.now);
                    // Nobody renews leases any more, so all of them must expire.
                    if self.now >= since + SETTLE_TIME && leases.is_empty() {
                        return Ok(Recovered::Fully);
                    }
                    // A sick leader passes on no deadlines, and delays of its threads can make it sick at any time.
                    if self.now > since.max(self.last_handover()) + lease_limit {
                        let ids: Vec<_> = leases.keys().collect();
                        return Err(format!("leases {ids:?} do not expire"));
                    }
                }
                Some(_) if self.now > deadline && self.cannot_elect() => {
                    self.stats.count_fault("left without a leader");
                    return Ok(Recovered::Excluded);
                }
                Some(reason) if self.now > deadline => {
                    return Err(format!("a minute after the last fault: {reason}"));
                }
                Some(_) => healthy_since = None,
            }
        }
    }

    fn run_until(&mut self, end: Time) -> Result<(), String> {
        while let Some(Reverse(next)) = self.queue.peek() {
            if next.at > end {
                break;
            }
            let Some(Reverse(ScheduledEvent { at, event, .. })) = self.queue.pop() else {
                break;
            };
            self.now = self.now.max(at);
            self.stats.events += 1;
            self.handle(event);
            if let Some(reason) = self.failure.take() {
                return Err(reason);
            }
        }
        self.now = self.now.max(end);
        Ok(())
    }

    fn handle(&mut self, event: Event) {
        // Events of a paused process wait until it resumes.
        if let Some(pid) = event.process() {
            let Some(member) = self.members.get(&pid.member).filter(|_| self.is_running(pid)) else {
                return;
            };
            if member.paused_until > self.now {
                let at = member.paused_until;
                return self.schedule_at(at, event);
            }
        }

        match event {
            Event::Tick(pid) => self.tick(pid),
            Event::Round(pid) => self.run_round(pid),
            Event::Message(message) => self.message_arrives(*message),
            Event::Input(pid, input) => self.feed(pid, *input),
            Event::WriteLog(pid) => self.write_log(pid),
            Event::LogWritten(pid, result) => self.log_written(pid, *result),
            Event::RunDatabaseJob(pid) => self.run_database_job(pid),
            Event::DatabaseJobDone(pid, result) => self.database_job_done(pid, *result),
            Event::UpdateWatchers(pid) => self.update_watchers(pid),
            Event::SnapshotArrives(snapshot) => self.snapshot_arrives(*snapshot),
            Event::Start(id) => self.start(id),
            Event::Pause(id) => self.pause_again(id),
            Event::Fault => self.inject_next_fault(),
            Event::Recover(recovery) => self.recover(recovery),
            Event::Client(client) => self.send_request(client),
            Event::RequestArrives(client, turn, member, request) => {
                self.request_arrives(client, turn, member, *request);
            }
            Event::ReplyArrives(client, turn, reply) => self.reply_arrives(client, turn, *reply),
            Event::RequestTimeout(client, turn) => self.request_timed_out(client, turn),
            Event::Withdraw(pid, id, withdrawal) => self.withdraw(pid, id, withdrawal),
            Event::Lease(id, step) => self.take_lease_step(id, step),
            Event::KeepLease(lease) => self.keep_lease(lease),
            Event::Renew(pid, renewal) => self.renew(pid, *renewal),
            Event::WatchClient(watcher) => self.run_watch_client(watcher),
            Event::Maintenance => self.maintain(),
            Event::Leave(pid) => self.leave(pid.member),
            Event::IsolateLeader(pid) => self.isolate_leader(pid),
            Event::CheckBackup(pid, view) => self.check_backup(pid, &view),
            Event::Read(pid, client, turn, request) => self.read(pid, client, turn, *request),
        }
    }

    pub(crate) fn process(&mut self, id: u64) -> Option<&mut Process> {
        self.members.get_mut(&id)?.process.as_mut()
    }

    /// The current process of a member.
    pub(crate) fn process_id(&self, id: u64) -> ProcessId {
        ProcessId {
            member: id,
            generation: self.members.get(&id).map_or(0, |member| member.generation),
        }
    }

    /// Whether a process has neither exited nor been replaced.
    pub(crate) fn is_running(&self, pid: ProcessId) -> bool {
        self.process_id(pid.member) == pid
    }

    pub(crate) fn name(&self, id: u64) -> String {
        self.members
            .get(&id)
            .map_or_else(|| format!("{id:x}"), |member| member.name.clone())
    }

    /// Members with a running process.
    pub(crate) fn running_members(&self) -> Vec<u64> {
        self.members
            .iter()
            .filter(|(_, member)| member.process.is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    /// The member that considers itself leader in the highest term.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.members
            .iter()
            .filter_map(|(id, member)| {
                let replica = &member.process.as_ref()?.replica;
                replica.is_leader().then(|| (replica.term(), *id))
            })
            .max()
            .map(|(_, id)| id)
    }

    /// The cluster's members as of the last change that any member applied.
    pub(crate) fn cluster_members(&self) -> Vec<ClusterMember> {
        self.membership.1.clone()
    }

    pub(crate) fn next_value(&mut self) -> u64 {
        self.values_created += 1;
        self.values_created
    }

    fn new_snapshot_path(&mut self) -> PathBuf {
        let n = self.next_value();
        PathBuf::from(format!("/data/member/snap/tmp{n}"))
    }

    pub(crate) fn feed_soon(&mut self, delay: Time, pid: ProcessId, input: Input<disk::MemoryDisk>) {
        self.schedule(delay, Event::Input(pid, Box::new(input)));
    }
}

pub(crate) fn uptime(micros: Time) -> Duration {
    Duration::from_micros(micros)
}

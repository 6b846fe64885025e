//! The configuration of a simulated world. Every seed has another one ("swarm testing"), which produces rare
//! combinations, and low limits, which make rare code paths common.

use serde::{Deserialize, Serialize};

use crate::fault::Fault;
use crate::random::Random;
use crate::world::{MS, SECOND, Time};

/// What follows the phase with random faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Mode {
    /// All faults end, and all members must recover
    #[default]
    Recovery,
    /// The faults of a minority never end, and the majority must work
    Liveness,
}

/// Times are in microseconds, probabilities in thousandths. Scripts lack fields that are added later: these need a
/// `serde(default)` that changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorldConfig {
    /// The number of members at the start, which is then maintained.
    pub members: usize,
    pub clients: usize,
    /// Number of different keys.
    pub keys: u64,
    pub watchers: usize,
    /// Between two requests of a client.
    pub pause: Time,
    /// Size of most values, and of the largest.
    pub value_bytes: (u64, u64),
    /// Whether clients use leases.
    pub leases: bool,
    /// Whether clients use transactions.
    pub txns: bool,
    /// Time with faults.
    pub duration: Time,
    /// Between two random faults.
    #[serde(skip)]
    pub fault_pause: Time,
    /// Random faults to choose from.
    #[serde(skip)]
    pub faults: Vec<Fault>,
    /// Probability that a message is lost.
    pub drop: u64,
    /// Probability that a message is duplicated.
    pub duplicate: u64,
    pub reorder: bool,
    /// Of a message.
    pub latency: Time,
    /// Duration of a disk sync.
    pub sync: Time,
    /// Error of the members' clocks, in thousandths.
    pub drift: u64,
    pub snapshot_count: u64,
    pub catch_up_entries: u64,
    pub segment_bytes: u64,
    pub commit_interval: Time,
    /// `--backend-batch-limit`.
    pub batch_ops: usize,
    /// Of the database.
    pub page_size: usize,
    pub pre_vote: bool,
    pub tick: Time,
    pub election_ticks: u64,
    /// Whether leases are checkpointed.
    pub checkpoint: bool,
    /// A checkpoint rounds up to seconds, so a lease needs more than one of them to get any.
    #[serde(default = "short_checkpoint_interval")]
    pub checkpoint_interval: Time,
    /// Responses that a watch stream buffers.
    pub watch_buffer: usize,
    /// Revisions that a lagging watcher reads at once.
    pub catch_up_window: usize,
    /// Maximum delay before a replica's thread runs.
    pub thread_delay: Time,
    pub memory_interval: u64,
    pub release_delay: Time,
    pub append_bytes: u64,
    pub compaction_batch: usize,
    pub compaction_pause: Time,
    /// `--max-wals`.
    pub log_segments: usize,
    /// Approximate time to send a database to a peer or a client.
    pub transfer: Time,
    /// Probability that a new leader is isolated.
    pub leader_isolation: u64,
    /// Revisions kept by automatic compaction.
    pub auto_compaction: Option<i64>,
    /// `--quota-backend-bytes`.
    pub quota: Option<u64>,
    /// Entries that may wait for the disks.
    #[serde(default = "unlimited")]
    pub backlog_bytes: u64,
    /// Changes that may wait for the database.
    #[serde(default = "unlimited")]
    pub batch_bytes: u64,
    /// Whether members notice when a peer's process exits.
    #[serde(default)]
    pub detects_exits: bool,
    /// Whether the leaders of odd terms act like etcd, and do not announce that they accept bound proposals.
    #[serde(default)]
    pub upstream_leaders: bool,
    /// Probability that a forwarded proposal is delayed by up to several elections.
    #[serde(default)]
    pub late_proposals: u64,
    /// Whether recent heartbeats are enough to renew a lease.
    #[serde(default)]
    pub fast_renewals: bool,
    /// Probability that a client waits for less than an election.
    #[serde(default)]
    pub impatience: u64,
    /// Probability that an image of a disk is started with `--force-new-cluster`, at each start and received snapshot.
    #[serde(default)]
    pub forced_starts: u64,
    /// The number of keys in the snapshot from which the cluster is restored. With 0, it starts empty.
    #[serde(default)]
    pub restored_keys: u64,
    /// One member of a restored cluster starts from other data.
    #[serde(default)]
    pub outsider: Option<Outsider>,
    #[serde(default)]
    pub mode: Mode,
}

/// A member that was not restored from the same snapshot as the others.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Outsider {
    /// The number of keys in its own snapshot. With 0, it starts empty.
    pub keys: u64,
    /// How long after the others it starts. With 0, it starts before them, and so campaigns first.
    pub delay: Time,
}

fn unlimited() -> u64 {
    64 << 20
}

fn short_checkpoint_interval() -> Time {
    700 * MS
}

impl WorldConfig {
    pub fn election_timeout(&self) -> Time {
        self.tick * self.election_ticks
    }

    pub fn random(random: &mut Random, mode: Mode) -> WorldConfig {
        let members = match mode {
            Mode::Recovery => *random.pick(&[1, 3, 3, 3, 3, 3, 5, 5]),
            Mode::Liveness => *random.pick(&[3, 3, 5]),
        };
        let mut faults: Vec<Fault> = Fault::ALL.iter().copied().filter(|_| random.chance(450)).collect();
        if faults.is_empty() {
            faults.push(Fault::PowerCut);
        }

        let reliable_network = random.chance(400);
        let tick = *random.pick(&[20 * MS, 20 * MS, 50 * MS, 100 * MS]);
        let election_ticks = *random.pick(&[4, 5, 10, 10, 20]);
        // Faults depend on the election timeout: with too many in that time, the cluster never makes progress.
        let election = tick * election_ticks;

        let page_size = *random.pick(&[512, 1024, 4096]);
        let mut keys = *random.pick(&[3, 5, 10, 30]);
        let mut value_bytes = *random.pick(&[(8, 20), (20, 400), (20, 3000)]);
        // The quota is enough for all live keys, but not for a long history.
        let quota = random.chance(150).then(|| {
            (keys, value_bytes) = (3, (400, 1000));
            20_000 + page_size as u64 * 10
        });

        let mut config = WorldConfig {
            members,
            clients: random.within(2, 6) as usize,
            keys,
            watchers: random.within(0, 4) as usize,
            pause: *random.pick(&[5 * MS, 20 * MS, 60 * MS]),
            value_bytes,
            leases: random.chance(600),
            txns: random.chance(750),
            duration: (election * random.within(10, 40)).clamp(3 * SECOND, 8 * SECOND),
            fault_pause: election * *random.pick(&[1, 2, 6]) / 2,
            faults,
            drop: if reliable_network { 0 } else { random.within(0, 150) },
            duplicate: if reliable_network { 0 } else { random.within(0, 200) },
            reorder: !reliable_network && random.chance(300),
            latency: *random.pick(&[200, 2 * MS, 10 * MS]),
            sync: *random.pick(&[100, 2 * MS, 15 * MS]),
            drift: *random.pick(&[0, 0, 20, 100]),
            snapshot_count: *random.pick(&[10, 10, 50, 300]),
            catch_up_entries: *random.pick(&[5, 20, 200, 5000, 5000]),
            segment_bytes: *random.pick(&[4 << 10, 16 << 10, 64 << 10]),
            commit_interval: *random.pick(&[10 * MS, 400 * MS, 5000 * MS]),
            batch_ops: *random.pick(&[3, 50, 10_000]),
            page_size,
            pre_vote: random.chance(850) || mode == Mode::Liveness,
            tick,
            election_ticks,
            checkpoint: random.chance(300),
            checkpoint_interval: 1100 * MS,
            watch_buffer: *random.pick(&[1, 3, 128]),
            catch_up_window: *random.pick(&[1, 7, 1000]),
            thread_delay: *random.pick(&[0, 0, 300, 3 * MS, 30 * MS]),
            memory_interval: *random.pick(&[5, 20, 100]),
            release_delay: *random.pick(&[0, SECOND, 30 * SECOND]),
            append_bytes: *random.pick(&[1 << 20, 1 << 20, 200, 1]),
            compaction_batch: *random.pick(&[1, 5, 1000]),
            // A cluster without space waits for compactions.
            compaction_pause: *random.pick(&[10 * MS, 10 * MS, if quota.is_none() { 300 * MS } else { 10 * MS }]),
            log_segments: *random.pick(&[1, 2, 5]),
            transfer: *random.pick(&[20 * MS, 20 * MS, 200 * MS, SECOND]),
            leader_isolation: *random.pick(&[0, 0, 0, 200, 700]),
            auto_compaction: random.chance(250).then(|| random.within(5, 60) as i64),
            quota,
            backlog_bytes: *random.pick(&[2_000, 50_000, unlimited()]),
            batch_bytes: *random.pick(&[10_000, 100_000, unlimited()]),
            detects_exits: random.chance(700),
            upstream_leaders: random.chance(250),
            late_proposals: *random.pick(&[0, 0, 10, 50]),
            fast_renewals: random.chance(500),
            impatience: *random.pick(&[0, 100, 500]),
            forced_starts: *random.pick(&[0, 0, 500]),
            restored_keys: 0,
            outsider: None,
            mode,
        };
        if members > 1 && random.chance(200) {
            config.favor_combined_fault(random);
        }
        if members > 1 && random.chance(120) {
            config.favor_lease_handovers(random);
        }
        config.restored_keys = *random.pick(&[0, 0, 0, 5]);
        // An outsider is a faulty member until it is repaired, so a minority's permanent faults would be too many.
        if config.restored_keys > 0 && members > 1 && mode == Mode::Recovery && random.chance(600) {
            config.outsider = Some(Outsider {
                keys: *random.pick(&[0, 0, 3, 5, 7]),
                delay: *random.pick(&[0, 0, config.duration / 4, config.duration * 3 / 4]),
            });
        }
        config
    }

    /// Only a leader that hears all members passes on its deadlines, so other faults are rare.
    fn favor_lease_handovers(&mut self, random: &mut Random) {
        self.faults.extend(vec![Fault::LeaseHandover; 8 * self.faults.len()]);
        (self.leases, self.drop, self.leader_isolation) = (true, 0, 0);
        (self.duration, self.fault_pause) = (8 * SECOND, SECOND / 2);
        if random.chance(300) {
            // A leader must last until its first checkpoints.
            (self.checkpoint, self.fault_pause) = (true, SECOND);
        }
    }

    /// Makes one of the faults with several steps frequent, and sets the limits with which it reaches its last step.
    fn favor_combined_fault(&mut self, random: &mut Random) {
        let fault = *random.pick(&[Fault::TornCatchUp, Fault::SlowCatchUp, Fault::StrandedWrites]);
        self.faults.extend(vec![fault; 2 * self.faults.len()]);
        self.backlog_bytes = unlimited();
        match fault {
            // The member gets all missing entries in one message, and writes them to one segment.
            Fault::TornCatchUp => {
                (self.catch_up_entries, self.append_bytes, self.segment_bytes) = (200, 1 << 20, 64 << 10);
            }
            // It stops applying soon, and needs a snapshot.
            Fault::SlowCatchUp => (self.batch_bytes, self.catch_up_entries, self.memory_interval) = (1000, 5, 5),
            // It gets a snapshot that ends before its own entries.
            _ => (self.catch_up_entries, self.memory_interval, self.forced_starts) = (1, 2, 1000),
        }
    }
}

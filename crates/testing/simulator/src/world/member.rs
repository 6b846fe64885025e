//! A member: its disk, and the process that runs on it.
//!
//! Invariants:
//! - A process loses its memory when it ends. Its disk remains, after a power cut only with the data that was synced.
//! - A process may fail only if a fault has affected its disk.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use disk::{Disk, MemoryDisk};
use replica::state_machine::account::Waiting;
use replica::state_machine::check_file;
use replica::state_machine::mvcc::{Notify, WatchHub};
use replica::state_machine::quota::Quota;
use replica::{AutoCompaction, Config, Damage, DatabaseJob, LogWriter, Part, PersistJob, Replica, Start};

use super::memory::MemoryHistory;
use super::{Event, MS, SECOND, TTL_MIN, Time, World, uptime};
use crate::client::Request;

/// Pages that one step of a defragmentation rewrites.
const DEFRAGMENT_PAGES: u64 = 16;

pub struct Member {
    pub(crate) name: String,
    pub(crate) disk: MemoryDisk,
    /// Changes with every start and stop.
    pub(crate) generation: u64,
    pub(crate) process: Option<Process>,
    pub(crate) paused_until: Time,
    pub(super) pauses: Option<Pauses>,
    start: Start,
    /// It was removed from the cluster.
    pub(crate) removed: bool,
    /// Its disk may have lost acknowledged data, so the member must not come back under its id.
    pub(crate) lost: bool,
    /// A fault has affected its disk: the process may fail, or fail to start.
    pub(crate) may_fail: bool,
    /// A sync did nothing or failed unnoticed: the next power cut loses acknowledged data.
    pub(crate) may_lose_data: bool,
    /// A page of its database was damaged.
    pub(crate) corrupted: bool,
    /// The source of stale pages.
    pub(super) earlier_database: Vec<u8>,
    /// Failed syncs of its disk before the current job.
    pub(super) failed_syncs: u64,
    /// The capacity of its disk is limited.
    pub(crate) disk_limited: bool,
    /// How fast its clock runs ahead, in thousandths.
    pub(super) drift: i64,
    /// Error of its wall clock in milliseconds.
    pub(crate) wall_offset: i64,
    /// Extra time for every disk operation.
    pub(crate) disk_delay: Time,
    /// The disks of its log and its database hang until then.
    pub(super) log_hangs_until: Time,
    pub(super) database_hangs_until: Time,
    /// Power fails at the next message that it sends.
    pub(crate) power_cut_at_message: bool,
    /// Power fails while it writes its next entries.
    pub(super) power_cut_at_entries: bool,
    /// Power fails after this many disk calls of the next start.
    pub(crate) power_cut_at_start: Option<u64>,
}

/// Short pauses of a member, again and again.
pub(super) struct Pauses {
    pub length: Time,
    pub period: Time,
    pub next: Time,
}

/// Set when the watch thread has work.
#[derive(Default)]
pub(super) struct WakeFlag(AtomicBool);

impl WakeFlag {
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Notify for WakeFlag {
    fn notify(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A running process.
pub struct Process {
    pub(crate) replica: Replica<MemoryDisk>,
    pub(super) writer: LogWriter<MemoryDisk>,
    pub(super) log_jobs: Vec<PersistJob>,
    pub(super) log_busy: bool,
    /// Finished batches of log jobs.
    pub(super) log_reports: u64,
    pub(super) database_jobs: VecDeque<DatabaseJob<MemoryDisk>>,
    /// Memory is always short, so the log gets only its minimum.
    _waiting: Waiting,
    pub(super) database_busy: bool,
    pub(super) round_scheduled: bool,
    pub(super) is_published: bool,
    started: Time,
    drift: i64,
    /// The client and the turn of each proposal, by request id.
    pub(crate) proposals: BTreeMap<u64, (usize, u64)>,
    pub(crate) reads: VecDeque<PendingRead>,
    pub(crate) reads_created: u64,
    pub(crate) watch_hub: WatchHub<MemoryDisk>,
    pub(super) watch_flag: Arc<WakeFlag>,
    pub(super) watches_scheduled: bool,
    /// Membership changes with a result.
    pub(crate) finished_changes: Vec<u64>,
    pub(super) last_revision: i64,
    pub(super) last_applied: u64,
    /// What the last tick found, for the checks of the next one.
    pub(super) at_last_tick: DiskProgress,
    pub(super) memory: MemoryHistory,
}

/// How the log of a process gets on.
#[derive(Default, Clone, Copy)]
pub(super) struct DiskProgress {
    pub log_reports: u64,
    /// Ticks for which this process has led although the others commit without it and its log has not finished any job.
    pub leads_in_vain: u64,
    /// The size of the entries in memory, and whether it had reached its limit.
    pub unapplied: (u64, bool),
    pub last_index: u64,
}

/// A read that is waiting for its confirmation.
pub(crate) struct PendingRead {
    pub number: u64,
    pub client: usize,
    pub turn: u64,
    pub request: Request,
}

impl Process {
    /// The time since the start by the member's own clock.
    pub(crate) fn uptime(&self, now: Time) -> Duration {
        let passed = now.saturating_sub(self.started) as i64;
        uptime((passed + passed * self.drift / 1000).max(0) as u64)
    }
}

impl World {
    pub(crate) fn add_member(&mut self, id: u64, name: &str, start: Start) {
        let seed = self.random.any();
        let disk = MemoryDisk::new(seed);
        disk.set_cold(seed % 2 == 1);
        let created = disk
            .create_dir_all(Path::new("/data"))
            .and_then(|()| disk.sync_dir(Path::new("/")));
        if let Err(error) = created {
            self.fail(format!("a new disk: {error}"));
        }

        let drift = self.config.drift as i64;
        let drift = self.random.within(0, drift as u64 * 2) as i64 - drift;
        let member = Member {
            name: name.to_owned(),
            disk,
            generation: 0,
            process: None,
            paused_until: 0,
            pauses: None,
            start,
            removed: false,
            lost: false,
            may_fail: false,
            may_lose_data: false,
            corrupted: false,
            earlier_database: Vec::new(),
            failed_syncs: 0,
            disk_limited: false,
            drift,
            wall_offset: 0,
            disk_delay: 0,
            log_hangs_until: 0,
            database_hangs_until: 0,
            power_cut_at_message: false,
            power_cut_at_entries: false,
            power_cut_at_start: None,
        };
        self.members.insert(id, member);
    }

    pub(super) fn replica_config(&mut self, id: u64) -> Option<Config> {
        let seed = self.random.any();
        let incarnation = u128::from(self.random.any()) << 64 | u128::from(self.random.any());
        let world = &self.config;
        let member = self.members.get(&id)?;
        let unix_ms = (1_700_000_000_000 + (self.now / MS) as i64 + member.wall_offset) as u64;

        let mut config = Config {
            data_dir: PathBuf::from("/data"),
            name: member.name.clone(),
            client_urls: vec![format!("http://{}:2379", member.name)],
            start: member.start.clone(),
            tick: uptime(world.tick),
            election_ticks: world.election_ticks,
            pre_vote: world.pre_vote,
            fast_renewals: world.fast_renewals,
            // Faults last for a few election timeouts, which must be enough to act on them.
            report_period: uptime(world.tick.max(world.election_timeout() / 4)),
            snapshot_count: world.snapshot_count,
            catch_up_entries: world.catch_up_entries,
            memory_interval: world.memory_interval,
            release_delay: uptime(world.release_delay),
            append_bytes: world.append_bytes,
            compaction_batch: world.compaction_batch,
            compaction_pause: uptime(world.compaction_pause),
            defragment_pages: DEFRAGMENT_PAGES,
            log_segments_max: world.log_segments,
            segment_bytes: world.segment_bytes,
            commit_interval: uptime(world.commit_interval),
            auto_compaction: world.auto_compaction.map(AutoCompaction::Revision),
            seed,
            first_request_id: unix_ms << 8,
            incarnation,
            ..Config::default()
        };

        config.state.audit = true;
        // Most members apply even small transactions in several steps.
        config.state.step_work = [1, 3, config.state.step_work][seed as usize % 3];
        config.state.quota = world.quota.map_or(Quota::Unlimited, Quota::Bytes);
        config.state.lease.ttl_seconds_min = TTL_MIN;
        // Some members lack the gate, as during its rollout.
        config.state.lease.checkpoint = world.checkpoint && !seed.is_multiple_of(4);
        config.state.lease.checkpoint_interval = uptime(world.checkpoint_interval);
        config.state.lease.retry_interval = uptime(1500 * MS);

        config.backlog_bytes = world.backlog_bytes;
        // Most members read nearly all entries for slow followers from their disks, and some soon prefer a snapshot.
        config.catch_up_bytes_min = [500, 500, 500, 20_000, config.catch_up_bytes_min][(seed % 5) as usize];
        if seed.is_multiple_of(7) {
            config.catch_up_bytes = 2_000;
        }
        config.state.backend.batch_bytes_max = world.batch_bytes as usize;
        config.state.backend.batch_ops_max = world.batch_ops;
        config.state.backend.file.page_size = world.page_size;
        config.state.backend.file.cache_bytes = [0, 256 << 10, 256 << 10][(id % 3) as usize];
        config.state.backend.file.growth_bytes = 64 << 10;
        Some(config)
    }

    /// Starts a member from its disk.
    pub(super) fn start(&mut self, id: u64) {
        let may_start = |member: &Member| member.process.is_none() && !member.removed && !member.lost;
        if !self.members.get(&id).is_some_and(may_start) {
            return;
        }
        self.maybe_force_new_cluster(id);

        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        member.generation += 1;
        member.paused_until = 0;
        if let Some(calls) = member.power_cut_at_start.take() {
            member.disk.cut_power_at(member.disk.operations() + calls);
        }
        let disk = member.disk.clone();
        let Some(config) = self.replica_config(id) else {
            return;
        };

        self.stats.starts += 1;
        let failed_syncs = disk.failed_syncs();
        let opened = Replica::open(disk.clone(), config, uptime(0));
        let name = self.name(id);
        if opened.is_ok() && disk.failed_syncs() > failed_syncs {
            return self.fail(format!("{name} started in spite of a failed sync"));
        }
        let (replica, writer) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.trace.log(self.now, || format!("{name} cannot start: {error}"));
                if error.damage() == Damage::Corrupt(Part::Database) {
                    self.check_damage_report(id, &error.to_string());
                }
                return self.process_failed(id, "start", &error.to_string());
            }
        };

        if !self.check_started(id, &replica) {
            return;
        }
        let (applied, term) = (replica.applied(), replica.term());
        self.trace.record(&[1, id, self.now, applied, term]);
        self.trace
            .log(self.now, || format!("{name} starts: term {term}, applied {applied}"));
        let revision = replica.state().store().current_revision();
        self.add_process(id, replica, writer);

        // The database must be what the log produces up to its index.
        if let Some(expected) = self
            .oracle
            .revision_at(applied)
            .filter(|expected| *expected != revision && !self.has_other_data(id, applied))
        {
            return self.fail(format!(
                "{name} starts at revision {revision} with index {applied}, expected {expected}"
            ));
        }
        if !disk.is_off() {
            self.compare_with_model(id);
        }

        let pid = self.process_id(id);
        let first_tick = self.random.within(0, self.config.tick);
        self.schedule(first_tick, Event::Tick(pid));
        self.schedule_round(pid);
    }

    /// Checks the database of a new process. Returns whether it may continue.
    fn check_started(&mut self, id: u64, replica: &Replica<MemoryDisk>) -> bool {
        let problems = check_file(&replica.state().snapshot());
        self.stats.files_checked += 1;
        let name = self.name(id);
        let Some(member) = self.members.get(&id) else {
            return false;
        };
        let damage_expected = member.may_fail || member.disk.is_off();
        if let Some(problem) = problems.first()
            && !damage_expected
        {
            self.fail(format!("the database of {name} is damaged after a start: {problem:?}"));
            return false;
        }
        true
    }

    fn add_process(&mut self, id: u64, replica: Replica<MemoryDisk>, writer: LogWriter<MemoryDisk>) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };

        let watch_hub = replica.state().store().watch_hub();
        let watch_flag = Arc::new(WakeFlag::default());
        watch_hub.set_driver(watch_flag.clone());
        member.process = Some(Process {
            last_revision: replica.state().store().current_revision(),
            last_applied: replica.applied(),
            _waiting: replica.config().state.account.wait(),
            replica,
            writer,
            log_jobs: Vec::new(),
            log_busy: false,
            log_reports: 0,
            database_jobs: VecDeque::new(),
            database_busy: false,
            round_scheduled: false,
            is_published: false,
            started: self.now,
            drift: member.drift,
            proposals: BTreeMap::new(),
            reads: VecDeque::new(),
            reads_created: 0,
            watch_hub,
            watch_flag,
            watches_scheduled: false,
            finished_changes: Vec::new(),
            at_last_tick: DiskProgress::default(),
            memory: MemoryHistory::default(),
        });

        // A power cut that this start did not reach is still to come.
        let faults_left = member.may_lose_data || member.disk_limited || member.corrupted || member.disk.is_off();
        member.may_fail &= faults_left;
    }

    /// Ends a process. Its disk keeps everything that was written.
    pub(super) fn stop(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let Some(process) = member.process.take() else {
            return;
        };
        member.generation += 1;
        member.paused_until = 0;
        drop(process);
        member.disk.kill();
        self.report_exit(id);
    }

    /// Stops a removed member for good.
    pub(super) fn leave(&mut self, id: u64) {
        self.stop(id);
        if let Some(member) = self.members.get_mut(&id) {
            member.removed = true;
        }
    }

    /// A process failed by itself or lost power.
    pub(super) fn process_failed(&mut self, id: u64, thread: &str, reason: &str) {
        if let Some(process) = self.process(id)
            && process.replica.state().backend().db().damage().is_some()
        {
            let resignation = process.replica.node().resign();
            self.check_damage_report(id, reason);
            if let Some(message) = resignation {
                self.send(self.process_id(id), message);
            }
            // The power may have failed at that message.
            if self.process(id).is_none() {
                return;
            }
        }

        let name = self.name(id);
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let (power_off, fault) = (member.disk.is_off(), member.disk.last_fault());
        self.trace.record(&[4, id, self.now, u64::from(power_off)]);
        self.trace
            .log(self.now, || format!("{name}: the {thread} thread failed: {reason}"));

        if power_off {
            if let Some((call, path)) = fault {
                let point = format!("{thread}: {call} {}", file_kind(&path));
                self.stats.crash_points.insert(point);
            }
            return self.cut_power(id);
        }

        // A running process waits for space.
        let cannot_start = member.disk_limited && thread == "start";
        if !member.may_fail && !cannot_start {
            return self.fail(format!("{name} failed without a fault ({thread}): {reason}"));
        }

        if (thread == "start" || member.corrupted) && self.faults_over {
            // The member's disk is permanently damaged, and the member reports that.
            member.lost = true;
            self.trace.log(self.now, || format!("{name} is replaced"));
            return self.stop(id);
        }
        self.stop(id);
        let delay = self.restart_delay();
        self.schedule(delay, Event::Start(id));
    }

    /// The power of a machine fails and returns later.
    pub(super) fn cut_power(&mut self, id: u64) {
        // A torn sector can keep a member from starting, so sectors tear only if the cluster can lose this disk.
        let tears_sectors = self.may_break_disk(id);
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        if let Some(process) = member.process.take() {
            member.generation += 1;
            drop(process);
        }
        member.paused_until = 0;
        member.power_cut_at_message = false;

        let disk = member.disk.clone();
        let torn = disk.torn_sectors();
        disk.set_tear_sectors(tears_sectors);
        disk.crash();
        // A torn sector may look like a corrupted one; then the member is right not to start.
        member.may_fail |= disk.torn_sectors() > torn;
        if member.may_lose_data {
            // Raft does not tolerate a member that forgets what it acknowledged.
            member.lost = true;
            let name = self.name(id);
            self.trace
                .log(self.now, || format!("{name} lost acknowledged data and is replaced"));
            return;
        }

        let delay = self.restart_delay();
        let cut_again = self.random.chance(150) && !self.faults_over;
        let calls = self.random.within(0, 60);
        if let Some(member) = self.members.get_mut(&id)
            && cut_again
        {
            member.power_cut_at_start = Some(calls);
        }
        self.schedule(delay, Event::Start(id));
    }

    /// Usually shorter than an election, sometimes much longer.
    fn restart_delay(&mut self) -> Time {
        let max = if self.random.chance(200) {
            3 * SECOND
        } else {
            2 * self.config.election_timeout()
        };
        self.random.within(10 * MS, max)
    }
}

/// The kind of a file, to count distinct crash points.
fn file_kind(path: &Path) -> &'static str {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let parent = path
        .parent()
        .and_then(|parent| parent.file_name())
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    match name {
        "db" => "database",
        "incarnation" | "incarnation.tmp" => "incarnation",
        "wal" | "wal.tmp" => "log directory",
        "snap" => "snapshot directory",
        "member" => "member directory",
        _ if name.ends_with(".wal.broken") => "broken log",
        _ if name.ends_with(".wal") && name.starts_with("0000000000000000-") => "first log segment",
        _ if name.ends_with(".wal") => "log segment",
        _ if name.ends_with(".tmp") && parent.starts_with("wal") => "next log segment",
        _ if name.ends_with(".snap.db") => "received database",
        _ if name.ends_with(".snap") => "snapshot file",
        _ if name.starts_with("tmp") => "database being received",
        "" => "unnamed file",
        _ => "other file",
    }
}

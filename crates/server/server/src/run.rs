//! The run loop runs the replica, on a thread of its own or on those of the connections. Worker threads do what may
//! block: they write the log and the database, and update watchers that are behind.
//!
//! Invariants:
//! - The run loop uses no disk or socket, except to read what entries read, so ticks and heartbeats continue during a
//!   slow sync.
//! - Everything that waits is handled at once: one round proposes all requests that have arrived, and one sync covers
//!   all log jobs.
//! - A full disk is not fatal: its thread waits for space. Requests that need a database commit fail meanwhile.
//! - Nothing waits for a disk that hangs, except the requests that need it.
//! - The first fatal error ends the loop. Clients whose requests are pending get the error "server stopped", never a
//!   wrong result.

mod commands;
mod cuts;
mod drain;
mod log_messages;
mod observer;
mod outputs;
mod refusals;
mod shared;
mod space_events;
mod threads;
mod waiters;
mod waiting_writes;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use disk::RealDisk;
use parking_lot::RwLock;
use replica::state_machine::quota::Quota;
use replica::{DatabaseJob, Fatal, Input, LogWriter, PersistJob, Replica};
use tokio::sync::oneshot;

use self::drain::Drain;
use self::refusals::Refusals;
use self::space_events::CutReports;
use self::waiters::Waiters;
use self::waiting_writes::WaitingWrites;
use crate::config::ThreadLayout;
use crate::handle::{
    Command, CommandSender, CommandSignal, Handle, Leadership, Limits, PeerSender, Shared, SharedStatus,
    SnapshotWriters, Withdrawals,
};
use crate::metrics::Metrics;
use crate::pacing::DiskPacer;

pub use self::observer::MetricsObserver;
pub(crate) use self::threads::STACK_BYTES;

/// Commands handled before a round, so that ticks are not late under load.
const COMMANDS_MAX: usize = 4096;
/// Time without peers after which a new process no longer tries to elect a leader early (etcd
/// rafthttp.ConnReadTimeout).
const EARLY_ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two checks for clients that have disconnected.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the last jobs of the log and the database on shutdown. A restart finds everything acknowledged without
/// them.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_POLL: Duration = Duration::from_millis(10);
/// Time for the transport to send the last message of a failed leader. If it is lost, the others hold a regular
/// election.
const RESIGN_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct Settings {
    /// When the replica's clock was zero.
    pub clock: Instant,
    pub max_request_bytes: usize,
    /// `--initial-election-tick-advance`.
    pub early_election: bool,
    pub metrics: Arc<Metrics>,
    pub thread_layout: ThreadLayout,
    /// The pacer in the options of the replica's database.
    pub pacer: Arc<DiskPacer>,
}

/// Why the run loop ended.
#[derive(Debug)]
pub enum ExitReason {
    /// [`Handle::stop`] was called.
    Stopped,
    /// This member was removed from the cluster: its data must not be used again.
    Removed,
    /// A former peer has shown that this member has lost its data. The text names the remedies.
    Wiped(String),
    /// A fatal error. Restart the process: it continues from what is durable.
    Failed(Fatal),
}

/// Starts the threads, within a tokio runtime. The receiver gets the reason once they have ended and all files are
/// closed.
///
/// # Errors
/// A thread could not be created.
pub fn start(
    replica: Replica<RealDisk>,
    writer: LogWriter<RealDisk>,
    peers: Arc<dyn PeerSender>,
    settings: Settings,
) -> io::Result<(Handle, oneshot::Receiver<ExitReason>)> {
    let (queue, commands) = mpsc::channel();
    let signal = (settings.thread_layout == ThreadLayout::Shared).then(Arc::<CommandSignal>::default);
    let sender = CommandSender::new(queue, signal.clone());
    let runtime = tokio::runtime::Handle::current();
    let shared = Arc::new(shared_state(&replica, &peers, &settings));
    let handle = Handle::new(shared.clone(), sender.clone());

    let database_jobs = Arc::new(AtomicUsize::new(0));
    let stopping = threads::Stopping::new(shared.status.waiting_for_space.clone());
    let log = threads::start_log_writer(writer, sender.clone(), settings.metrics.clone(), stopping.clone())?;
    let database = threads::start_database_writer(sender.clone(), &settings, database_jobs.clone(), stopping.clone())?;
    let watches = threads::WatchThread::start(replica.state().store().watch_hub(), settings.clock)?;

    let (exit, exited) = oneshot::channel();
    let mut run_loop = RunLoop {
        next_tick: Instant::now(),
        started: Instant::now(),
        early_election: settings.early_election,
        removed_at: None,
        drain: Drain::default(),
        refusals: Refusals::default(),
        replica,
        commands,
        sender,
        runtime: runtime.clone(),
        shared,
        peers,
        settings,
        waiters: Waiters::default(),
        waiting_writes: WaitingWrites::default(),
        cuts: CutReports::default(),
        log: log.jobs,
        database: database.jobs,
        database_jobs,
        last_sweep: Instant::now(),
        stalled: false,
    };

    threads::spawn("replica", move || {
        run_loop.publish_membership();
        let (mut run_loop, ended) = match signal {
            Some(signal) => shared::run(run_loop, &signal, &runtime),
            None => {
                let ended = run_loop.run();
                (run_loop, ended)
            }
        };

        let mut reason = ended.unwrap_or_else(ExitReason::Failed);
        stopping.set();
        let closed = match reason {
            // Closing would commit to the database, but an entry may be applied only partly.
            ExitReason::Failed(_) => {
                run_loop.resign();
                Ok(())
            }
            ExitReason::Stopped | ExitReason::Wiped(_) => run_loop.close().map_err(Fatal::at_close),
            ExitReason::Removed => match run_loop.close().map_err(Fatal::at_close) {
                // The data of a removed member is not used again.
                Err(Fatal::Uncommitted { .. }) => Ok(()),
                closed => closed,
            },
        };

        // Dropping the job queues ends the worker threads. The log writer syncs its last records, and then all files
        // are closed.
        drop(run_loop);
        watches.stop();
        // A thread that misses the deadline is not an error: a restart finds everything that was acknowledged.
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let log_closed = threads::join_until(log.thread, deadline).unwrap_or(Ok(()));
        threads::join_until(database.thread, deadline);

        if !matches!(reason, ExitReason::Failed(_))
            && let Err(fatal) = closed.and(log_closed)
        {
            reason = ExitReason::Failed(fatal);
        }
        exit.send(reason).ok();
    })?;
    Ok((handle, exited))
}

fn shared_state(replica: &Replica<RealDisk>, peers: &Arc<dyn PeerSender>, settings: &Settings) -> Shared {
    let (identity, config) = (replica.identity(), replica.config());
    let leadership = Leadership {
        leader: 0,
        term: replica.term(),
        since: Instant::now(),
    };
    Shared {
        member_id: identity.member_id,
        cluster_id: identity.cluster_id,
        clock: settings.clock,
        limits: Limits {
            tick: config.tick,
            request_timeout: config.request_timeout(),
            election_timeout: config.election_timeout(),
            max_request_bytes: settings.max_request_bytes,
        },
        ids: replica.ids(),
        status: SharedStatus {
            pressure: replica.pressure().into(),
            ..SharedStatus::default()
        },
        membership: RwLock::default(),
        leadership: tokio::sync::watch::Sender::new(leadership),
        withdrawals: Withdrawals::default(),
        refuses_clients: tokio::sync::watch::Sender::default(),
        peers: peers.clone(),
        snapshot_dir: config.snap_dir(),
        snapshot_writers: SnapshotWriters::default(),
        metrics: settings.metrics.clone(),
    }
}

/// The state after a round.
enum Progress {
    /// Everything is done.
    Idle,
    /// Commands or entries are waiting.
    HasMore,
    Ended(ExitReason),
}

struct RunLoop {
    replica: Replica<RealDisk>,
    commands: mpsc::Receiver<Command>,
    sender: CommandSender,
    runtime: tokio::runtime::Handle,
    shared: Arc<Shared>,
    peers: Arc<dyn PeerSender>,
    settings: Settings,
    waiters: Waiters,
    waiting_writes: WaitingWrites,
    cuts: CutReports,
    log: mpsc::Sender<PersistJob>,
    database: mpsc::Sender<DatabaseJob<RealDisk>>,
    /// Database jobs that have not finished.
    database_jobs: Arc<AtomicUsize>,
    next_tick: Instant,
    started: Instant,
    /// An early election is still possible.
    early_election: bool,
    removed_at: Option<Instant>,
    drain: Drain,
    refusals: Refusals,
    last_sweep: Instant,
    /// As last logged.
    stalled: bool,
}

impl RunLoop {
    fn run(&mut self) -> Result<ExitReason, Fatal> {
        loop {
            let command = match self.wait_for_command() {
                Ok(command) => command,
                Err(reason) => return Ok(reason),
            };
            if let Progress::Ended(reason) = self.run_round(command)? {
                return Ok(reason);
            }
        }
    }

    /// Handles a command and all others that are waiting, and a tick if it is due. Then carries out everything that
    /// follows.
    fn run_round(&mut self, mut command: Option<Command>) -> Result<Progress, Fatal> {
        let mut handled = 0;
        while let Some(next) = command {
            if matches!(next, Command::Stop) {
                return Ok(Progress::Ended(ExitReason::Stopped));
            }
            self.handle_command(next)?;
            handled += 1;
            command = if handled < COMMANDS_MAX {
                self.commands.try_recv().ok()
            } else {
                None
            };
        }
        let now = Instant::now();
        if now >= self.next_tick {
            self.tick(now)?;
        }
        if self.removed_at.is_some_and(|at| now >= at) {
            return Ok(Progress::Ended(ExitReason::Removed));
        }
        while let Some(output) = self.replica.poll(self.settings.clock.elapsed())? {
            self.handle_output(output);
        }
        self.admit_waiting_writes();
        self.waiters.wake();
        self.publish_status();
        let has_more = handled == COMMANDS_MAX || self.replica.has_work();
        Ok(if has_more { Progress::HasMore } else { Progress::Idle })
    }

    /// Waits for a command until the next tick, and not at all if the replica has work.
    fn wait_for_command(&self) -> Result<Option<Command>, ExitReason> {
        if self.replica.has_work() {
            return match self.commands.try_recv() {
                Ok(command) => Ok(Some(command)),
                Err(TryRecvError::Empty) => Ok(None),
                Err(TryRecvError::Disconnected) => Err(ExitReason::Stopped),
            };
        }
        let timeout = self.next_tick.saturating_duration_since(Instant::now());
        match self.commands.recv_timeout(timeout) {
            Ok(command) => Ok(Some(command)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(ExitReason::Stopped),
        }
    }

    fn feed(&mut self, input: Input<RealDisk>) -> Result<(), Fatal> {
        self.replica.feed(input, self.settings.clock.elapsed())
    }

    fn tick(&mut self, now: Instant) -> Result<(), Fatal> {
        let (tick, late) = (self.shared.limits.tick, now.duration_since(self.next_tick));
        if late > tick && self.replica.is_leader() {
            self.settings.metrics.heartbeat_failures.inc();
            log_messages::heartbeat_late(tick, late);
        }

        // Missed ticks are skipped: a pause of this process is no reason for an election.
        self.next_tick = if late > tick { now } else { self.next_tick } + tick;
        self.feed(Input::Tick)?;
        self.tick_room(now)?;

        *self.shared.status.stall.lock() = self.replica.backlogs().stall();
        let stalled = self.replica.backlogs().is_stalled();
        if stalled != self.stalled {
            self.stalled = stalled;
            log_messages::disk_stalled(stalled);
        }

        // The others no longer accept what a removed member forwards.
        if stalled || self.removed_at.is_some() {
            for id in self.waiters.time_out() {
                self.feed(Input::Cancel(id))?;
            }
        }

        self.drain.tick(self.waiters.finished_requests(), now);
        self.tick_refusals(now)?;

        self.elect_early(now)?;
        if now.duration_since(self.last_sweep) > SWEEP_INTERVAL {
            self.last_sweep = now;
            // A proposal may be applied after its request has timed out, so the audit log waits longer for the result.
            self.waiters.remove_closed(2 * self.shared.limits.request_timeout);
        }

        self.settings
            .pacer
            .set_backlog(self.replica.state().backend().pending_bytes());
        self.publish_database_size();
        self.publish_damage();
        Ok(())
    }

    /// Shortens the first election timeout after a restart: for a single member completely, for others once two peers
    /// are connected (etcd etcdserver/server.go adjustTicks).
    fn elect_early(&mut self, now: Instant) -> Result<(), Fatal> {
        if !self.early_election {
            return Ok(());
        }
        let members = self.replica.members();
        let is_single = members.len() == 1;
        let connected = members.iter().filter(|member| {
            let is_peer = member.id != self.shared.member_id;
            is_peer && self.peers.active_since(member.id).is_some()
        });
        if is_single || connected.count() > 1 {
            self.early_election = false;
            let ticks = self.replica.config().election_ticks;
            // The timer expires at random, after one to two election timeouts.
            let ticks = if is_single { 2 * ticks } else { ticks.saturating_sub(2) };
            if self.replica.leader() == 0 {
                self.feed(Input::AdvanceTicks(ticks))?;
            }
        } else if now.duration_since(self.started) > EARLY_ELECTION_TIMEOUT {
            self.early_election = false;
        }
        Ok(())
    }

    fn publish_database_size(&self) {
        let (status, backend) = (&self.shared.status, self.replica.state().backend());
        let (size, in_use) = (backend.size() as i64, backend.size_in_use() as i64);
        status.db_size.store(size, Ordering::Relaxed);
        status.db_size_in_use.store(in_use, Ordering::Relaxed);
        let open_reads = backend.db().open_reads() as i64;
        self.settings.metrics.open_read_transactions.set(open_reads);
        let quota = match self.replica.state().config().quota {
            Quota::Bytes(bytes) => i64::try_from(bytes).unwrap_or(i64::MAX),
            Quota::Unlimited => -1,
        };
        status.quota.store(quota, Ordering::Relaxed);
    }

    /// Only a member with `--on-damage=report` continues with a damaged database.
    fn publish_damage(&self) {
        let damage = self.replica.state().backend().db().damage();
        let gauge = &self.settings.metrics.database_damaged;
        if let Some(problem) = damage.filter(|_| gauge.get() == 0) {
            tracing::error!(
                page = problem.page,
                reason = problem.message,
                "the database is damaged; replace this member"
            );
        }
        gauge.set(damage.is_some().into());
    }

    /// Hands over the leadership after a fatal error. Nothing is committed, because an entry may be applied only
    /// partly.
    fn resign(&mut self) {
        self.waiters.wake();
        self.waiters = Waiters::default();
        if let Some(message) = self.replica.node().resign() {
            tracing::warn!(
                to = format!("{:x}", message.to),
                "handing over leadership after a fatal error"
            );
            self.peers.send(vec![message]);
            std::thread::sleep(RESIGN_DELAY);
        }
    }

    /// Commits all applied entries to the database.
    fn close(&mut self) -> Result<(), Fatal> {
        self.waiters.wake();
        (self.waiters, self.waiting_writes) = Default::default();
        // Nobody waits for the log any more.
        self.settings.pacer.set_backlog(usize::MAX);
        // Ends the worker threads after their current jobs.
        self.log = mpsc::channel().0;
        self.database = mpsc::channel().0;
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        loop {
            let is_awaited = self.database_jobs.load(Ordering::Acquire) > 0 || self.replica.awaits_log();
            let patience = if is_awaited { CLOSE_POLL } else { Duration::ZERO };
            match self.commands.recv_timeout(patience) {
                Ok(report @ (Command::Database(_) | Command::Persisted(_))) => self.handle_command(report)?,
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) if is_awaited => {}
                Err(_) => break,
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        self.replica.close()
    }
}

#[cfg(test)]
mod tests;

//! `power-cut-writer`: one member without a server, writing to a real disk until a power cut (`e2e power-cuts`).
//!
//! It opens the data directory like the server, checks the database page by page and compares its content with the
//! expected one. Then it writes until the disk disappears. The write that produces a revision depends only on the seed
//! and the revision, so the content must equal the model's at some revision, not before the last acknowledged one.
//!
//! Prints `opened REVISION TERM`, then `acknowledged REVISION` after each batch. Exit codes: 3 if acknowledged data is
//! lost or damaged, 4 if the disk is gone.

use std::collections::VecDeque;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use clap::Parser;
use disk::{Disk as _, RealDisk};
use prost::Message as _;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest, RequestHeader, RequestOp,
    TxnRequest,
};
use replica::state_machine::{self, Response, check_file};
use replica::{Config, DatabaseJob, Fatal, Input, LogWriter, Output, PersistJob, Replica, Start};
use simulator::model::Model;
use simulator::random::Random;

/// Checks a data directory and writes to it until the disk is gone
#[derive(Debug, Parser)]
#[command(name = "power-cut-writer", version)]
struct Arguments {
    /// The data directory, created if it does not exist
    #[arg(long)]
    dir: PathBuf,
    /// Seed for the writes
    #[arg(long)]
    seed: u64,
    /// The last acknowledged revision of earlier runs
    #[arg(long, default_value_t = 1)]
    acknowledged: i64,
    /// The last term of earlier runs
    #[arg(long, default_value_t = 0)]
    term: u64,
    /// Exit after the check
    #[arg(long)]
    check: bool,
    /// Sync nothing: a control run, which must lose data
    #[arg(long)]
    without_syncs: bool,
}

const KEYS: u64 = 64;
/// Requests in flight.
const IN_FLIGHT: usize = 32;
/// Revisions between two compactions.
const COMPACT_EVERY: i64 = 50;
/// Revisions that a compaction keeps.
const COMPACT_BEHIND: i64 = 25;
/// Revisions between two defragmentations.
const DEFRAGMENT_EVERY: i64 = 170;
const STUCK_TIMEOUT: Duration = Duration::from_secs(30);

enum LoadError {
    /// Acknowledged data is missing or damaged.
    Lost(String),
    /// The disk decides whether this is an error: it may be gone.
    Io(String),
    Stuck(String),
}

impl From<Fatal> for LoadError {
    fn from(fatal: Fatal) -> LoadError {
        LoadError::Io(fatal.to_string())
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.without_syncs {
        disk::disable_sync();
    }
    let Err(failure) = run(&arguments) else {
        return ExitCode::SUCCESS;
    };
    // After the power cut everything fails. Real damage shows at the next start.
    if is_disk_gone(&arguments.dir) {
        return ExitCode::from(4);
    }
    let (LoadError::Lost(reason) | LoadError::Io(reason) | LoadError::Stuck(reason)) = failure;
    eprintln!("power-cut-writer: {}: {reason}", arguments.dir.display());
    ExitCode::from(3)
}

fn is_disk_gone(dir: &Path) -> bool {
    let probe = dir.parent().unwrap_or(dir).join("probe");
    RealDisk.open(&probe, disk::Open::WriteOrCreate).is_err()
}

/// Returns the write that produces a revision.
fn write(seed: u64, revision: i64) -> InternalRaftRequest {
    let mut random = Random::new(seed ^ (revision as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let key = random.below(KEYS);
    let name = |n: u64| -> bytes::Bytes { format!("k{:02}", n % KEYS).into() };
    let len = *random.pick(&[20, 20, 100, 100, 700, 6000]);
    let mut value = format!("{revision}-").into_bytes();
    value.resize(len, b'a' + (revision % 26) as u8);

    let put = |key: bytes::Bytes| PutRequest {
        key,
        value: value.clone().into(),
        ..PutRequest::default()
    };
    let second = key + random.within(1, KEYS - 1);
    let op = |request: Op| RequestOp { request: Some(request) };
    let both = |first: Op| InternalRaftRequest {
        txn: Some(TxnRequest {
            success: vec![op(first), op(Op::RequestPut(put(name(second))))],
            ..TxnRequest::default()
        }),
        ..InternalRaftRequest::default()
    };

    match random.below(10) {
        0..=6 => InternalRaftRequest {
            put: Some(put(name(key))),
            ..InternalRaftRequest::default()
        },
        7 | 8 => both(Op::RequestPut(put(name(key)))),
        // A deletion alone may find nothing and produce no revision.
        _ => both(Op::RequestDeleteRange(DeleteRangeRequest {
            key: name(key),
            ..DeleteRangeRequest::default()
        })),
    }
}

/// The compaction that follows the write of a revision.
fn compaction_after(revision: i64) -> Option<InternalRaftRequest> {
    let due = revision > 1 && revision % COMPACT_EVERY == 0;
    due.then(|| InternalRaftRequest {
        compaction: Some(CompactionRequest {
            revision: revision - COMPACT_BEHIND,
            physical: false,
        }),
        ..InternalRaftRequest::default()
    })
}

fn config(dir: &Path, seed: u64) -> Config {
    let members = [("alone".to_owned(), vec!["http://alone:2380".to_owned()])].into();
    let mut config = Config {
        data_dir: dir.to_owned(),
        name: "alone".into(),
        start: Start::New {
            members,
            token: "power".into(),
        },
        snapshot_count: 100,
        catch_up_entries: 50,
        segment_bytes: 64 << 10,
        // Requests must not time out on a busy machine. This program ticks more often.
        tick: Duration::from_secs(60),
        commit_interval: Duration::from_millis(4),
        compaction_batch: 20,
        defragment_pages: 64,
        seed,
        first_request_id: std::time::SystemTime::UNIX_EPOCH
            .elapsed()
            .map_or(0, |since| since.as_nanos() as u64),
        incarnation: u128::from(seed) + 1,
        ..Config::default()
    };
    config.state.backend.file.growth_bytes = 256 << 10;
    config
}

type Reports = Receiver<Result<Input<RealDisk>, Fatal>>;

/// Starts the threads that write the log and the database.
fn start_threads(mut writer: LogWriter<RealDisk>) -> (Sender<PersistJob>, Sender<DatabaseJob<RealDisk>>, Reports) {
    let (report, reports) = mpsc::channel();
    let (log, log_jobs) = mpsc::channel::<PersistJob>();
    let (database, database_jobs) = mpsc::channel::<DatabaseJob<RealDisk>>();
    let log_report = report.clone();
    std::thread::spawn(move || {
        while let Ok(first) = log_jobs.recv() {
            let mut jobs = vec![first];
            jobs.extend(log_jobs.try_iter());
            if log_report
                .send(writer.persist(&mut jobs).map(Input::Persisted))
                .is_err()
            {
                return;
            }
        }
    });
    std::thread::spawn(move || {
        while let Ok(job) = database_jobs.recv() {
            if report.send(job.run().map(Input::Database)).is_err() {
                return;
            }
        }
    });
    (log, database, reports)
}

fn run(arguments: &Arguments) -> Result<(), LoadError> {
    let started = Instant::now();
    RealDisk
        .create_dir_all(&arguments.dir)
        .and_then(|()| RealDisk.sync_dir(arguments.dir.parent().unwrap_or(&arguments.dir)))
        .map_err(|error| LoadError::Io(error.to_string()))?;
    let config = config(&arguments.dir, arguments.seed);
    let (replica, writer) =
        Replica::open(RealDisk, config, started.elapsed()).map_err(|error| LoadError::Io(error.to_string()))?;
    if let Some(problem) = check_file(&replica.state().snapshot()).first() {
        return Err(LoadError::Lost(format!("the database is damaged: {problem:?}")));
    }
    let (log, database, reports) = start_threads(writer);
    let mut load = Load {
        arguments,
        replica,
        started,
        log,
        database,
        next: None,
        waiting: VecDeque::new(),
        acknowledged: None,
        last_result: Instant::now(),
    };
    load.feed(Input::AdvanceTicks(9))?;
    load.run(&reports)
}

struct Load<'a> {
    arguments: &'a Arguments,
    replica: Replica<RealDisk>,
    started: Instant,
    log: Sender<PersistJob>,
    database: Sender<DatabaseJob<RealDisk>>,
    /// The next revision to write, once the existing data is checked.
    next: Option<i64>,
    /// Requests without a result, and the revisions that they produce.
    waiting: VecDeque<(u64, Option<i64>)>,
    acknowledged: Option<i64>,
    last_result: Instant,
}

impl Load<'_> {
    fn run(&mut self, reports: &Reports) -> Result<(), LoadError> {
        let mut last_tick = Instant::now();
        let mut read_requested = false;
        loop {
            // A single member need not wait for others: it ticks without a pause until it leads.
            if !self.replica.is_leader() || last_tick.elapsed() > Duration::from_millis(10) {
                last_tick = Instant::now();
                self.feed(Input::Tick)?;
            }
            // A read is confirmed once everything in the log is committed and applied.
            if self.replica.is_leader() && !read_requested {
                read_requested = true;
                self.feed(Input::Read(1))?;
            }

            self.write()?;
            while let Some(output) = self.replica.poll(self.started.elapsed())? {
                self.handle_output(output)?;
            }

            if let Some(revision) = self.acknowledged.take() {
                print_line(&format!("acknowledged {revision}"));
            }
            if self.next.is_some() && self.arguments.check {
                return Ok(());
            }

            let timeout = if self.replica.has_work() {
                Duration::ZERO
            } else {
                Duration::from_millis(1)
            };
            match reports.recv_timeout(timeout) {
                Ok(report) => self.feed(report?)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(LoadError::Stuck("the threads have ended".into())),
            }
            for report in reports.try_iter() {
                self.feed(report?)?;
            }

            if self.last_result.elapsed() > STUCK_TIMEOUT {
                return Err(LoadError::Stuck(format!("no result for {} s", STUCK_TIMEOUT.as_secs())));
            }
        }
    }

    fn feed(&mut self, input: Input<RealDisk>) -> Result<(), LoadError> {
        Ok(self.replica.feed(input, self.started.elapsed())?)
    }

    fn write(&mut self) -> Result<(), LoadError> {
        while let Some(revision) = self.next
            && self.waiting.len() < IN_FLIGHT
        {
            self.propose(write(self.arguments.seed, revision), Some(revision))?;
            if let Some(compaction) = compaction_after(revision) {
                self.propose(compaction, None)?;
            }
            if revision % DEFRAGMENT_EVERY == 0 {
                self.feed(Input::Defragment)?;
            }
            self.next = Some(revision + 1);
        }
        Ok(())
    }

    fn propose(&mut self, mut request: InternalRaftRequest, revision: Option<i64>) -> Result<(), LoadError> {
        let id = self.replica.ids().next();
        request.header = Some(RequestHeader {
            id,
            ..RequestHeader::default()
        });
        self.waiting.push_back((id, revision));
        self.feed(Input::Propose(replica::Proposal::new(
            id,
            request.encode_to_vec().into(),
        )))
    }

    fn handle_output(&mut self, output: Output<RealDisk>) -> Result<(), LoadError> {
        match output {
            Output::Persist(job) => self.log.send(job).unwrap_or_default(),
            Output::Database(job) => self.database.send(job).unwrap_or_default(),
            Output::Prefetch(job) => {
                job.run();
                self.feed(Input::Prefetched)?;
            }
            Output::Defragmented(result) => result.map_err(LoadError::Io)?,
            Output::ReadsReady(_) if self.next.is_none() => {
                let revision = check(&self.replica, self.arguments)?;
                print_line(&format!("opened {revision} {}", self.replica.term()));
                self.next = Some(revision + 1);
                // The power cut may have come between this write and its compaction.
                if let Some(compaction) = compaction_after(revision).filter(|_| !self.arguments.check) {
                    self.propose(compaction, None)?;
                }
            }
            Output::Applied(results) => {
                self.last_result = Instant::now();
                for (id, result) in results {
                    self.handle_result(id, result)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn handle_result(&mut self, id: u64, result: Result<Response, state_machine::Error>) -> Result<(), LoadError> {
        let revision = match self.waiting.iter().position(|(waiting, _)| *waiting == id) {
            // A request of an earlier run that was still in the log.
            None => return Ok(()),
            Some(0) => self.waiting.pop_front().and_then(|(_, revision)| revision),
            Some(n) => return Err(LoadError::Stuck(format!("{n} requests before {id:x} have no result"))),
        };
        match (result, revision) {
            (Err(error), Some(revision)) => Err(LoadError::Lost(format!("revision {revision}: {error}"))),
            (Ok(_), Some(revision)) => {
                self.acknowledged = Some(revision);
                Ok(())
            }
            // The compaction may have been applied before the power cut.
            (_, None) => Ok(()),
        }
    }
}

/// Compares the content with that of the model at the same revision, which is returned.
fn check(replica: &Replica<RealDisk>, arguments: &Arguments) -> Result<i64, LoadError> {
    let reader = replica.state().reader();
    let view = reader.view();
    let revision = view.current_revision();
    if revision < arguments.acknowledged {
        return Err(LoadError::Lost(format!(
            "revision {} was acknowledged, but the last one is {revision}",
            arguments.acknowledged
        )));
    }
    if replica.term() < arguments.term {
        return Err(LoadError::Lost(format!(
            "the term went back from {} to {}",
            arguments.term,
            replica.term()
        )));
    }

    let mut model = Model::new(1);
    // An empty store is at revision 1, so the first write produces revision 2.
    for revision in 2..=revision {
        model.apply(&write(arguments.seed, revision));
    }

    let everything = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let found = view
        .range(&everything)
        .map_err(|error| LoadError::Io(error.to_string()))?;
    let expected = model.range_at(b"\0", b"\0", revision);
    if found.kvs != expected {
        let difference = found
            .kvs
            .iter()
            .zip(&expected)
            .find(|(found, expected)| found != expected);
        return Err(LoadError::Lost(format!(
            "{} keys at revision {revision}, expected {}; {difference:?}",
            found.kvs.len(),
            expected.len()
        )));
    }

    // A compaction is proposed right after its revision, so it was applied before any later revision was acknowledged.
    let compacted = view.compact_revision();
    let due = (arguments.acknowledged - 1) / COMPACT_EVERY * COMPACT_EVERY - COMPACT_BEHIND;
    if compacted < due.max(-1) || compacted > revision {
        return Err(LoadError::Lost(format!(
            "compacted to {compacted}, expected {due} to {revision}"
        )));
    }

    Ok(revision)
}

fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    // Fails if the reader is gone, which means that the power cut has been made.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

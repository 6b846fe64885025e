//! Writes a snapshot from what is left of a damaged data directory. etcdutl does not have this command.
//!
//! The result is *exact* if it is a state that the member had: the log replayed from its first entry, or on an intact
//! tree of the database (`replay`). Otherwise it is a *mixture* of the newest records that were found (`mixture`).
//!
//! Invariants:
//! - The data directory is only read.
//! - Every key in the result has a value and revisions that it once had. Key changes are therefore never replayed on an
//!   incomplete base, where transactions could take the other branch.
//! - A result is complete if and only if nothing is reported as uncertain.
//! - Memory grows with the number of records and log entries, not with the size of their values.

mod alignment;
mod catch_up;
mod log_tail;
mod mixture;
mod output;
mod progress;
mod records;
mod replay;
mod report;
mod requests;
mod revision;
mod roots;
mod survey;

use std::io;
use std::path::{Path, PathBuf};

use disk::RealDisk;
use prost::Message;

use crate::snapshot::Metadata;
pub use catch_up::{CatchUp, catch_up};
pub use log_tail::{Lag, command_for, lag};
use output::Workspace;
use progress::Progress;
use records::Verifier;
use replay::Exact;
pub use report::Report;
pub use revision::revision_after_log;
use roots::{Root, Source};
use survey::Survey;

type Log = wal::salvage::DamagedLog<RealDisk>;

/// The number of trees that are tried as the base of a replay. Older ones are almost always overwritten.
const BASES_MAX: usize = 4;

#[derive(Debug, Clone)]
pub struct SalvageConfig {
    pub data_dir: PathBuf,
    /// The log directory, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The snapshot file, which must not exist.
    pub output: PathBuf,
}

/// Why no snapshot was written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} exists: choose another output file", path.display())]
    OutputExists { path: PathBuf },
    #[error("{} is inside {}, which must not change: choose an output file elsewhere", path.display(), dir.display())]
    OutputInside { path: PathBuf, dir: PathBuf },
    #[error("{} is locked by another process: stop that process first", path.display())]
    Locked { path: PathBuf },
    #[error(
        "nothing usable was found in {}: no key is readable in member/snap/db, and the log in {} does not start with \
         the first entry of the cluster; check --data-dir and --wal-dir, or restore a backup",
        data_dir.display(),
        wal_dir.display()
    )]
    NothingUsable { data_dir: PathBuf, wal_dir: PathBuf },
    #[error(transparent)]
    Log(#[from] wal::Error),
    #[error("write the snapshot: {0}")]
    Write(#[from] bolt::Error),
    #[error("write the snapshot: {0}")]
    Storage(#[from] state_machine::Error),
    #[error("open the recovered database: {0}")]
    Open(#[from] Box<state_machine::OpenError>),
    #[error("{doing} {}: {error}", path.display())]
    Io {
        doing: &'static str,
        path: PathBuf,
        error: io::Error,
    },
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::Io {
        doing,
        path: path.to_owned(),
        error,
    }
}

/// What all steps share.
struct Context<'a> {
    log: &'a Log,
    /// From the log; 0 if unknown.
    member_id: u64,
    verifier: Verifier<'a>,
    workspace: &'a Workspace,
    progress: &'a Progress,
}

/// Writes a snapshot of everything that can be recovered. Long steps show their progress on stderr.
///
/// # Errors
/// See [`Error`]. After an error, there is no output file.
pub fn salvage(config: &SalvageConfig) -> Result<Report, Error> {
    let member_dir = config.data_dir.join("member");
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| member_dir.join("wal"));
    let inputs: Vec<&Path> = [Some(&*config.data_dir), config.wal_dir.as_deref()]
        .into_iter()
        .flatten()
        .collect();
    let workspace = Workspace::create(&config.output, &inputs)?;

    let progress = Progress::default();
    let sources = Source::open_all(&member_dir.join("snap"), &progress)?;
    let log = Log::read(&RealDisk, &wal_dir, |path| {
        progress.show(format_args!("reading {}", path.display()))
    })?;
    // Lost or damaged metadata does not prevent a salvage. The IDs are then 0, which means unknown.
    let identity = log
        .metadata
        .clone()
        .and_then(|data| Metadata::decode(data).ok())
        .unwrap_or_default();

    let context = Context {
        log: &log,
        member_id: identity.node_id,
        verifier: Verifier::new(&log),
        workspace: &workspace,
        progress: &progress,
    };

    let roots = roots::find(&sources, &log);
    let (database, mut report) = match recover(&context, &sources, &roots)? {
        // Revision 1 is a keyspace without any write. It is a result only if nothing can have been lost.
        Some((database, report)) if report.revision > 1 || report.uncertain.is_empty() => (database, report),
        _ => {
            let data_dir = config.data_dir.clone();
            return Err(Error::NothingUsable { data_dir, wal_dir });
        }
    };

    // The cluster ID comes from the log, so it may be wrong for a database that the log does not match.
    let is_foreign = roots
        .first()
        .is_some_and(|root| root.is_current && !root.matches_log(&log, context.member_id));
    if identity.cluster_id != 0 && !is_foreign {
        report.cluster_id = format!("{:x}", identity.cluster_id);
    }

    report.conclude();
    report.total_size = workspace.publish(&database, &progress)?;
    Ok(report)
}

/// Builds the best database that the sources allow. `roots` are sorted from newest to oldest.
fn recover(context: &Context, sources: &[Source], roots: &[Root]) -> Result<Option<(PathBuf, Report)>, Error> {
    let newest_index = roots.first().map_or(0, |root| root.index);
    let current = roots.first().filter(|root| root.is_current);
    // A replay of the whole log is preferred, because the log always has checksums. A tree is used only if it is ahead
    // of the best replay so far. Old trees are not tried, because they are almost always overwritten.
    let mut exact = replay::from_first_entry(context, current)?;
    for root in roots.iter().take(BASES_MAX) {
        if exact.as_ref().is_some_and(|exact| exact.index >= root.index) {
            break;
        }
        if let Some(newer) = replay::from_tree(context, root)? {
            exact = Some(newer);
        }
    }

    let as_result = |exact: Exact| {
        let mut report = exact.report;
        report
            .uncertain
            .extend(report::missing_entries(context.log, exact.index, newest_index));
        (exact.path, report)
    };
    // A mixture is needless if the exact state has reached the database's last commit. If that commit is unknown, only
    // a log with an intact end can show that nothing is missing.
    let is_final = |exact: &Exact| match current {
        Some(root) => exact.index >= root.index,
        None => !context.log.is_end_lost && exact.index >= context.log.commit.max(newest_index),
    };
    if exact.as_ref().is_some_and(is_final) {
        return Ok(exact.map(as_result));
    }

    // An exact state that is too old still has records that are lost in the database.
    let replayed = exact
        .as_ref()
        .map(|exact| Source::open(&exact.path, context.progress))
        .transpose()?;
    let all: Vec<&Source> = sources.iter().chain(&replayed).collect();
    let survey = Survey::take(context, roots.first(), &all);
    // A mixture may be a state that the member never had, so it is used only if it is newer than the exact state.
    if survey.revision <= exact.as_ref().map_or(0, |exact| exact.report.revision) {
        return Ok(exact.map(as_result));
    }

    let replayed_root = replayed.as_ref().and_then(Source::last_commit);
    let mut roots: Vec<&Root> = roots.iter().chain(&replayed_root).collect();
    roots.sort_by_key(|root| std::cmp::Reverse(root.index));
    let (path, mut report) = mixture::write(context, survey, &roots)?;
    report
        .sources
        .extend(exact.into_iter().flat_map(|exact| exact.report.sources));
    Ok(Some((path, report)))
}

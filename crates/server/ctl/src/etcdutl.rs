//! The `etcdutl` program.

mod commands;
mod log;
mod print;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::command_line::{self, Invocation, ParseResult};
use crate::migrate::{self, Migration, Outcome};
use crate::salvage::{self, Lag, SalvageConfig};
use crate::snapshot::RestoreConfig;
use crate::{API_VERSION, VERSION, completion, database, gotext, inspect, snapshot, write_out};
use commands::PROGRAM;
pub(crate) use commands::RESTORE_FLAGS;

/// Exit code of etcd's tools for invalid arguments.
const BAD_ARGUMENTS: u8 = 128;

/// Exit code of etcd's tools for unsupported output formats.
const BAD_FEATURE: u8 = 4;

/// Exit code of `salvage` for a snapshot that is not complete.
const PARTIAL: u8 = 3;

/// An error with its exit code.
#[derive(Debug)]
struct Exit {
    code: u8,
    error: anyhow::Error,
}

impl Exit {
    fn new(code: u8, text: impl ToString) -> Exit {
        let error = anyhow::anyhow!(text.to_string());
        Exit { code, error }
    }
}

impl<E: Into<anyhow::Error>> From<E> for Exit {
    fn from(error: E) -> Exit {
        let error = error.into();
        Exit { code: 1, error }
    }
}

/// Runs `etcdutl`. The first argument is the program's name. Results go to stdout, everything else to stderr.
pub fn etcdutl(args: Vec<OsString>) -> ExitCode {
    let line = args.into_iter().skip(1).map(OsString::into_vec).collect();
    let call = match command_line::parse(&PROGRAM, line) {
        ParseResult::Run(call) => call,
        ParseResult::Help(text) => {
            write_out(text);
            return ExitCode::SUCCESS;
        }
        ParseResult::UnknownTopic(text) => {
            eprint!("{text}");
            return ExitCode::SUCCESS;
        }
        ParseResult::Error { reason, hint } => {
            // etcdutl prints the error twice, too.
            eprint!("Error: {reason}\n{hint}Error: {reason}\n");
            return ExitCode::FAILURE;
        }
    };
    match run(&call) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Exit { code, error }) => {
            eprintln!("Error: {error:#}");
            ExitCode::from(code)
        }
    }
}

fn path(call: &Invocation, index: usize) -> PathBuf {
    OsString::from_vec(call.arguments[index].clone()).into()
}

/// Checks that a file exists, with Go's error messages.
fn check_exists(path: &Path) -> Result<(), Exit> {
    match std::fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(error) => {
            let reason = match error.kind() {
                io::ErrorKind::NotFound => "no such file or directory".into(),
                io::ErrorKind::PermissionDenied => "permission denied".into(),
                io::ErrorKind::NotADirectory => "not a directory".into(),
                _ => error.to_string(),
            };
            Err(Exit::new(1, format!("stat {}: {reason}", path.display())))
        }
    }
}

fn run(call: &Invocation) -> Result<(), Exit> {
    // The timeout limits the wait for the database's file lock. Zero means no limit.
    let timeout = call.duration("timeout");
    let timeout = (!timeout.is_zero()).then_some(timeout);
    match call.path.as_slice() {
        ["version"] => {
            write_out(format!("etcdutl version: {VERSION}\nAPI version: {API_VERSION}\n"));
        }
        ["completion"] => write_out(completion::script(&PROGRAM, &call.argument(0))),
        ["inspect"] if call.bool("identity") => {
            let identity = inspect::identity(&path(call, 0))?;
            write_out(serde_json::to_string(&identity)? + "\n");
        }
        ["inspect"] => {
            let end = inspect::inspect(&path(call, 0), timeout)?;
            write_out(serde_json::to_string(&end)? + "\n");
        }
        ["defrag"] => {
            let data_dir = PathBuf::from(call.text("data-dir"));
            let failed = |reason: String| {
                let text = format!("Failed to defragment etcd data[{}] ({reason})", data_dir.display());
                Exit::new(1, text)
            };
            check_exists(&database::database_of(&data_dir)).map_err(|exit| failed(exit.error.to_string()))?;
            let start = Instant::now();
            database::defragment(&data_dir, timeout).map_err(|error| failed(error.to_string()))?;
            log::info(
                concat!("etcdutl.rs:", line!()),
                "finished defragmenting directory",
                &[
                    ("path", database::database_of(&data_dir).to_string_lossy().into()),
                    ("took", format!("{:?}", start.elapsed()).into()),
                ],
            );
        }
        ["hashkv"] => {
            let format = print::Format::parse(&call.text("write-out"))?;
            check_exists(&path(call, 0))?;
            format.hash_kv(&database::hash_kv(&path(call, 0), call.int("rev"), timeout)?)?;
        }
        ["migrate"] => migrate(call, timeout)?,
        ["replay"] => {
            let original = Some(PathBuf::from(call.text("original"))).filter(|path| !path.as_os_str().is_empty());
            let result = snapshot::replay_log(&path(call, 0), original.as_deref())?;
            write_out(serde_json::to_string(&result)? + "\n");
        }
        ["revision"] => {
            let revision = salvage::revision_after_log(&path(call, 0), call.bool("uncommitted"))?;
            write_out(serde_json::to_string(&revision)? + "\n");
        }
        ["salvage"] => salvage(call)?,
        ["snapshot", "status"] => {
            if call.arguments.len() != 1 {
                return Err(Exit::new(
                    BAD_ARGUMENTS,
                    "snapshot status requires exactly one argument",
                ));
            }
            check_exists(&path(call, 0))?;
            let format = print::Format::parse(&call.text("write-out"))?;
            format.status(&snapshot::status(&path(call, 0), timeout)?)?;
            warn_if_stale(&path(call, 0))?;
        }
        // The only remaining command is `snapshot restore`.
        _ => restore(call)?,
    }
    Ok(())
}

/// Unlike a snapshot, a member's database file may be behind its log.
fn warn_if_stale(file: &Path) -> Result<(), Exit> {
    if snapshot::layout(file)?.has_hash {
        return Ok(());
    }
    let Lag { entries, mut uncertain } = salvage::lag(file, file)?;
    if entries > 0 {
        let sentence = format!("The database file lacks {entries} committed entries of the log beside it.");
        uncertain.insert(0, sentence);
    }
    warn_of_missing_writes(file, &uncertain);
    Ok(())
}

fn warn_of_missing_writes(database: &Path, sentences: &[String]) {
    let command = salvage::command_for(database);
    let remedy = format!("`{command}` makes a snapshot from a member's database and log");
    for sentence in sentences {
        let fields = [("remedy", remedy.as_str().into())];
        log::warn(concat!("etcdutl.rs:", line!()), sentence, &fields);
    }
}

fn restore(call: &Invocation) -> Result<(), Exit> {
    if call.arguments.len() != 1 {
        let text = "snapshot restore requires exactly one argument";
        return Err(Exit::new(BAD_ARGUMENTS, text));
    }
    // Each flag requires the other: watchers must see the skipped revisions as compacted, or they could confuse the new
    // history with the old one.
    let bump_revision = call.uint("bump-revision");
    if (bump_revision > 0) != call.bool("mark-compacted") {
        let text = "--mark-compacted required if --revision-bump > 0";
        return Err(Exit::new(BAD_ARGUMENTS, text));
    }

    let some = |text: String| (!text.is_empty()).then(|| PathBuf::from(text));
    let name = call.text("name");
    // The operator sets this flag for a download that it has just checked.
    let restore = if call.bool("move-verified") {
        snapshot::restore_verified
    } else {
        snapshot::restore
    };
    let restored = restore(&RestoreConfig {
        snapshot: path(call, 0),
        data_dir: some(call.text("data-dir")).unwrap_or_else(|| format!("{name}.etcd").into()),
        wal_dir: some(call.text("wal-dir")),
        initial_cluster: call.text("initial-cluster"),
        initial_cluster_token: call.text("initial-cluster-token"),
        initial_advertise_peer_urls: call.text("initial-advertise-peer-urls"),
        name,
        skip_hash_check: call.bool("skip-hash-check"),
        bump_revision,
    })?;

    if restored.catch_up.replayed > 0 {
        let entries = [("entries", restored.catch_up.replayed.into())];
        log::info(concat!("etcdutl.rs:", line!()), "replayed the log", &entries);
    }
    warn_of_missing_writes(&restored.snapshot, &restored.catch_up.uncertain);

    let cluster_id = format!("{:x}", restored.cluster_id);
    for member in &restored.members {
        log::info(
            concat!("etcdutl.rs:", line!()),
            "added member",
            &[
                ("cluster-id", cluster_id.as_str().into()),
                ("added-peer-id", format!("{:x}", member.id).into()),
                ("added-peer-peer-urls", member.peer_urls.clone().into()),
            ],
        );
    }
    log::info(
        concat!("etcdutl.rs:", line!()),
        "restored snapshot",
        &[
            ("path", restored.snapshot.to_string_lossy().into()),
            ("data-dir", restored.data_dir.to_string_lossy().into()),
            ("local-member-id", format!("{:x}", restored.member_id).into()),
            ("cluster-id", cluster_id.into()),
            ("revision", restored.revision.into()),
        ],
    );
    Ok(())
}

fn salvage(call: &Invocation) -> Result<(), Exit> {
    let is_json = match print::Format::parse(&call.text("write-out"))? {
        print::Format::Json => true,
        print::Format::Simple => false,
        _ => {
            return Err(Exit::new(
                BAD_FEATURE,
                "salvage supports the output formats simple and json",
            ));
        }
    };

    let wal_dir = call.text("wal-dir");
    let config = SalvageConfig {
        data_dir: call.text("data-dir").into(),
        wal_dir: (!wal_dir.is_empty()).then(|| wal_dir.into()),
        output: path(call, 0),
    };
    let report = salvage::salvage(&config)?;

    write_out(if is_json {
        serde_json::to_string(&report)? + "\n"
    } else {
        report.to_string()
    });

    if report.complete || call.bool("allow-partial") {
        return Ok(());
    }
    let text = format!(
        "{} was written, but is not complete: read the report before you restore it (--allow-partial accepts such a \
         result)",
        config.output.display()
    );
    Err(Exit::new(PARTIAL, text))
}

fn migrate(call: &Invocation, timeout: Option<Duration>) -> Result<(), Exit> {
    let target = call.text("target-version");
    let bad = |text: String| Exit::new(BAD_ARGUMENTS, text);
    if target.matches('.').count() != 1 {
        let given = gotext::quote(target.as_bytes());
        return Err(bad(format!(
            "wrong target version format, expected \"X.Y\", got {given}"
        )));
    }

    let number = |text: &str| gotext::parse_int(text, 10);
    let parsed = target
        .split_once('.')
        .map(|(major, minor)| (number(major), number(minor)));
    let version = match parsed {
        Some((Ok(major), Ok(minor))) => (major, minor),
        Some((Err(reason), _) | (_, Err(reason))) => {
            return Err(bad(format!("failed to parse target version: {reason}")));
        }
        None => return Err(bad("failed to parse target version".into())),
    };

    if version < (3, 5) {
        let text = format!(
            "target version \"{}.{}\" not supported. Minimal \"3.5\"",
            version.0, version.1
        );
        return Err(bad(text));
    }

    let data_dir = PathBuf::from(call.text("data-dir"));
    check_exists(&database::database_of(&data_dir))?;
    let wal_dir = call.text("wal-dir");
    let done = migrate::migrate(&Migration {
        data_dir,
        wal_dir: (!wal_dir.is_empty()).then(|| PathBuf::from(wal_dir)),
        target: version,
        force: call.bool("force"),
        timeout,
    })?;

    let text = |(major, minor)| format!("{major}.{minor}");
    match done {
        Outcome::UpToDate(current) => log::info(
            concat!("etcdutl.rs:", line!()),
            "storage version up-to-date",
            &[("storage-version", text(current).into())],
        ),
        Outcome::Migrated(target) => log::info(
            concat!("etcdutl.rs:", line!()),
            "updated storage version",
            &[("new-storage-version", format!("{}.0", text(target)).into())],
        ),
        Outcome::Forced(target, reason) => {
            log::info(
                concat!("etcdutl.rs:", line!()),
                "normal migrate failed, trying with force",
                &[("error", reason.into())],
            );
            log::warn(
                concat!("etcdutl.rs:", line!()),
                "forcefully set storage version",
                &[("storage-version", text(target).into())],
            );
        }
    }
    Ok(())
}

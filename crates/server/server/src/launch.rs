//! The server process.
//!
//! Invariants: the exit code is 0 after a requested stop, `--help` and `--version`, 2 for an invalid command line, and
//! 1 for all other errors, which are logged. The field `damage` of a fatal log line classifies the state of the data
//! directory ([`replica::Damage`]), `damaged-part` names what is corrupt, and `remedy` what to do about it.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

use replica::{Damage, Part};
use tokio::signal::unix::{SignalKind, signal};

use crate::config::{self, Config, Invocation, Notice, ThreadLayout};
use crate::run::{ExitReason, STACK_BYTES};
use crate::start;

/// Runs a member until it is stopped. `arguments` are etcd's flags, without the program's name.
pub fn run(arguments: &[String]) -> ExitCode {
    restart_with_few_malloc_arenas();
    let code = match environment().and_then(|environment| config::load(arguments, &environment)) {
        Ok(Invocation::Help) => {
            eprintln!("{}", config::USAGE);
            print(&config::help());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Version) => {
            print(&config::version());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Run { config, notices }) => serve(config, &notices),
        Err(config::Error::Usage(error)) => {
            eprintln!("{error}\n{}", config::USAGE);
            ExitCode::from(2)
        }
        Err(config::Error::Invalid(error)) => {
            crate::logging::init(&Config::default()).ok();
            tracing::warn!(error, "failed to verify flags");
            ExitCode::FAILURE
        }
    };
    crate::logging::flush();
    code
}

/// The environment. Only etcd's variables must be UTF-8: a changed path would select another directory.
fn environment() -> Result<Vec<(String, String)>, config::Error> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        match value.into_string() {
            Ok(value) => variables.push((name, value)),
            Err(_) if name.starts_with("ETCD_") => {
                return Err(config::Error::Invalid(format!("the value of {name} must be UTF-8")));
            }
            Err(_) => {}
        }
    }
    Ok(variables)
}

/// The path by which this program was started, which may be a link. The kernel names the process after it.
fn invoked_path() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    let name = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let candidates = if name.as_os_str().as_encoded_bytes().contains(&b'/') {
        vec![name]
    } else {
        let directories = std::env::var_os("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&directories);
        directories.map(|directory| directory.join(&name)).collect()
    };
    let leads_here = |path: &PathBuf| path.canonicalize().is_ok_and(|path| path == program);
    let invoked = candidates.into_iter().find(leads_here);
    invoked.or(Some(program))
}

/// Executes this program again with one glibc malloc arena for every two connection threads, unless the user has
/// configured the allocator.
///
/// By default glibc uses eight arenas per core, and memory that a burst of requests has freed stays scattered over
/// them: that is 10 % more memory after a load of 1000 clients. A single arena is as fast on two cores, but allocations
/// take an eighth of the CPU time, and on many cores all threads would wait for its lock. glibc reads the number from
/// the environment when the process starts; the alternative, mallopt, requires unsafe code. (Measured alternatives:
/// mimalloc takes twice the memory, jemalloc about as much, with a C build.)
fn restart_with_few_malloc_arenas() {
    const VARIABLE: &str = "MALLOC_ARENA_MAX";
    let is_set = |name| std::env::var_os(name).is_some();
    if !cfg!(target_env = "gnu") || is_set(VARIABLE) || is_set("GLIBC_TUNABLES") {
        return;
    }
    let Some(program) = invoked_path() else { return };
    let mut arguments = std::env::args_os();
    let mut command = std::process::Command::new(program);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    let arenas = config::parallelism().div_ceil(2);
    // Returns only if it fails. The process then continues with the default arenas.
    let _ = command.args(arguments).env(VARIABLE, arenas.to_string()).exec();
}

/// Unlike `println!`, does not panic if the pipe is closed.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn init_process(config: &Config) -> Result<(), Box<dyn std::error::Error>> {
    crate::logging::init(config)?;
    Ok(crate::failpoints::init()?)
}

fn serve(config: Config, notices: &[Notice]) -> ExitCode {
    if let Err(error) = init_process(&config) {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    notices.iter().for_each(log);
    start::raise_limits();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime
        .enable_all()
        .thread_name("server")
        .worker_threads(config::parallelism());
    if config.effective_thread_layout() == ThreadLayout::Shared {
        // A second thread would take over tasks all the time, because each request wakes some.
        runtime.worker_threads(1).thread_stack_size(STACK_BYTES);
    }
    let runtime = match runtime.build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(fatal = true, %error, "cannot start threads");
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(run_until_stopped(config));
    // Does not wait for blocking reads of disconnected clients.
    runtime.shutdown_background();
    code
}

fn log(notice: &Notice) {
    let message = &notice.message;
    let fields = notice.fields.iter().map(|(name, value)| (*name, value.as_str().into()));
    let fields = crate::logging::json_fields(&fields.collect::<Vec<_>>());
    if notice.is_warning {
        tracing::warn!(fields, "{message}");
    } else {
        tracing::info!(fields, "{message}");
    }
}

async fn run_until_stopped(config: Config) -> ExitCode {
    let signals = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()));
    let (Ok(mut terminate), Ok(mut interrupt)) = signals else {
        tracing::error!(fatal = true, "cannot listen for signals");
        return ExitCode::FAILURE;
    };

    // Go ignores these signals, and tools for log rotation send them. A handler stays installed without its stream.
    for kind in [
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
        SignalKind::alarm(),
    ] {
        signal(kind).ok();
    }

    let (name, data_dir) = (config.name.clone(), config.data_dir.display().to_string());
    let salvage = salvage_command(&config);
    let started = tokio::select! {
        started = start::start(config) => started,
        _ = terminate.recv() => return ExitCode::SUCCESS,
        _ = interrupt.recv() => return ExitCode::SUCCESS,
    };
    let mut server = match started {
        Ok(server) => server,
        Err(error) => {
            if let start::StartError::Data(_) = error {
                tracing::warn!(
                    data_dir,
                    "keep this member's directories until the cluster works again: they may hold the last copy \
                     of its data"
                );
            }
            let damage = error.damage();
            let remedy = remedy(damage, &salvage);
            tracing::error!(
                fatal = true,
                name,
                %error,
                damage = damage.name(),
                damaged_part = damage.part(),
                remedy,
                "failed to start"
            );
            return ExitCode::FAILURE;
        }
    };

    // The process ends with this function. Freeing the index key by key would only delay that.
    std::mem::forget(server.member().kv.clone());

    let ended = tokio::select! {
        ended = server.ended() => {
            // Peers report these two while the run loop still runs. In all other cases the loop has ended.
            if matches!(ended, ExitReason::Removed | ExitReason::Wiped(_)) {
                server.stop().await;
            }
            ended
        }
        _ = terminate.recv() => {
            tracing::info!(signal = "terminated", "received signal; shutting down");
            server.stop().await
        }
        _ = interrupt.recv() => {
            tracing::info!(signal = "interrupt", "received signal; shutting down");
            server.stop().await
        }
    };

    match ended {
        ExitReason::Stopped => ExitCode::SUCCESS,
        ExitReason::Removed => {
            tracing::warn!(
                "the member has been permanently removed from the cluster; a new member needs another, empty data-dir"
            );
            ExitCode::SUCCESS
        }
        ExitReason::Wiped(error) => {
            let damage = Damage::None.name();
            tracing::error!(fatal = true, name, error, damage, "fatal error, shutting down");
            ExitCode::FAILURE
        }
        ExitReason::Failed(error) => {
            let damage = error.damage();
            let remedy = match error {
                // Recent writes are only in the log, so a copy of the database file alone would lack them.
                replica::Fatal::Uncommitted { .. } => Some(format!(
                    "to copy the data, take the whole data directory with its log, or run `{salvage}`"
                )),
                _ => remedy(damage, &salvage),
            };
            tracing::error!(
                fatal = true,
                name,
                %error,
                damage = damage.name(),
                damaged_part = damage.part(),
                remedy,
                "fatal error, shutting down"
            );
            ExitCode::FAILURE
        }
    }
}

fn salvage_command(config: &Config) -> String {
    let mut command = format!("etcdutl salvage --data-dir {}", config.data_dir.display());
    if let Some(wal_dir) = &config.wal_dir {
        command += &format!(" --wal-dir {}", wal_dir.display());
    }
    command + " salvaged.db"
}

/// The way back for a member that no other can replace. A damaged member cannot tell whether it is one.
fn remedy(damage: Damage, salvage: &str) -> Option<String> {
    let Damage::Corrupt(part) = damage else {
        return None;
    };
    let mut remedy = format!(
        "if no other member has the data, run `{salvage}` (Quorate's etcdutl), which changes nothing and reports what \
         is lost, and then `etcdutl snapshot restore` with that file or a backup"
    );
    if part == Part::Database {
        remedy += "; --on-damage=report, a compaction and a defragmentation remove damage in old revisions without a \
            restore, but would keep a damaged current value unnoticed";
    }
    Some(remedy)
}

//! The `etcdctl` program.
//!
//! Invariants:
//! - Results go to stdout, everything else to stderr. Messages and exit codes equal those of etcd.
//! - Setting both a flag and its `ETCDCTL_` variable is an error.

mod auth;
mod check;
mod client;
mod cluster;
mod commands;
mod concurrency;
mod endpoint;
mod json;
mod kv;
mod lease;
pub(crate) mod log;
mod mirror;
mod print;
mod prompt;
mod session;
mod snapshot;
mod txn;
mod watch;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Instant;

use crate::command_line::{self, Invocation, ParseResult};
use client::{CallError, Client, Config, ConfigError, TlsOptions};
use json::Json;
use print::Printer;

/// Exit codes of etcd's tools.
const ERROR: u8 = 1;
const BAD_CONNECTION: u8 = 2;
const INVALID_INPUT: u8 = 3;
const BAD_FEATURE: u8 = 4;
const INTERRUPTED: u8 = 5;
const BAD_ARGUMENTS: u8 = 128;

/// An error with its exit code.
#[derive(Debug)]
struct Exit {
    code: u8,
    /// The message for stderr; empty if it has been printed already.
    text: String,
}

impl Exit {
    fn new(code: u8, text: impl ToString) -> Exit {
        let text = text.to_string();
        Exit { code, text }
    }

    fn silent(code: u8) -> Exit {
        let text = String::new();
        Exit { code, text }
    }

    fn arguments(text: impl ToString) -> Exit {
        Exit::new(BAD_ARGUMENTS, text)
    }
}

impl From<CallError> for Exit {
    fn from(failure: CallError) -> Exit {
        Exit::new(ERROR, failure)
    }
}

/// Runs `etcdctl`. The first argument is the program's name.
pub fn etcdctl(args: Vec<OsString>) -> ExitCode {
    let line: Vec<Vec<u8>> = args.into_iter().skip(1).map(OsString::into_vec).collect();
    let call = match command_line::parse(&commands::PROGRAM, line.clone()) {
        ParseResult::Run(call) => call,
        ParseResult::Help(text) => {
            crate::write_out(text);
            return ExitCode::SUCCESS;
        }
        ParseResult::UnknownTopic(text) => {
            eprint!("{text}");
            return ExitCode::SUCCESS;
        }
        ParseResult::Error { reason, hint } => {
            eprint!("Error: {reason}\n{hint}");
            return ExitCode::FAILURE;
        }
    };

    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("Error: start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(run(Session { call, line }));
    // Do not wait for calls in progress, such as a read from the terminal.
    runtime.shutdown_background();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Exit { code, text }) => {
            if !text.is_empty() {
                eprintln!("Error: {text}");
            }
            ExitCode::from(code)
        }
    }
}

/// An invocation of the program.
struct Session {
    call: Invocation,
    /// The original command line without the program's name.
    line: Vec<Vec<u8>>,
}

async fn run(mut session: Session) -> Result<(), Exit> {
    let path = session.call.path.clone();
    let run = &mut session;
    match path.as_slice() {
        ["version"] => {
            crate::write_out(
                format!(
                    "etcdctl version: {}\nAPI version: {}\n",
                    crate::VERSION,
                    crate::API_VERSION
                )
                .as_bytes(),
            );
            Ok(())
        }
        ["options"] => {
            let flags = command_line::global_flags(&commands::PROGRAM.root);
            let text = format!("The following options can be passed to any command:\n\n{flags}");
            crate::write_out(text);
            Ok(())
        }
        ["completion"] => {
            crate::write_out(crate::completion::script(&commands::PROGRAM, &run.call.argument(0)));
            Ok(())
        }
        ["get"] => kv::get(run).await,
        ["put"] => kv::put(run).await,
        ["del"] => kv::delete(run).await,
        ["compaction"] => kv::compact(run).await,
        ["txn"] => txn::txn(run).await,
        ["watch"] => watch::watch(run).await,
        ["lease", command] => lease::lease(run, command).await,
        ["member", command] => cluster::member(run, command).await,
        ["alarm", command] => cluster::alarm(run, command).await,
        ["move-leader"] => cluster::move_leader(run).await,
        ["downgrade", command] => cluster::downgrade(run, command).await,
        ["defrag"] => endpoint::defragment(run).await,
        ["endpoint", "health"] => endpoint::health(run).await,
        ["endpoint", "status"] => endpoint::status(run).await,
        ["endpoint", "hashkv"] => endpoint::hash_kv(run).await,
        ["snapshot", "save"] => snapshot::save(run).await,
        ["snapshot", command] => snapshot::moved(run, command),
        ["auth", command] => auth::auth(run, command).await,
        ["user", command] => auth::user(run, command).await,
        ["role", command] => auth::role(run, command).await,
        ["lock"] => concurrency::lock(run).await,
        ["elect"] => concurrency::elect(run).await,
        ["make-mirror"] => mirror::make_mirror(run).await,
        ["check", "perf"] => check::perf(run).await,
        ["check", "datascale"] => check::datascale(run).await,
        other => Err(Exit::new(ERROR, format!("unknown command {}", other.join(" ")))),
    }
}

impl Session {
    /// The deadline of a short command that starts now.
    fn deadline(&self) -> Option<Instant> {
        Some(Instant::now() + self.call.duration("command-timeout"))
    }

    /// Applies environment variables and parses the global flags.
    fn config(&mut self) -> Result<(Config, Printer), Exit> {
        environment(&mut self.call)?;
        let call = &self.call;
        if call.bool("debug") {
            for flag in call.inherited() {
                eprintln!("{}={}", variable(flag.name), call.text(flag.name));
            }
        }

        if call.changed("discovery-srv") && !call.text("discovery-srv").is_empty() {
            let domain = call.text("discovery-srv");
            let text = format!(
                "--discovery-srv is not supported: name the members with --endpoints \
                 (`dig +short SRV _etcd-client._tcp.{domain}` lists them)"
            );
            return Err(Exit::arguments(text));
        }

        // A negative size becomes 0, which selects the client's default limit.
        let size = |name: &str| usize::try_from(call.int(name)).unwrap_or_default();
        let config = Config {
            endpoints: call.list("endpoints"),
            dial_timeout: call.duration("dial-timeout"),
            keepalive_time: call.duration("keepalive-time"),
            keepalive_timeout: call.duration("keepalive-timeout"),
            request_bytes_max: size("max-request-bytes"),
            response_bytes_max: size("max-recv-bytes"),
            tls: self.tls()?,
            user: None,
            token: call.text("auth-jwt-token"),
            logger: "etcd-client",
        };
        let user = self.user()?;
        let printer = Printer::new(&self.call.text("write-out"), self.call.bool("hex"))?;
        Ok((Config { user, ..config }, printer))
    }

    fn tls(&self) -> Result<Option<TlsOptions>, Exit> {
        let call = &self.call;
        for name in ["cert", "key", "cacert"] {
            if call.changed(name) && call.text(name).is_empty() {
                return Err(Exit::arguments(format!("empty string is passed to --{name} option")));
            }
        }
        let options = TlsOptions {
            cert: call.text("cert"),
            key: call.text("key"),
            cacert: call.text("cacert"),
            skip_verify: call.bool("insecure-skip-tls-verify"),
        };
        let files = !options.cert.is_empty() || !options.key.is_empty() || !options.cacert.is_empty();
        let wanted = files || options.skip_verify || !call.bool("insecure-transport");
        Ok(wanted.then_some(options))
    }

    fn user(&self) -> Result<Option<(String, String)>, Exit> {
        let user = self.call.text("user");
        // With a token, user and password are not needed.
        if user.is_empty() || !self.call.text("auth-jwt-token").is_empty() {
            return Ok(None);
        }
        let password = self.call.text("password");
        if !password.is_empty() {
            return Ok(Some((user, password)));
        }
        match user.split_once(':') {
            Some((user, password)) => Ok(Some((user.to_owned(), password.to_owned()))),
            None => {
                let password = prompt::password("Password: ").map_err(|error| Exit::new(ERROR, error))?;
                Ok(Some((user, password)))
            }
        }
    }

    /// Creates the client and the printer according to the flags.
    async fn client(&mut self) -> Result<(Client, Printer), Exit> {
        let (config, printer) = self.config()?;
        Ok((connect(config).await?, printer))
    }
}

/// Creates a client and maps errors to exit codes.
async fn connect(config: Config) -> Result<Client, Exit> {
    Client::new(config).await.map_err(|error| match error {
        ConfigError::Arguments(text) => Exit::arguments(text),
        ConfigError::Connection(failure) => Exit::new(BAD_CONNECTION, failure),
    })
}

fn variable(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.replace('-', "_").to_uppercase())
}

/// Sets flags from environment variables.
fn environment(call: &mut Invocation) -> Result<(), Exit> {
    let flags = call.inherited().to_vec();
    let mut used = Vec::new();
    let mut given = Vec::new();
    for flag in flags {
        let name = variable(flag.name);
        if call.changed(flag.name) {
            given.push(name);
        } else if let Ok(value) = std::env::var(&name)
            && !value.is_empty()
        {
            call.set(flag, &value);
            used.push(name);
        }
    }
    if call.path == ["watch"] {
        used.extend(["ETCDCTL_WATCH_KEY".to_owned(), "ETCDCTL_WATCH_RANGE_END".to_owned()]);
    }

    // As in etcdctl, a variable that a flag shadows is fatal, and an unknown one is only logged.
    check_unused_variables(&used, &given)
}

/// Checks the variables that are not in `used`. `given` lists those whose flags are on the command line.
fn check_unused_variables(used: &[String], given: &[String]) -> Result<(), Exit> {
    for (name, value) in std::env::vars_os() {
        let (name, value) = (
            name.to_string_lossy().into_owned(),
            value.to_string_lossy().into_owned(),
        );
        if used.contains(&name) {
            continue;
        }

        let caller = concat!("etcdctl.rs:", line!());
        if given.contains(&name) {
            let text = "conflicting environment variable is shadowed by corresponding command-line flag \
                (either unset environment variable or disable flag))";
            log::log(
                "fatal",
                None,
                caller,
                text,
                &[("environment-variable", Json::text(name))],
            );
            return Err(Exit::silent(ERROR));
        }
        if name.starts_with("ETCDCTL_") {
            let pair = Json::text(format!("{name}={value}"));
            let text = "unrecognized environment variable";
            log::log("warn", None, caller, text, &[("environment-variable", pair)]);
        }
    }
    Ok(())
}

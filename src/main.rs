//! Parses the command line, sets up logging and runs the command.

use clap::Parser;
use quorate::cli::commands;
use quorate::cli::{Cli, Command, LogFormat, run};
use std::process::ExitCode;
use std::time::Duration;

fn main() -> ExitCode {
    // The local platform runs this binary as server, etcdctl and etcdutl, with their command lines.
    #[cfg(feature = "local")]
    {
        let arguments: Vec<std::ffi::OsString> = std::env::args_os().skip(1).collect();
        match arguments.first().and_then(|first| first.to_str()) {
            Some("server") => {
                let texts: Vec<String> = arguments[1..]
                    .iter()
                    .map(|argument| argument.to_string_lossy().into_owned())
                    .collect();
                return server::run_server(&texts);
            }
            Some("etcdutl") => return ctl::etcdutl(arguments),
            Some("etcdctl") => return ctl::etcdctl(arguments),
            _ => {}
        }
    }
    let cli = parse();
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "warn,quorate=info".into());
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .with_writer(std::io::stderr);
    match cli.log_format {
        LogFormat::Text => log.init(),
        LogFormat::Json => log.json().flatten_event(true).init(),
    }
    let done = std::env::current_exe().map_err(anyhow::Error::from).and_then(|exe| {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let done = runtime.block_on(run(cli, &exe));
        // Blocked threads must not keep a process alive that has lost its lease.
        runtime.shutdown_timeout(Duration::from_secs(5));
        done
    });
    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// kubectl runs plugins as `kubectl-quorate ARGUMENTS`.
fn parse() -> Cli {
    let name = std::env::args_os().next().unwrap_or_default();
    if std::path::Path::new(&name)
        .file_stem()
        .is_some_and(|name| name == "kubectl-quorate")
    {
        return Cli {
            log_format: LogFormat::Text,
            command: Command::Kubectl(commands::Options::parse()),
        };
    }
    Cli::parse()
}

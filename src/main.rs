//! Parses the command line, sets up logging and runs the command.

// It panics when the reader has closed the pipe: use `system::stdout`.
#![deny(clippy::print_stdout)]

// Not a module of the library, so that an edit of a command does not compile the operator.
mod cli;

use cli::describe;
use quorate::{api, backup, certificates, etcd_client, operator, planner, system};
use std::process::ExitCode;
use std::time::Duration;

/// Without optimization, a request of the AWS SDK inside a restore can exceed the default of 2 MiB.
/// Unused stack costs no memory.
const STACK_BYTES: usize = 8 << 20;

fn main() -> ExitCode {
    // The local runtime runs this binary as server, etcdctl and etcdutl, with their command lines.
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

    let cli = match cli::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return report_usage(&error),
    };
    cli::log::init(&cli);

    let done = std::env::current_exe().map_err(anyhow::Error::from).and_then(|exe| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .thread_stack_size(STACK_BYTES)
            .enable_all()
            .build()?;
        let done = runtime.block_on(cli::run(cli, &exe));
        // Blocked threads must not keep a process alive that has lost its lease.
        runtime.shutdown_timeout(Duration::from_secs(5));
        done
    });

    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {}", describe::error(error));
            ExitCode::FAILURE
        }
    }
}

/// Prints help or a usage error. With `plan --exit-code`, the usual code 2 would mean that there are changes.
fn report_usage(error: &clap::Error) -> ExitCode {
    if !error.use_stderr() || !std::env::args_os().any(|word| word == "--exit-code") {
        error.exit();
    }
    // Nothing can be reported if stderr is closed.
    let _ = error.print();
    ExitCode::FAILURE
}

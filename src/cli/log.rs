//! Sets up the log. Commands that run in pods write log lines, and those that people run write plain messages.

use super::{Cli, Command, LogFormat};
use std::fmt;
use std::io::{IsTerminal, stderr};
use tracing::field::Field;
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent};
use tracing_subscriber::{EnvFilter, Registry};

pub fn init(cli: &Cli) {
    let is_in_pod = matches!(
        cli.command,
        Command::Operator { .. }
            | Command::BackupJob(_)
            | Command::Volume { .. }
            | Command::Readiness(_)
            | Command::Uninstall(_)
    );
    let default = match cli.command {
        // The demo causes failures on purpose, and describes them itself.
        #[cfg(feature = "local")]
        Command::Demo(_) => "off",
        _ if is_in_pod => "warn,quorate=info",
        // Libraries log errors that the command also returns.
        _ => "quorate=info",
    };
    let log = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| default.into()))
        .with_ansi(stderr().is_terminal())
        .with_writer(stderr);
    match cli.log_format {
        LogFormat::Json => log.json().flatten_event(true).init(),
        LogFormat::Text if is_in_pod => log.init(),
        LogFormat::Text => log.event_format(PlainMessage).init(),
    }
}

struct PlainMessage;

impl FormatEvent<Registry, DefaultFields> for PlainMessage {
    fn format_event(
        &self,
        _: &FmtContext<'_, Registry, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        if *event.metadata().level() <= Level::WARN {
            line.push_str("warning: ");
        }
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            line += &match field.name() {
                "message" => format!("{value:?}"),
                "error" => format!(": {value:?}"),
                name => format!(" ({name} {value:?})"),
            };
        });
        writeln!(writer, "{line}")
    }
}

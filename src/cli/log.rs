//! Sets up the log. Commands that run in pods write log lines, and those that people run write plain messages.

use super::{Cli, Command, LogFormat};
use std::fmt;
use std::io::{IsTerminal, stderr};
use tracing::field::Field;
use tracing::{Event, Level};
use tracing_subscriber::filter::LevelFilter;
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

    let written = std::env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let filter = parse_filter(&written);
    let is_ignored = filter.is_none() && !written.trim().is_empty();

    let log = tracing_subscriber::fmt()
        .with_env_filter(filter.unwrap_or_else(|| default.into()))
        .with_ansi(stderr().is_terminal())
        .with_writer(stderr);
    match cli.log_format {
        LogFormat::Json => log.json().flatten_event(true).init(),
        LogFormat::Text if is_in_pod => log.init(),
        LogFormat::Text => log.event_format(PlainMessage).init(),
    }

    if is_ignored {
        tracing::warn!(
            "RUST_LOG {written:?} is ignored: use error, warn, info, debug, trace, \
             or a filter such as info,quorate=debug"
        );
    }
}

/// `EnvFilter` takes an unknown level for the name of a module, and would then log nothing.
fn parse_filter(text: &str) -> Option<EnvFilter> {
    let directive = |text: &str| {
        let (target, level) = text.trim().rsplit_once('=').unwrap_or(("", text.trim()));
        let level = match level.to_lowercase().as_str() {
            "warning" => "warn",
            "fatal" | "panic" | "critical" => "error",
            _ => level,
        };
        let is_module = level.starts_with("quorate") || level.contains("::");
        match target {
            "" if is_module || level.parse::<LevelFilter>().is_ok() => Some(level.to_owned()),
            // Beside other directives, a bare word enables a library's log.
            "" => None,
            _ => Some(format!("{target}={level}")),
        }
    };
    let written = text.split(',').filter(|part| !part.trim().is_empty());
    let directives: Vec<(Option<String>, &str)> = written.map(|part| (directive(part), part.trim())).collect();
    directives.iter().find(|(known, _)| known.is_some())?;
    let directives = directives.iter().map(|(known, word)| known.as_deref().unwrap_or(word));
    EnvFilter::try_new(directives.collect::<Vec<_>>().join(",")).ok()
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

#[test]
fn a_filter_never_turns_the_log_off_by_mistake() {
    let level = |text| parse_filter(text).and_then(|filter| filter.max_level_hint());
    assert_eq!(level("Warning"), Some(LevelFilter::WARN));
    assert_eq!(level("error, quorate=warning"), Some(LevelFilter::WARN));
    assert_eq!(level("info,hyper"), Some(LevelFilter::TRACE));
    assert_eq!(level("off"), Some(LevelFilter::OFF));
    for ignored in ["", "verbose", "quorate=loud"] {
        assert_eq!(level(ignored), None, "{ignored}");
    }
}

//! Log lines in the format of etcd's logger (zap), which tools parse and operators search:
//! `{"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"server/start.rs:10","msg":"…","field":…}`.
//!
//! Invariants:
//! - Each event is one line, written in a single call.
//! - Field names follow etcd's style: `remote_addr` in code is `remote-addr` in the log.
//! - A failed write loses the line but never fails a request, and a blocked one does not stop the member.

mod queue;
mod rotating;

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use self::queue::Queue;
pub(crate) use self::rotating::RotatingFile;
use crate::config::{Config, Rotation};

/// Crates that log at `--log-level`; other libraries log only warnings and errors.
const OWN_CRATES: &[&str] = &[
    "server",
    "replica",
    "state_machine",
    "raft",
    "wal",
    "bolt",
    "ctl",
    "quorate",
    "quorate_server",
];

static QUEUE: LazyLock<Queue> = LazyLock::new(Queue::default);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Json,
    Console,
}

#[derive(Debug)]
enum Target {
    Stderr,
    Stdout,
    File(File),
    Rotating(RotatingFile),
}

/// Why logging cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error(transparent)]
    Config(#[from] crate::config::Error),
    #[error("--log-outputs: cannot open {0}: {1}")]
    Output(String, io::Error),
    #[error("cannot start the thread for logging: {0}")]
    Thread(io::Error),
}

/// Sets up logging for the process. Later calls have no effect.
pub fn init(config: &Config) -> Result<(), InitError> {
    let format = if config.log_format == "console" {
        Format::Console
    } else {
        Format::Json
    };

    let mut targets = Vec::new();
    for output in &config.log_outputs {
        targets.push(match output.as_str() {
            "default" | "stderr" | "systemd/journal" | "" => Target::Stderr,
            "stdout" => Target::Stdout,
            path => open(path, config.log_rotation()?).map_err(|error| InitError::Output(path.to_owned(), error))?,
        });
    }
    if targets.is_empty() {
        targets.push(Target::Stderr);
    }

    let level = match config.log_level.as_str() {
        "debug" => LevelFilter::DEBUG,
        "warn" => LevelFilter::WARN,
        "error" | "dpanic" | "panic" | "fatal" => LevelFilter::ERROR,
        _ => LevelFilter::INFO,
    };
    let dependency_level = level.min(LevelFilter::WARN);
    let filter = Targets::new().with_default(dependency_level);
    let filter = OWN_CRATES
        .iter()
        .fold(filter, |filter, target| filter.with_target(*target, level));
    let layer = LogLayer { format }.with_filter(filter);
    // This fails on later calls, when a test runs several members in one process.
    if tracing_subscriber::registry().with(layer).try_init().is_err() {
        return Ok(());
    }

    let write_lines = move || {
        loop {
            QUEUE.write_next(|line| write(&mut targets, line));
        }
    };
    let thread = std::thread::Builder::new().name("logging".into()).spawn(write_lines);
    thread.map(drop).map_err(InitError::Thread)
}

/// Writes the lines that are still queued. Call it before the process exits.
pub fn flush() {
    QUEUE.flush();
}

fn write(targets: &mut [Target], line: &str) {
    for target in targets {
        // There is nowhere to report a failure of the log itself.
        let _ignored = match target {
            Target::Stderr => io::stderr().write_all(line.as_bytes()),
            Target::Stdout => {
                let mut out = io::stdout().lock();
                out.write_all(line.as_bytes()).and_then(|()| out.flush())
            }
            Target::File(file) => file.write_all(line.as_bytes()),
            Target::Rotating(file) => file.write(line.as_bytes()),
        };
    }
}

fn open(path: &str, rotation: Option<Rotation>) -> io::Result<Target> {
    Ok(match rotation {
        Some(rotation) => Target::Rotating(RotatingFile::open(Path::new(path), rotation)?),
        None => Target::File(File::options().create(true).append(true).open(path)?),
    })
}

/// The value of the field `fields`, which is replaced by these fields. They may be lists, and more than the 32 that an
/// event can have.
pub fn json_fields(fields: &[(&str, Value)]) -> String {
    let pairs: Vec<Value> = fields
        .iter()
        .map(|(name, value)| serde_json::json!([name, value]))
        .collect();
    Value::from(pairs).to_string()
}

struct LogLayer {
    format: Format,
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        QUEUE.push(line(self.format, event, Timestamp::now()));
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    fatal: bool,
    rest: Vec<(String, Value)>,
}

impl Fields {
    fn add(&mut self, field: &Field, value: Value) {
        match field.name() {
            "message" => self.message = value.as_str().map_or_else(|| value.to_string(), str::to_owned),
            "fatal" => self.fatal = true,
            "fields" => {
                let pairs: Option<Vec<(String, Value)>> =
                    value.as_str().and_then(|text| serde_json::from_str(text).ok());
                self.rest.extend(pairs.unwrap_or_default());
            }
            name => self.rest.push((name.replace('_', "-"), value)),
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }
    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.add(field, value.to_string().into());
    }
}

fn line(format: Format, event: &Event<'_>, now: Timestamp) -> String {
    let mut fields = Fields::default();
    event.record(&mut fields);
    // The operator relies on this field in every fatal line.
    if fields.fatal && !fields.rest.iter().any(|(name, _)| name == "damage") {
        fields.rest.push(("damage".into(), replica::Damage::None.name().into()));
    }

    let metadata = event.metadata();
    let level = match *metadata.level() {
        _ if fields.fatal => "fatal",
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    };
    let caller = format!(
        "{}:{}",
        caller(metadata.file().unwrap_or("unknown")),
        metadata.line().unwrap_or(0)
    );
    let ts = format!("{now:.6}");

    let json = |text: &str| Value::from(text).to_string();
    let mut rest = String::new();
    for (name, value) in &fields.rest {
        // Writing to a String cannot fail.
        let _ = write!(rest, "{}{}:{value}", if rest.is_empty() { "" } else { "," }, json(name));
    }

    match format {
        Format::Json => {
            let comma = if rest.is_empty() { "" } else { "," };
            let (caller, message) = (json(&caller), json(&fields.message));
            format!("{{\"level\":\"{level}\",\"ts\":\"{ts}\",\"caller\":{caller},\"msg\":{message}{comma}{rest}}}\n")
        }
        Format::Console => {
            let rest = if rest.is_empty() {
                String::new()
            } else {
                format!("\t{{{rest}}}")
            };
            format!("{ts}\t{level}\t{caller}\t{}{rest}\n", fields.message)
        }
    }
}

/// Shortens `crates/server/server/src/grpc/kv.rs` to `server/grpc/kv.rs`.
fn caller(file: &str) -> String {
    let in_group = file.rsplit_once("crates/").and_then(|(_, path)| path.split_once('/'));
    let file = in_group.map_or(file, |(_, file)| file);
    file.replacen("/src/", "/", 1)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn shortens_source_paths() {
        assert_eq!(caller("crates/server/server/src/grpc/kv.rs"), "server/grpc/kv.rs");
        assert_eq!(caller("src/main.rs"), "src/main.rs");
    }

    #[derive(Clone, Default)]
    struct CapturedLines(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for CapturedLines {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.lock().push(line(Format::Json, event, Timestamp::UNIX_EPOCH));
        }
    }

    #[test]
    fn formats_lines_like_zap() {
        let captured = CapturedLines::default();
        let subscriber = tracing_subscriber::registry().with(captured.clone());
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(remote_addr = "a\"b", count = 3, "ready to serve client requests");
            tracing::error!(fatal = true, "fatal");
            let fields = json_fields(&[("urls", vec!["a", "b"].into()), ("count", 2.into())]);
            tracing::info!(fields, "started");
        });
        let lines = captured.0.lock();
        let first: Value = serde_json::from_str(&lines[0]).unwrap();
        assert_eq!(first["level"], "info");
        assert_eq!(first["msg"], "ready to serve client requests");
        assert_eq!((&first["remote-addr"], &first["count"]), (&"a\"b".into(), &3.into()));
        assert!(first["caller"].as_str().unwrap().starts_with("server/logging.rs:"));
        assert!(lines[0].starts_with("{\"level\":\"info\",\"ts\":\"1970-01-01T00:00:00.000000Z\",\"caller\":"));
        assert!(lines[1].starts_with("{\"level\":\"fatal\""));
        assert!(lines[1].ends_with(",\"damage\":\"none\"}\n"), "{}", lines[1]);
        assert!(
            lines[2].ends_with(",\"msg\":\"started\",\"urls\":[\"a\",\"b\"],\"count\":2}\n"),
            "{}",
            lines[2]
        );
    }
}

//! CPU profiles by thread (`--enable-pprof`): `/debug/pprof/profile`, in the format of `go tool pprof`
//! (github.com/google/pprof, proto/profile.proto).
//!
//! Invariants:
//! - Stacks have two frames: the thread's name (`replica`, `log`, `database`, `watches`, or `server` for all threads
//!   that serve clients and peers), and user or kernel time. Deeper stacks would require signal handlers and `unsafe`.
//! - Nothing is sampled: a profile is the difference between two reads of the kernel's counters in `/proc/self/task`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use http::StatusCode;
use prost::Message;

use super::{FullResponse, error, plain, query_values, typed};
use crate::metrics::process::{Stat, ticks_per_second};

/// Go's default duration.
const SECONDS_DEFAULT: u64 = 30;
const SECONDS_MAX: u64 = 300;

/// Serves the paths under `/debug/pprof`.
pub(super) async fn serve(path: &str, query: &str) -> FullResponse {
    match path.trim_start_matches("/debug/pprof").trim_matches('/') {
        "" => plain(
            "/debug/pprof/\n\nprofile?seconds=30   CPU profile by thread, for 'go tool pprof'\ncmdline              \
             the command line\n",
        ),
        "cmdline" => plain(std::env::args().collect::<Vec<_>>().join("\0")),
        "profile" => profile(query).await,
        _ => error(
            StatusCode::NOT_IMPLEMENTED,
            "not supported without a Go runtime: use /debug/pprof/profile for CPU time by thread, /metrics, or \
             'perf record -g -p PID' on the server's machine for full stacks",
        ),
    }
}

async fn profile(query: &str) -> FullResponse {
    let requested = query_values(query, "seconds");
    let seconds = match requested.first().map(|text| text.parse::<u64>()) {
        None => SECONDS_DEFAULT,
        Some(Ok(seconds @ 1..=SECONDS_MAX)) => seconds,
        Some(_) => {
            let text = format!(
                "seconds must be a number from 1 to {SECONDS_MAX}, e.g. /debug/pprof/profile?seconds={SECONDS_DEFAULT}"
            );
            return error(StatusCode::BAD_REQUEST, &text);
        }
    };
    let (started, start_time) = (Instant::now(), SystemTime::now());
    let before = threads();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let ticks = ticks_by_name(&before, &threads());
    typed(
        encode(&ticks, start_time, started.elapsed()).encode_to_vec(),
        "application/octet-stream",
    )
}

/// The threads of this process by id. Threads that exit during the scan are omitted.
fn threads() -> BTreeMap<OsString, Stat> {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    tasks
        .filter_map(|task| Some((task.file_name(), Stat::read(task.path().join("stat"))?)))
        .collect()
}

/// The user and kernel ticks between two scans, summed by thread name.
fn ticks_by_name(before: &BTreeMap<OsString, Stat>, after: &BTreeMap<OsString, Stat>) -> BTreeMap<String, [f64; 2]> {
    let mut ticks: BTreeMap<String, [f64; 2]> = BTreeMap::new();
    for (id, now) in after {
        let earlier = before.get(id).filter(|earlier| earlier.name == now.name);
        let earlier = earlier.map_or([0.0; 2], |earlier| [earlier.user_ticks, earlier.system_ticks]);
        let [user, kernel] = ticks.entry(now.name.clone()).or_default();
        *user += (now.user_ticks - earlier[0]).max(0.0);
        *kernel += (now.system_ticks - earlier[1]).max(0.0);
    }
    ticks
}

fn encode(ticks: &BTreeMap<String, [f64; 2]>, start: SystemTime, duration: Duration) -> Profile {
    let tick = (1e9 / ticks_per_second().unwrap_or(100.0)) as i64;
    let mut profile = Profile {
        time_nanos: start.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as i64,
        duration_nanos: duration.as_nanos() as i64,
        period: tick,
        // The first string must be empty.
        string_table: vec![String::new()],
        ..Profile::default()
    };
    let cpu = ValueType {
        kind: profile.string("cpu"),
        unit: profile.string("nanoseconds"),
    };
    profile.sample_type.push(cpu.clone());
    profile.period_type = Some(cpu);
    for (name, ticks) in ticks {
        let thread = profile.location(name);
        for (mode, ticks) in ["user", "kernel"].into_iter().zip(ticks) {
            // Includes the thread's name, because pprof lists leaf frames without their callers.
            let leaf = profile.location(&format!("{name}: {mode}"));
            profile.sample.push(Sample {
                // The leaf comes first.
                location_id: vec![leaf, thread],
                value: vec![*ticks as i64 * tick],
            });
        }
    }
    profile
}

#[derive(Clone, PartialEq, Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
}

/// The fields are indices into the string table.
#[derive(Clone, PartialEq, Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    value: Vec<i64>,
}

#[derive(Clone, PartialEq, Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<Line>,
}

#[derive(Clone, PartialEq, Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
}

impl Profile {
    fn string(&mut self, text: &str) -> i64 {
        self.string_table.push(text.to_owned());
        self.string_table.len() as i64 - 1
    }

    /// Adds a stack frame and returns its id.
    fn location(&mut self, name: &str) -> u64 {
        let (id, name) = (self.location.len() as u64 + 1, self.string(name));
        self.function.push(Function { id, name });
        self.location.push(Location {
            id,
            line: vec![Line { function_id: id }],
        });
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_ticks_by_thread_name() {
        assert!(!threads().is_empty());
        let thread = |name: &str, [user_ticks, system_ticks]: [f64; 2]| Stat {
            name: name.to_owned(),
            user_ticks,
            system_ticks,
            ..threads().into_values().next().unwrap()
        };
        let before = BTreeMap::from([
            ("1".into(), thread("log", [5.0, 5.0])),
            ("2".into(), thread("server", [9.0, 0.0])),
        ]);
        let after = BTreeMap::from([
            ("1".into(), thread("log", [7.0, 5.0])),
            // The id was reused by another thread.
            ("2".into(), thread("replica", [3.0, 1.0])),
            ("3".into(), thread("log", [1.0, 1.0])),
        ]);
        let ticks = ticks_by_name(&before, &after);
        assert_eq!(
            ticks,
            BTreeMap::from([("log".to_owned(), [3.0, 1.0]), ("replica".to_owned(), [3.0, 1.0])])
        );
        let profile = encode(&ticks, SystemTime::now(), Duration::from_secs(1));
        assert_eq!(profile.sample.len(), 4);
        assert_eq!(profile.string_table[0], "");
    }
}

//! Upstream `benchmark` on three members of real etcd and three of ours, alternating on the same machine. The modules below
//! are the other benchmarks, which share its options.
//!
//! Invariants:
//! - Times are printed, never asserted. On shared machines only ratios within one run are meaningful: the table shows the
//!   medians of both sides, and their ratio.
//! - Both sides do the same work, or the check fails: the same number of requests is answered, none with an error, and where
//!   a request is one write, the same number of revisions is created.
//! - Both sides are durable, or the check fails: a write of a single client needs a sync of the log on a majority of the members.

pub mod api_load;
pub mod backup;
pub mod calls;
pub mod control_plane;
pub mod disruption;
pub mod history;
pub mod kubernetes;
pub mod many_backups;
pub mod pods;
pub mod size;
pub mod volumes;

use crate::harness::process::{CpuTimer, Programs, command_on, rss_mib, run};
use crate::harness::report::{Report, median};
use crate::harness::servers::Servers;
use anyhow::{Context, bail};
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

/// The number of syncs of the log, a metric of both servers.
const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Few requests, 1 and 100 clients, one round; only the small size of `calls`
    #[arg(long)]
    pub quick: bool,
    /// Only workloads whose name contains this. `apiserver` (a real one), `calls` (every other call and tool), `tenant` (a small control plane at rest), `kubernetes`, `volumes` and `endurance` (on models of cloud volumes; need root), `disruption` (failed and removed members), `operations` (by the operator), `overhead` (of statistics and the audit log), `backup` (needs zstd), `continuous` (backup) and `many-backups` (needs versitygw) select those parts
    #[arg(long)]
    pub only: Option<String>,
    /// Comma-separated numbers of clients [default: 1,100,1000]
    #[arg(long, value_delimiter = ',')]
    pub clients: Vec<usize>,
    /// Measurements of each workload on both sides
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Mutual TLS for clients and peers
    #[arg(long)]
    pub tls: bool,
    /// Processors of all members, such as 1 or 1-3,5 [default: all]
    #[arg(long, value_name = "LIST", value_parser = parse_cores)]
    pub member_cores: Option<String>,
    /// Processors of the load generator [default: all]
    #[arg(long, value_name = "LIST", value_parser = parse_cores)]
    pub client_cores: Option<String>,
    /// Nodes of the `apiserver` benchmark. Each has 20 pods
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    pub nodes: u32,
    /// Measure working sets in control groups; `apiserver` also finds the smallest memory limit (needs root)
    #[arg(long)]
    pub memory: bool,
    /// Directory of the Kubernetes programs, for `apiserver`, `tenant` and `many-backups`
    #[arg(long, env = "QUORATE_KUBE_BIN_DIR")]
    pub kube_bin_dir: Option<std::path::PathBuf>,
    /// Another build of our server, which `volumes` measures too
    #[arg(long, value_name = "PROGRAM")]
    pub baseline: Option<std::path::PathBuf>,
    /// Cases or servers that `volumes` leaves out, by their names in its table
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub skip: Vec<String>,
    /// Cases of `calls` whose names contain one of these texts, such as `keys:,Hash`; for `many-backups`, sizes such as `store:10,40x28800` (clusters x backups) [default: all]
    #[arg(long, value_delimiter = ',', value_name = "TEXTS")]
    pub cases: Vec<String>,
    /// Print a table, or a JSON document; checks then go to standard error
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Output,
    /// No measurement is started after this many seconds. It is also the duration of `endurance`
    #[arg(long, default_value_t = 1800)]
    pub seconds: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    #[default]
    Table,
    Json,
}

impl Output {
    pub fn report(self, suite: &'static str) -> Report {
        match self {
            Output::Table => Report::new(suite),
            Output::Json => Report::to_stderr(suite),
        }
    }
}

struct Workload {
    name: &'static str,
    /// The arguments of `benchmark`. The last one takes the number of requests.
    arguments: &'static str,
    /// The number of requests with one client, and with many.
    requests: [usize; 2],
    /// Revisions that each request creates, where that is fixed.
    writes: Option<usize>,
}

const WORKLOADS: &[Workload] = &[
    Workload {
        name: "put",
        arguments: "put --key-size=16 --val-size=256 --key-space-size=100000 --sequential-keys --total",
        requests: [1000, 30_000],
        writes: Some(1),
    },
    Workload {
        name: "range l",
        arguments: "range probe --consistency=l --total",
        requests: [2000, 40_000],
        writes: Some(0),
    },
    Workload {
        name: "range s",
        arguments: "range probe --consistency=s --total",
        requests: [4000, 60_000],
        writes: Some(0),
    },
    Workload {
        name: "txn-mixed",
        arguments: "txn-mixed probe --end-key=probf --key-size=16 --val-size=256 --key-space-size=10000 --limit=10 --total",
        requests: [1000, 20_000],
        writes: None,
    },
    Workload {
        name: "watch-latency",
        arguments: "watch-latency --put-rate=200 --streams=10 --watchers-per-stream=10 --put-total",
        requests: [1000, 1000],
        writes: Some(1),
    },
    Workload {
        name: "lease-keepalive",
        arguments: "lease-keepalive --total",
        requests: [2000, 40_000],
        writes: Some(0),
    },
];

/// The name in JSON, the title in the table, and the decimal places. Memory and syncs are the sums of all members.
const COLUMNS: [(&str, &str, usize); 6] = [
    ("per_second", "requests/s", 0),
    ("p50_ms", "p50 ms", 2),
    ("p99_ms", "p99 ms", 2),
    ("cpu_us_per_request", "CPU us per request", 0),
    ("rss_mib", "RSS MiB (sum)", 0),
    ("fsyncs_per_request", "fsyncs per request", 3),
];

/// Results of one measurement, or medians of several.
type Figures = [f64; COLUMNS.len()];

/// The median of each column for etcd and for us, and their ratio.
fn compare(rounds: &[[Figures; 2]]) -> [Figures; 3] {
    let medians = |side: usize| std::array::from_fn(|n| median(rounds.iter().map(|round| round[side][n])));
    let [theirs, ours]: [Figures; 2] = [0, 1].map(medians);
    let ratio = std::array::from_fn(|n| ours[n] / theirs[n].max(f64::MIN_POSITIVE));
    [theirs, ours, ratio]
}

fn to_json(figures: &Figures) -> Value {
    COLUMNS.iter().map(|(name, ..)| *name).zip(*figures).collect()
}

struct Measurement {
    figures: Figures,
    /// Number of successful requests.
    answered: usize,
    /// Number of revisions created.
    revisions: i64,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let benchmark = programs.upstream("benchmark")?;
    let etcd = programs.upstream("etcd")?;
    let table = options.output == Output::Table;
    let mut report = options.output.report("bench");
    let mut sides = Vec::new();
    for (name, program) in [("etcd", &etcd), ("quorate", &programs.server)] {
        let mut servers = Servers::temporary(program, 3, &[], options.tls)?;
        servers.cores = options.member_cores.clone();
        servers.mixes_thread_layouts = false;
        if let Err(error) = servers.start_all().await {
            report.check::<String>(&format!("three members of {name}"), Err(error));
            return Ok(report.finish());
        }
        servers.access().put("probe", [b'p'; 256]).await?;
        sides.push(servers);
    }
    let [theirs, ours] = sides.as_slice() else {
        bail!("two sides expected");
    };
    let clients = match (options.clients.as_slice(), options.quick) {
        ([], true) => vec![1, 100],
        ([], false) => vec![1, 100, 1000],
        (list, _) => list.to_vec(),
    };
    let rounds = if options.quick { 1 } else { options.rounds.max(1) };
    let end = Instant::now() + Duration::from_secs(options.seconds);
    if table {
        let tls = if options.tls { ", TLS" } else { "" };
        println!(
            "  three members each{tls}; medians of {rounds} alternating rounds: etcd, quorate, ratio quorate / etcd"
        );
        print_row("workload", "conc.", |n| COLUMNS[n].1.to_owned());
    }
    let mut rows = Vec::new();
    let is_selected = |workload: &&Workload| {
        options
            .only
            .as_ref()
            .is_none_or(|only| workload.name.contains(only.as_str()))
    };
    for workload in WORKLOADS.iter().filter(is_selected) {
        for &clients in &clients {
            if workload.name == "watch-latency" && clients != 1 {
                continue;
            }
            let title = format!("{} with {clients} clients", workload.name);
            let mut pairs = Vec::new();
            let mut difference = None;
            for _ in 0..rounds {
                if Instant::now() > end {
                    break;
                }
                let etcd = measure(&benchmark, theirs, workload, clients, options).await;
                let quorate = measure(&benchmark, ours, workload, clients, options).await;
                match (etcd, quorate) {
                    (Ok(theirs), Ok(ours)) => {
                        if (theirs.answered, theirs.revisions) != (ours.answered, ours.revisions)
                            && workload.writes.is_some()
                            || theirs.answered != ours.answered
                        {
                            difference = Some(format!(
                                "etcd answered {} requests and created {} revisions, quorate {} and {}",
                                theirs.answered, theirs.revisions, ours.answered, ours.revisions
                            ));
                        }
                        pairs.push([theirs.figures, ours.figures]);
                    }
                    // If etcd cannot serve the load on this machine, that is not our failure.
                    (Err(error), _) => report.figure(&format!("etcd failed: {title}"), format!("{error:#}")),
                    (_, Err(error)) => {
                        report.check::<String>(&title, Err(error.context(ours.log_tail())));
                    }
                }
            }
            if pairs.is_empty() {
                report.figure(&title, "not measured");
                continue;
            }
            let [etcd, quorate, ratio] = compare(&pairs);
            let cell = |n: usize, digits| format!("{:.digits$} {:.digits$} {:.2}x", etcd[n], quorate[n], ratio[n]);
            if table {
                print_row(workload.name, clients, |n| cell(n, COLUMNS[n].2));
            }
            let pair = |[etcd, quorate]: &[Figures; 2]| json!({ "etcd": to_json(etcd), "quorate": to_json(quorate) });
            rows.push(json!({
                "workload": workload.name, "clients": clients, "rounds": pairs.len(),
                "etcd": to_json(&etcd), "quorate": to_json(&quorate), "ratio": to_json(&ratio),
                "measurements": Vec::from_iter(pairs.iter().map(pair)),
            }));
            let result = match difference {
                None => Ok("same work on both sides, no errors"),
                Some(difference) => Err(anyhow::anyhow!(difference)),
            };
            report.check(&title, result);
        }
    }
    for (side, name) in sides.iter().zip(["etcd", "quorate"]) {
        report.check(
            &format!("{name}: all members have the same hash"),
            side.access().check_equal_hashes().await,
        );
    }
    for mut side in sides {
        side.stop_all().await?;
    }
    if !table {
        let document = json!({
            "tls": options.tls,
            "rounds": rounds,
            "ratio": "quorate / etcd, of the medians",
            "rows": rows,
        });
        println!("{}", serde_json::to_string_pretty(&document)?);
    }
    Ok(report.finish())
}

fn print_row(workload: &str, clients: impl std::fmt::Display, cell: impl Fn(usize) -> String) {
    let cells = (0..COLUMNS.len()).map(|n| format!("{:>23}", cell(n)));
    println!("  {workload:<16} {clients:>5}{}", String::from_iter(cells));
}

async fn measure(
    benchmark: &Path,
    side: &Servers,
    workload: &Workload,
    clients: usize,
    options: &Options,
) -> anyhow::Result<Measurement> {
    let mut requests = workload.requests[usize::from(clients > 1)];
    if options.quick {
        requests /= 5;
    }
    let endpoints: Vec<&str> = side.members.iter().map(|member| member.client_url.as_str()).collect();
    let mut command = command_on(options.client_cores.as_deref(), benchmark);
    command
        .args(format!("{}={requests}", workload.arguments).split(' '))
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .arg(format!("--clients={clients}"))
        .arg(format!("--conns={}", clients.min(100).max(clients / 10).min(100)))
        .args(side.client_flags());
    let pids = side.pids();
    let access = side.access();
    let (revision, syncs) = (access.revision().await?, side.metric(SYNCS).await?);
    let timer = CpuTimer::start(pids.clone());
    let output = run(command, Duration::from_secs(180)).await?;
    let cpu_seconds = timer.seconds();
    let syncs = side.metric(SYNCS).await? - syncs;
    if let Some((_, errors)) = output.stdout.split_once("Error distribution") {
        bail!("errors: {}", errors.lines().take(4).collect::<Vec<_>>().join(" "));
    }
    let summaries = parse(&output.success()?)?;
    let last = summaries.last().context("no summary")?;
    // txn-mixed reports reads and writes separately: their sum is the throughput, and the latency is that of writes.
    // watch-latency reports the watches after the puts.
    let per_second = match workload.name {
        "txn-mixed" => summaries.iter().map(|summary| summary.per_second).sum(),
        _ => last.per_second,
    };
    let revisions = access.revision().await? - revision;
    if let Some(writes) = workload.writes
        && usize::try_from(revisions).ok() != Some(writes * requests)
    {
        bail!("{requests} requests created {revisions} revisions");
    }
    // With more clients, writes share a sync.
    let is_sequential = clients == 1 && workload.name == "put";
    if is_sequential && syncs < 2.0 * requests as f64 {
        bail!(
            "{requests} writes in sequence were acknowledged after {syncs} syncs: two of three members must sync each"
        );
    }
    Ok(Measurement {
        figures: [
            per_second,
            last.p50 * 1e3,
            last.p99 * 1e3,
            cpu_seconds * 1e6 / requests as f64,
            pids.iter().filter_map(|pid| rss_mib(*pid)).sum(),
            syncs / requests as f64,
        ],
        answered: summaries.iter().map(|summary| summary.answered).sum(),
        revisions,
    })
}

/// Checks a list for `taskset -c`: numbers and ranges.
fn parse_cores(text: &str) -> Result<String, String> {
    let is_number = |text: &str| text.parse::<u16>().is_ok();
    let is_valid = text.split(',').all(|part| match part.split_once('-') {
        Some((from, to)) => is_number(from) && is_number(to),
        None => is_number(part),
    });
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err("expected numbers of processors, such as 0,2-3".to_owned())
    }
}

/// What `benchmark` prints for one kind of request. Times are in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Summary {
    per_second: f64,
    /// Sum of the histogram.
    answered: usize,
    p50: f64,
    p99: f64,
}

/// Parses all summaries in the output. With few samples it has no 99th percentile; the highest one below is used instead.
fn parse(text: &str) -> anyhow::Result<Vec<Summary>> {
    let mut summaries: Vec<Summary> = Vec::new();
    for line in text.lines().map(str::trim) {
        let malformed = || format!("benchmark printed {line:?}");
        if let Some(rate) = line.strip_prefix("Requests/sec:") {
            summaries.push(Summary {
                per_second: rate.trim().parse().with_context(malformed)?,
                ..Summary::default()
            });
            continue;
        }
        let Some(last) = summaries.last_mut() else { continue };
        if let Some((percent, seconds)) = line.split_once("% in ") {
            let seconds: f64 = seconds.trim_end_matches(" secs.").parse().with_context(malformed)?;
            let percent: f64 = percent.parse().with_context(malformed)?;
            if percent <= 50.0 {
                last.p50 = seconds;
            }
            if percent <= 99.0 {
                last.p99 = seconds;
            }
        } else if let Some((_, rest)) = line.split_once(" [")
            && let Some((count, _)) = rest.split_once(']')
        {
            last.answered += count.parse::<usize>().with_context(malformed)?;
        }
    }
    if summaries.is_empty() {
        bail!("benchmark printed no summary: {text}");
    }
    Ok(summaries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_benchmark_summaries() {
        let text = "Summary:\n  Total:\t0.8 secs.\n  Requests/sec: 562.97\n\nResponse time histogram:\n  0.0004 [1]\t|\n  \
                    0.0070 [39]\t|∎∎∎\n\nLatency distribution:\n  10% in 0.0004 secs.\n  \
                    50% in 0.0005 secs.\n  75% in 0.0006 secs.\n  99% in 0.0214 secs.\n  99.9% in 0.0600 secs.\n\
                    Summary:\n  Requests/sec: 4426.0\n  50% in 0.0070 secs.\n  95% in 0.0164 secs.\n";
        let summary = |per_second, answered, p50, p99| Summary {
            per_second,
            answered,
            p50,
            p99,
        };
        assert_eq!(
            parse(text).expect("parses"),
            [summary(562.97, 40, 0.0005, 0.0214), summary(4426.0, 0, 0.007, 0.0164)]
        );
        assert!(parse("panic: no").is_err());
    }

    #[test]
    fn computes_median_of_each_field() {
        let all = [
            [1.0, 9.0, 5.0, 0.0, 2.0, 1.0],
            [3.0, 1.0, 5.0, 0.0, 4.0, 1.0],
            [2.0, 5.0, 6.0, 0.0, 3.0, 1.0],
        ]
        .map(|ours| [[1.0; 6], ours]);
        assert_eq!(compare(&all)[1], [2.0, 5.0, 5.0, 0.0, 3.0, 1.0]);
        assert_eq!(compare(&all[..2])[1], [2.0, 5.0, 5.0, 0.0, 3.0, 1.0]);
        assert_eq!(compare(&[[all[1][1], all[0][1]]])[2][0], 1.0 / 3.0);
    }
}

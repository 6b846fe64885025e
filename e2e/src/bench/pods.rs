//! A large database of pods: the load of API servers, and everything that reads all data. Real etcd and ours take turns on the same
//! machine, with a tenth of the data first, which shows how the cost grows.
//!
//! Invariants: times are printed, never asserted. Asserted is that watchers get every event, that lists have every pod, that snapshots
//! match their checksum, and that a new member gets the leader's hash.

mod member;

use self::member::Member;
use crate::bench::Output;
use crate::harness::process::Programs;
use crate::harness::report::{Report, median};
use std::path::Path;

/// The factor between the two sizes.
const GROWTH: usize = 10;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Size of all pods in MB. The disk needs room for three times as much
    #[arg(long, default_value_t = 10_000)]
    mb: usize,
    /// Measurements of each size on both sides
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Clients and members use mutual TLS
    #[arg(long)]
    tls: bool,
    /// Measure only our server
    #[arg(long)]
    alone: bool,
    /// Print medians, or a JSON document with every round; checks then go to standard error
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// One measurement of one server.
#[derive(Debug, serde::Serialize)]
struct Row {
    server: &'static str,
    mb: usize,
    figure: String,
    value: f64,
    /// The figure is expected to grow with the data.
    #[serde(skip)]
    grows: bool,
}

/// Collects the rows of one server at one size. They are kept if a later step fails.
struct Rows<'a> {
    server: &'static str,
    mb: usize,
    all: &'a mut Vec<Row>,
}

impl Rows<'_> {
    fn add(&mut self, figure: &str, value: f64, grows: bool) {
        eprintln!("    {}, {} MB: {figure}: {value:.2}", self.server, self.mb);
        self.all.push(Row {
            server: self.server,
            mb: self.mb,
            figure: figure.to_owned(),
            value,
            grows,
        });
    }

    fn add_cost(&mut self, work: &str, cost: member::Cost) {
        self.add(&format!("{work}, s"), cost.seconds, true);
        self.add(&format!("{work}, CPU s"), cost.cpu_seconds, true);
    }

    fn add_catch_up(&mut self, who: &str, catch_up: &member::CatchUp, grows: bool) {
        self.add(&format!("{who}, s"), catch_up.cost.seconds, grows);
        self.add(&format!("{who}, CPU s"), catch_up.cost.cpu_seconds, grows);
        self.add(
            &format!("{who}, CPU s of the leader"),
            catch_up.leader_cpu_seconds,
            grows,
        );
        self.add(
            &format!("{who}, p99 of a write, ms"),
            catch_up.writes.write_p99_ms,
            false,
        );
        self.add(
            &format!("{who}, failed writes"),
            catch_up.writes.failed_writes as f64,
            false,
        );
    }
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let etcd = programs.upstream("etcd")?;
    let mut report = options.output.report("bench-pods");
    let mut all = Vec::new();
    let sizes = [options.mb / GROWTH, options.mb];
    for mb in sizes {
        for round in 1..=options.rounds {
            let servers = [("etcd", &etcd), ("quorate", &programs.server)];
            for (server, program) in servers.into_iter().skip(options.alone.into()) {
                let rows = Rows {
                    server,
                    mb,
                    all: &mut all,
                };
                let measured = measure(program, options, rows).await;
                let title = format!("{server}: {mb} MB, round {round} of {}", options.rounds);
                report.check(&title, measured.map(|()| "all data is there"));
            }
        }
    }

    match options.output {
        Output::Json => println!("{:#}", serde_json::json!({ "rows": all })),
        _ => report_medians(&mut report, &all, sizes),
    }
    Ok(report.finish())
}

async fn measure(program: &Path, options: &Options, mut rows: Rows<'_>) -> anyhow::Result<()> {
    let mut member = Member::fill(program, rows.mb, options.tls).await?;
    let writes = member.write().await?;
    rows.add("writes/s", writes.writes_per_second, false);
    rows.add("p99 of a write, ms", writes.write_p99_ms, false);
    rows.add("CPU us per write", writes.cpu_us_per_write, false);
    rows.add("failed writes", writes.failed_writes as f64, false);
    rows.add("database, MB", member.database_bytes().await? as f64 / 1e6, true);
    rows.add("anonymous memory, MiB", member.own_memory_mib()?, true);

    // Both sizes read the same number of bytes, so that their figures are equally precise.
    let passes = options.mb / rows.mb.max(1);
    rows.add_cost("paged list", member.read(passes, Member::list).await?);
    rows.add_cost("snapshot", member.read(passes, Member::snapshot).await?);
    rows.add_cost("HashKV", member.read(passes, Member::hash).await?);
    rows.add_cost("restart", member.restart().await?);

    rows.add_catch_up("new member", &member.add_learner().await?, true);
    let (returned, missed_bytes) = member.restart_learner().await?;
    rows.add_catch_up("returning member", &returned, false);
    rows.add(
        "returning member, bytes received per byte missed",
        returned.received_bytes / missed_bytes,
        false,
    );
    member.check_learner().await
}

fn report_medians(report: &mut Report, all: &[Row], [small, large]: [usize; 2]) {
    let mut figures: Vec<&Row> = Vec::new();
    for row in all {
        if !figures.iter().any(|known| known.figure == row.figure) {
            figures.push(row);
        }
    }

    for Row { figure, grows, .. } in figures {
        let value = |server: &str, mb: usize| {
            let rounds = all
                .iter()
                .filter(|row| row.server == server && row.mb == mb && row.figure == *figure);
            let rounds: Vec<f64> = rounds.map(|row| row.value).collect();
            (!rounds.is_empty()).then(|| median(rounds.into_iter()))
        };
        let mut parts = Vec::new();
        for mb in [small, large] {
            parts.push(match (value("etcd", mb), value("quorate", mb)) {
                (Some(theirs), Some(ours)) if theirs > 0.0 => {
                    format!("{mb} MB: etcd {theirs:.2}, quorate {ours:.2}, {:.2}x", ours / theirs)
                }
                (Some(theirs), Some(ours)) => format!("{mb} MB: etcd {theirs:.2}, quorate {ours:.2}"),
                (Some(theirs), None) => format!("{mb} MB: etcd {theirs:.2}"),
                (None, Some(ours)) => format!("{mb} MB: quorate {ours:.2}"),
                (None, None) => format!("{mb} MB: not measured"),
            });
        }
        if *grows && let (Some(before), Some(after)) = (value("quorate", small), value("quorate", large)) {
            parts.push(format!("growth per byte {:.2}x", after / before / GROWTH as f64));
        }
        report.figure(figure, parts.join("; "));
    }
}

//! The load of Kubernetes on three members with mutual TLS: real etcd and ours in turn, each on a new cluster.
//!
//! Invariant: times are printed, never asserted. A ratio is that of the medians of the rounds.

pub mod cluster;
pub mod load;

use self::cluster::Cluster;
use self::load::Figures;
use crate::bench::{Options, Output, median};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use std::path::Path;
use std::time::Duration;

const TIME: Duration = Duration::from_secs(9);

/// A configuration of our server.
struct Variant {
    name: &'static str,
    layout: &'static str,
    has_auth: bool,
}

const VARIANTS: [Variant; 4] = [
    Variant {
        name: "shared",
        layout: "--thread-layout=shared",
        has_auth: false,
    },
    Variant {
        name: "dedicated",
        layout: "--thread-layout=dedicated",
        has_auth: false,
    },
    Variant {
        name: "shared, auth",
        layout: "--thread-layout=shared",
        has_auth: true,
    },
    Variant {
        name: "dedicated, auth",
        layout: "--thread-layout=dedicated",
        has_auth: true,
    },
];

type Column = (&'static str, fn(&Figures) -> f64);
const COLUMNS: [Column; 5] = [
    ("writes/s", |figures| figures.writes_per_second),
    ("CPU us per write", |figures| figures.cpu_us_per_write),
    ("p99 ms", |figures| figures.write_p99_ms),
    ("p99 ms to the event", |figures| figures.event_p99_ms),
    ("CPU ms of a list", |figures| figures.list_cpu_ms),
];

async fn measure(program: &Path, flags: &[&str], has_auth: bool, options: &Options) -> anyhow::Result<Figures> {
    let cluster = Cluster::start(program, flags, has_auth, options).await?;
    load::measure(&cluster.servers, TIME, true).await
}

/// A round whose measurements have returned has passed their checks.
fn report_round(report: &mut Report, round: usize) {
    report.check(
        &format!("round {round}"),
        Ok("no request failed, and every watcher has every event"),
    );
}

pub fn ratio<T>(ours: &[T], theirs: &[T], figure: impl Fn(&T) -> f64) -> f64 {
    median(ours.iter().map(&figure)) / median(theirs.iter().map(&figure))
}

/// The medians of both sides, and the ratio.
fn comparison<T>(ours: &[T], theirs: &[T], figure: impl Fn(&T) -> f64) -> String {
    let [own, other] = [ours, theirs].map(|side| median(side.iter().map(&figure)));
    format!("{other:.0} {own:.0} {:.2}x", ratio(ours, theirs, &figure))
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let (etcd, server) = (programs.upstream("etcd")?, &programs.server);
    let mut report = options.output.report("bench, load of Kubernetes");
    let mut theirs: [Vec<Figures>; 2] = Default::default();
    let mut ours: [Vec<Figures>; 4] = Default::default();
    let mut uncompacted = Vec::new();
    for round in 1..=options.rounds.max(1) {
        for has_auth in [false, true] {
            theirs[usize::from(has_auth)].push(measure(&etcd, &[], has_auth, options).await?);
            for (variant, results) in VARIANTS
                .iter()
                .zip(&mut ours)
                .filter(|(variant, _)| variant.has_auth == has_auth)
            {
                results.push(measure(server, &[variant.layout], has_auth, options).await?);
            }
        }
        let cluster = Cluster::start(server, &[VARIANTS[0].layout], false, options).await?;
        uncompacted.push(load::measure(&cluster.servers, TIME, false).await?);
        report_round(&mut report, round);
    }
    if options.output == Output::Json {
        let variants: serde_json::Map<_, _> = VARIANTS
            .iter()
            .zip(&ours)
            .map(|(variant, rounds)| (variant.name.to_owned(), serde_json::json!(rounds)))
            .collect();
        let document = serde_json::json!({
            "etcd": { "plain": theirs[0], "auth": theirs[1] },
            "quorate": variants,
            "without_compactions": uncompacted,
        });
        println!("{document:#}");
        return Ok(report.finish());
    }
    println!("  medians of alternating rounds: etcd, quorate, ratio quorate / etcd");
    println!(
        "  {:<16}{}",
        "layout",
        COLUMNS.map(|(name, _)| format!("{name:>22}")).concat()
    );
    for (variant, ours) in VARIANTS.iter().zip(&ours) {
        let cells = COLUMNS.map(|(_, figure)| {
            format!(
                "{:>22}",
                comparison(ours, &theirs[usize::from(variant.has_auth)], figure)
            )
        });
        println!("  {:<16}{}", variant.name, cells.concat());
    }
    let compacting = ratio(&ours[0], &uncompacted, |figures| figures.writes_per_second);
    report.figure(
        "writes/s against a run without compactions",
        format!("{compacting:.2}x"),
    );
    let threads = ours[1][0].leader_threads.keys().map(|name| {
        let cpu = median(
            ours[1]
                .iter()
                .filter_map(|figures| figures.leader_threads.get(name).copied()),
        );
        format!("{name} {cpu:.1}")
    });
    report.figure(
        "CPU us per write of the leader's threads, dedicated",
        threads.collect::<Vec<_>>().join(", "),
    );
    Ok(report.finish())
}

/// The cost of statistics and of the audit log. Three clusters get the load at the same time, so that all have the same disturbances.
pub async fn overhead(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = options.output.report("bench, statistics and audit log");
    let mut results: [Vec<f64>; 3] = Default::default();
    for round in 1..=options.rounds.max(1) {
        let start = |flags| Cluster::start(&programs.server, flags, false, options);
        let clusters = [
            start(&["--client-statistics=false"]).await?,
            start(&[]).await?,
            start(&["--audit-log-output=stdout"]).await?,
        ];
        let run = |n: usize| load::measure(&clusters[n].servers, TIME, true);
        let figures = tokio::try_join!(run(0), run(1), run(2))?;
        for (results, figures) in results.iter_mut().zip(<[Figures; 3]>::from(figures)) {
            results.push(figures.cpu_us_per_write);
        }
        report_round(&mut report, round);
    }
    for (name, pair) in ["statistics", "the audit log"].iter().zip(results.windows(2)) {
        let ratios: Vec<f64> = pair[1]
            .iter()
            .zip(&pair[0])
            .map(|(with, without)| with / without)
            .collect();
        report.figure(
            &format!("CPU time per write with {name}"),
            format!("{:.3}x, of {ratios:.2?}", median(ratios.iter().copied())),
        );
    }
    Ok(report.finish())
}

//! The load of Kubernetes on three members with mutual TLS: real etcd and ours in turn, each on a new cluster.
//!
//! Invariant: times are printed, never asserted. A ratio is that of the medians of the rounds.

use super::api_load::{ApiLoad, Figures, KUBERNETES, TIMEOUT};
use crate::bench::{Options, Output};
use crate::harness::process::{CpuTimer, Programs};
use crate::harness::report::{Report, median};
use crate::harness::servers::{Servers, Tls};
use anyhow::ensure;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use std::path::Path;
use std::time::Duration;

const TIME: Duration = Duration::from_secs(9);

const QUOTA: &str = "--quota-backend-bytes=8589934592";
const SHARED: &str = "--thread-layout=shared";
const DEDICATED: &str = "--thread-layout=dedicated";

/// The configurations of our server: a name, the layout, and whether authentication is enabled.
const VARIANTS: [(&str, &str, bool); 4] = [
    ("shared", SHARED, false),
    ("dedicated", DEDICATED, false),
    ("shared, auth", SHARED, true),
    ("dedicated, auth", DEDICATED, true),
];

type Column = (&'static str, fn(&Figures) -> f64);
const COLUMNS: [Column; 5] = [
    ("writes/s", |figures| figures.writes_per_second),
    ("CPU us per write", |figures| figures.cpu_us_per_write),
    ("p99 ms", |figures| figures.write_p99_ms),
    ("p99 ms to the event", |figures| figures.event_p99_ms),
    ("CPU ms of a list", |figures| figures.list_cpu_ms),
];

/// Three members with mutual TLS, as API servers use them.
pub async fn start(program: &Path, flags: &[&str], has_auth: bool, options: &Options) -> anyhow::Result<Servers> {
    // The disk may still be writing for the previous cluster.
    nix::unistd::sync();
    let mut servers = Servers::temporary(program, 3, &[flags, &[QUOTA]].concat(), true)?;
    servers.cores.clone_from(&options.member_cores);
    servers.mixes_thread_layouts = false;
    if options.memory {
        servers.add_memory_groups()?;
    }
    servers.start_all().await?;
    if has_auth {
        // As for an API server, the user is the name in the certificate. Compactions need the role root.
        let mut client = servers.access().client().await?;
        for user in ["root", Tls::COMMON_NAME] {
            client.user_add(user, "unused", None).await?;
            client.user_grant_role(user, "root").await?;
        }
        client.auth_enable().await?;
    }
    Ok(servers)
}

/// Creates the objects in a new cluster, and then changes them for some time. No write may fail.
async fn measure(servers: Servers, compacts: bool) -> anyhow::Result<Figures> {
    let leader = servers.pid(servers.leader(TIMEOUT).await?);
    let load = ApiLoad::create(&servers.access(), KUBERNETES).await?;
    let work = if compacts {
        load.compact_for(TIME).left_future()
    } else {
        async { tokio::time::sleep(TIME).map(Ok).await }.right_future()
    };
    let mut figures = load.write_during(servers.pids(), leader, None, work).await?;
    ensure!(figures.failed_writes == 0, "{} writes failed", figures.failed_writes);

    // Commits and compactions that are still running would count as the cost of the list.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let timer = CpuTimer::start(servers.pid(0).into_iter().collect());
    load.list_pods().await?;
    figures.list_cpu_ms = timer.seconds() * 1e3;
    Ok(figures)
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
            theirs[usize::from(has_auth)].push(measure(start(&etcd, &[], has_auth, options).await?, true).await?);
            for ((_, layout, _), results) in VARIANTS
                .iter()
                .zip(&mut ours)
                .filter(|((.., auth), _)| *auth == has_auth)
            {
                results.push(measure(start(server, &[layout], has_auth, options).await?, true).await?);
            }
        }
        uncompacted.push(measure(start(server, &[SHARED], false, options).await?, false).await?);
        report_round(&mut report, round);
    }
    if options.output == Output::Json {
        let variants: serde_json::Map<_, _> = VARIANTS
            .iter()
            .zip(&ours)
            .map(|((name, ..), rounds)| (name.to_string(), serde_json::json!(rounds)))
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
    for ((name, _, has_auth), ours) in VARIANTS.into_iter().zip(&ours) {
        let theirs = &theirs[usize::from(has_auth)];
        let cells = COLUMNS.map(|(_, figure)| format!("{:>22}", comparison(ours, theirs, figure)));
        println!("  {name:<16}{}", cells.concat());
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
        let start = |flags| start(&programs.server, flags, false, options);
        let neither = start(&["--client-statistics=false"]).await?;
        let (statistics, both) = (start(&[]).await?, start(&["--audit-log-output=stdout"]).await?);
        let loads = try_join_all([neither, statistics, both].map(|servers| measure(servers, true))).await?;
        for (results, load) in results.iter_mut().zip(loads) {
            results.push(load.cpu_us_per_write);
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

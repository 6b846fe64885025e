//! The newest API server with many nodes: a steady load, the loss of the store's leader, and restarts with many pods.

use super::cost::{Cost, Meter};
use super::load::RENEWAL_INTERVAL;
use super::{Rounds, Row, Side, kube_program};
use crate::bench::kubernetes::load::quantile;
use crate::bench::{Options, Output};
use crate::harness::process::Programs;
use anyhow::{Context, ensure};
use kube::Client;
use nix::sys::signal::Signal;
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

const PODS_PER_NODE: u32 = 20;
/// Two intervals between compactions.
const STEADY_TIME: Duration = Duration::from_secs(40);

#[derive(Debug, Serialize)]
struct Steady {
    requests_per_second: f64,
    member: Cost,
    storage_mean_ms: f64,
    storage_p99_ms: f64,
    request_p99_ms: f64,
    errors_after_kill: usize,
}

const STEADY_ROWS: &[Row<Steady>] = &[
    ("API requests a second", |round| round.requests_per_second),
    ("CPU of a member, millicores", |round| round.member.millicores),
    ("its anonymous memory, MiB", |round| round.member.own_mib),
    ("its working set (with --memory), MiB", |round| {
        round.member.working_set_mib
    }),
    ("mean of the API server's storage calls, ms", |round| {
        round.storage_mean_ms
    }),
    ("p99 of them, ms", |round| round.storage_p99_ms),
    ("p99 of API requests, ms", |round| round.request_p99_ms),
    ("API errors when the leader is killed", |round| {
        round.errors_after_kill as f64
    }),
];

#[derive(Debug, Serialize)]
struct Restart {
    seconds: f64,
    member: Cost,
}

const RESTART_ROWS: &[Row<Restart>] = &[
    ("until a restarted API server is ready, s", |round| round.seconds),
    ("CPU time of a member for that, ms", |round| {
        round.seconds * round.member.millicores
    }),
    ("its anonymous memory, MiB", |round| round.member.own_mib),
    ("its working set (with --memory), MiB", |round| {
        round.member.working_set_mib
    }),
    ("its database, MiB", |round| round.member.database_mib),
];

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let program = kube_program(options, "kube-apiserver-newest")?;
    let (nodes, pods) = (options.nodes, options.nodes.saturating_mul(PODS_PER_NODE));
    let mut report = options.output.report("bench, under a real API server");
    let mut sides = Side::start_both(programs, options, nodes).await?;
    for side in &sides {
        let api_server = side.start_api_server(&program).await?;
        side.load.create_nodes(&api_server.client).await?;
        report.figure(side.name, format!("{nodes} nodes created"));
    }
    // The pods come later, because the API server's garbage collector would then dominate the latencies.
    let mut steady = Rounds::new();
    for round in 1..=options.rounds.max(1) {
        let [theirs, ours] = &mut sides;
        steady.push(
            measure_steady(theirs, &program).await?,
            measure_steady(ours, &program).await?,
        );
        report.check(
            &format!("round {round}"),
            Ok("no request failed before the leader was killed"),
        );
    }
    steady.print(options.output, &format!("{nodes} nodes"), STEADY_ROWS);
    for side in &sides {
        let api_server = side.start_api_server(&program).await?;
        for tenth in 1..=10 {
            side.load.create_pods(&api_server.client, pods / 10).await?;
            report.figure(side.name, format!("{} of {pods} pods created", pods / 10 * tenth));
        }
    }
    let mut restarts = Rounds::new();
    for round in 1..=options.rounds.max(1) {
        let mut measure = async |side: &Side| {
            let meter = Meter::start(&side.cluster.servers)?;
            let api_server = side.start_api_server(&program).await?;
            let member = meter.read(&side.cluster.servers).await?;
            if round == options.rounds.max(1) {
                let name = format!("{}: every object is as it was written", side.name);
                report.check(&name, side.load.verify(&api_server.client).await);
            }
            let seconds = api_server.start_time.as_secs_f64();
            anyhow::Ok(Restart { seconds, member })
        };
        restarts.push(measure(&sides[0]).await?, measure(&sides[1]).await?);
    }
    restarts.print(options.output, &format!("{pods} pods"), RESTART_ROWS);

    let mut limits = std::collections::BTreeMap::new();
    for side in sides.iter_mut().filter(|_| options.memory) {
        limits.insert(side.name, super::smallest_limit::find(side, &program, &report).await);
    }

    if options.output == Output::Json {
        let document = serde_json::json!({
            "nodes": nodes, "pods": pods, "steady": steady, "restarts": restarts, "smallest_limit_mib": limits,
        });
        println!("{document:#}");
    }
    Ok(report.finish())
}

async fn measure_steady(side: &mut Side, program: &Path) -> anyhow::Result<Steady> {
    let api_server = side.start_api_server(program).await?;
    let (client, servers) = (&api_server.client, &side.cluster.servers);
    // Opens connections, and reads the Leases whose renewals failed in the previous round.
    side.load.run(client, RENEWAL_INTERVAL, true).await;
    side.load.take_calls();
    let (earlier_calls, meter) = (api_server.storage_calls().await?, Meter::start(servers)?);
    // The last pods are deleted after the time, and do not count for the cost.
    let cost = async {
        tokio::time::sleep(STEADY_TIME).await;
        meter.read(servers).await
    };
    let ((), member) = tokio::join!(side.load.run(client, STEADY_TIME, true), cost);
    let storage_calls = api_server.storage_calls().await?.since(&earlier_calls);
    let mut calls = side.load.take_calls();
    ensure!(
        calls.errors.is_empty(),
        "{}: {} requests failed, the first with: {}. If this machine cannot sustain the load, lower --nodes",
        side.name,
        calls.errors.len(),
        calls.errors[0],
    );
    Ok(Steady {
        requests_per_second: calls.times.len() as f64 / STEADY_TIME.as_secs_f64(),
        member: member?,
        storage_mean_ms: storage_calls.mean_ms(),
        storage_p99_ms: storage_calls.quantile_ms(0.99),
        request_p99_ms: quantile(&mut calls.times, 0.99),
        errors_after_kill: count_errors_after_kill(side, client).await?,
    })
}

/// Kills the leader under load, and starts it again afterwards.
async fn count_errors_after_kill(side: &mut Side, client: &Client) -> anyhow::Result<usize> {
    let (servers, timeout) = (&mut side.cluster.servers, Duration::from_secs(60));
    let access = servers.access();
    let endpoint = access.wait_for_leader(3, timeout).await?.endpoint;
    let leader = access
        .endpoints
        .iter()
        .position(|other| *other == endpoint)
        .context("an unknown leader")?;
    let kill = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        servers.stop(leader, Signal::SIGKILL).await
    };
    let ((), killed) = tokio::join!(side.load.run(client, RENEWAL_INTERVAL, true), kill);
    killed?;
    servers.start(leader)?;
    access.wait_for_leader(3, timeout).await?;
    Ok(side.load.take_calls().errors.len())
}

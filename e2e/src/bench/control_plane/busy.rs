//! The newest API server with many nodes: a steady load, the loss of the store's leader, and restarts with many pods.

use super::cost::{Cost, Meter};
use super::load::RENEWAL_INTERVAL;
use super::{Rounds, Row, Side, kube_program, lists};
use crate::bench::{Options, Output};
use crate::harness::process::Programs;
use crate::harness::report::quantile;
use crate::harness::servers::Servers;
use anyhow::Context;
use nix::sys::signal::Signal;
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

const PODS_PER_NODE: u32 = 20;
/// Two intervals between compactions.
const STEADY_TIME: Duration = Duration::from_secs(40);
const LIST_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Serialize)]
struct Steady {
    requests_per_second: f64,
    member: Cost,
    storage_mean_ms: f64,
    storage_p99_ms: f64,
    request_p99_ms: f64,
    errors_after_kill: usize,
    list_median_ms: f64,
    list_p99_ms: f64,
    /// Lists that succeeded in a run in which the leader was killed.
    lists_around_kill: usize,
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
    ("median of a consistent list, ms", |round| round.list_median_ms),
    ("p99 of them, ms", |round| round.list_p99_ms),
    ("lists checked around a kill", |round| round.lists_around_kill as f64),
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
            Ok("no request failed before the leader was killed, and no list lacked a write"),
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
            let meter = Meter::start(&side.servers)?;
            let api_server = side.start_api_server(&program).await?;
            let member = meter.read(&side.servers).await?;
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
    let (client, servers) = (&api_server.client, &side.servers);
    // Opens connections, and reads the Leases whose renewals failed in the previous round.
    side.load.run(client, RENEWAL_INTERVAL, true).await;
    let (earlier_calls, meter) = (api_server.storage_calls().await?, Meter::start(servers)?);
    // The last pods are deleted after the time, and do not count for the cost.
    let cost = async {
        tokio::time::sleep(STEADY_TIME).await;
        meter.read(servers).await
    };
    let (calls, member) = tokio::join!(side.load.run(client, STEADY_TIME, true), cost);
    let storage_calls = api_server.storage_calls().await?.since(&earlier_calls);
    let advice = format!("{}: if this machine cannot sustain the load, lower --nodes", side.name);
    let calls = calls.check().context(advice)?;

    // A write to the listed resource also ends the wait of a list, so the timed lists have few of them.
    let [lists, writes] = lists::run(client, LIST_TIME, 100).await.context(side.name)?;
    let lists = writes.check().and(lists.check()).context(side.name)?;
    let after_kill = kill_leader_during(&mut side.servers, side.load.run(client, RENEWAL_INTERVAL, true)).await?;
    let checked = kill_leader_during(&mut side.servers, lists::run(client, RENEWAL_INTERVAL, 4)).await?;
    Ok(Steady {
        requests_per_second: calls.times.len() as f64 / STEADY_TIME.as_secs_f64(),
        member: member?,
        storage_mean_ms: storage_calls.mean_ms(),
        storage_p99_ms: storage_calls.quantile_ms(0.99),
        request_p99_ms: quantile(&calls.times, 0.99),
        errors_after_kill: after_kill.failed.len(),
        list_median_ms: quantile(&lists.times, 0.5),
        list_p99_ms: quantile(&lists.times, 0.99),
        lists_around_kill: checked.context(side.name)?[0].times.len(),
    })
}

/// Kills the leader under load, and starts it again afterwards.
async fn kill_leader_during<T>(servers: &mut Servers, load: impl Future<Output = T>) -> anyhow::Result<T> {
    let timeout = Duration::from_secs(60);
    let leader = servers.leader(timeout).await?;
    let kill = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        servers.stop(leader, Signal::SIGKILL).await
    };
    let (outcome, killed) = tokio::join!(load, kill);
    killed?;
    servers.start(leader)?;
    servers.leader(timeout).await?;
    Ok(outcome)
}

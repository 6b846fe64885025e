//! A small control plane at rest: an API server, a controller manager, a scheduler, and nodes that renew their Leases.

use super::api_server::ApiServer;
use super::cost::{Cost, Meter};
use super::load::RENEWAL_INTERVAL;
use super::{Rounds, Row, Side, kube_program};
use crate::bench::{Options, Output};
use crate::harness::process::Programs;
use anyhow::Context;
use std::time::Duration;

const NODES: u32 = 20;
const PODS: u32 = 200;
const ROUND_TIME: Duration = Duration::from_secs(40);

const ROWS: &[Row<Cost>] = &[
    ("CPU, millicores", |member| member.millicores),
    ("anonymous memory, MiB", |member| member.own_mib),
    ("working set (with --memory), MiB", |member| member.working_set_mib),
    ("database, MiB", |member| member.database_mib),
];

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let program = kube_program(options, "kube-apiserver")?;
    let mut report = options.output.report("bench, a small control plane at rest");
    let sides = Side::start_both(programs, options, NODES).await?;
    let start = async |side: &Side| {
        let mut api_server = side.start_api_server(&program).await?;
        side.load.create_nodes(&api_server.client).await?;
        side.load.create_pods(&api_server.client, PODS).await?;
        for name in ["kube-controller-manager", "kube-scheduler"] {
            api_server.start_controller(&kube_program(options, name)?).await?;
        }
        // The controllers create their own objects meanwhile.
        side.load.run(&api_server.client, 2 * RENEWAL_INTERVAL, false).await;
        anyhow::Ok(api_server)
    };
    // The machine is mostly idle, so both sides run at the same time.
    let api_servers = tokio::try_join!(start(&sides[0]), start(&sides[1]))?;
    let mut rounds = Rounds::new();
    for round in 1..=options.rounds.max(1) {
        let (theirs, ours) = tokio::try_join!(measure(&sides[0], &api_servers.0), measure(&sides[1], &api_servers.1))?;
        rounds.push(theirs, ours);
        report.check(&format!("round {round}"), Ok("no request failed"));
    }
    drop(api_servers);
    for side in &sides {
        let api_server = side.start_api_server(&program).await?;
        let name = format!("{}: every object is as it was written", side.name);
        report.check(&name, side.load.verify(&api_server.client).await);
    }
    rounds.print(
        options.output,
        &format!("a member, with {NODES} nodes and {PODS} pods"),
        ROWS,
    );
    if options.output == Output::Json {
        println!(
            "{:#}",
            serde_json::json!({ "nodes": NODES, "pods": PODS, "member": rounds })
        );
    }
    Ok(report.finish())
}

async fn measure(side: &Side, api_server: &ApiServer) -> anyhow::Result<Cost> {
    let meter = Meter::start(&side.servers)?;
    let calls = side.load.run(&api_server.client, ROUND_TIME, false).await;
    calls.check().context(side.name)?;
    meter.read(&side.servers).await
}

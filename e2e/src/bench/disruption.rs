//! What a client with a steady load notices when the leader fails or members change, on real etcd and on ours.
//!
//! Invariants:
//! - Times are printed, never asserted.
//! - A check fails if a request to our members fails, or if either side loses a write or applies one twice.

mod client;
mod members;
mod operator;

use self::client::Outcome;
use crate::bench::{Options, Output};
use crate::harness::process::Programs;
use crate::harness::report::{Report, median};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The rounds of one event.
#[derive(Debug, Default, Serialize)]
struct Row {
    event: &'static str,
    etcd: Vec<Outcome>,
    quorate: Vec<Outcome>,
}

impl Row {
    fn check(&self, report: &mut Report) {
        let describe = |rounds: &[Outcome]| {
            let failed = median(rounds.iter().map(|round| round.errors.values().sum::<usize>() as f64));
            let slowest = median(rounds.iter().map(|round| round.slowest_ms));
            format!("{failed:.0} failed, slowest {slowest:.0} ms")
        };
        let errors: BTreeSet<_> = self.quorate.iter().flat_map(|round| round.errors.keys()).collect();
        let mut details = format!("etcd: {}; quorate: {}", describe(&self.etcd), describe(&self.quorate));
        details.extend(errors.iter().map(|error| format!("; {error}")));
        report.check_that(self.event, errors.is_empty(), details);
    }
}

/// Events in clusters without an operator, as medians of alternating rounds.
pub async fn members(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = options.output.report("bench: disruption");
    let etcd = programs.upstream("etcd")?;
    let rounds = if options.quick { 1 } else { options.rounds.max(1) };
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let mut rows = Vec::new();
    for event in members::EVENTS {
        if Instant::now() > end {
            report.figure(event.name(), "not measured");
            continue;
        }
        let mut row = Row {
            event: event.name(),
            ..Row::default()
        };
        for _ in 0..rounds {
            row.etcd.push(members::measure(programs, &etcd, event).await?);
            row.quorate
                .push(members::measure(programs, &programs.server, event).await?);
        }
        row.check(&mut report);
        rows.push(row);
    }
    finish(report, &rows, options.output)
}

/// The operator's procedures under `quorate local up`, once on each side.
pub async fn operator(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = options.output.report("bench: operations");
    let etcd = operator::measure(programs, &programs.upstream("etcd")?, "engine: etcd\nversion: 3.7.3").await?;
    let quorate = operator::measure(programs, &programs.server, "engine: quorate").await?;
    let mut rows = Vec::new();
    for ((procedure, etcd), quorate) in operator::PROCEDURES.into_iter().zip(etcd).zip(quorate) {
        let row = Row {
            event: procedure.name(),
            etcd: vec![etcd],
            quorate: vec![quorate],
        };
        row.check(&mut report);
        rows.push(row);
    }
    finish(report, &rows, options.output)
}

fn finish(report: Report, rows: &[Row], output: Output) -> anyhow::Result<bool> {
    if output == Output::Json {
        println!("{:#}", serde_json::json!({ "rows": rows }));
    }
    Ok(report.finish())
}

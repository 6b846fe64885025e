//! The CPU time of every call and tool that the other benchmarks leave out, at two sizes, beside etcd.
//!
//! Invariants:
//! - Times are printed, never asserted. A case is a fixed amount of work, and the CPU time of this process never counts.
//! - Both sides do the same work, or the check fails: no call fails, lists return as many keys, and the last revision is equal.
//!   Only `etcdctl check` decides itself how much it writes.

mod cases;
mod run;

use self::cases::GROUPS;
use self::run::{Case, Group, Run, Setup};
use crate::bench::{Options, Output};
use crate::harness::process::{Programs, raise_file_limit};
use crate::harness::report::{Report, median};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The factor between the two sizes.
const GROWTH: usize = 10;

/// Milliseconds in each round, for etcd and for us, by the case's name and size.
type Results = BTreeMap<(String, usize), [Vec<f64>; 2]>;

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = options.output.report("bench, calls and tools");
    raise_file_limit()?;
    let (rounds, sizes) = if options.quick { (1, 1) } else { (options.rounds, 2) };
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let (mut cpu, mut elapsed) = (Results::new(), Results::new());
    for (round, group) in (1..=rounds).flat_map(|round| GROUPS.iter().map(move |group| (round, group))) {
        for size in [group.size, GROWTH * group.size].into_iter().take(sizes) {
            let title = format!("{}, size {size}, round {round}", group.name);
            let cases = select(group, size, &options.cases);
            if Instant::now() > end {
                report.figure(&title, "not measured");
            } else if !cases.is_empty() {
                let is_distant = matches!(group.setup, Setup::Distant { .. });
                let results = if is_distant { &mut elapsed } else { &mut cpu };
                report.check(&title, compare(programs, group, size, &cases, results).await);
            }
        }
    }
    ensure!(cpu.len() + elapsed.len() > 0, "no case was measured; see --cases");

    let [cpu, elapsed] = [("CPU time", cpu), ("elapsed time", elapsed)].map(|(unit, all)| print(&report, unit, &all));
    if options.output == Output::Json {
        println!("{:#}", json!({ "cpu": cpu, "elapsed": elapsed }));
    }
    Ok(report.finish())
}

/// Prints a table with the worst ratio first, and returns it as JSON.
fn print(report: &Report, unit: &str, results: &Results) -> Value {
    if results.is_empty() {
        return Value::Null;
    }
    let medians = |sides: &[Vec<f64>; 2]| sides.each_ref().map(|rounds| median(rounds.iter().copied()));
    let ratio = |sides: &[Vec<f64>; 2]| medians(sides)[1] / medians(sides)[0];
    let mut rows = Vec::from_iter(results);
    rows.sort_by(|(_, a), (_, b)| ratio(b).total_cmp(&ratio(a)));
    report.figure(&format!("{unit} in ms"), "   size      etcd   quorate   ratio");
    let mut document = Vec::new();
    for ((name, size), sides) in rows {
        let ([theirs, ours], ratio) = (medians(sides), ratio(sides));
        report.figure(name, format!("{size:>7}{theirs:>10.1}{ours:>10.1}{ratio:>7.2}x"));
        document.push(json!({
            "case": name, "size": size, "etcd_ms": sides[0], "quorate_ms": sides[1], "ratio": ratio,
        }));
    }
    let median = median(results.values().map(ratio));
    report.figure("median ratio", format!("{median:.2}x, of {}", results.len()));
    json!({ "rows": document, "median_ratio": median })
}

/// The selected cases with their full names, and without a name those that they depend on.
fn select(group: &Group, size: usize, texts: &[String]) -> Vec<(Option<String>, Case)> {
    let mut selected = Vec::new();
    for case in (group.cases)(size).into_iter().rev() {
        let name = format!("{}: {}", group.name, case.name);
        if !case.name.is_empty() && (texts.is_empty() || texts.iter().any(|text| name.contains(text))) {
            selected.insert(0, (Some(name), case));
        } else if case.has_effect && !selected.is_empty() {
            selected.insert(0, (None, case));
        }
    }
    selected
}

/// Runs the cases on new members of each side.
async fn compare(
    programs: &Programs,
    group: &Group,
    size: usize,
    cases: &[(Option<String>, Case)],
    results: &mut Results,
) -> anyhow::Result<String> {
    let (started, mut times, mut work) = (Instant::now(), [Vec::new(), Vec::new()], Vec::new());
    for (side, times) in ["etcd", "quorate"].into_iter().zip(&mut times) {
        let run = Run::start(programs, side == "etcd", group.setup, size);
        let run = run.await.context(side)?;
        for (_, case) in cases {
            let measured = run.measure(case).await;
            times.push(measured.with_context(|| format!("{side}, {:?}", case.name))?);
        }
        work.push(run.finish().await?);
    }
    let is_same = work[0] == work[1] || group.setup == Setup::Checks;
    ensure!(is_same, "listed keys and revisions differ: {work:?}");
    for (n, (name, _)) in cases.iter().enumerate() {
        let Some(name) = name.clone() else { continue };
        for (rounds, times) in results.entry((name, size)).or_default().iter_mut().zip(&times) {
            rounds.push(times[n]);
        }
    }
    Ok(format!("the same work on both sides, {:.0?}", started.elapsed()))
}

//! Sends the same random operations to this server and to real etcd, and compares responses, errors, watch events and
//! hashes. `mixed` sends them to one cluster of both. Requires real etcd.
//!
//! QUORATE_DIFF_OPS and QUORATE_DIFF_SEED set the number of operations and the seed. With QUORATE_DIFF_MINIMIZE=1, the
//! operations that led to the last difference are minimized.

mod exceptions;
mod generate;
mod mixed;
mod pair;
mod scramble;
mod target;

use std::collections::BTreeMap;

use generate::{Generator, Op};
use pair::{Difference, Pair};
use test_support::tool;

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

const DIFFERENCES_MAX: usize = 25;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn random_operations_match_etcd() {
    let etcd = tool("etcd");
    let (ops, seed) = (
        env_number("QUORATE_DIFF_OPS", 1_600),
        env_number("QUORATE_DIFF_SEED", 5),
    );
    let mut generator = Generator::new(seed);
    let mut pair = Pair::start(&etcd).await;
    let mut done: Vec<Op> = Vec::new();
    let mut found: BTreeMap<String, (usize, String)> = BTreeMap::new();
    let mut last_kind = None;
    let start = std::time::Instant::now();
    for n in 0..ops as usize {
        generator.revision = pair.revision;
        let op = generator.next();
        done.push(op.clone());
        let Err(difference) = pair.run(&generator, &op).await else {
            continue;
        };
        let entry = found.entry(difference.kind.clone()).or_insert((0, String::new()));
        entry.0 += 1;
        if entry.0 == 1 {
            entry.1 = format!(
                "operation {n}, seed {seed}: {}\n{}",
                generator.describe(&op),
                difference.text
            );
            println!("DIFFERENT {}\n{}\n", difference.kind, entry.1);
        }
        last_kind = Some(difference.kind);
        if difference.fatal || found.len() > DIFFERENCES_MAX {
            break;
        }
    }
    println!(
        "{} operations in {:.0?}, seed {seed}\n{}",
        done.len(),
        start.elapsed(),
        pair.summary()
    );
    drop(pair);
    if let Some(kind) = &last_kind {
        if env_number("QUORATE_DIFF_MINIMIZE", 0) == 1 {
            let short = minimize(&etcd, &generator, done, kind).await;
            println!("{} operations cause {kind}:", short.len());
            short.iter().for_each(|op| println!("  {}", generator.describe(op)));
        } else {
            println!("the last operations:");
            done.iter()
                .rev()
                .take(12)
                .rev()
                .for_each(|op| println!("  {}", generator.describe(op)));
        }
    }
    let kinds: Vec<String> = found
        .iter()
        .map(|(kind, (times, _))| format!("{times} × {kind}"))
        .collect();
    assert!(found.is_empty(), "seed {seed}: {kinds:#?}");
}

/// Removes operations, in ever smaller parts, as long as the rest causes the same kind of difference.
async fn minimize(etcd: &std::path::Path, generator: &Generator, mut ops: Vec<Op>, kind: &str) -> Vec<Op> {
    let mut runs = env_number("QUORATE_DIFF_MINIMIZE_RUNS", 60);
    let mut part = ops.len().div_ceil(2);
    while part > 0 && runs > 0 {
        let mut at = 0;
        while at < ops.len() && runs > 0 {
            runs -= 1;
            let mut fewer = ops.clone();
            fewer.drain(at..(at + part).min(ops.len()));
            let mut pair = Pair::start(etcd).await;
            let mut until = None;
            for (at, op) in fewer.iter().enumerate() {
                if let Err(Difference { kind: found, .. }) = pair.run(generator, op).await
                    && found == kind
                {
                    until = Some(at + 1);
                    break;
                }
            }
            match until {
                Some(until) => {
                    fewer.truncate(until);
                    ops = fewer;
                }
                None => at += part,
            }
        }
        part /= 2;
    }
    ops
}

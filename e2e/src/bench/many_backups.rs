//! What thousands of kept backups cost the operator, the commands and a rebuild.

mod operator;
mod store;

use super::Options;
use crate::harness::process::{CommandOutput, Programs, raise_file_limit};
use anyhow::Context;
use std::time::{Duration, Instant};

/// `CLUSTERSxBACKUPS` for the operator, and `store:BACKUPS` for a store. `--quick` runs the first two.
const CASES: [&str; 9] = [
    "1x10",
    "store:10",
    "1x1000",
    "store:1000",
    "1x10000",
    "store:10000",
    "100x1000",
    "100x10000",
    "1000x10000",
];
const TIMEOUT: Duration = Duration::from_secs(1800);

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    raise_file_limit()?;
    let mut report = options.output.report("bench, many backups");
    let mut cases = Vec::from_iter(options.cases.iter().map(String::as_str));
    if cases.is_empty() {
        cases.extend(&CASES[..if options.quick { 2 } else { CASES.len() }]);
    }

    for case in cases {
        let figures = match case.strip_prefix("store:") {
            Some(backups) => store::measure(programs, backups.parse()?).await,
            None => {
                let (clusters, backups) = case
                    .split_once('x')
                    .context("--cases: use CLUSTERSxBACKUPS or store:BACKUPS")?;
                operator::measure(programs, options, clusters.parse()?, backups.parse()?).await
            }
        };
        report.check(case, figures.map(|figures| figures.join("; ")));
    }
    Ok(report.finish())
}

/// Describes the duration and the length of the output of a command, which must exit with `code`.
async fn timed(
    name: &str,
    code: i32,
    command: impl Future<Output = anyhow::Result<CommandOutput>>,
) -> anyhow::Result<String> {
    let started = Instant::now();
    let output = command.await?;
    anyhow::ensure!(output.code == Some(code), "{name}: {}", output.stderr);
    let lines = output.stdout.lines().chain(output.stderr.lines()).count();
    Ok(format!(
        "{name} {:.1} s, {lines} lines",
        started.elapsed().as_secs_f64()
    ))
}

/// A time in RFC 3339.
fn time(seconds: i64) -> anyhow::Result<String> {
    Ok(k8s_openapi::jiff::Timestamp::from_second(seconds)?.to_string())
}

/// The time of the backup that was taken this many hours before the last full one, and the end of its name.
fn tick(age: usize) -> anyhow::Result<(i64, String)> {
    let seconds = (k8s_openapi::jiff::Timestamp::now().as_second() / 3600 - i64::try_from(age)?) * 3600;
    let digits = time(seconds)?.replace(|c: char| !c.is_ascii_digit(), "");
    Ok((seconds, digits[..12].to_owned()))
}

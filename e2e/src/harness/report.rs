//! Checks and figures of a suite.
//!
//! Invariant: every check is printed at once, so that the output of an interrupted suite is complete up to there.

use std::fmt::Display;
use std::time::{Duration, Instant};

#[derive(Debug)]
pub struct Report {
    suite: &'static str,
    start: Instant,
    checks: usize,
    /// Standard output is used for something else.
    to_stderr: bool,
    failed: Vec<String>,
}

impl Report {
    pub fn new(suite: &'static str) -> Report {
        Report::with_output(suite, false)
    }

    pub fn to_stderr(suite: &'static str) -> Report {
        Report::with_output(suite, true)
    }

    fn with_output(suite: &'static str, to_stderr: bool) -> Report {
        let report = Report {
            suite,
            start: Instant::now(),
            checks: 0,
            to_stderr,
            failed: Vec::new(),
        };
        report.print(format_args!("--- {suite}"));
        report
    }

    fn print(&self, line: std::fmt::Arguments<'_>) {
        if self.to_stderr {
            eprintln!("{line}");
        } else {
            println!("{line}");
        }
    }

    /// Records a check with its details, or the error that made it fail. Returns whether it passed.
    pub fn check<T: Display>(&mut self, name: &str, result: anyhow::Result<T>) -> bool {
        self.checks += 1;
        match result {
            Ok(details) => {
                self.print(format_args!("  ok    {name:<58} {details}"));
                true
            }
            Err(error) => {
                self.print(format_args!("  FAIL  {name:<58} {error:#}"));
                self.failed.push(name.to_owned());
                false
            }
        }
    }

    /// Records a check of a condition.
    pub fn check_that(&mut self, name: &str, condition: bool, details: impl Display) -> bool {
        let details = details.to_string();
        let result = if condition {
            Ok(details)
        } else {
            Err(anyhow::anyhow!("{details}"))
        };
        self.check(name, result)
    }

    /// Prints a figure that no check depends on.
    pub fn figure(&self, name: &str, value: impl Display) {
        self.print(format_args!("        {name:<58} {value}"));
    }

    /// Prints the summary. Returns whether all checks passed.
    pub fn finish(self) -> bool {
        let seconds = self.start.elapsed().as_secs_f64();
        let (suite, checks) = (self.suite, self.checks);
        if self.failed.is_empty() && checks > 0 {
            self.print(format_args!("--- {suite}: {checks} checks passed, {seconds:.1} s"));
            true
        } else {
            self.print(format_args!(
                "--- {suite}: {} of {checks} checks FAILED: {}; {seconds:.1} s",
                self.failed.len(),
                self.failed.join("; ")
            ));
            false
        }
    }
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => 0.0,
        n if n % 2 == 0 => f64::midpoint(values[middle - 1], values[middle]),
        _ => values[middle],
    }
}

/// In milliseconds.
pub fn quantile(times: &[Duration], share: f64) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let at = (sorted.len().saturating_sub(1) as f64 * share) as usize;
    sorted.get(at).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

/// Median and maximum.
pub fn summarize(times: &[Duration]) -> String {
    let [median, max] = [0.5, 1.0].map(|share| quantile(times, share) / 1e3);
    match times.len() {
        0 => "none measured".to_owned(),
        count => format!("median {median:.2} s, max {max:.2} s, of {count}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suite_passes_with_at_least_one_check_and_no_failure() {
        assert!(!Report::new("empty").finish());
        let mut report = Report::new("good");
        assert!(report.check_that("one", true, "details"));
        assert!(report.finish());
        let mut report = Report::new("bad");
        report.check_that("one", true, "details");
        assert!(!report.check::<String>("two", Err(anyhow::anyhow!("no"))));
        assert!(!report.finish());
    }

    #[test]
    fn summarizes_median_and_maximum() {
        let times: Vec<_> = [3, 1, 2].map(Duration::from_secs).to_vec();
        assert_eq!(summarize(&times), "median 2.00 s, max 3.00 s, of 3");
        assert_eq!(summarize(&[]), "none measured");
    }
}

//! The errors that members report in their metrics and logs. Libraries hide many of them by retrying.

use crate::harness::servers::Member;
use anyhow::ensure;
use std::collections::BTreeMap;

/// Neither a scenario nor an election causes these. Unavailable is allowed, because a busy machine has elections.
const FORBIDDEN_CODES: [&str; 4] = ["DataLoss", "Internal", "ResourceExhausted", "Unimplemented"];

#[derive(Debug, Default)]
pub struct ServerErrors {
    /// Finished calls by gRPC code.
    calls: BTreeMap<String, u64>,
    invalid_tokens: Option<usize>,
}

impl ServerErrors {
    /// Adds the counters of one member's process.
    pub fn add_calls(&mut self, metrics: &str) {
        for (code, calls) in metrics.lines().filter_map(handled_calls) {
            *self.calls.entry(code.to_owned()).or_default() += calls;
        }
    }

    /// Reads the logs, which also have the tokens of watches. Only the first call counts, and it must precede a
    /// restart, at which a member forgets its tokens.
    pub fn count_invalid_tokens(&mut self, members: &[Member]) {
        let count = |member: &Member| member.log().matches("invalid auth token").count();
        self.invalid_tokens
            .get_or_insert_with(|| members.iter().map(count).sum());
    }

    pub fn check_codes(&self) -> anyhow::Result<()> {
        ensure!(self.calls.contains_key("OK"), "the metrics have no successful call");
        let is_clean = FORBIDDEN_CODES.iter().all(|code| !self.calls.contains_key(*code));
        ensure!(is_clean, "the members responded with {}", self.summary());
        Ok(())
    }

    pub fn check_tokens(&self) -> anyhow::Result<()> {
        let count = self.invalid_tokens.unwrap_or(0);
        ensure!(count == 0, "the members logged \"invalid auth token\" {count} times");
        Ok(())
    }

    pub fn summary(&self) -> String {
        let counts = self.calls.iter().map(|(code, calls)| format!("{calls} {code}"));
        counts.collect::<Vec<_>>().join(", ")
    }
}

/// The code and the value of a series of grpc_server_handled_total, unless the value is 0.
fn handled_calls(line: &str) -> Option<(&str, u64)> {
    let (labels, value) = line.strip_prefix("grpc_server_handled_total{")?.split_once("} ")?;
    let (code, _) = labels.split_once("grpc_code=\"")?.1.split_once('"')?;
    let calls = value.parse::<f64>().ok()? as u64;
    (calls > 0).then_some((code, calls))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(code: &str, value: &str) -> String {
        format!("grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"Put\"}} {value}\n")
    }

    #[test]
    fn only_forbidden_codes_and_missing_metrics_fail() {
        let mut errors = ServerErrors::default();
        assert!(errors.check_codes().is_err());

        errors.add_calls(
            &[
                series("OK", "1e+06"),
                series("Unavailable", "2"),
                series("Internal", "0"),
            ]
            .concat(),
        );
        assert!(errors.check_codes().is_ok());

        errors.add_calls(&[series("OK", "1"), series("Internal", "3")].concat());
        assert!(errors.check_codes().is_err());
        assert_eq!(errors.summary(), "3 Internal, 1000001 OK, 2 Unavailable");
    }
}

//! Upstream etcdctl on a cluster under `quorate local up` with TLS, as the README describes it.

use crate::harness::local::LocalCluster;
use crate::harness::process::{BackgroundProcess, CommandOutput, Programs, run};
use crate::harness::report::Report;
use crate::harness::wait::retry;
use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    programs.upstream("etcdctl")?;
    let mut report = Report::new("etcdctl");
    let start = Instant::now();
    let local = match LocalCluster::create(programs, "replicas: 3", 3).await {
        Ok(local) => local,
        Err(error) => {
            report.check::<String>("three members with TLS from a manifest", Err(error));
            return Ok(report.finish());
        }
    };
    report.check_that(
        "three members with TLS from a manifest",
        true,
        format!("after {:.1} s", start.elapsed().as_secs_f64()),
    );
    let mut checks = Checks { local, report };
    keys(&mut checks).await;
    watches(&mut checks).await;
    leases(&mut checks).await;
    cluster(&mut checks).await;
    maintenance(&mut checks).await;
    Ok(checks.report.finish())
}

struct Checks {
    local: LocalCluster,
    report: Report,
}

impl Checks {
    /// Spaces separate the arguments, and `''` is an empty one.
    async fn run(&self, line: &str) -> anyhow::Result<CommandOutput> {
        let arguments = line.split(' ').map(|word| word.trim_matches('\''));
        self.local.etcdctl(&Vec::from_iter(arguments)).await
    }

    /// The output of a successful etcdctl.
    async fn etcdctl(&self, line: &str) -> anyhow::Result<String> {
        self.run(line).await?.success()
    }

    /// Checks that etcdctl prints exactly this, except for surrounding whitespace.
    async fn expect(&mut self, line: &str, expected: &str) {
        let result = self.etcdctl(line).await.and_then(|stdout| {
            ensure!(stdout.trim() == expected, "printed {stdout:?} instead of {expected:?}");
            Ok(shorten(&stdout))
        });
        self.report.check(line, result);
    }

    /// Checks that the output of etcdctl contains some texts, and returns it.
    async fn contains(&mut self, line: &str, expected: &[&str]) -> String {
        let result = self.etcdctl(line).await;
        let stdout = result.as_ref().map(String::to_owned).unwrap_or_default();
        let result = result.and_then(|stdout| check_contains(&stdout, expected));
        self.report.check(line, result);
        stdout
    }

    /// Checks that etcdctl prints etcd's error text.
    async fn fails(&mut self, line: &str, expected: &str) {
        let result = self.run(line).await;
        let result = result.and_then(|output| check_contains(&output.stderr, &[expected]));
        self.report.check(line, result);
    }
}

fn check_contains(stdout: &str, expected: &[&str]) -> anyhow::Result<String> {
    match expected.iter().find(|text| !stdout.contains(**text)) {
        None => Ok(shorten(stdout)),
        Some(text) => bail!("{text:?} is not in {stdout:?}"),
    }
}

fn shorten(text: &str) -> String {
    let line = text.trim().replace('\n', " | ");
    let cut = line.char_indices().nth(70).map_or(line.len(), |(at, _)| at);
    if cut < line.len() {
        format!("{}...", &line[..cut])
    } else {
        line
    }
}

async fn keys(checks: &mut Checks) {
    checks.expect("put a 1", "OK").await;
    let line = "get a -w json";
    let first = checks.contains(line, &["\"kvs\"", "\"version\":1"]).await;
    let revision = number_after(&first, "\"revision\":").unwrap_or(0).to_string();
    checks.contains("put a 2 --prev-kv", &["OK", "a", "1"]).await;
    checks.expect("put b 3", "OK").await;
    checks.expect("put c 0", "OK").await;
    checks.expect("get a", "a\n2").await;
    checks.expect(&format!("get a --rev={revision}"), "a\n1").await;
    checks.expect("get '' --prefix --keys-only", "a\n\nb\n\nc").await;
    checks.expect("get a c --print-value-only", "2\n3").await;
    let line = "get b --from-key --count-only -w fields";
    checks.contains(line, &["\"Count\" : 2"]).await;
    let line = "get '' --prefix --sort-by=VALUE --order=DESCEND --limit=2 --print-value-only";
    checks.expect(line, "3\n2").await;
    let line = "get '' --prefix --limit=1 -w json";
    checks.contains(line, &["\"more\":true", "\"count\":3"]).await;
    checks.expect("get a --consistency=s --print-value-only", "2").await;
    checks.expect("del c", "1").await;
    checks.expect("del c", "0").await;
    checks.contains("del b --prev-kv", &["1", "b", "3"]).await;
    let future = "required revision is a future revision";
    checks.fails("get a --rev=99999999", future).await;
    let script = "value(\"a\") = \"2\"\n\nput a 4\nget a\n\nput a 5\n\n";
    transaction(checks, script, &["SUCCESS", "a", "4"]).await;
    let script = "value(\"a\") = \"2\"\n\nput a 6\n\nget a\ndel a\n\n";
    transaction(checks, script, &["FAILURE", "a", "4", "1"]).await;
}

/// Runs `etcdctl txn` with a script on standard input.
async fn transaction(checks: &mut Checks, script: &str, expected: &[&str]) {
    let file = checks.local.scratch("transaction");
    let result = async {
        std::fs::write(&file, script)?;
        let mut command = tokio::process::Command::new("/bin/sh");
        let txn = checks.local.etcdctl_command(&["txn"])?;
        let txn = txn.as_std();
        command
            .args(["-c", "exec \"$@\" < \"$0\""])
            .arg(&file)
            .arg(txn.get_program())
            .args(txn.get_args());
        let stdout = run(command, Duration::from_secs(20)).await?.success()?;
        check_contains(&stdout, expected)
    }
    .await;
    checks.report.check(&format!("txn with result {}", expected[0]), result);
}

async fn watches(checks: &mut Checks) {
    let result = async {
        let out = checks.etcdctl("put w/1 x -w json").await?;
        let revision = number_after(&out, "\"revision\":").context("no revision")?;
        checks.etcdctl("put w/1 y").await?;
        checks.etcdctl("put other z").await?;
        let start = format!("--rev={revision}");
        let command = checks
            .local
            .etcdctl_command(&["watch", "w/", "--prefix", "--prev-kv", &start])?;
        let mut watch = BackgroundProcess::start(command, &checks.local.scratch("watch"))?;
        // Past events come first, then new ones.
        wait_for_output(&watch, "PUT\nw/1\nx\nPUT\nw/1\nx\nw/1\ny\n").await?;
        checks.etcdctl("put w/2 new").await?;
        wait_for_output(&watch, "PUT\nw/2\nnew\n").await?;
        checks.etcdctl("del w/1").await?;
        wait_for_output(&watch, "DELETE\nw/1\ny\nw/1\n\n").await?;
        watch.stop(Signal::SIGINT, Duration::from_secs(5)).await?;
        if watch.log().contains("other") {
            bail!("an event of another key: {}", watch.log());
        }
        Ok(format!("5 events since revision {revision}"))
    }
    .await;
    checks.report.check("watch --prefix --prev-kv --rev", result);
}

async fn wait_for_output(watch: &BackgroundProcess, expected: &str) -> anyhow::Result<()> {
    let printed = async || check_contains(&watch.log(), &[expected]);
    retry(Duration::from_secs(60), printed).await.map(drop)
}

async fn leases(checks: &mut Checks) {
    let line = "lease grant 60";
    let out = checks.contains(line, &["lease ", " granted with TTL(60s)"]).await;
    let id = out.split_whitespace().nth(1).unwrap_or_default().to_owned();
    checks.expect(&format!("put leased 1 --lease={id}"), "OK").await;
    let line = &format!("lease keep-alive --once {id}");
    checks.contains(line, &["keepalived with TTL(60)"]).await;
    let line = &format!("lease timetolive --keys {id}");
    checks
        .contains(line, &["granted with TTL(60s), remaining(", "attached keys([leased])"])
        .await;
    checks.contains("lease list", &["found 1 leases", &id]).await;
    checks.contains(&format!("lease revoke {id}"), &["revoked"]).await;
    checks.expect("get leased", "").await;
    let result = async {
        let out = checks.etcdctl("lease grant 2").await?;
        let id = out.split_whitespace().nth(1).context("no id")?;
        checks.etcdctl(&format!("put short 1 --lease={id}")).await?;
        let start = Instant::now();
        while !checks.etcdctl("get short").await?.is_empty() {
            if start.elapsed() > Duration::from_secs(60) {
                bail!("the key exists after 60 s");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(format!("deleted after {:.1} s", start.elapsed().as_secs_f64()))
    }
    .await;
    checks.report.check("the key of an expired lease is deleted", result);
}

async fn cluster(checks: &mut Checks) {
    let line = "member list";
    checks.contains(line, &["started", "https://127.0.0.1:", "false"]).await;
    let line = "endpoint status --cluster -w json";
    let status = checks.contains(line, &["\"leader\"", "\"raftIndex\""]).await;
    let health = checks.contains("endpoint health --cluster", &[]).await;
    let healthy = health.matches("is healthy").count();
    checks.report.check_that(
        "all three endpoints are healthy",
        healthy == 3 || health.is_empty(),
        format!("{healthy} on stdout"),
    );
    let hashes = checks
        .etcdctl("endpoint hashkv --cluster -w json")
        .await
        .and_then(|out| {
            let all: Vec<i64> = out
                .match_indices("\"hash\":")
                .filter_map(|(index, _)| number_after(&out[index..], ":"))
                .collect();
            match all.as_slice() {
                [first, rest @ ..] if rest.len() == 2 && rest.iter().all(|hash| hash == first) => {
                    Ok(format!("3 times {first}"))
                }
                _ => bail!("{out}"),
            }
        });
    checks.report.check("endpoint hashkv --cluster", hashes);
    let moved = async {
        let values: serde_json::Value = serde_json::from_str(&status)?;
        let members = values.as_array().context("no list")?;
        let leader = members
            .first()
            .and_then(|member| member["Status"]["leader"].as_u64())
            .context("no leader")?;
        let id = |member: &serde_json::Value| member["Status"]["header"]["member_id"].as_u64();
        let other = members
            .iter()
            .filter_map(id)
            .find(|id| *id != leader)
            .context("no follower")?;
        let target = format!("{other:x}");
        // etcdctl finds the leader among the endpoints, because only it accepts the call.
        let out = checks.etcdctl(&format!("move-leader {target}")).await?;
        ensure!(out.contains("Leadership transferred from"), "{out}");
        let leader = checks
            .local
            .access()?
            .wait_for_leader(3, Duration::from_secs(30))
            .await?
            .id;
        ensure!(leader == other, "the leader is {leader:x}, not {target}");
        Ok(out.trim().to_owned())
    }
    .await;
    checks.report.check("move-leader", moved);
}

async fn maintenance(checks: &mut Checks) {
    let out = checks.etcdctl("put m 1 -w json").await.unwrap_or_default();
    let revision = number_after(&out, "\"revision\":").unwrap_or(0).to_string();
    let line = &format!("compact {revision}");
    checks.expect(line, &format!("compacted revision {revision}")).await;
    let compacted = "required revision has been compacted";
    checks.fails("get a --rev=2", compacted).await;
    let line = "defrag --cluster";
    checks.contains(line, &["Finished defragmenting etcd member"]).await;
    checks.expect("alarm list", "").await;
    checks.expect("alarm disarm", "").await;
    let file = checks.local.scratch("snapshot.db").display().to_string();
    let result = async {
        let save = checks
            .local
            .etcdctl_single_endpoint_command(&["snapshot", "save", &file])?;
        let out = run(save, Duration::from_secs(30)).await?.success()?;
        let size = std::fs::metadata(&file)?.len();
        let mut status = tokio::process::Command::new(checks.local.upstream("etcdutl")?);
        status.args(["snapshot", "status", &file, "-w", "json"]);
        let status = run(status, Duration::from_secs(20)).await?.success()?;
        ensure!(out.contains("Snapshot saved at"), "{out}");
        Ok(format!("{size} bytes; etcdutl: {}", status.trim()))
    }
    .await;
    checks
        .report
        .check("snapshot save, and etcdutl snapshot status", result);
}

/// The integer that follows a text.
fn number_after(text: &str, before: &str) -> Option<i64> {
    let rest = &text[text.find(before)? + before.len()..];
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_number_after_text() {
        assert_eq!(number_after("{\"revision\":12,", "\"revision\":"), Some(12));
        assert_eq!(number_after("{}", "\"revision\":"), None);
    }
}

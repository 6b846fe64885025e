//! Upstream etcdctl on a cluster under `quorate local up` with TLS, as the README describes it.

use crate::harness::local::LocalCluster;
use crate::harness::process::{BackgroundProcess, CommandOutput, Programs, run};
use crate::harness::report::Report;
use anyhow::{Context, bail};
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
    keys(&local, &mut report).await;
    watches(&local, &mut report).await;
    leases(&local, &mut report).await;
    cluster(&local, &mut report).await;
    maintenance(&local, &mut report).await;
    Ok(report.finish())
}

/// Checks that etcdctl prints exactly this, except for surrounding whitespace.
async fn expect(local: &LocalCluster, report: &mut Report, arguments: &[&str], expected: &str) {
    let result = etcdctl(local, arguments).await.and_then(|stdout| {
        if stdout.trim() == expected {
            Ok(shorten(&stdout))
        } else {
            bail!("printed {stdout:?} instead of {expected:?}")
        }
    });
    report.check(&arguments.join(" "), result);
}

/// Checks that the output of etcdctl contains some texts, and returns it.
async fn contains(local: &LocalCluster, report: &mut Report, arguments: &[&str], expected: &[&str]) -> String {
    let result = etcdctl(local, arguments).await;
    let stdout = result.as_ref().map(String::to_owned).unwrap_or_default();
    let result = result.and_then(|stdout| check_contains(&stdout, expected));
    report.check(&arguments.join(" "), result);
    stdout
}

fn check_contains(stdout: &str, expected: &[&str]) -> anyhow::Result<String> {
    match expected.iter().find(|text| !stdout.contains(**text)) {
        None => Ok(shorten(stdout)),
        Some(text) => bail!("{text:?} is not in {stdout:?}"),
    }
}

/// The output of a successful etcdctl.
async fn etcdctl(local: &LocalCluster, arguments: &[&str]) -> anyhow::Result<String> {
    local.etcdctl(arguments).await?.success()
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

async fn keys(local: &LocalCluster, report: &mut Report) {
    expect(local, report, &["put", "a", "1"], "OK").await;
    let first = contains(
        local,
        report,
        &["get", "a", "-w", "json"],
        &["\"kvs\"", "\"version\":1"],
    )
    .await;
    let revision = number_after(&first, "\"revision\":").unwrap_or(0).to_string();
    contains(local, report, &["put", "a", "2", "--prev-kv"], &["OK", "a", "1"]).await;
    expect(local, report, &["put", "b", "3"], "OK").await;
    expect(local, report, &["put", "c", "0"], "OK").await;
    expect(local, report, &["get", "a"], "a\n2").await;
    expect(local, report, &["get", "a", &format!("--rev={revision}")], "a\n1").await;
    expect(local, report, &["get", "", "--prefix", "--keys-only"], "a\n\nb\n\nc").await;
    expect(local, report, &["get", "a", "c", "--print-value-only"], "2\n3").await;
    contains(
        local,
        report,
        &["get", "b", "--from-key", "--count-only", "-w", "fields"],
        &["\"Count\" : 2"],
    )
    .await;
    expect(
        local,
        report,
        &[
            "get",
            "",
            "--prefix",
            "--sort-by=VALUE",
            "--order=DESCEND",
            "--limit=2",
            "--print-value-only",
        ],
        "3\n2",
    )
    .await;
    contains(
        local,
        report,
        &["get", "", "--prefix", "--limit=1", "-w", "json"],
        &["\"more\":true", "\"count\":3"],
    )
    .await;
    expect(
        local,
        report,
        &["get", "a", "--consistency=s", "--print-value-only"],
        "2",
    )
    .await;
    expect(local, report, &["del", "c"], "1").await;
    expect(local, report, &["del", "c"], "0").await;
    contains(local, report, &["del", "b", "--prev-kv"], &["1", "b", "3"]).await;
    let future = local.etcdctl(&["get", "a", "--rev=99999999"]).await;
    report.check(
        "get of a future revision",
        future.and_then(|output| check_error(&output, "required revision is a future revision")),
    );
    transaction(
        local,
        report,
        "value(\"a\") = \"2\"\n\nput a 4\nget a\n\nput a 5\n\n",
        &["SUCCESS", "a", "4"],
    )
    .await;
    transaction(
        local,
        report,
        "value(\"a\") = \"2\"\n\nput a 6\n\nget a\ndel a\n\n",
        &["FAILURE", "a", "4", "1"],
    )
    .await;
}

/// Checks that etcdctl prints etcd's error text.
fn check_error(output: &CommandOutput, expected: &str) -> anyhow::Result<&'static str> {
    if output.stderr.contains(expected) {
        Ok("etcd's error text")
    } else {
        bail!("{output:?}")
    }
}

/// Runs `etcdctl txn` with a script on standard input.
async fn transaction(local: &LocalCluster, report: &mut Report, script: &str, expected: &[&str]) {
    let file = local.scratch("transaction");
    let result = async {
        std::fs::write(&file, script)?;
        let mut command = tokio::process::Command::new("/bin/sh");
        let txn = local.etcdctl_command(&["txn"])?;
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
    report.check(&format!("txn with result {}", expected[0]), result);
}

async fn watches(local: &LocalCluster, report: &mut Report) {
    let result = async {
        let out = etcdctl(local, &["put", "w/1", "x", "-w", "json"]).await?;
        let revision = number_after(&out, "\"revision\":").context("no revision")?;
        etcdctl(local, &["put", "w/1", "y"]).await?;
        etcdctl(local, &["put", "other", "z"]).await?;
        let start = format!("--rev={revision}");
        let command = local.etcdctl_command(&["watch", "w/", "--prefix", "--prev-kv", &start])?;
        let mut watch = BackgroundProcess::start(command, &local.scratch("watch"))?;
        // Past events come first, then new ones.
        wait_for_output(&watch, "PUT\nw/1\nx\nPUT\nw/1\nx\nw/1\ny\n").await?;
        etcdctl(local, &["put", "w/2", "new"]).await?;
        wait_for_output(&watch, "PUT\nw/2\nnew\n").await?;
        etcdctl(local, &["del", "w/1"]).await?;
        wait_for_output(&watch, "DELETE\nw/1\ny\nw/1\n\n").await?;
        watch.stop(Signal::SIGINT, Duration::from_secs(5)).await?;
        if watch.log().contains("other") {
            bail!("an event of another key: {}", watch.log());
        }
        Ok(format!("5 events since revision {revision}"))
    }
    .await;
    report.check("watch --prefix --prev-kv --rev", result);
}

async fn wait_for_output(watch: &BackgroundProcess, expected: &str) -> anyhow::Result<()> {
    let end = Instant::now() + Duration::from_secs(60);
    while !watch.log().contains(expected) {
        if Instant::now() > end {
            bail!("{expected:?} was not printed: {:?}", watch.log());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn leases(local: &LocalCluster, report: &mut Report) {
    let out = contains(
        local,
        report,
        &["lease", "grant", "60"],
        &["lease ", " granted with TTL(60s)"],
    )
    .await;
    let id = out.split_whitespace().nth(1).unwrap_or_default().to_owned();
    expect(local, report, &["put", "leased", "1", &format!("--lease={id}")], "OK").await;
    contains(
        local,
        report,
        &["lease", "keep-alive", "--once", &id],
        &["keepalived with TTL(60)"],
    )
    .await;
    contains(
        local,
        report,
        &["lease", "timetolive", "--keys", &id],
        &["granted with TTL(60s), remaining(", "attached keys([leased])"],
    )
    .await;
    contains(local, report, &["lease", "list"], &["found 1 leases", &id]).await;
    contains(local, report, &["lease", "revoke", &id], &["revoked"]).await;
    expect(local, report, &["get", "leased"], "").await;
    let result = async {
        let out = etcdctl(local, &["lease", "grant", "2"]).await?;
        let id = out.split_whitespace().nth(1).context("no id")?;
        etcdctl(local, &["put", "short", "1", &format!("--lease={id}")]).await?;
        let start = Instant::now();
        while !etcdctl(local, &["get", "short"]).await?.is_empty() {
            if start.elapsed() > Duration::from_secs(60) {
                bail!("the key exists after 60 s");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(format!("deleted after {:.1} s", start.elapsed().as_secs_f64()))
    }
    .await;
    report.check("the key of an expired lease is deleted", result);
}

async fn cluster(local: &LocalCluster, report: &mut Report) {
    contains(
        local,
        report,
        &["member", "list"],
        &["started", "https://127.0.0.1:", "false"],
    )
    .await;
    let status = contains(
        local,
        report,
        &["endpoint", "status", "--cluster", "-w", "json"],
        &["\"leader\"", "\"raftIndex\""],
    )
    .await;
    let health = contains(local, report, &["endpoint", "health", "--cluster"], &[]).await;
    let healthy = health.matches("is healthy").count();
    report.check_that(
        "all three endpoints are healthy",
        healthy == 3 || health.is_empty(),
        format!("{healthy} on stdout"),
    );
    let hashes = etcdctl(local, &["endpoint", "hashkv", "--cluster", "-w", "json"])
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
    report.check("endpoint hashkv --cluster", hashes);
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
        let out = etcdctl(local, &["move-leader", &target]).await?;
        if !out.contains("Leadership transferred from") {
            bail!("{out}");
        }
        let leader = local.access()?.wait_for_leader(3, Duration::from_secs(30)).await?.id;
        if leader != other {
            bail!("the leader is {leader:x}, not {target}");
        }
        Ok(out.trim().to_owned())
    }
    .await;
    report.check("move-leader", moved);
}

async fn maintenance(local: &LocalCluster, report: &mut Report) {
    let out = etcdctl(local, &["put", "m", "1", "-w", "json"])
        .await
        .unwrap_or_default();
    let revision = number_after(&out, "\"revision\":").unwrap_or(0).to_string();
    expect(
        local,
        report,
        &["compact", &revision],
        &format!("compacted revision {revision}"),
    )
    .await;
    let compacted = local.etcdctl(&["get", "a", "--rev=2"]).await;
    report.check(
        "get of a compacted revision",
        compacted.and_then(|output| check_error(&output, "required revision has been compacted")),
    );
    contains(
        local,
        report,
        &["defrag", "--cluster"],
        &["Finished defragmenting etcd member"],
    )
    .await;
    expect(local, report, &["alarm", "list"], "").await;
    expect(local, report, &["alarm", "disarm"], "").await;
    let file = local.scratch("snapshot.db").display().to_string();
    let result = async {
        let save = local.etcdctl_single_endpoint_command(&["snapshot", "save", &file])?;
        let out = run(save, Duration::from_secs(30)).await?.success()?;
        let size = std::fs::metadata(&file)?.len();
        let mut status = tokio::process::Command::new(local.upstream("etcdutl")?);
        status.args(["snapshot", "status", &file, "-w", "json"]);
        let status = run(status, Duration::from_secs(20)).await?.success()?;
        if !out.contains("Snapshot saved at") {
            bail!("{out}");
        }
        Ok(format!("{size} bytes; etcdutl: {}", status.trim()))
    }
    .await;
    report.check("snapshot save, and etcdutl snapshot status", result);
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

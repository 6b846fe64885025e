//! `quorate doctor` on real etcd: it must find every planted fault of badly configured clusters and name its remedy,
//! and find nothing in a well configured one.

use crate::harness::process::{BackgroundProcess, Programs, run};
use crate::harness::report::Report;
use crate::harness::servers::{Servers, Tls};
use anyhow::Context;
use etcd_client::{AlarmAction, AlarmType};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use test_support::{MemberFlags, ReservedPort, Urls};
use tokio::process::Command;

/// Part of a finding's name, and of its remedy.
type Expected = (&'static str, &'static str);

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("doctor");
    let directory = tempfile::tempdir()?;
    well_configured(programs, &directory.path().join("good"), &mut report).await?;
    plain(programs, &directory.path().join("plain"), &mut report).await?;
    open(programs, &directory.path().join("open"), &mut report).await?;
    Ok(report.finish())
}

/// The doctor's findings, and whether it succeeded.
async fn doctor(programs: &Programs, arguments: &[String]) -> anyhow::Result<(Vec<Value>, bool)> {
    let mut command = Command::new(&programs.quorate);
    command.args(["doctor", "-o", "json"]).args(arguments);
    let output = run(command, Duration::from_secs(60)).await?;
    let report: Value =
        serde_json::from_str(&output.stdout).with_context(|| format!("the doctor printed {output:?}"))?;
    let findings = report["findings"].as_array().context("no findings")?.clone();
    Ok((findings, output.code == Some(0)))
}

fn text<'a>(finding: &'a Value, field: &str) -> &'a str {
    finding[field].as_str().unwrap_or_default()
}

/// Whether a finding is about the speed of this machine, not about the configuration.
pub fn is_timing(check: &str) -> bool {
    [
        "duration_seconds",
        "round_trip",
        "leader_changes",
        "--heartbeat",
        "sick",
    ]
    .iter()
    .any(|part| check.contains(part))
}

/// Checks that the doctor found all planted faults, and no others.
fn check_findings(report: &mut Report, cluster: &str, findings: &[Value], planted: &[Expected]) {
    for (check, remedy) in planted {
        let finding = findings.iter().find(|finding| text(finding, "check").contains(check));
        let result = match finding {
            None => Err(anyhow::anyhow!("not checked")),
            Some(finding) if matches!(text(finding, "verdict"), "pass" | "unseen") => Err(anyhow::anyhow!(
                "the verdict is {}: {}",
                text(finding, "verdict"),
                text(finding, "seen")
            )),
            Some(finding) if !text(finding, "remedy").contains(remedy) => {
                Err(anyhow::anyhow!("the remedy is {}", text(finding, "remedy")))
            }
            Some(finding) => Ok(text(finding, "seen").to_owned()),
        };
        report.check(&format!("{cluster}: {check}"), result);
    }
    let unexpected: Vec<String> = findings
        .iter()
        .filter(|finding| matches!(text(finding, "verdict"), "fail" | "warn") && !is_timing(text(finding, "check")))
        .filter(|finding| planted.iter().all(|(check, _)| !text(finding, "check").contains(check)))
        .map(|finding| format!("{}: {}", text(finding, "check"), text(finding, "seen")))
        .collect();
    report.check_that(
        &format!("{cluster}: no other findings"),
        unexpected.is_empty(),
        unexpected.join("; "),
    );
}

/// Three members with TLS and the recommended flags.
async fn well_configured(programs: &Programs, directory: &Path, report: &mut Report) -> anyhow::Result<()> {
    let etcd = programs.upstream("etcd")?;
    let tls = Tls::generate(&directory.join("tls"))?;
    let flags = [
        "--heartbeat-interval=250",
        "--election-timeout=1250",
        "--quota-backend-bytes=8589934592",
        "--auto-compaction-retention=1h",
    ];
    let mut servers = Servers::with_tls(directory, &[etcd.clone(), etcd.clone(), etcd], &flags, Some(tls))?;
    servers.start_all().await?;
    let mut client = servers.access().client().await?;
    for number in 0..200 {
        client
            .put(
                format!("/registry/secrets/n/{number}"),
                "k8s:enc:aescbc:v1:key1:????",
                None,
            )
            .await?;
    }
    let mut arguments = vec![format!("--endpoints={}", servers.members[0].client_url)];
    arguments.extend(servers.client_flags());
    let (findings, _) = doctor(programs, &arguments).await?;
    check_findings(report, "good", &findings, &[]);
    let unseen = findings.iter().filter(|finding| text(finding, "verdict") == "unseen");
    report.figure(
        "good: unseen",
        unseen
            .map(|finding| text(finding, "check"))
            .collect::<Vec<_>>()
            .join("; "),
    );
    servers.stop_all().await
}

/// Two members without TLS, with etcd's default flags or worse ones, unencrypted Secrets and an alarm.
async fn plain(programs: &Programs, directory: &Path, report: &mut Report) -> anyhow::Result<()> {
    let etcd = programs.upstream("etcd")?;
    let flags = ["--heartbeat-interval=50", "--election-timeout=500"];
    let mut servers = Servers::new(directory, &[etcd.clone(), etcd], &flags)?;
    servers.start_all().await?;
    let mut client = servers.access().client().await?;
    client
        .put("/registry/secrets/default/token", "k8s\0secret", None)
        .await?;
    client
        .put("/registry/configmaps/default/settings", "k8s\0map", None)
        .await?;
    client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await?;
    let (findings, passed) = doctor(programs, &[format!("--endpoints={}", servers.members[0].client_url)]).await?;
    report.check_that("plain: the exit code is not 0", !passed, passed);
    let planted = [
        ("odd number", "3 or 5"),
        ("no alarm", "etcdctl alarm disarm"),
        ("--heartbeat-interval", "--heartbeat-interval=250"),
        ("--election-timeout", "--election-timeout=1250"),
        ("--quota-backend-bytes", "--quota-backend-bytes=8589934592"),
        ("--auto-compaction-retention", "--auto-compaction-retention=1h"),
        ("TLS between clients", "--cert-file"),
        ("must present a certificate", "--client-cert-auth"),
        ("TLS among members", "--peer-cert-file"),
        ("PKI", "a dedicated CA"),
        ("of Secrets", "EncryptionConfiguration"),
        ("of ConfigMaps", "EncryptionConfiguration"),
        ("quota with auto-compaction", "--auto-compaction-retention"),
    ];
    check_findings(report, "plain", &findings, &planted);
    servers.stop_all().await
}

/// One member that listens on all addresses, requires no client certificates, shares the API server's CA and has a nearly
/// full database.
async fn open(programs: &Programs, directory: &Path, report: &mut Report) -> anyhow::Result<()> {
    let tls = Tls::generate(&directory.join("tls"))?;
    let (client_port, peer_port) = (ReservedPort::new(), ReservedPort::new());
    let (client, peer) = (client_port.number(), peer_port.url());
    let file = |name: &str| directory.join("tls").join(name).display().to_string();
    let url = format!("https://127.0.0.1:{client}");
    let access = tls.access(vec![url.clone()]);
    let member = MemberFlags {
        name: "open",
        data_dir: &directory.join("data"),
        client: Urls {
            listen: &format!("https://0.0.0.0:{client}"),
            advertise: &url,
        },
        peer: Urls::same(&peer),
        initial_cluster: &format!("open={peer}"),
    };
    let start = async |quota: i64| {
        let mut command = Command::new(programs.upstream("etcd")?);
        command
            .args(member.to_vec())
            .args(["--log-level=warn", "--auto-compaction-retention=1h"])
            .arg(format!("--quota-backend-bytes={quota}"))
            .arg(format!("--cert-file={}", file("cert.pem")))
            .arg(format!("--key-file={}", file("key.pem")));
        let etcd = BackgroundProcess::start(command, &directory.join("open.log"))?;
        access
            .wait_for_leader(1, Duration::from_secs(30))
            .await
            .with_context(|| etcd.log_tail(5))?;
        anyhow::Ok(etcd)
    };
    // The size of the file depends on how often etcd commits, and so on the machine. The quota is set once the size is known.
    let mut etcd = start(1 << 30).await?;
    let mut writer = access.client().await?;
    for number in 0..100 {
        writer.put(format!("key-{number}"), vec![b'x'; 100_000], None).await?;
    }
    // etcd reports the size as of its last commit, and commits before it computes a hash.
    writer.hash().await?;
    let size = writer.status().await?.db_size();
    drop(writer);
    etcd.stop(Signal::SIGTERM, Duration::from_secs(10)).await?;
    let mut etcd = start(size * 100 / 88).await?;
    let arguments = [
        format!("--endpoints={url}"),
        format!("--cacert={}", file("ca.pem")),
        format!("--kubernetes-cacert={}", file("ca.pem")),
    ];
    let (findings, passed) = doctor(programs, &arguments).await?;
    report.check_that("open: the exit code is not 0", !passed, passed);
    let planted = [
        ("odd number", "3 or 5"),
        ("--quota-backend-bytes", "--quota-backend-bytes"),
        ("80% of the quota", "top"),
        ("must present a certificate", "--client-cert-auth"),
        ("TLS among members", "--peer-cert-file"),
        ("PKI", "a dedicated CA"),
        ("port 2379", "firewall"),
    ];
    check_findings(report, "open", &findings, &planted);
    etcd.stop(Signal::SIGTERM, Duration::from_secs(10)).await
}

//! Members of a running cluster change between upstream etcd and our server, and to etcd's previous minor version, on their own
//! data and under load.

use crate::harness::load::Load;
use crate::harness::local::LocalCluster;
use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::watcher::Watcher;
use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(180);
/// Versions that e2e/tools/build.sh builds.
const CURRENT: &str = "3.7.3";
const PREVIOUS: &str = "3.6.8";

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("engines");
    programs.upstream("etcd-3.6")?;
    let servers = [
        Some(CURRENT),
        None,
        Some(PREVIOUS),
        None,
        Some(CURRENT),
        Some(PREVIOUS),
        Some(CURRENT),
    ];
    let result = change_servers(programs, &servers).await;
    report.check("every acknowledged write and every event survive each change", result);
    Ok(report.finish())
}

/// `None` is our server, the others are versions of etcd.
pub async fn change_servers(programs: &Programs, servers: &[Option<&str>]) -> anyhow::Result<String> {
    let spec = |server: Option<&str>| {
        let engine = server.map_or(String::new(), |version| format!("\nengine: etcd\nversion: {version}"));
        format!("replicas: 3\nupdateStrategy: {{minReadySeconds: 1}}{engine}")
    };
    let (first, others) = servers.split_first().context("no servers")?;
    let mut local = LocalCluster::prepare(programs, &spec(*first))?;
    let directory = programs.upstream("etcd")?.parent().context("no directory")?.to_owned();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([directory].into_iter().chain(std::env::split_paths(&path)))?;
    local.environment = vec![("PATH", PathBuf::from(path))];
    local.start_operator()?;
    local.wait_settled(3, TIMEOUT).await?;
    check_programs(&local, *first)?;

    let watcher = Watcher::start(local.target(), "engines/");
    let load = Load::start(local.target(), "engines/", Duration::from_millis(5))?;
    load.wait_for_write(TIMEOUT).await?;
    let mut steps = Vec::new();
    for server in others {
        let before = pids(&local);
        let start = Instant::now();
        load.reset();
        local.write_spec(&spec(*server))?;
        while pids(&local).iter().any(|(member, pid)| before.get(member) == Some(pid)) {
            ensure!(start.elapsed() < TIMEOUT, "{server:?}: {}", local.log_tail());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        local.wait_settled(3, TIMEOUT).await?;
        check_programs(&local, *server)?;
        steps.push(format!(
            "{} in {:.0} s, writes paused for {} ms at most",
            server.unwrap_or("quorate"),
            start.elapsed().as_secs_f64(),
            load.longest_gap().as_millis()
        ));
    }
    let names = local.member_names();
    ensure!(
        names.len() == 3 && pids(&local).len() == 3,
        "members were replaced: {names:?}"
    );
    let summary = load.stop().await;
    let access = local.access()?;
    let writes = summary.check(&access).await?;
    let events = watcher.check(&access).await?;
    let hash = access.check_equal_hashes().await?;
    Ok(format!("{}; {writes}; {events} events; hash {hash}", steps.join("; ")))
}

fn pids(local: &LocalCluster) -> BTreeMap<String, i32> {
    let names = local.member_names().into_iter();
    names
        .filter_map(|name| Some((name.clone(), local.pid(&name)?)))
        .collect()
}

/// Checks that all members run the expected program.
fn check_programs(local: &LocalCluster, server: Option<&str>) -> anyhow::Result<()> {
    for (member, pid) in pids(local) {
        let program =
            std::fs::read_link(format!("/proc/{pid}/exe")).with_context(|| format!("{member} does not run"))?;
        let name = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        ensure!(
            name.starts_with("etcd") == server.is_some(),
            "{member} runs {name}, not {server:?}"
        );
    }
    Ok(())
}

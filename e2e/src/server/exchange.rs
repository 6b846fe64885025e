//! Snapshots and data directories moved from our server to real etcd and back, with the same keys, revisions and hashes.

mod cluster;

use crate::harness::access::Access;
use crate::harness::process::{Programs, run};
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use anyhow::{Context, bail};
use etcd_client::{Compare, CompareOp, GetOptions, PutOptions, Txn, TxnOp};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

/// A server and its offline tool.
#[derive(Debug)]
struct Implementation {
    name: &'static str,
    server: PathBuf,
    etcdutl: PathBuf,
}

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let etcdctl = programs.upstream("etcdctl")?;
    let real = Implementation {
        name: "etcd",
        server: programs.upstream("etcd")?,
        etcdutl: programs.upstream("etcdutl")?,
    };
    // Our server acts as etcdutl when it is called by that name.
    let etcdutl_link = temp.path().join("etcdutl");
    std::os::unix::fs::symlink(std::path::absolute(&programs.server)?, &etcdutl_link)?;
    let ours = Implementation {
        name: "quorate",
        server: programs.server.clone(),
        etcdutl: etcdutl_link,
    };
    let mut report = Report::new("exchange");
    for (n, (from, to)) in [(&ours, &real), (&real, &ours)].into_iter().enumerate() {
        let directory = temp.path().join(n.to_string());
        let title = format!("{} -> {}: snapshot", from.name, to.name);
        let result = snapshot(&etcdctl, from, to, &directory.join("snapshot"), &mut report).await;
        report.check(&format!("{title}: keys, revisions, history, HashKV"), result);
        let result = data_directory(from, to, &directory.join("swap")).await;
        report.check(
            &format!("{} -> {}: data directory, and back", from.name, to.name),
            result,
        );
        let result = cluster::exchange(from, to, &directory.join("members")).await;
        let title = format!(
            "{} -> {}: a cluster with users, leases and an alarm",
            from.name, to.name
        );
        report.check(&title, result);
    }
    Ok(report.finish())
}

/// Writes updated and deleted keys, a lease, a transaction and a large value, and compacts.
async fn fill(access: &Access) -> anyhow::Result<()> {
    let mut client = access.client().await?;
    let lease = client.lease_grant(3600, None).await?.id();
    for n in 0..300 {
        client
            .put(format!("key/{:03}", n % 120), format!("value {n}"), None)
            .await?;
    }
    client
        .put("leased", "x", Some(PutOptions::new().with_lease(lease)))
        .await?;
    client.put(vec![0, 255, 1], vec![254u8; 300_000], None).await?;
    client.delete("key/007", None).await?;
    client.put("key/007", "again", None).await?;
    let compacted = access.revision().await? - 60;
    client.compact(compacted, None).await?;
    let operations = [
        TxnOp::put("t/1", "1", None),
        TxnOp::put("t/2", "2", None),
        TxnOp::delete("key/009", None),
    ];
    let txn = Txn::new()
        .when([Compare::version("key/009", CompareOp::Greater, 0)])
        .and_then(operations);
    if !client.txn(txn).await?.succeeded() {
        bail!("the transaction's condition was not met");
    }
    for n in 0..50 {
        client.put(format!("tail/{n}"), "t", None).await?;
    }
    Ok(())
}

#[derive(Debug, PartialEq)]
struct KeyRecord {
    key: Vec<u8>,
    value: Vec<u8>,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

/// Everything that a client can read.
#[derive(Debug, PartialEq)]
struct Content {
    revision: i64,
    keys: Vec<KeyRecord>,
    /// Keys and their revisions, 30 revisions earlier.
    earlier: Vec<(Vec<u8>, i64)>,
    hash: u32,
    compacted: i64,
}

/// Reads the content at a revision; `None`: the latest.
async fn read_content(access: &Access, revision: Option<i64>) -> anyhow::Result<Content> {
    let mut client = access.client().await?;
    let all = GetOptions::new().with_all_keys();
    let current = client
        .get("", Some(all.clone().with_revision(revision.unwrap_or(0))))
        .await?;
    let latest = current.header().context("no header")?.revision();
    let revision = revision.unwrap_or(latest);
    let earlier = client.get("", Some(all.with_revision(revision - 30))).await?;
    let hash = client.hash_kv(revision).await?;
    Ok(Content {
        revision,
        keys: current
            .kvs()
            .iter()
            .map(|kv| KeyRecord {
                key: kv.key().to_vec(),
                value: kv.value().to_vec(),
                create_revision: kv.create_revision(),
                mod_revision: kv.mod_revision(),
                version: kv.version(),
                lease: kv.lease(),
            })
            .collect(),
        earlier: earlier
            .kvs()
            .iter()
            .map(|kv| (kv.key().to_vec(), kv.mod_revision()))
            .collect(),
        hash: hash.hash(),
        compacted: hash.compact_version(),
    })
}

fn compare(before: &Content, after: &Content) -> anyhow::Result<String> {
    if before.keys != after.keys {
        let differ = before.keys.iter().zip(&after.keys).find(|(a, b)| a != b);
        bail!(
            "{} keys before, {} after; first difference: {differ:?}",
            before.keys.len(),
            after.keys.len()
        );
    }
    if before.earlier != after.earlier {
        bail!(
            "the history differs: {} keys before, {} after",
            before.earlier.len(),
            after.earlier.len()
        );
    }
    if (before.hash, before.compacted) != (after.hash, after.compacted) {
        let (a, b) = ((before.hash, before.compacted), (after.hash, after.compacted));
        bail!("HashKV and compacted revision are {a:?} before, {b:?} after");
    }
    Ok(format!(
        "{} keys, {} earlier, revision {}, hash {}",
        before.keys.len(),
        before.earlier.len(),
        before.revision,
        before.hash
    ))
}

async fn snapshot(
    etcdctl: &Path,
    from: &Implementation,
    to: &Implementation,
    directory: &Path,
    report: &mut Report,
) -> anyhow::Result<String> {
    let mut source = Servers::new(&directory.join("from"), std::slice::from_ref(&from.server), &[])?;
    source.start_all().await?;
    fill(&source.access()).await?;
    let before = read_content(&source.access(), None).await?;
    let file = directory.join("snapshot.db").display().to_string();
    let mut save = Command::new(etcdctl);
    save.args(["snapshot", "save", &file, "--endpoints", &source.members[0].client_url]);
    run(save, Duration::from_secs(30)).await?.success()?;
    source.stop_all().await?;

    let status = async {
        let mut status = Command::new(&to.etcdutl);
        status.args(["snapshot", "status", &file, "-w", "json"]);
        let out = run(status, Duration::from_secs(30)).await?.success()?;
        let value: serde_json::Value = serde_json::from_str(&out)?;
        let (revision, keys) = (value["revision"].as_i64(), value["totalKey"].as_i64().unwrap_or(0));
        if revision != Some(before.revision) || keys < i64::try_from(before.keys.len())? {
            bail!(
                "{out}, expected revision {} and {} keys",
                before.revision,
                before.keys.len()
            );
        }
        Ok(out.trim().to_owned())
    };
    let title = format!("{} -> {}: snapshot status", from.name, to.name);
    report.check(&title, status.await);

    let mut target = Servers::new(&directory.join("to"), std::slice::from_ref(&to.server), &[])?;
    let mut restore = Command::new(&to.etcdutl);
    restore
        .args(["snapshot", "restore", &file])
        .arg(format!("--name={}", target.members[0].name))
        .arg(format!("--initial-cluster={}", target.initial_cluster()))
        .arg(format!("--initial-advertise-peer-urls={}", target.first_peer_url()))
        .arg(format!("--data-dir={}", target.members[0].data.display()));
    let output = run(restore, Duration::from_secs(60)).await?;
    let restored = output.success().map(|_| "accepted");
    let title = format!("{} -> {}: snapshot restore", from.name, to.name);
    report.check(&title, restored);
    target.start_all().await?;
    let after = read_content(&target.access(), Some(before.revision)).await?;
    let comparison = compare(&before, &after)?;
    let next = target.access().put("after", "restore").await?;
    if next <= before.revision {
        bail!("the first write after the restore has revision {next}");
    }
    target.stop_all().await?;
    Ok(comparison)
}

/// Runs the other program on a data directory, and then the first one again. Each of them writes to it.
async fn data_directory(from: &Implementation, to: &Implementation, directory: &Path) -> anyhow::Result<String> {
    let mut servers = Servers::new(directory, std::slice::from_ref(&from.server), &["--snapshot-count=100"])?;
    servers.start_all().await?;
    fill(&servers.access()).await?;
    let mut before = read_content(&servers.access(), None).await?;
    let mut comparison = String::new();
    for program in [&to.server, &from.server] {
        servers.stop(0, Signal::SIGTERM).await?;
        servers.set_program(0, program);
        servers.start_all().await?;
        let after = read_content(&servers.access(), Some(before.revision)).await?;
        comparison = compare(&before, &after).with_context(|| format!("with {}", program.display()))?;
        fill(&servers.access()).await?;
        before = read_content(&servers.access(), None).await?;
    }
    servers.stop_all().await?;
    Ok(comparison)
}

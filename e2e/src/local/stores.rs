//! Backups in object stores that others wrote: versitygw for S3, Azurite, and fake-gcs-server.
//!
//! Each store gets a schedule that keeps one backup, destinations with mistakes, and a restore that finds its backup by a listing.

mod servers;

use crate::harness::local::LocalCluster;
use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use servers::{Expiry, Store};
use std::time::Duration;
use test_support::store::BUCKET;

/// Longer than the minute between two backups of the schedule.
const TIMEOUT: Duration = Duration::from_secs(180);
const SPEC: &str = "replicas: 1";
const SCHEDULE: &str = ", schedule: '* * * * *', immediate: true, retention: {keepLast: 1, minKeep: 1}";

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("stores");
    let (versioned, locked, key, signature, google) = tokio::join!(
        check(programs, Store::s3(programs, Expiry::Deleted)),
        check(programs, Store::s3(programs, Expiry::Locked)),
        check(programs, Store::azure(programs, "accountKey")),
        check(programs, Store::azure(programs, "sasToken")),
        check(programs, Store::google(programs)),
    );
    report.check("S3 with versions (versitygw)", versioned);
    report.check("S3 with Object Lock (versitygw)", locked);
    report.check("Azure with an account key (Azurite)", key);
    report.check("Azure with a shared access signature (Azurite)", signature);
    report.check("Google Cloud Storage (fake-gcs-server)", google);
    Ok(report.finish())
}

async fn check(programs: &Programs, store: impl Future<Output = anyhow::Result<Store>>) -> anyhow::Result<String> {
    let store = store.await?;
    let mut local = LocalCluster::create(programs, SPEC, 1).await?;
    let mut client = local.access()?.client().await?;
    // Random, so that compression does not shrink it.
    let values: Vec<Vec<u8>> = (0..store.mib).map(|_| random_mebibyte()).collect();
    for (n, value) in values.iter().enumerate() {
        client.put(format!("data/{n}"), value.as_slice(), None).await?;
    }

    local.extra_documents = store.secrets.clone() + &backup("policy", &store.destination(BUCKET, "valid"), SCHEDULE);
    for mistake in &store.mistakes {
        local.extra_documents += &backup(mistake.name, &store.destination(mistake.bucket, mistake.secret), "");
    }
    local.write_spec(SPEC)?;
    let first = local.wait_for_log("backup policy-", TIMEOUT).await?;
    ensure!(first.contains("read back and verified"), "{first}");
    for mistake in &store.mistakes {
        let line = local
            .wait_for_log(&format!("backup {}: ", mistake.name), TIMEOUT)
            .await?;
        ensure!(line.contains(mistake.error), "{:?} is missing: {line}", mistake.error);
    }
    let expired = wait_for_expiry(&local, &store).await?;
    drop(local);

    let source = store.destination(BUCKET, "valid");
    let spec = format!("{SPEC}\nbootstrap: {{restore: {{source: {source}}}}}");
    let mut restored = LocalCluster::prepare(programs, &spec)?;
    restored.extra_documents = store.secrets.clone();
    restored.write_spec(&spec)?;
    restored.start_operator()?;
    restored.wait_settled(1, TIMEOUT).await?;
    let mut client = restored.access()?.client().await?;
    for (n, value) in values.iter().enumerate() {
        let response = client.get(format!("data/{n}"), None).await?;
        let found = response.kvs().first().map(|found| found.value());
        ensure!(found == Some(value.as_slice()), "data/{n} differs after the restore");
    }
    Ok(format!(
        "{} MiB backed up and restored; {expired}; {} mistakes explained",
        store.mib,
        store.mistakes.len()
    ))
}

fn random_mebibyte() -> Vec<u8> {
    let mut value = vec![0; 1 << 20];
    rand::fill(value.as_mut_slice());
    value
}

/// `fields` are further fields of the spec, starting with a comma.
fn backup(name: &str, destination: &str, fields: &str) -> String {
    format!(
        "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: {name}}}\n\
         spec: {{clusterRef: {{name: db}}, destination: {destination}{fields}}}\n"
    )
}

/// Waits until the schedule's second backup has displaced the first.
async fn wait_for_expiry(local: &LocalCluster, store: &Store) -> anyhow::Result<&'static str> {
    if store.expiry == Expiry::Locked {
        local.wait_for_log("RemoveDelayed", TIMEOUT).await?;
        return Ok("the deletion of a locked backup is delayed");
    }
    let has_expired = async || {
        let log = local.log();
        let verified = log.lines().filter(|line| line.contains("read back and verified"));
        let mut names = verified.filter_map(|line| line.split([' ', ':']).find(|word| word.starts_with("policy-")));
        let (first, listing) = (names.next().context("no backup")?, store.listing().await?);
        let is_displaced = names.any(|later| later != first && listing.contains(later));
        ensure!(is_displaced && !listing.contains(first), "{first} is kept: {listing}");
        Ok("nothing is left of an expired backup")
    };
    let result = until(TIMEOUT, "a backup expires", has_expired).await;
    result.with_context(|| local.log_tail())
}

//! Several clusters serve checked clients and record a continuous backup, while rounds of random accidents happen.
//!
//! Invariants:
//! 1. After the causes of a round have ended, every cluster becomes `Ready` without help.
//! 2. A round destroys at most one copy of a cluster's data, so no acknowledged write may be lost.
//! 3. A long outage gives one page, nothing pages without an outage, and every alert ends with its cause.

mod accidents;
mod alerts;
mod clients;

use super::backup::delete_all_members;
use super::cluster::Cluster;
use super::continuous::{start_recording, wait_for_archive};
use super::kubernetes::Kubernetes;
use super::operator;
use super::s3::S3Server;
use crate::harness::load::Summary;
use crate::harness::process::own_memory_mib;
use crate::harness::report::summarize;
use crate::harness::wait::until;
use accidents::Round;
use alerts::Prometheus;
use anyhow::{Context, ensure};
use clients::Clients;
use futures_util::future::try_join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::time::{Duration, Instant, SystemTime};

const CLUSTERS: usize = 3;
const OUTAGE_EVERY: usize = 5;
const HEAL_TIMEOUT: Duration = Duration::from_secs(600);
const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 3
  recovery: {fromBackup: Automatic}
  repair: {after: 60s}
  resources: {requests: {cpu: 20m, memory: 64Mi}}
  updateStrategy: {minReadySeconds: 2}
";
/// Of one cluster: its members, and as many retained volumes.
const VOLUMES_MAX: usize = 6;

pub async fn run(k8s: &Kubernetes, seed: u64, duration: Duration) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let prometheus = Prometheus::start(k8s).await?;
    let start = Instant::now();
    ordinary_operations(k8s, &prometheus).await?;
    let clusters = try_join_all((1..=CLUSTERS).map(|number| create(k8s, &s3, number))).await?;
    let mut random = StdRng::seed_from_u64(seed);
    let mut writes: Vec<Vec<Summary>> = clusters.iter().map(|_| Vec::new()).collect();
    let (mut heal_times, mut downtime) = (Vec::new(), Duration::ZERO);
    let (mut pages, mut wrong_alerts) = (0, 0);
    while heal_times.is_empty() || start.elapsed() < duration {
        let round_start = SystemTime::now();
        let number = heal_times.len() + 1;
        let prefix = format!("soak/{number}/");
        let clients = try_join_all(clusters.iter().map(|cluster| Clients::start(cluster, &prefix))).await?;
        let choose = if number % OUTAGE_EVERY == 1 {
            Round::outage
        } else {
            Round::choose
        };
        let round = choose(&mut random, clusters.len());
        println!("    round {number} of seed {seed}: {round}");
        round.happen(&clusters).await?;
        let ended = Instant::now();
        try_join_all(clusters.iter().map(wait_ready)).await?;
        heal_times.push(ended.elapsed());
        let mut round_downtime = Duration::ZERO;
        let outcomes = try_join_all(clients.into_iter().map(Clients::check)).await?;
        for ((outcome, writes), cluster) in outcomes.into_iter().zip(&mut writes).zip(&clusters) {
            // A wrong alert does not end the run, so that the data is still checked.
            match prometheus
                .compare(&cluster.namespace, round_start, &outcome.outages)
                .await
            {
                Ok(has_paged) => pages += usize::from(has_paged),
                Err(error) => {
                    println!("      wrong alerts: {error:#}");
                    wrong_alerts += 1;
                }
            }
            for outage in &outcome.outages {
                round_downtime += outage.end.duration_since(outage.start)?;
            }
            writes.push(outcome.writes);
        }
        downtime += round_downtime;
        println!(
            "      healed in {} s; {} s without quorum; {pages} pages so far; {}",
            heal_times[number - 1].as_secs(),
            round_downtime.as_secs(),
            footprint(&clusters).await?
        );
    }
    let footprint = footprint(&clusters).await?;
    try_join_all(
        clusters
            .iter()
            .zip(&writes)
            .map(|(cluster, writes)| restore(cluster, writes)),
    )
    .await?;
    for cluster in &clusters {
        k8s.delete_namespace(&cluster.namespace).await?;
    }
    s3.stop().await?;
    let acknowledged = writes
        .iter()
        .flatten()
        .flat_map(Summary::acknowledged_revisions)
        .count();
    let summary = format!(
        "0 of {acknowledged} acknowledged writes lost; {} s without quorum in {CLUSTERS} clusters; time to heal: {}; \
         {pages} pages; at the end: {footprint}",
        downtime.as_secs(),
        summarize(&heal_times)
    );
    ensure!(
        wrong_alerts == 0,
        "the alerts were wrong {wrong_alerts} times; {summary}"
    );
    Ok(summary)
}

/// A slow start, scaling, an update, an operator restart, hibernation, a slow wake-up and a deletion page nobody.
async fn ordinary_operations(k8s: &Kubernetes, prometheus: &Prometheus) -> anyhow::Result<()> {
    let (namespace, start) = ("e2e-soak-ordinary", SystemTime::now());
    let cluster = Cluster::new(k8s, namespace, "db");
    let start_slowly = async || {
        k8s.kubectl(&["-n", namespace, "create", "quota", "slow", "--hard=pods=1"])
            .await?;
        k8s.apply(namespace, MANIFEST).await?;
        tokio::time::sleep(Duration::from_secs(80)).await;
        k8s.kubectl(&["-n", namespace, "delete", "quota", "slow"]).await?;
        wait_ready(&cluster).await
    };
    let scale = async |replicas: usize| {
        let manifest = MANIFEST.replace("replicas: 3", &format!("replicas: {replicas}"));
        k8s.apply(namespace, &manifest).await?;
        cluster.wait_settled(replicas, HEAL_TIMEOUT).await
    };
    k8s.create_restricted_namespace(namespace).await?;
    start_slowly().await?;
    scale(1).await?;
    operator::delete_pod(k8s).await?;
    cluster.patch(r#"{"spec": {"options": {"logLevel": "warn"}}}"#).await?;
    scale(3).await?;
    k8s.apply(namespace, &MANIFEST.replace("replicas: 3", "replicas: 0"))
        .await?;
    until(HEAL_TIMEOUT, "the cluster hibernates", || async {
        cluster.pods().await?.is_empty().then_some(()).context("it has pods")
    })
    .await?;
    start_slowly().await?;
    k8s.delete_namespace(namespace).await?;
    prometheus.compare(namespace, start, &[]).await.map(drop)
}

async fn create(k8s: &Kubernetes, s3: &S3Server, number: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::create(k8s, &format!("e2e-soak-{number}"), "db", MANIFEST, 3).await?;
    start_recording(&cluster, s3).await?;
    Ok(cluster)
}

async fn wait_ready(cluster: &Cluster) -> anyhow::Result<()> {
    let is_ready = || async {
        cluster.wait_settled(3, Duration::ZERO).await?;
        let object = cluster.object().await?;
        let is_ready = Cluster::condition(&object, "Ready").as_deref() == Some("True");
        ensure!(is_ready, "{}", object["status"]["problem"]);
        Ok(())
    };
    let description = format!("{} heals", cluster.namespace);
    until(HEAL_TIMEOUT, &description, is_ready).await
}

/// Describes what must not grow from round to round.
async fn footprint(clusters: &[Cluster]) -> anyhow::Result<String> {
    let (mut objects, mut volumes, mut member_memory) = (0, 0, 0.0_f64);
    for cluster in clusters {
        // The surplus is deleted just after the cluster has healed.
        let count = || count_objects(cluster);
        let (all, claims) = until(HEAL_TIMEOUT, "old volumes are deleted", count).await?;
        objects += all;
        volumes += claims;
        for pod in cluster.pods().await? {
            let pid = super::life_sites::process(&pod.name).ok();
            let memory = pid.and_then(|pid| own_memory_mib(pid.as_raw()));
            member_memory = member_memory.max(memory.unwrap_or_default());
        }
    }
    let operator_memory = own_memory_mib(operator::pid()?).context("the operator has exited")?;
    Ok(format!(
        "operator {operator_memory:.0} MiB, largest member {member_memory:.0} MiB, {objects} objects with {volumes} volumes"
    ))
}

/// The number of objects in a cluster's namespace, and of the volumes among them. Fails if it has too many volumes.
async fn count_objects(cluster: &Cluster) -> anyhow::Result<(usize, usize)> {
    let kinds = "pods,pvc,secrets,configmaps,services,pdb,etcdbackups";
    let all = cluster.k8s.list(&["-n", &cluster.namespace, kinds]).await?;
    let is_volume = |object: &&serde_json::Value| {
        object["kind"] == "PersistentVolumeClaim" && object["metadata"]["deletionTimestamp"].is_null()
    };
    let claims = all.iter().filter(is_volume).count();
    ensure!(claims <= VOLUMES_MAX, "{} has {claims} volumes", cluster.namespace);
    Ok((all.len(), claims))
}

/// Destroys all volumes once everything is archived, and compares the restored data with the writes.
async fn restore(cluster: &Cluster, writes: &[Summary]) -> anyhow::Result<()> {
    let access = cluster.access().await?;
    wait_for_archive(cluster, access.revision().await?).await?;
    let before = cluster.object().await?["status"]["clusterID"].take();
    delete_all_members(cluster).await?;
    let is_recovered = || async {
        let status = cluster.object().await?["status"].take();
        ensure!(status["clusterID"] != before, "{}", status["problem"]);
        Ok(())
    };
    until(HEAL_TIMEOUT, "the cluster is restored", is_recovered).await?;
    wait_ready(cluster).await?;
    for round in writes {
        let result = round.check_latest_values(&access).await;
        result.with_context(|| format!("after the restore of {}", cluster.namespace))?;
    }
    Ok(())
}

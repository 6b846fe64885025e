//! The operator and the commands at a real API server that holds many finished backups.
//!
//! There are no nodes, so the clusters are paused: they are observed and planned, but have no members. The backups are
//! written straight into the API server's store, which takes seconds instead of hours.

use super::{TIMEOUT, tick, time, timed};
use crate::bench::Options;
use crate::bench::control_plane::kube_program;
use crate::harness::api_server::launch;
use crate::harness::process::{BackgroundProcess, CpuTimer, Programs, own_memory_mib, run};
use crate::harness::servers::Servers;
use crate::harness::wait::poll;
use anyhow::{Context, ensure};
use etcd_client::{Txn, TxnOp};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::{Api, Client};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use test_support::ApiServerSetup;
use tokio::process::Command;

/// The operator is measured for this long once it is idle.
const IDLE_TIME: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

fn api(client: &Client, kind: &str) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("quorate.dev", "v1alpha1", kind));
    Api::namespaced_with(client.clone(), "default", &resource)
}

async fn create(client: &Client, kind: &str, name: &str, spec: Value) -> anyhow::Result<DynamicObject> {
    let metadata = json!({"name": name});
    let object = json!({"apiVersion": "quorate.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec});
    Ok(api(client, kind)
        .create(&PostParams::default(), &serde_json::from_value(object)?)
        .await?)
}

/// A completed backup of a policy, as the operator leaves it.
fn backup(cluster: &str, policy: &DynamicObject, age: usize) -> anyhow::Result<(String, Value)> {
    let (owner, (seconds, suffix)) = (format!("{cluster}-hourly"), tick(age)?);
    let (name, at, revision) = (format!("{owner}-{suffix}"), time(seconds + 9)?, 10_000_000 - age);
    let key = format!("production/{cluster}/{name}-{:016x}.db.zst", rand::random::<u64>());
    let checksum = format!("sha256:{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());

    let mut spec = policy.data["spec"].as_object().context("no spec")?.clone();
    spec.retain(|field, _| !["schedule", "suspend", "retention"].contains(&field.as_str()));
    let conditions = [
        ("Ready", "Stored"),
        ("Listed", "Found"),
        ("Restorable", "Stored"),
        ("Verified", "HashMatches"),
    ];
    let conditions = conditions.map(|(kind, reason)| {
        json!({"type": kind, "status": "True", "reason": reason, "message": "the backup is in its store", "lastTransitionTime": at})
    });
    let object = json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdBackup", "spec": spec,
        "metadata": {
            "name": name, "namespace": "default", "uid": format!("{:036x}", rand::random::<u128>()), "generation": 1,
            "creationTimestamp": time(seconds)?, "labels": {"quorate.dev/scheduled-by": owner},
            "annotations": {"quorate.dev/scheduled-at": (seconds * 1000).to_string()},
        },
        "status": {
            "phase": "Completed", "observedGeneration": 1, "startedAt": at, "completedAt": at, "conditions": conditions,
            "verified": {"time": at, "hash": "1a2b3c4d", "revision": revision, "keys": 5000},
            "artifact": {
                "uri": format!("s3://backups/{key}"), "sizeBytes": 5 << 20, "checksum": checksum, "revision": revision,
                "clusterID": "cdf818194e3a8c32", "etcdVersion": "3.7.3", "keys": 5000, "compression": "zstd",
                "store": {"key": key, "manifest": format!("{key}.manifest.json"), "checkedAt": time(tick(1)?.0)?},
            },
        },
    });
    Ok((format!("/registry/quorate.dev/etcdbackups/default/{name}"), object))
}

async fn fill(client: &Client, servers: &Servers, clusters: usize, each: usize) -> anyhow::Result<()> {
    let mut store = servers.access().client().await?;
    for number in 1..=clusters {
        let name = format!("db{number}");
        let spec = json!({"replicas": 1, "paused": true, "tls": {"insecure": true}});
        poll(SECOND, 60 * SECOND, || {
            create(client, "EtcdCluster", &name, spec.clone())
        })
        .await?;
        let spec = json!({
            "clusterRef": {"name": name}, "schedule": "0 * * * *", "suspend": true, "retention": {"maxAge": "420d"},
            "destination": {"s3": {"bucket": "backups", "prefix": "production"}},
        });
        let policy_name = format!("{name}-hourly");
        let policy = poll(SECOND, 60 * SECOND, || {
            create(client, "EtcdBackup", &policy_name, spec.clone())
        })
        .await?;

        for first in (0..each).step_by(100) {
            let mut puts = Vec::new();
            for age in first..each.min(first + 100) {
                let (key, object) = backup(&name, &policy, age)?;
                puts.push(TxnOp::put(key, object.to_string(), None));
            }
            store.txn(Txn::new().and_then(puts)).await?;
        }
    }
    Ok(())
}

/// Fails until the operator has reported on every cluster and the last policy.
async fn has_started(client: &Client, clusters: usize) -> anyhow::Result<()> {
    // The API server gives a new object a default status.
    let is_observed = |object: &DynamicObject| object.data["status"]["observedGeneration"].as_i64() > Some(0);
    let policy = api(client, "EtcdBackup").get(&format!("db{clusters}-hourly")).await?;
    ensure!(is_observed(&policy), "the policy has no status");
    let all = api(client, "EtcdCluster").list(&ListParams::default()).await?;
    ensure!(all.iter().all(is_observed), "a cluster has no status");
    Ok(())
}

pub async fn measure(
    programs: &Programs,
    options: &Options,
    clusters: usize,
    backups: usize,
) -> anyhow::Result<Vec<String>> {
    // Upstream etcd is optimised in every build, so the API server is equally fast beside each operator.
    let mut servers = Servers::temporary(&programs.upstream("etcd")?, 1, &["--unsafe-no-fsync"], false)?;
    servers.start_all().await?;
    let setup = ApiServerSetup::new(&servers.directory, None)?;
    let mut command = setup.command(&kube_program(options, "kube-apiserver")?)?;
    command.arg(format!("--etcd-servers={}", servers.access().endpoints.join(",")));
    command.args(["--watch-cache=false", "--disable-admission-plugins=ServiceAccount"]);
    let (_api_server, client) = launch(&setup, command, &ApiServerSetup::READINESS_PATHS, TIMEOUT).await?;

    let quorate = |arguments: &[&str]| {
        let mut command = Command::new(&programs.quorate);
        command.args(arguments).env("KUBECONFIG", setup.kubeconfig());
        command
    };
    let definitions = ApiResource::from_gvk(&GroupVersionKind::gvk(
        "apiextensions.k8s.io",
        "v1",
        "CustomResourceDefinition",
    ));
    let definitions: Api<DynamicObject> = Api::all_with(client.clone(), &definitions);
    let crds = run(quorate(&["crds"]), TIMEOUT).await?.success()?;
    let crds: Result<Vec<_>, _> = serde_yaml::Deserializer::from_str(&crds)
        .map(DynamicObject::deserialize)
        .collect();
    for crd in crds? {
        definitions.create(&PostParams::default(), &crd).await?;
    }
    fill(&client, &servers, clusters, backups / clusters).await?;

    let started = Instant::now();
    let flags = [
        "operator",
        "--leader-elect=false",
        "--operator-namespace=default",
        "--metrics-address=",
    ];
    let operator = BackgroundProcess::start(quorate(&flags), &servers.directory.join("operator.log"))?;
    let (pid, mut peak) = (operator.pid().context("the operator has exited")?, 0.0_f64);
    let mut sample = async || {
        tokio::time::sleep(SECOND / 5).await;
        peak = peak.max(own_memory_mib(pid).with_context(|| operator.log_tail(5))?);
        anyhow::Ok(())
    };
    while let Err(error) = has_started(&client, clusters).await {
        ensure!(started.elapsed() < TIMEOUT, "{error}: {}", operator.log_tail(5));
        sample().await?;
    }
    let start = started.elapsed();

    let mut millicores = 0.0;
    // The first half lets the operator finish what it began at its start.
    for _ in 0..2 {
        let (timer, began) = (CpuTimer::start(vec![pid]), Instant::now());
        while began.elapsed() < IDLE_TIME / 2 {
            sample().await?;
        }
        millicores = 1000.0 * timer.seconds() / began.elapsed().as_secs_f64();
    }
    drop(operator);

    Ok(vec![
        format!("start {:.1} s", start.as_secs_f64()),
        format!("at most {peak:.0} MiB of anonymous memory"),
        format!("idle {millicores:.0} millicores"),
        timed("status", 0, run(quorate(&["status", "db1"]), TIMEOUT)).await?,
        // Without a target, it lists the choices.
        timed(
            "restore --in-place",
            1,
            run(quorate(&["restore", "db1", "--in-place"]), TIMEOUT),
        )
        .await?,
    ])
}

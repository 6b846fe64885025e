//! Patches pods of 10 KiB through a real kube-apiserver, while clients watch them.

use super::load::{TIMEOUT, Values, quantile};
use crate::harness::process::{BackgroundProcess, CpuTimer};
use crate::harness::servers::{Servers, Tls};
use anyhow::{Context, ensure};
use kube::{Client, Config};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use test_support::ReservedPort;
use tokio::task::JoinSet;

const PODS: &str = "/api/v1/namespaces/default/pods";
const WRITERS: usize = 20;
const PODS_PER_WRITER: usize = 25;
const PATCHES_PER_WRITER: usize = 100;
const WATCHERS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, serde::Serialize)]
pub struct Figures {
    pub store_cpu_us_per_patch: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// A watcher misses events until it has reconnected, so the API server did less work in such a run.
    pub ended_watches: usize,
}

async fn send(client: &Client, method: &str, path: &str, body: Value) -> anyhow::Result<()> {
    let kind = if method == "PATCH" {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", kind);
    client
        .request_text(request.body(body.to_string().into_bytes())?)
        .await?;
    Ok(())
}

fn pod(name: &str, text: &[u8]) -> Value {
    json!({
        "metadata": { "name": name, "annotations": { "text": String::from_utf8_lossy(text) } },
        "spec": { "containers": [{ "name": "a", "image": "a" }] },
    })
}

async fn start(
    program: &Path,
    directory: &Path,
    servers: &Servers,
    tls: &Tls,
    port: u16,
) -> anyhow::Result<(BackgroundProcess, Client)> {
    let (key, tokens) = (directory.join("accounts.key"), directory.join("tokens.csv"));
    let token = format!("{:032x}", rand::random::<u128>());
    // The API server cannot derive the public key from this format.
    let pair = rcgen::KeyPair::generate()?;
    std::fs::write(&key, pair.serialize_pem() + &pair.public_key_pem())?;
    std::fs::write(&tokens, format!("{token},admin,1,system:masters\n"))?;
    let [ca, certificate, client_key] = tls.client_files();
    let files = [
        ("etcd-cafile", ca),
        ("etcd-certfile", certificate),
        ("etcd-keyfile", client_key),
        ("tls-cert-file", certificate),
        ("tls-private-key-file", client_key),
        ("token-auth-file", &tokens),
        ("service-account-key-file", &key),
        ("service-account-signing-key-file", &key),
    ];
    let mut command = tokio::process::Command::new(program);
    command
        .args(files.map(|(flag, path)| format!("--{flag}={}", path.display())))
        .arg(format!("--etcd-servers={}", servers.access().endpoints.join(",")))
        .arg(format!("--secure-port={port}"))
        .args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--permit-port-sharing",
        ])
        .args([
            "--service-account-issuer=bench",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--disable-admission-plugins=ServiceAccount",
        ]);
    let process = BackgroundProcess::start(command, &directory.join("apiserver.log"))?;
    let mut config = Config::new(format!("https://127.0.0.1:{port}").parse()?);
    config.accept_invalid_certs = true;
    config.auth_info.token = Some(token.into());
    let (client, started) = (Client::try_from(config)?, Instant::now());
    while send(&client, "POST", PODS, pod("first", b"")).await.is_err() {
        ensure!(
            started.elapsed() < START_TIMEOUT,
            "the API server does not start: {}",
            process.log_tail(3)
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok((process, client))
}

/// Runs until it fails. The API server ends a watch that falls behind, and clients then open another.
async fn watch(client: Client, ended: Arc<AtomicUsize>) -> anyhow::Result<()> {
    let path = format!("{PODS}?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan");
    loop {
        let request = http::Request::get(&path).header("accept", "application/vnd.kubernetes.protobuf");
        let events = client.request_stream(request.body(Vec::new())?).await?;
        futures_util::io::copy_buf(events, &mut futures_util::io::sink()).await?;
        ended.fetch_add(1, Ordering::Relaxed);
    }
}

pub async fn measure(program: &Path, directory: &Path, servers: &Servers, tls: &Tls) -> anyhow::Result<Figures> {
    let port = ReservedPort::new();
    let (_process, client) = start(program, directory, servers, tls, port.number()).await?;
    let values = Arc::new(Values::new());
    for n in 0..WRITERS * PODS_PER_WRITER {
        send(&client, "POST", PODS, pod(&format!("p{n}"), values.get(n, 9 * 1024))).await?;
    }
    let mut watchers = JoinSet::new();
    let ended_watches = Arc::new(AtomicUsize::new(0));
    for _ in 0..WATCHERS {
        watchers.spawn(watch(client.clone(), Arc::clone(&ended_watches)));
    }
    let timer = CpuTimer::start(servers.pids());
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        writers.spawn(async move {
            let mut times = Vec::new();
            for n in 0..PATCHES_PER_WRITER {
                let path = format!("{PODS}/p{}", writer * PODS_PER_WRITER + n % PODS_PER_WRITER);
                let started = Instant::now();
                send(
                    &client,
                    "PATCH",
                    &path,
                    json!({ "metadata": { "labels": { "n": n.to_string() } } }),
                )
                .await?;
                times.push(started.elapsed());
            }
            anyhow::Ok(times)
        });
    }
    let times = tokio::time::timeout(TIMEOUT, writers.join_all())
        .await
        .context("the patches do not end")?;
    let mut times = times.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat();
    if let Some(ended) = watchers.try_join_next() {
        ended?.context("a watch has failed")?;
    }
    Ok(Figures {
        store_cpu_us_per_patch: timer.seconds() * 1e6 / times.len() as f64,
        p50_ms: quantile(&mut times, 0.5),
        p99_ms: quantile(&mut times, 0.99),
        ended_watches: ended_watches.load(Ordering::Relaxed),
    })
}

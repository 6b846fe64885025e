//! A backup, a listing and a rebuild of a local cluster whose S3 bucket has many backups, and is far away.

use super::{TIMEOUT, tick, time, timed};
use crate::harness::local::LocalCluster;
use crate::harness::process::Programs;
use crate::harness::s3::{ACCESS_KEY, BUCKET, S3Server, SECRET_KEY};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const LATENCY: Duration = Duration::from_millis(150);
const SPEC: &str = "replicas: 1\ntls: {insecure: true}";

/// Forwards connections to `server`, and delays the start of each request.
async fn relay(listener: TcpListener, server: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let server = server.clone();
        connections.spawn(async move {
            let mut server = TcpStream::connect(server).await?;
            client.set_nodelay(true).and(server.set_nodelay(true))?;
            let (mut request, mut response, mut is_idle) = (vec![0; 16 << 10], vec![0; 64 << 10], true);
            loop {
                tokio::select! {
                    read = client.read(&mut request) => {
                        let length @ 1.. = read? else { return std::io::Result::Ok(()) };
                        if std::mem::take(&mut is_idle) {
                            tokio::time::sleep(LATENCY).await;
                        }
                        server.write_all(&request[..length]).await?;
                    }
                    read = server.read(&mut response) => {
                        let length @ 1.. = read? else { return Ok(()) };
                        is_idle = true;
                        client.write_all(&response[..length]).await?;
                    }
                }
            }
        });
    }
}

/// Adds earlier copies of the only backup in a directory.
fn multiply(directory: &Path, copies: usize) -> anyhow::Result<()> {
    let mut files = std::fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let original = files.find(|path| path.extension().is_some_and(|end| end == "json"));
    let original = original.context("the bucket has no manifest")?;
    let mut manifest: Value = serde_json::from_slice(&std::fs::read(&original)?)?;
    let snapshot = original.with_extension("").with_extension("");
    for age in 1..=copies {
        let (seconds, suffix) = tick(age)?;
        let file = format!("hourly-{suffix}-{:016x}.db.zst", rand::random::<u64>());
        (manifest["backup"], manifest["takenAt"]) = (json!(format!("hourly-{suffix}")), json!(time(seconds)?));
        manifest["startedAt"] = manifest["takenAt"].clone();
        std::fs::hard_link(&snapshot, directory.join(&file))?;
        std::fs::write(directory.join(format!("{file}.manifest.json")), manifest.to_string())?;
    }
    Ok(())
}

pub async fn measure(programs: &Programs, backups: usize) -> anyhow::Result<Vec<String>> {
    let s3 = S3Server::on(programs.upstream("versitygw")?, Ipv4Addr::LOCALHOST.into()).await?;
    let (listener, mut tasks) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?, JoinSet::new());
    let endpoint = format!("http://{}", listener.local_addr()?);
    tasks.spawn(relay(listener, s3.endpoint.trim_start_matches("http://").to_owned()));

    let destination = json!({"s3": {
        "endpoint": endpoint, "bucket": BUCKET, "forcePathStyle": true, "allowHTTP": true, "credentialsSecretRef": {"name": "s3"},
    }});
    let credentials = json!({"accessKeyID": ACCESS_KEY, "secretAccessKey": SECRET_KEY});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3"}, "stringData": credentials});
    let policy = json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdBackup", "metadata": {"name": "hourly"},
        "spec": {"clusterRef": {"name": "db"}, "schedule": "0 3 29 2 *", "destination": destination},
    });
    let start = async |spec: &str| {
        let mut local = LocalCluster::prepare(programs, spec)?;
        local.extra_documents = format!("---\n{secret}\n---\n{policy}\n");
        local.write_spec(spec)?;
        local.start_operator()?;
        local.wait_settled(1, TIMEOUT).await?;
        anyhow::Ok(local)
    };
    let command = async |local: &LocalCluster, name: &str| {
        let arguments = [name, "db", &format!("--dir={}", local.root().display())].map(str::to_owned);
        local
            .quorate_within(&arguments.each_ref().map(String::as_str), TIMEOUT)
            .await
    };

    let original = start(SPEC).await?;
    original.access()?.put("key", "value").await?;
    command(&original, "backup").await?.success()?;
    drop(original);
    multiply(&s3.root.join(BUCKET).join("db"), backups.saturating_sub(1))?;

    let secrets = tempfile::tempdir()?;
    std::fs::create_dir(secrets.path().join("s3"))?;
    for (entry, value) in [("accessKeyID", ACCESS_KEY), ("secretAccessKey", SECRET_KEY)] {
        std::fs::write(secrets.path().join("s3").join(entry), value)?;
    }
    let mut list = tokio::process::Command::new(&programs.quorate);
    list.args(["backups", &destination.to_string(), "--secrets"])
        .arg(secrets.path());
    let listing = timed("backups", 0, crate::harness::process::run(list, TIMEOUT)).await?;

    let started = Instant::now();
    let rebuilt = start(&format!(
        "{SPEC}\nbootstrap: {{restore: {{backupRef: {{name: hourly}}, optional: true}}}}"
    ))
    .await?;
    let rebuild = format!("rebuild {:.1} s", started.elapsed().as_secs_f64());
    ensure!(
        rebuilt.access()?.contents("key", 0).await?.len() == 1,
        "the rebuilt cluster is empty"
    );

    let first = timed("first backup", 0, command(&rebuilt, "backup")).await?;
    Ok(vec![listing, rebuild, first])
}

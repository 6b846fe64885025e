//! A cluster with passwords is lost, and comes back with the commands of docs/runbooks/restore.md.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::s3::{BUCKET, S3Server, backup, create_secrets, wait_verified};
use crate::harness::process::run;
use crate::harness::s3::{ACCESS_KEY, SECRET_KEY};
use anyhow::{Context, ensure};
use std::time::{Duration, Instant};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);
const OLD: &str = "e2e-bucket-old";
const NEW: &str = "e2e-bucket-new";
const PASSWORD: &str = "of-the-application";

pub async fn restore(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    back_up_and_lose(k8s, &s3).await?;

    k8s.create_restricted_namespace(NEW).await?;
    let start = Instant::now();
    let advice = follow_runbook(k8s, &s3).await?;
    ensure!(
        advice.contains("users with a password: app, root") && advice.contains("files of the Secret db-client"),
        "{advice}"
    );
    let cluster = Cluster::new(k8s, NEW, "db");
    cluster.wait_available(TIMEOUT).await?;
    let available = start.elapsed();
    cluster.wait_settled(3, TIMEOUT).await?;

    // As the advice says: the new certificate, and the old password.
    let read = || async {
        cluster
            .access()
            .await?
            .with_user("app", PASSWORD)
            .contents("/app/", 0)
            .await
    };
    let found = k8s.wait_until(TIMEOUT, "the client reads its data", read).await?;
    ensure!(found.len() == 1 && found[0].1 == b"precious", "{found:?}");

    k8s.delete_namespace(NEW).await?;
    s3.stop().await?;
    Ok(format!(
        "available after {available:.0?}; the old password reads the data"
    ))
}

async fn back_up_and_lose(k8s: &Kubernetes, s3: &S3Server) -> anyhow::Result<()> {
    let manifest = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: app}}\nstringData: {{password: {PASSWORD}}}\n---\n\
         apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\nspec: {{replicas: 1, \
         deletionPolicy: Delete, tls: {{client: {{clientCertAuth: false}}}}, auth: {{enabled: true}}, clients: [{{name: app, \
         password: {{secretRef: {{name: app, key: password}}}}, permissions: [{{prefix: /app/}}]}}]}}\n"
    );
    let cluster = Cluster::create(k8s, OLD, "db", &manifest, 1).await?;
    let write = || async {
        let mut client = cluster.access().await?.with_user("app", PASSWORD).client().await?;
        Ok(client.put("/app/key", "precious", None).await?)
    };
    k8s.wait_until(TIMEOUT, "the client writes", write).await?;

    create_secrets(k8s, OLD).await?;
    let destination = s3.destination(BUCKET, "s3", ", prefix: production");
    k8s.apply(OLD, &backup("last", "db", &destination, "")).await?;
    wait_verified(k8s, OLD, "last", TIMEOUT).await?;
    k8s.delete_namespace(OLD).await
}

/// Runs the commands of the section, and returns what they print for the user.
async fn follow_runbook(k8s: &Kubernetes, s3: &S3Server) -> anyhow::Result<String> {
    let page = std::fs::read_to_string(k8s.file("docs/runbooks/restore.md"))?;
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Only the bucket is left"));
    let blocks = section
        .context("the runbook has no such section")?
        .split("```sh\n")
        .skip(1);
    let commands = String::from_iter(blocks.filter_map(|block| block.split("```").next()))
        .replace("=ID ", &format!("={ACCESS_KEY} "))
        .replace("=SECRET", &format!("={SECRET_KEY}"))
        .replace("etcd-backups", BUCKET);

    let directory = tempfile::tempdir()?;
    let file = |name| directory.path().join(name);
    // The key of `create_secrets`.
    std::fs::write(file("key"), "a".repeat(32))?;
    std::fs::copy(k8s.kubeconfig(), file("kubeconfig"))?;
    std::os::unix::fs::symlink(k8s.program("kubectl")?, file("kubectl"))?;
    std::os::unix::fs::symlink(
        std::env::current_exe()?.with_file_name("quorate"),
        file("kubectl-quorate"),
    )?;

    let script = format!(
        "set -eo pipefail\nexec 2>&1\nPATH=$PWD:$PATH\nkubectl config set-context --current --namespace {NEW}\n{commands}"
    );
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).current_dir(directory.path());
    shell.env("KUBECONFIG", file("kubeconfig")).envs([
        ("AWS_ENDPOINT_URL", s3.endpoint.as_str()),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
    ]);
    run(shell, TIMEOUT).await?.success()
}

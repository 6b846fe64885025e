//! The production guide's cluster with two tenants is lost, and comes back with the commands of docs/runbooks/restore.md.

use super::cluster::Cluster;
use super::continuous::wait_for_archive;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::rebuild::{guide_manifests, put, stream};
use super::s3::{BUCKET, S3Server};
use crate::harness::access::Access;
use crate::harness::process::run;
use crate::harness::s3::{ACCESS_KEY, SECRET_KEY};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);
const OLD: &str = "e2e-bucket-old";
const NEW: &str = "e2e-bucket-new";
const PASSWORD: &str = "of-the-application";
const KEY: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
/// The first one has a password, and the second one only a certificate.
const TENANTS: [&str; 2] = ["app", "other"];

pub async fn restore(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let manifests = stream(&manifests(&s3)?);
    let seen = back_up_and_lose(k8s, &manifests).await?;

    k8s.create_restricted_namespace(NEW).await?;
    k8s.apply(NEW, &stream(&[password()])).await?;
    let start = Instant::now();
    let advice = follow_runbook(k8s, &s3).await?;
    ensure!(
        advice.contains("the Secret password must exist") && advice.contains("generated password of root"),
        "{advice}"
    );
    let cluster = Cluster::new(k8s, NEW, "db");
    cluster.wait_available(TIMEOUT).await?;
    let available = start.elapsed();
    cluster.wait_settled(3, TIMEOUT).await?;

    for (tenant, other) in TENANTS.into_iter().zip(TENANTS.into_iter().rev()) {
        let read = || async {
            access(&cluster, tenant)
                .await?
                .contents(&format!("/{tenant}/"), 0)
                .await
        };
        let found = until(TIMEOUT, "the tenant reads its data", read).await?;
        ensure!(found.len() == 1 && found[0].1 == b"precious", "{found:?}");
        let foreign = access(&cluster, tenant).await?.contents(&format!("/{other}/"), 0).await;
        ensure!(
            foreign.is_err_and(|error| format!("{error:#}").contains("permission denied")),
            "{tenant} may read the keys of {other}"
        );
    }

    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, manifests)?;
    let plan = Plugin::new(&cluster)?
        .run_json(&["plan", "-f", &file.path().to_string_lossy()])
        .await?;
    ensure!(
        plan["clusters"][0]["steps"] == json!([]) && plan["backups"] == json!([]),
        "{plan}"
    );

    let revision = put(&cluster, "restored").await?;
    ensure!(revision > seen, "revision {revision} is reused");
    wait_for_archive(&cluster, revision).await?;

    k8s.delete_namespace(NEW).await?;
    s3.stop().await?;
    Ok(format!(
        "available after {available:.0?}; each tenant reads only its keys, and the archive continues"
    ))
}

fn manifests(s3: &S3Server) -> anyhow::Result<[Value; 2]> {
    let [mut cluster, mut policy] = guide_manifests(s3, "s3-credentials")?;
    cluster["spec"]["auth"] = json!({"enabled": true});
    cluster["spec"]["clients"] =
        json!(TENANTS.map(|name| json!({"name": name, "permissions": [{"prefix": format!("/{name}/")}]})));
    cluster["spec"]["clients"][0]["password"] =
        json!({"required": true, "secretRef": {"name": "password", "key": "app"}});
    let destination = &mut policy["spec"]["destination"];
    destination["encryptionSecretRef"] = json!({"name": "backup-key"});
    destination["s3"]["prefix"] = json!("production");
    Ok([cluster, policy])
}

fn secret(name: &str, entries: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": entries})
}

fn password() -> Value {
    secret("password", &json!({"app": PASSWORD}))
}

async fn access(cluster: &Cluster, tenant: &str) -> anyhow::Result<Access> {
    let access = cluster.access_as(tenant).await?;
    Ok(if tenant == TENANTS[0] {
        access.with_user(tenant, PASSWORD)
    } else {
        access
    })
}

/// Returns the last revision.
async fn back_up_and_lose(k8s: &Kubernetes, manifests: &str) -> anyhow::Result<i64> {
    let secrets = stream(&[
        password(),
        secret("backup-key", &json!({"key": KEY})),
        secret(
            "s3-credentials",
            &json!({"accessKeyID": ACCESS_KEY, "secretAccessKey": SECRET_KEY}),
        ),
    ]);
    let cluster = Cluster::create(k8s, OLD, "db", &(secrets + manifests), 3).await?;
    for tenant in TENANTS {
        let write = || async {
            let mut client = access(&cluster, tenant).await?.client().await?;
            Ok(client.put(format!("/{tenant}/key"), "precious", None).await?)
        };
        until(TIMEOUT, "the tenant writes", write).await?;
    }
    let revision = put(&cluster, "last").await?;
    wait_for_archive(&cluster, revision).await?;
    k8s.delete_namespace(OLD).await?;
    Ok(revision)
}

/// Runs the commands of the section, and the printed one that resumes the policy. Returns what they print for the user.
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
    std::fs::write(file("key"), KEY)?;
    std::fs::copy(k8s.kubeconfig(), file("kubeconfig"))?;
    std::os::unix::fs::symlink(k8s.program("kubectl")?, file("kubectl"))?;
    std::os::unix::fs::symlink(
        std::env::current_exe()?.with_file_name("quorate"),
        file("kubectl-quorate"),
    )?;

    let script = format!(
        "set -eo pipefail\nexec 2>&1\nPATH=$PWD:$PATH\nkubectl config set-context --current --namespace {NEW}\n\
         {{ {commands} }} 2>&1 | tee advice\ngrep '^  kubectl patch' advice | sh"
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

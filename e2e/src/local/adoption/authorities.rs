//! The CAs of adopted clusters, as openssl and kubeadm create them.

use super::old_cluster::Adoption;
use super::{TIMEOUT, wait};
use crate::harness::process::{Programs, run};
use crate::harness::servers::Tls;
use anyhow::{Context, ensure};
use std::path::Path;
use tokio::process::Command;

const SECRETS: &str = "clientTLSSecretRef: {name: client}, caSecretRef: {name: ca}";

/// A CA with a PKCS#1 key and less than a year left, which the operator would rotate if it were its own.
async fn openssl_ca(directory: &Path, name: &str) -> anyhow::Result<Tls> {
    let script = "openssl genrsa -traditional -out $0-ca.key 2048
        openssl req -x509 -new -key $0-ca.key -subj /CN=$0-ca -days 100 -out $0-ca.crt
        openssl req -x509 -newkey rsa:2048 -nodes -keyout $0.key -subj /CN=$0 -days 100 -CA $0-ca.crt -CAkey $0-ca.key -out $0.crt \
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    let mut command = Command::new("sh");
    command.args(["-ec", script, name]).current_dir(directory);
    run(command, TIMEOUT).await?.success()?;
    let files = ["-ca.crt", "-ca.key", ".crt", ".key"];
    Ok(Tls::from_files(files.map(|end| directory.join(format!("{name}{end}")))))
}

pub async fn separate(programs: &Programs) -> anyhow::Result<String> {
    let directory = tempfile::tempdir()?;
    let client = openssl_ca(directory.path(), "client").await?;
    let peer = openssl_ca(directory.path(), "peer").await?;
    let mut adoption = Adoption::prepare(programs, "etcd", 1, Some(client.clone()))?;
    let peer_flags = peer.server_flags().into_iter();
    adoption
        .old
        .add_flags(peer_flags.filter(|flag| flag.starts_with("--peer")));
    adoption.local.extra_documents =
        client.secret("client")? + &client.ca_secret("ca")? + &peer.ca_secret("peer-ca")?;
    adoption.start("", SECRETS).await?;
    adoption.blocked_by("the migration waits: m0: ").await?;
    adoption.write(
        "",
        &format!("{SECRETS}, peerCASecretRef: {{name: peer-ca}}, goal: Replace"),
    )?;
    adoption.finished().await?;
    // A rotation would add a CA in the reconciliation after the adoption.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    let member = adoption.local.member_names().pop().context("no member")?;
    for (file, tls) in [("client-ca.crt", &client), ("peer-ca.crt", &peer)] {
        let trusted = std::fs::read_to_string(adoption.local.member_directory(&member).join("tls").join(file))?;
        ensure!(
            trusted == std::fs::read_to_string(tls.client_files()[0])?,
            "{file} is {trusted}"
        );
    }
    let access = client.access(adoption.local.access()?.endpoints);
    access.put("a", "b").await.context("a client with the old files")?;
    adoption.old.stop_all().await?;
    Ok("a wrong peer CA stops it first".to_owned())
}

/// Runs a phase of `kubeadm init` that writes only below `directory`. `etcd` is that field of the ClusterConfiguration.
async fn phase(programs: &Programs, directory: &Path, etcd: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let root = directory.display();
    let mut command = Command::new(programs.upstream("kubeadm")?);
    command.args(["version", "--output=short"]);
    let version = run(command, TIMEOUT).await?.success()?.trim().to_owned();
    // kubeadm accepts v1beta4 from 1.31 on.
    let api = if version.starts_with("v1.30.") {
        "v1beta3"
    } else {
        "v1beta4"
    };
    let configuration = format!(
        "apiVersion: kubeadm.k8s.io/{api}\nkind: InitConfiguration\nlocalAPIEndpoint: {{advertiseAddress: 192.0.2.11}}\n\
         nodeRegistration: {{name: m0, criSocket: 'unix://{root}/none'}}\n---\n\
         apiVersion: kubeadm.k8s.io/{api}\nkind: ClusterConfiguration\nkubernetesVersion: {version}\ncertificatesDir: {root}/pki\n{etcd}"
    );
    std::fs::write(directory.join("kubeadm.yaml"), configuration)?;
    let mut command = Command::new(programs.upstream("kubeadm")?);
    command
        .args(["init", "phase"])
        .args(arguments)
        .args(["--config", "kubeadm.yaml"])
        .env("KUBEADM_INIT_DRYRUN_DIR", directory)
        .current_dir(directory);
    run(command, TIMEOUT).await?.success()?;
    // Older versions write the files of each dry run to a new subdirectory.
    for dry_run in std::fs::read_dir(directory.join("tmp")).into_iter().flatten() {
        for file in std::fs::read_dir(dry_run?.path())? {
            let file = file?;
            std::fs::rename(file.path(), directory.join(file.file_name()))?;
        }
    }
    Ok(())
}

/// Checks docs/runbooks/control-plane.md: etcd with kubeadm's certificates and TLS flags is adopted, and kubeadm accepts the result.
pub async fn kubeadm(programs: &Programs) -> anyhow::Result<String> {
    let directory = tempfile::tempdir()?;
    let (root, pki) = (directory.path(), directory.path().join("pki"));
    for certificate in ["etcd-ca", "etcd-server", "etcd-peer", "apiserver-etcd-client"] {
        phase(programs, root, "", &["certs", certificate]).await?;
    }
    phase(programs, root, "", &["etcd", "local", "--dry-run"]).await?;
    let manifest = std::fs::read_to_string(root.join("etcd.yaml"))?;
    ensure!(
        manifest.contains("hostNetwork: true") && !manifest.contains("dnsPolicy"),
        "{manifest}"
    );
    let flags = manifest.lines().filter_map(|line| line.trim().strip_prefix("- "));
    let flags = flags.filter(|flag| flag.starts_with("--") && (flag.contains("-file=") || flag.contains("cert-auth")));
    let files = [
        "etcd/ca.crt",
        "etcd/ca.key",
        "apiserver-etcd-client.crt",
        "apiserver-etcd-client.key",
    ];
    let tls = Tls::from_files(files.map(|file| pki.join(file)));
    let mut adoption = Adoption::prepare(programs, "etcd", 1, Some(tls.clone()))?;
    adoption.old.add_flags(flags.map(str::to_owned));
    adoption.local.extra_documents = tls.secret("client")? + &tls.ca_secret("ca")?;
    adoption.start("", &format!("{SECRETS}, rotateCAs: [Peer]")).await?;
    wait(&adoption.local, "Joined", 1).await?;
    adoption.write("", &format!("{SECRETS}, rotateCAs: [Peer], goal: Replace"))?;
    adoption.finished().await?;
    adoption
        .local
        .wait_for_log("peer CA: the old CA is no longer trusted", TIMEOUT)
        .await?;
    let access = tls.access(adoption.local.access()?.endpoints);
    access.put("a", "b").await.context("the API server's certificate")?;
    adoption.old.stop_all().await?;

    let runbook = include_str!("../../../../docs/runbooks/control-plane.md");
    let (_, rest) = runbook
        .split_once("   etcd:\n")
        .context("the runbook has no field etcd")?;
    let external = format!("etcd:\n{}", rest.split("   ```").next().unwrap_or_default());
    for (etcd, servers) in [("", "127.0.0.1"), (external.as_str(), "192.0.2.50")] {
        phase(programs, root, etcd, &["control-plane", "apiserver", "--dry-run"]).await?;
        let manifest = std::fs::read_to_string(root.join("kube-apiserver.yaml"))?;
        ensure!(
            manifest.contains(&format!("--etcd-servers=https://{servers}:2379")),
            "{manifest}"
        );
    }
    Ok("adopted with its CA, and the API server's manifest follows etcd.external".to_owned())
}

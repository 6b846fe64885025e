//! The kube-apiserver of a Kamaji tenant.

use super::kamaji::Tenant;
use super::writer::{Writer, Writes};
use super::{TIMEOUT, retry};
use crate::harness::process::BackgroundProcess;
use anyhow::Context;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ListParams, PostParams};
use kube::config::KubeConfigOptions;
use kube::{Api, Client, Config, ResourceExt};
use serde_json::json;
use std::path::Path;
use test_support::ReservedPort;
use tokio::process::Command;

const FLAGS: [&str; 9] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    "--endpoint-reconciler-type=none",
    "--cert-dir=.",
    "--token-auth-file=tokens.csv",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--service-account-issuer=consumers",
    "--service-account-key-file=accounts.key",
    "--service-account-signing-key-file=accounts.key",
];

/// Its process is killed when it is dropped.
pub struct ApiServer {
    config_maps: Api<ConfigMap>,
    _process: BackgroundProcess,
    _port: ReservedPort,
}

impl ApiServer {
    /// Creates `directory` for the server's files, and waits until the server is ready.
    pub async fn start(bin_dir: &Path, tenant: &Tenant, directory: &Path) -> anyhow::Result<ApiServer> {
        let (port, token) = (ReservedPort::new(), format!("{:032x}", rand::random::<u128>()));
        let key = rcgen::KeyPair::generate()?;
        std::fs::create_dir(directory)?;
        // The API server cannot derive the public key from this format.
        std::fs::write(
            directory.join("accounts.key"),
            key.serialize_pem() + &key.public_key_pem(),
        )?;
        std::fs::write(
            directory.join("tokens.csv"),
            format!("{token},admin,1,system:masters\n"),
        )?;
        let mut command = Command::new(std::path::absolute(bin_dir.join("kube-apiserver"))?);
        command
            .current_dir(directory)
            .arg(format!("--secure-port={}", port.number()))
            .args(FLAGS)
            .args(tenant.flags());
        let process = BackgroundProcess::start(command, &directory.join("log"))?;
        // It writes its certificate before it listens.
        process.wait_listening(&port.address(), TIMEOUT).await?;
        let client = connect(&port, &directory.join("apiserver.crt"), &token).await?;
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            retry(async || Ok(client.request_text(http::Request::get(path).body(Vec::new())?).await?))
                .await
                .with_context(|| process.log_tail(5))?;
        }
        Ok(ApiServer {
            config_maps: Api::namespaced(client, "default"),
            _process: process,
            _port: port,
        })
    }

    /// Creates ConfigMaps whose names are numbers.
    pub fn start_writer(&self) -> Writer {
        let config_maps = self.config_maps.clone();
        Writer::start(move |number| {
            let (config_maps, mut object) = (config_maps.clone(), ConfigMap::default());
            object.metadata.name = Some(number.to_string());
            async move {
                config_maps.create(&PostParams::default(), &object).await?;
                anyhow::Ok(())
            }
        })
    }

    /// A write may fail, because the API server does not retry one that a stopping member has interrupted.
    pub async fn check_writes(&self, writes: &Writes) -> anyhow::Result<String> {
        let objects = self.config_maps.list(&ListParams::default()).await?.items;
        let numbers = objects.iter().filter_map(|object| object.name_any().parse().ok());
        writes.check(&numbers.collect())
    }
}

async fn connect(port: &ReservedPort, ca: &Path, token: &str) -> anyhow::Result<Client> {
    let cluster = json!({ "server": format!("https://{}", port.address()), "certificate-authority": ca });
    let kubeconfig = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "tenant",
        "clusters": [{ "name": "tenant", "cluster": cluster }],
        "users": [{ "name": "admin", "user": { "token": token } }],
        "contexts": [{ "name": "tenant", "context": { "cluster": "tenant", "user": "admin" } }],
    }))?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    // Every error counts.
    config.default_retry = false;
    Ok(Client::try_from(config)?)
}

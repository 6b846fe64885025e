//! Runs a kube-apiserver on this machine, and connects to it.

use super::process::BackgroundProcess;
use super::wait::retry;
use anyhow::Context;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use std::process::Command;
use std::time::{Duration, Instant};
use test_support::ApiServerSetup;

/// Runs a command from `setup`, and waits until the server responds to all `readiness_paths`.
pub async fn launch(
    setup: &ApiServerSetup,
    command: Command,
    readiness_paths: &[&str],
    timeout: Duration,
) -> anyhow::Result<(BackgroundProcess, Client)> {
    let deadline = Instant::now() + timeout;
    let process = BackgroundProcess::start(command.into(), &setup.log_path())?;
    // The client needs the server's certificate, which may not exist until then.
    process.wait_listening(&setup.address(), timeout).await?;

    let kubeconfig = Kubeconfig::read_from(setup.kubeconfig())?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    // Every error counts.
    config.default_retry = false;
    let client = Client::try_from(config)?;

    for path in readiness_paths {
        let ready = retry(deadline.duration_since(Instant::now()), || get(&client, path)).await;
        ready.with_context(|| format!("{path}: {}", process.log_tail(5)))?;
    }
    Ok((process, client))
}

pub async fn get(client: &Client, path: &str) -> anyhow::Result<String> {
    Ok(client.request_text(http::Request::get(path).body(Vec::new())?).await?)
}

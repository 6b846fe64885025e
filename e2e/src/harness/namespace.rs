//! Keeps the mounts or the addresses of a suite private, so that they disappear when it ends.

use anyhow::Context;

const IN_NAMESPACE: &str = "QUORATE_E2E_IN_NAMESPACE";

#[derive(Debug, Clone, Copy)]
pub enum Private {
    Mounts,
    /// It has only the loopback device, which is down.
    Network,
}

/// Runs this program again in a new namespace, and returns whether it has succeeded. Returns `None` within that namespace.
pub async fn rerun_in_namespace(private: Private) -> anyhow::Result<Option<bool>> {
    if std::env::var_os(IN_NAMESPACE).is_some() {
        return Ok(None);
    }
    let namespace: &[&str] = match private {
        Private::Mounts => &["--mount", "--propagation", "private"],
        Private::Network => &["--net"],
    };
    let status = tokio::process::Command::new("unshare")
        .args(namespace)
        .args(["--kill-child", "--fork"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(IN_NAMESPACE, "1")
        .kill_on_drop(true)
        .status()
        .await
        .context("cannot run unshare (package util-linux)")?;
    Ok(Some(status.success()))
}

//! Keeps the mounts of a suite private, so that they disappear when it ends.

use anyhow::Context;

const IN_NAMESPACE: &str = "QUORATE_E2E_PRIVATE_MOUNTS";

/// Runs this program again in a mount namespace, and returns whether it has succeeded. Returns `None` within that namespace.
pub async fn rerun_in_namespace() -> anyhow::Result<Option<bool>> {
    if std::env::var_os(IN_NAMESPACE).is_some() {
        return Ok(None);
    }
    let status = tokio::process::Command::new("unshare")
        .args(["--mount", "--propagation", "private", "--kill-child"])
        .arg("--fork")
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(IN_NAMESPACE, "1")
        .kill_on_drop(true)
        .status()
        .await
        .context("cannot run unshare (package util-linux)")?;
    Ok(Some(status.success()))
}

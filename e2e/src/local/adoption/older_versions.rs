//! etcd 3.5, which our server cannot join and which does not report its quota.

use super::old_cluster::{Adoption, PLAIN};
use super::{INTERVAL, TIMEOUT, quiet, wait};
use crate::harness::load::Load;
use crate::harness::local::Status;
use crate::harness::process::Programs;
use crate::harness::servers::Tls;
use anyhow::{Context, ensure};

pub async fn adopt(programs: &Programs) -> anyhow::Result<String> {
    let mut adoption = Adoption::prepare(programs, "etcd-3.5", 3, None)?;
    adoption.start(PLAIN, "goal: Join").await?;
    wait(&adoption.local, "Joined", 5).await?;
    let members = adoption.local.status().context("no status")?.members;
    ensure!(members.iter().all(|m| m.version.starts_with("3.5.")), "{members:?}");
    let load = Load::start(adoption.local.target(), "load/", INTERVAL)?;
    load.wait_for_write(TIMEOUT).await?;
    adoption.write(PLAIN, "goal: Replace")?;
    adoption.finished().await?;
    let noticed = quiet(&load, "3.5, 3.6, quorate".to_owned())?;
    let writes = load.stop().await.check(&adoption.local.access()?).await?;
    adoption.old.stop_all().await?;
    Ok(format!("{noticed}; {writes}"))
}

pub async fn v2_keys(programs: &Programs) -> anyhow::Result<&'static str> {
    let mut adoption = Adoption::prepare(programs, "etcd-3.5", 1, None)?;
    adoption.old.add_flags(["--enable-v2".to_owned()]);
    adoption.old.start_all().await?;
    adoption.old.members[0]
        .http("PUT", "/v2/keys/service/config", "value=1")
        .await?;
    adoption.write(PLAIN, "goal: Join")?;
    adoption.local.start_operator()?;
    adoption.blocked_by("v2 keys (/service)").await?;
    adoption.old.members[0]
        .http("DELETE", "/v2/keys/service?recursive=true", "")
        .await?;
    wait(&adoption.local, "Joined", 1).await?;
    adoption.old.stop_all().await?;
    Ok("blocked, and then joined")
}

/// A quarter of the quota is used. With the assumed 2Gi, it would be 0%.
pub async fn quota(programs: &Programs) -> anyhow::Result<String> {
    let directory = tempfile::tempdir()?;
    let tls = Tls::generate(directory.path())?;
    let Adoption { mut old, mut local } = Adoption::prepare(programs, "etcd-3.5", 1, Some(tls.clone()))?;
    old.add_flags([format!("--quota-backend-bytes={}", 16 << 20)]);
    old.start_all().await?;
    let mut client = old.access().client().await?;
    for _ in 0..4 {
        client.put("big", vec![b'x'; 1 << 20], None).await?;
    }
    local.extra_documents = tls.secret("client")?;
    let endpoint = &old.members[0].client_url;
    local.write_spec(&format!(
        "external: {{endpoints: ['{endpoint}'], clientTLSSecretRef: {{name: client}}}}"
    ))?;
    local.start_operator()?;
    let is_read = |status: &Status| status.quota_percent >= 20;
    local.wait_until("the quota is known", TIMEOUT, is_read).await?;
    let used = local.status().context("no status")?.quota_percent;
    old.stop_all().await?;
    Ok(format!("{used}% used"))
}

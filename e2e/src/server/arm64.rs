//! arm64 binaries under qemu, beside native ones: both must agree on the peer protocol, hashes and stored formats.
//!
//! qemu runs them with the memory ordering and the page size of this machine, so those are not tested.

use crate::harness::local::LocalCluster;
use crate::harness::process::{Programs, run};
use crate::harness::report::Report;
use crate::server::mixed::mixed;
use anyhow::ensure;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);
/// An unoptimised member under qemu cannot keep up with the usual rate.
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
const KEYS: usize = 50;
const SECRET: &str = "---
apiVersion: v1
kind: Secret
metadata: {name: seal}
stringData: {key: 0123456789abcdef0123456789abcdef}
";

/// The binaries of one architecture.
struct Architecture {
    programs: Programs,
    /// Environment variables of the operator.
    environment: Vec<(&'static str, PathBuf)>,
}

pub async fn suite(programs: &Programs, binaries: &Path) -> anyhow::Result<bool> {
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let arm = Architecture::emulated(&std::path::absolute(binaries)?, temp.path())?;
    let amd = Architecture {
        programs: programs.clone(),
        environment: Vec::new(),
    };
    arm.check_name("linux/arm64").await?;
    amd.check_name("linux/amd64").await?;

    let mut report = Report::new("arm64");
    for (title, members) in [
        ("one arm64 member of three", [&amd, &arm, &amd]),
        ("two arm64 members of three", [&arm, &amd, &arm]),
    ] {
        let servers = members.map(|member| member.programs.server.clone());
        mixed(title, &servers, WRITE_INTERVAL, &temp.path().join(title), &mut report).await;
    }

    report.check("sealed on arm64, restored on amd64", restore(&arm, &amd).await);
    report.check("sealed on amd64, restored on arm64", restore(&amd, &arm).await);
    Ok(report.finish())
}

impl Architecture {
    /// Writes scripts that start the binaries under qemu. The operator gets them too, because qemu does not emulate
    /// the binaries that a process executes. Without `MALLOC_ARENA_MAX`, the server would execute itself to set it.
    fn emulated(binaries: &Path, scripts: &Path) -> anyhow::Result<Architecture> {
        // qemu prints nothing if its binary is missing.
        for binary in ["quorate", "quorate-server"].map(|name| binaries.join(name)) {
            ensure!(binary.exists(), "{} is missing: run make e2e-arm64", binary.display());
        }

        let script = |name: &str, command: &str| {
            let path = scripts.join(name);
            let text = format!(
                "#!/bin/sh\nMALLOC_ARENA_MAX=1 exec qemu-aarch64 '{}'/{command} \"$@\"\n",
                binaries.display()
            );
            std::fs::write(&path, text)?;
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755))?;
            anyhow::Ok(path)
        };

        let programs = Programs {
            quorate: script("quorate", "quorate")?,
            server: script("quorate-server", "quorate-server")?,
            etcd_bin_dir: None,
        };
        let environment = vec![
            ("QUORATE_SERVER_BIN", programs.server.clone()),
            ("QUORATE_ETCDUTL_BIN", script("etcdutl", "quorate etcdutl")?),
        ];
        Ok(Architecture { programs, environment })
    }

    async fn check_name(&self, name: &str) -> anyhow::Result<()> {
        let mut command = Command::new(&self.programs.server);
        command.arg("--version");
        let version = run(command, TIMEOUT).await?.success()?;
        ensure!(version.contains(name), "the server is not built for {name}: {version}");
        Ok(())
    }

    async fn start(&self, spec: &str) -> anyhow::Result<LocalCluster> {
        let mut local = LocalCluster::prepare(&self.programs, spec)?;
        local.environment.clone_from(&self.environment);
        local.extra_documents = SECRET.to_owned();
        local.write_spec(spec)?;
        local.start_operator()?;
        local.wait_settled(1, TIMEOUT).await?;
        Ok(local)
    }
}

async fn restore(from: &Architecture, to: &Architecture) -> anyhow::Result<String> {
    let spec = "replicas: 1";
    let mut source = from.start(spec).await?;
    let mut client = source.access()?.client().await?;
    for n in 0..KEYS {
        // The larger values span several database pages.
        let mut value = vec![0; n * 500];
        rand::fill(value.as_mut_slice());
        client.put(format!("data/{n}"), value, None).await?;
    }
    let written = source.access()?.contents("data/", 0).await?;

    let store = format!(
        "{{directory: {{path: '{}'}}, encryptionSecretRef: {{name: seal}}}}",
        source.scratch("store").display()
    );
    source.extra_documents += &format!(
        "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: sealed}}\n\
         spec: {{clusterRef: {{name: db}}, destination: {store}}}\n"
    );
    source.write_spec(spec)?;
    source.wait_for_log("read back and verified", TIMEOUT).await?;
    source.interrupt().await?;

    let copy = to
        .start(&format!("{spec}\nbootstrap: {{restore: {{source: {store}}}}}"))
        .await?;
    let restored = copy.access()?.contents("data/", 0).await?;
    ensure!(restored == written, "the restored keys differ");
    Ok(format!("{} keys with equal values and revisions", restored.len()))
}

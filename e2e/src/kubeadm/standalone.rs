//! The guide's Compose file and systemd override, on the first machine before kubeadm uses it.
//!
//! The machines have neither Docker nor systemd. containerd runs the file's image, command and volume, and the override's command line runs as
//! the user `etcd`, with a socket for its notification.

use super::plane::{Image, Plane, TIMEOUT};
use crate::harness::process::Programs;
use anyhow::{Context, ensure};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use tokio::net::UnixDatagram;

const ENDPOINT: &str = "export ETCDCTL_ENDPOINTS=http://127.0.0.1:2379";
const STOP: &str = "pid=$(pgrep -x etcd); kill $pid; while [ -d /proc/$pid ]; do sleep 0.1; done";

/// Starts upstream's server, ours, and upstream's again on the same data. Each must have the keys of those before it.
async fn there_and_back(plane: &Plane, start: impl AsyncFn(&Image) -> anyhow::Result<()>) -> anyhow::Result<String> {
    let shell = async |script: &str| plane.machines.shell(1, &format!("{ENDPOINT}\n{script}")).await;
    let [downgrade, _] = plane.guide.blocks("Go back to etcd")?;
    let mut versions = Vec::new();
    for (number, image) in [&plane.upstream, &plane.ours, &plane.upstream].into_iter().enumerate() {
        start(image).await?;
        let has_converted = async || {
            let status: Value = serde_json::from_str(&shell("quorate etcdctl endpoint status -w json").await?)?;
            let field = |name: &str| status[0]["Status"][name].as_str().unwrap_or_default().to_owned();
            ensure!(field("storageVersion").starts_with(&image.minor_version()), "{status}");
            Ok(field("version"))
        };
        versions.push(plane.wait(&format!("{image} serves"), has_converted).await?);
        shell(&format!("quorate etcdctl put key-{number} {number}")).await?;
        let values = shell("quorate etcdctl get --prefix key- --print-value-only").await?;
        ensure!(
            values.lines().eq((0..=number).map(|n| n.to_string())),
            "{image} has {values:?}"
        );
        if *image == plane.ours {
            shell(&downgrade).await?;
        }
        shell(STOP).await?;
    }
    Ok(format!("{} have all keys", versions.join(", ")))
}

pub async fn compose(plane: &Plane) -> anyhow::Result<String> {
    let [file] = plane.guide.blocks("Compose")?;
    let service = serde_yaml::from_str::<Value>(&file)?["services"]["etcd"].take();
    let command: Vec<String> = serde_json::from_value(service["command"].clone())?;
    let volume = service["volumes"][0].as_str().and_then(|volume| volume.split_once(':'));
    let (volume, target) = volume.context("the service has no volume")?;
    let start = async |image: &Image| {
        let script = format!(
            "mkdir -p {volume}
             ctr -n k8s.io run --rm --null-io --net-host --cgroup '' --mount type=bind,src=$PWD/{volume},dst={target},options=rbind:rw \
             {image} compose-{} {} >> compose.log 2>&1 &",
            rand::random::<u32>(),
            command.join(" ")
        );
        plane.machines.shell(1, &script).await.map(drop)
    };
    there_and_back(plane, start).await
}

pub async fn systemd(plane: &Plane, programs: &Programs) -> anyhow::Result<String> {
    let [install, unit] = plane.guide.blocks("systemd")?;
    let unit = unit.replace("\\\n", " ");
    let command = unit.lines().rev().find_map(|line| line.strip_prefix("ExecStart="));
    let (ours, flags) = command
        .and_then(|command| command.split_once(' '))
        .context("the override has no ExecStart with flags")?;
    // As in Debian's unit.
    let (user, data) = ("etcd", "/var/lib/etcd");
    let upstream = "/usr/local/bin/etcd";
    let prepare = format!(
        "id {user} || useradd --system {user}
         install -d -o {user} {data}
         install '{}' quorate-server
         {install}
         install '{}' {upstream}",
        programs.server.canonicalize()?.display(),
        plane.machines.k8s.program("etcd-3.6")?.display()
    );
    plane.machines.shell(1, &prepare).await?;

    let directory = tempfile::Builder::new()
        .permissions(PermissionsExt::from_mode(0o755))
        .tempdir()?;
    let path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&path)?;
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o777))?;
    let start = async |image: &Image| {
        let binary = if *image == plane.ours { ours } else { upstream };
        let script = format!(
            "NOTIFY_SOCKET='{}' setpriv --reuid {user} --regid {user} --clear-groups {binary} {flags} >> unit.log 2>&1 &",
            path.display()
        );
        plane.machines.shell(1, &script).await?;
        let mut message = [0; 256];
        while !message.starts_with(b"READY=1") {
            let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut message)).await;
            received.with_context(|| format!("{binary} has not reported that it is ready"))??;
        }
        Ok(())
    };
    let result = there_and_back(plane, start).await?;
    plane
        .machines
        .shell(1, &format!("rm -r {data} {ours} {upstream} quorate-server"))
        .await?;
    Ok(format!("{result}, and report that they are ready"))
}

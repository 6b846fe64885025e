//! Each of three zones fails for longer than `repair.after` and returns, while the members use zonal volumes.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::node_loss::{node_command, wait_replaced};
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The zone of each node. The first node runs the operator and the suite. Every outage leaves a spare node, so a
/// replacement shares a zone with another member, but not a node.
pub const LAYOUT: &str = "0 1 1 2 2 3";
const TIMEOUT: Duration = Duration::from_secs(600);
const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 3
  storage: {storageClassName: zonal}
  resources: {requests: {cpu: 50m, memory: 64Mi}}
  repair: {after: 30s}
  podTemplate: {spec: {nodeSelector: {pool: members}}}
";

/// The number and the zone of each node.
fn nodes() -> impl Iterator<Item = (String, &'static str)> {
    (1..).map(|number: u32| number.to_string()).zip(LAYOUT.split(' '))
}

async fn zone_command(k8s: &Kubernetes, command: &str, zone: &str) -> anyhow::Result<()> {
    for (number, _) in nodes().filter(|(_, own)| *own == zone) {
        node_command(k8s, command, &number).await?;
    }
    Ok(())
}

/// Waits until each zone has one member, and the status agrees. Returns the members by zone.
async fn wait_spread(cluster: &Cluster) -> anyhow::Result<BTreeMap<&'static str, String>> {
    let check = || async {
        let mut members = BTreeMap::new();
        for pod in cluster.wait_settled(3, Duration::ZERO).await? {
            let (_, zone) = nodes()
                .find(|(number, _)| pod.node == format!("n{number}"))
                .context("unknown node")?;
            members.insert(zone, pod.name);
        }
        let spread = Cluster::condition(&cluster.object().await?, "Spread");
        ensure!(
            members.len() == 3 && spread.as_deref() == Some("True"),
            "{members:?}, Spread is {spread:?}"
        );
        Ok(members)
    };
    until(TIMEOUT, "each zone has a member", check).await
}

pub async fn outages(k8s: &Kubernetes) -> anyhow::Result<String> {
    ensure!(
        k8s.list(&["nodes"]).await?.len() == nodes().count(),
        "start six nodes with ZONES=\"{LAYOUT}\""
    );
    k8s.kubectl(&[
        "label",
        "nodes",
        "--overwrite",
        "-l",
        "kubernetes.io/hostname!=n1",
        "pool=members",
    ])
    .await?;
    k8s.script(&["volumes", "8"], TIMEOUT).await?;
    let cluster = Cluster::create(k8s, "e2e-zones", "db", MANIFEST, 3).await?;
    let (access, id) = (
        cluster.access().await?,
        cluster.object().await?["status"]["clusterID"].take(),
    );
    let load = Load::start(Target::Fixed(access.clone()), "load/", Duration::from_millis(50))?;
    let (mut members, mut durations) = (wait_spread(&cluster).await?, Vec::new());
    for zone in ["1", "2", "3"] {
        zone_command(k8s, "cut", zone).await?;
        load.reset();
        let replaced = wait_replaced(&cluster, &load, &members[zone]).await;
        zone_command(k8s, "join", zone).await?;
        replaced.with_context(|| format!("while zone {zone} is down"))?;
        let returned = Instant::now();
        members = wait_spread(&cluster)
            .await
            .with_context(|| format!("after zone {zone} has returned"))?;
        durations.push(returned.elapsed());
    }
    ensure!(
        cluster.object().await?["status"]["clusterID"] == id,
        "the quorum was lost and recovered"
    );
    let summary = load.stop().await;
    let writes = summary.check(&access).await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(format!(
        "three zones again {durations:.0?} after each return; {writes}; longest gap {:.1?}",
        summary.longest_gap
    ))
}

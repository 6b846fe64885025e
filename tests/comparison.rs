//! The operator finds a flipped bit in the database of upstream etcd, which has no checksums.

use etcd_client::{Client, GetOptions, Txn, TxnOp};
use quorate::api::status::EtcdClusterStatus;
use quorate::operator::runtime::local::arguments::member_process;
use quorate::operator::runtime::local::records::Layout;
use std::os::unix::fs::FileExt;
use test_support::eventually;

const KEY: &str = "key-5500";
const VALUE: &[u8] = b"balance=1000";

/// etcd reads recent writes from a copy in memory, and keeps that copy until the next write, even after a commit. A commit after every
/// write ensures that it reads all earlier ones from the file, and does not write to the file while a test changes it.
const EXTRA_ARGS: &str = "{snapshot-catchup-entries: '10', backend-batch-limit: '1'}";

fn manifest(annotations: &str, spec: &str) -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db, annotations: {{{annotations}}}}}\n\
         spec: {{tls: {{insecure: true}}, options: {{snapshotCount: 100}}, extraArgs: {EXTRA_ARGS}, {spec}}}\n"
    )
}

crate::local_cluster::define!();

impl LocalCluster {
    /// Starts a cluster with more keys than a comparison reads at once. New members need a snapshot to catch up.
    async fn with_etcd(manifest: &str) -> LocalCluster {
        let mut cluster = LocalCluster::new();
        cluster.server = Some(test_support::tool("etcd"));
        cluster.write_manifest(manifest);
        cluster.start_operator();
        cluster
            .status_when(|status| status.phase.as_deref() == Some("Running"))
            .await;
        let mut client = Client::connect(cluster.endpoints(), None).await.unwrap();
        for batch in 0..120 {
            let keys = (0..50).map(|i| format!("key-{:04}", batch * 50 + i));
            let puts = keys.map(|key| TxnOp::put(key.as_str(), if key == KEY { VALUE } else { b"other" }, None));
            let txn = Txn::new().and_then(puts.collect::<Vec<_>>());
            eventually("a write", async || client.txn(txn.clone()).await.ok()).await;
        }
        cluster
    }

    fn endpoints(&self) -> Vec<String> {
        let env = std::fs::read_to_string(self.cluster().join("client.env")).unwrap();
        let list = env
            .lines()
            .find_map(|line| line.strip_prefix("export ETCDCTL_ENDPOINTS="));
        list.unwrap().split(',').map(str::to_owned).collect()
    }

    async fn status_when(&self, holds: impl Fn(&EtcdClusterStatus) -> bool) -> EtcdClusterStatus {
        let read = || serde_yaml::from_slice(&std::fs::read(self.cluster().join("status.yaml")).ok()?).ok();
        eventually("the expected status", async || read().filter(&holds)).await
    }

    async fn values(&self) -> Option<Vec<Vec<u8>>> {
        let mut values = Vec::new();
        for endpoint in self.endpoints() {
            let mut client = Client::connect([endpoint], None).await.ok()?;
            let response = client
                .get(KEY, Some(GetOptions::new().with_serializable()))
                .await
                .ok()?;
            values.push(response.kvs().first()?.value().to_vec());
        }
        Some(values)
    }

    /// Changes the file until the member returns the wrong value: a follower may not have applied the write yet.
    async fn flip(&self, member: &str) {
        let path = self.cluster().join(format!("members/{member}/data/member/snap/db"));
        let attempt = async || {
            let content = std::fs::read(&path).unwrap();
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            for (offset, _) in (0..)
                .zip(content.windows(VALUE.len()))
                .filter(|(_, bytes)| *bytes == VALUE)
            {
                file.write_all_at(b"balance=9000", offset).unwrap();
            }
            self.values()
                .await
                .filter(|values| values.iter().any(|value| value != VALUE))
        };
        eventually("the damage", attempt).await;
    }

    async fn wait_until_replaced(&self, damaged: &str) {
        let is_gone = |status: &EtcdClusterStatus| status.members.iter().all(|member| member.name != damaged);
        let status = self
            .status_when(|status| is_gone(status) && status.phase.as_deref() == Some("Running"))
            .await;
        assert!(status.members.iter().all(|member| member.verified_at.is_some()));
        assert_eq!(eventually("the values", async || self.values().await).await, [VALUE; 3]);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn regular_comparison_replaces_a_damaged_leader() {
    let mut cluster = LocalCluster::with_etcd(&manifest("", "maintenance: {compareInterval: 2s}")).await;
    let leader = cluster
        .status_when(|status| status.leader.is_some())
        .await
        .leader
        .unwrap();
    cluster.kill_operator();
    cluster.flip(&leader).await;
    cluster.start_operator();
    cluster.wait_until_replaced(&leader).await;
    cluster.wait_for_log(&format!("in the key {KEY:?}"));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn copy_of_a_damaged_leader_does_not_outvote_the_intact_member() {
    let policy = "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {name: policy}\n\
        spec: {clusterRef: {name: db}, schedule: '0 3 29 2 *', destination: {directory: {path: backups}}}\n";
    let cluster = LocalCluster::with_etcd(&(manifest("", "") + policy)).await;
    let mut members = cluster.status_when(|status| status.leader.is_some()).await.members;
    members.sort_by_key(|member| member.leader);
    let [lost, intact, leader] = [0, 1, 2].map(|i| members[i].name.as_str());
    cluster.flip(leader).await;
    let layout = Layout::new(&cluster.root(), "db");
    let process = member_process(&layout, lost).unwrap();
    std::fs::rename(layout.of(lost, "data"), cluster.directory.path().join("lost")).unwrap();
    process.signal(nix::sys::signal::Signal::SIGKILL);

    let blocked_by = |status: &EtcdClusterStatus| status.plan.clone()?.blocked_by;
    let status = cluster.status_when(|status| blocked_by(status).is_some()).await;
    let message = blocked_by(&status).unwrap();
    assert!(message.contains(&format!("in the key {KEY:?}")), "{message}");
    assert_eq!(
        status.members.iter().filter(|member| member.role == "Learner").count(),
        1
    );

    // The backup asks no learner, so it has that member's id from the operator.
    let learner = status.members.iter().find(|member| member.role == "Learner").unwrap();
    let (succeeded, output) = cluster.quorate(&["backup", "--dir"]);
    assert!(!succeeded && output.contains(learner.id.as_ref().unwrap()), "{output}");

    let (_, token) = message.rsplit_once('@').unwrap();
    cluster.write_manifest(&manifest(&format!("quorate.dev/trust: {intact}@{token}"), ""));
    cluster.wait_until_replaced(leader).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn recorder_names_the_key_in_which_a_single_member_differs_from_its_archive() {
    let policy = "---\napiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {name: policy}\n\
        spec: {clusterRef: {name: db}, schedule: '0 3 29 2 *', continuous: {interval: 1s}, destination: {directory: {path: backups}}}\n";
    let cluster = LocalCluster::with_etcd(&(manifest("", "replicas: 1") + policy)).await;
    let status = cluster.status_when(|status| status.last_backup.is_some()).await;
    test_support::wait_for("a window", || {
        cluster.quorate(&["status", "--dir"]).1.contains("restorable:")
    });
    cluster.flip(&status.members[0].name).await;
    // A new role causes a snapshot.
    assert!(cluster.etcdctl(&["put", "later", "write"]).0 && cluster.etcdctl(&["role", "add", "reader"]).0);
    cluster.wait_for_log(&format!("in the key {KEY:?}; no other member confirms"));
}

//! Several control planes on one cluster: each has a certificate and a prefix of its own, and the operator keeps working with etcd's
//! authentication enabled. With our server, and with upstream etcd if `QUORATE_ETCD_BIN_DIR` names its programs.

#![cfg(feature = "local")]

mod local_cluster;

use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp, WatchOptions};
use local_cluster::LocalCluster;
use quorate::api::status::EtcdClusterStatus;
use quorate::certificates::Identity;
use quorate::etcd_client::{Access, Connections, connect};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Detects a hang, not a slow machine.
const TIMEOUT: Duration = Duration::from_secs(300);
const OUTSIDE: &str = "etcd.example.org";

const TEAM_A: &str = "{name: team-a, permissions: [{prefix: /team-a/}], secret: {format: KubeAPIServer}}";
const TEAM_B: &str = "{name: team-b, permissions: [{prefix: /team-b/}], secret: {format: HyperShift, name: b}}";

/// The files of a client certificate in a directory.
fn read_access(directory: &Path, [ca, certificate, key]: [&str; 3]) -> Access {
    let read = |name: &str| std::fs::read_to_string(directory.join(name)).expect("a file of the client");
    Access {
        ca_bundle: read(ca),
        identity: Identity {
            certificate: read(certificate),
            key: read(key),
        },
    }
}

impl LocalCluster {
    fn status(&self) -> Option<EtcdClusterStatus> {
        serde_yaml::from_str(&std::fs::read_to_string(self.cluster().join("status.yaml")).ok()?).ok()
    }

    async fn wait_until(&self, step: &str, condition: impl Fn(&EtcdClusterStatus) -> bool) -> EtcdClusterStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.status().filter(|status| condition(status)) {
                println!("{step} after {:.1} s", start.elapsed().as_secs_f64());
                return status;
            }
            let status = self.status();
            assert!(start.elapsed() < TIMEOUT, "{step}: {status:#?}\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn write_spec(&self, engine: &str, defrag: &str, spec: &str) {
        let store = self.directory.path().join("store");
        self.write_manifest(&format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db, annotations: {{quorate.dev/defrag: '{defrag}'}}}}\n\
             spec: {{{engine}, auth: {{enabled: true}}, {spec}}}\n---\n\
             apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: hourly}}\n\
             spec: {{clusterRef: {{name: db}}, schedule: '0 * * * *', immediate: true, verify: Restore, destination: {{directory: {{path: \
             {}}}}}}}\n",
            store.display()
        ));
    }

    async fn client(&self, status: &EtcdClusterStatus, access: &Access) -> Client {
        let endpoints: Vec<&str> = status.endpoints.iter().map(String::as_str).collect();
        connect(&endpoints, Some(access)).await.expect("connects")
    }
}

fn has_members(status: &EtcdClusterStatus, replicas: usize) -> bool {
    status.members.len() == replicas && status.members.iter().all(|member| member.health == "Healthy")
}

fn has_verified_backup(status: &EtcdClusterStatus) -> bool {
    let mut conditions = status.conditions.iter();
    conditions.any(|condition| condition.kind == "BackupReady" && condition.status == "True")
}

fn assert_refused<T>(response: Result<T, etcd_client::Error>) {
    let error = response.err().expect("is refused").to_string();
    assert!(error.contains("permission denied"), "{error}");
}

/// What a kube-apiserver does: creates an object if its key does not exist, lists and watches its prefix, and renews a lease.
async fn use_as_apiserver(client: &mut Client, prefix: &str, others: &str) {
    let (own, foreign) = (format!("{prefix}pods/a"), format!("{others}pods/a"));
    let create = |key: &str| {
        Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, 0)])
            .and_then([TxnOp::put(key, "x", None)])
            .or_else([TxnOp::get(key, None)])
    };
    let list = || Some(GetOptions::new().with_prefix().with_limit(500));
    let mut watch = client
        .watch(prefix, Some(WatchOptions::new().with_prefix()))
        .await
        .expect("watches its prefix");
    assert!(client.txn(create(&own)).await.expect("creates").succeeded());
    let event = tokio::time::timeout(TIMEOUT, watch.message()).await.expect("in time");
    assert!(event.expect("is allowed").is_some_and(|event| !event.canceled()));
    assert_eq!(client.get(prefix, list()).await.expect("lists").count(), 1);
    let lease = client.lease_grant(60, None).await.expect("grants a lease");
    client.lease_revoke(lease.id()).await.expect("revokes its lease");

    assert_refused(client.txn(create(&foreign)).await);
    assert_refused(client.get(others, list()).await);
    assert_refused(client.get("", Some(GetOptions::new().with_all_keys())).await);
    assert_refused(client.delete(foreign, None).await);
    let denied = client.watch(others, Some(WatchOptions::new().with_prefix())).await;
    let refused = match denied {
        Ok(mut watch) => !matches!(watch.message().await, Ok(Some(response)) if !response.canceled()),
        Err(_) => true,
    };
    assert!(refused, "{prefix} can watch {others}");
}

/// Waits until a member's certificate is valid for a name from outside.
async fn wait_for_name(endpoint: &str, access: &Access) {
    let connections = Connections::new();
    connections.trust(Some(access.clone()));
    connections.set_server_name(endpoint, OUTSIDE);
    let end = Instant::now() + TIMEOUT;
    loop {
        let requested = async { connections.member(endpoint).await?.status().await };
        match requested.await {
            Ok(_) => return,
            Err(error) => assert!(Instant::now() < end, "{error}"),
        }
        connections.forget(endpoint);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn share_cluster(engine: &str, server: Option<PathBuf>) {
    let mut cluster = LocalCluster::new();
    cluster.server = server;
    cluster.write_spec(engine, "", &format!("replicas: 1, clients: [{TEAM_A}, {TEAM_B}]"));
    cluster.start_operator();
    let status = cluster
        .wait_until("a verified backup", |status| {
            has_members(status, 1) && has_verified_backup(status)
        })
        .await;

    let clients = cluster.cluster().join("clients");
    let kubeadm = ["etcd-ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"];
    let a = read_access(&clients.join("team-a"), kubeadm);
    let hypershift = ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"];
    let b = read_access(&clients.join("b"), hypershift);
    let (mut a_client, mut b_client) = (cluster.client(&status, &a).await, cluster.client(&status, &b).await);
    use_as_apiserver(&mut a_client, "/team-a/", "/team-b/").await;
    use_as_apiserver(&mut b_client, "/team-b/", "/team-a/").await;

    // Membership, defragmentation and certificates change as without authentication, and no running member restarts.
    let member = status.members[0].name.clone();
    let pid_file = cluster.cluster().join("members").join(member).join("pid");
    let pid = std::fs::read_to_string(&pid_file).expect("a pid");
    let outside = format!("service: {{client: {{externalAddresses: ['{OUTSIDE}:443']}}}}");
    cluster.write_spec(engine, "now", &format!("replicas: 3, clients: [{TEAM_A}], {outside}"));
    let status = cluster
        .wait_until("three members, one of them defragmented", |status| {
            has_members(status, 3) && status.last_defrag.is_some()
        })
        .await;
    let root = read_access(&cluster.cluster().join("tls"), ["ca.crt", "client.crt", "client.key"]);
    for endpoint in &status.endpoints {
        wait_for_name(endpoint, &root).await;
    }
    assert_eq!(
        pid,
        std::fs::read_to_string(&pid_file).expect("a pid"),
        "a member was restarted"
    );

    // The removed client has lost its credentials and its access; the other one keeps both.
    assert!(!clients.join("b").exists());
    let mut b_client = cluster.client(&status, &b).await;
    assert!(
        b_client.get("/team-b/pods/a", None).await.is_err(),
        "a removed client reads its keys"
    );
    let mut a_client = cluster.client(&status, &a).await;
    assert_eq!(a_client.get("/team-a/pods/a", None).await.expect("reads").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn control_planes_share_a_cluster() {
    share_cluster("engine: quorate", None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn control_planes_share_an_upstream_etcd() {
    let etcd = std::env::var_os("QUORATE_ETCD_BIN_DIR").map(|bin| PathBuf::from(bin).join("etcd"));
    let Some(etcd) = etcd.filter(|path| path.exists()) else {
        eprintln!("skipped: build etcd with e2e/tools/build.sh DIR, and set QUORATE_ETCD_BIN_DIR to DIR/bin");
        return;
    };
    share_cluster("engine: etcd, version: 3.7.3", Some(etcd)).await;
}

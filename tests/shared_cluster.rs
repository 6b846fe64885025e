//! Several control planes on one cluster: each has a certificate and a prefix of its own, and the operator keeps working with etcd's
//! authentication enabled. With our server and with upstream etcd.

use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp, WatchOptions};
use quorate::api::status::EtcdClusterStatus;
use quorate::certificates::Identity;
use quorate::etcd_client::{Access, Connections, connect};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use test_support::{TIMEOUT, eventually, tool};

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

crate::local_cluster::define!();

impl LocalCluster {
    fn status(&self) -> Option<EtcdClusterStatus> {
        serde_yaml::from_str(&std::fs::read_to_string(self.cluster().join("status.yaml")).ok()?).ok()
    }

    async fn wait_until(&self, step: &str, condition: impl Fn(&EtcdClusterStatus) -> bool) -> EtcdClusterStatus {
        eventually(step, async || self.status().filter(&condition)).await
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
    eventually("the certificate has the name", async || {
        connections.forget(endpoint);
        connections.member(endpoint).await?.status().await
    })
    .await;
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

    let (_, top) = cluster.quorate(&["top", "--by=client", "--dir"]);
    assert_eq!(
        top.contains("etcd does not count requests by client"),
        cluster.server.is_some(),
        "{top}"
    );

    let clients = cluster.cluster().join("clients");
    let kubeadm = ["etcd-ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"];
    let a = read_access(&clients.join("team-a"), kubeadm);
    let hypershift = ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"];
    let b = read_access(&clients.join("b"), hypershift);
    let (mut a_client, mut b_client) = (cluster.client(&status, &a).await, cluster.client(&status, &b).await);
    use_as_apiserver(&mut a_client, "/team-a/", "/team-b/").await;
    use_as_apiserver(&mut b_client, "/team-b/", "/team-a/").await;

    // Membership, defragmentation and certificates change as without authentication, and no running member restarts.
    // Only upstream etcd does, to end the connections of the removed client.
    let member = status.members[0].name.clone();
    let pid_file = cluster.cluster().join("members").join(member).join("pid");
    let pid = std::fs::read_to_string(&pid_file).expect("a pid");
    let outside = format!("service: {{client: {{externalAddresses: ['{OUTSIDE}:443']}}}}");
    cluster.write_spec(engine, "now", &format!("replicas: 3, clients: [{TEAM_A}], {outside}"));
    let status = cluster
        .wait_until("three members, one of them defragmented", |status| {
            let has_open_connections = status
                .conditions
                .iter()
                .any(|condition| condition.kind == "SpecApplied");
            has_members(status, 3) && status.last_defrag.is_some() && !has_open_connections
        })
        .await;
    let root = read_access(&cluster.cluster().join("tls"), ["ca.crt", "client.crt", "client.key"]);
    for endpoint in &status.endpoints {
        wait_for_name(endpoint, &root).await;
    }
    let is_restarted = pid != std::fs::read_to_string(&pid_file).expect("a pid");
    assert_eq!(is_restarted, cluster.server.is_some());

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
#[ignore = "needs etcd"]
async fn control_planes_share_an_upstream_etcd() {
    share_cluster("engine: etcd, version: 3.7.3", Some(tool("etcd"))).await;
}

/// Runs `flood` beside ordinary traffic until the first line of `top` names what is expected.
async fn expect_top(cluster: &Arc<LocalCluster>, flood: impl AsyncFn(), expected: &[(&str, &str)]) {
    let check = async {
        for (by, expected) in expected {
            eventually(expected, async || {
                let (cluster, by) = (cluster.clone(), format!("--by={by}"));
                let top = move || cluster.quorate(&["top", &by, "--dir"]).1;
                let output = tokio::task::spawn_blocking(top).await.expect("runs");
                let first = output.lines().next().unwrap_or_default();
                expected
                    .split('*')
                    .all(|part| first.contains(part))
                    .then_some(())
                    .ok_or(output)
            })
            .await;
        }
    };
    tokio::select! {
        () = check => {}
        () = async { loop { flood().await } } => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_names_the_client_of_a_flood_and_limits_stop_it() {
    let mut cluster = LocalCluster::new();
    let spec = |limits: &str| {
        let client = |name| {
            format!(
                "{{name: {name}, permissions: [{{prefix: /{name}/}}]{}}}",
                if name == "hot" { limits } else { "" }
            )
        };
        let clients = ["normal", "hot", "lister", "watcher"].map(client).join(", ");
        format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\n\
             spec: {{replicas: 1, auth: {{enabled: true}}, auditLog: {{readPrefixes: ['/hot/a,$(b)']}}, clients: [{clients}]}}\n"
        )
    };
    cluster.write_manifest(&spec(""));
    cluster.start_operator();
    let status = cluster
        .wait_until("a member", |status| {
            has_members(status, 1) && status.phase.as_deref() == Some("Running")
        })
        .await;
    let cluster = Arc::new(cluster);
    let log = cluster
        .cluster()
        .join("members")
        .join(&status.members[0].name)
        .join("log");
    let has_users = |_: &EtcdClusterStatus| {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        log.contains(r#""operation":"AuthEnable""#) && cluster.cluster().join("clients/watcher/tls.key").exists()
    };
    cluster.wait_until("authentication is enabled", has_users).await;
    let connect = async |name: &str| {
        let access = read_access(
            &cluster.cluster().join("clients").join(name),
            ["ca.crt", "tls.crt", "tls.key"],
        );
        cluster.client(&status, &access).await
    };
    let (mut normal, hot, lister) = (connect("normal").await, connect("hot").await, connect("lister").await);
    let put = async |client: &Client, key: &str, bytes: usize| client.kv_client().put(key, vec![0; bytes], None).await;
    let traffic = tokio::spawn(async move {
        for n in 0_u64.. {
            normal
                .put(format!("/normal/pods/{}", n % 50), [0; 1000], None)
                .await
                .expect("is never affected");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });

    let flood = async || drop(put(&hot, "/hot/locks/leader", 10_000).await);
    expect_top(
        &cluster,
        flood,
        &[
            ("client", "hot causes*on /hot/locks/leader"),
            ("writes", "/hot/locks/ causes*on /hot/locks/leader by hot"),
        ],
    )
    .await;
    for n in 0..20 {
        put(&lister, &format!("/lister/pods/{n}"), 100_000)
            .await
            .expect("writes");
    }
    let flood = async || {
        drop(
            lister
                .kv_client()
                .get("/lister/pods/", Some(GetOptions::new().with_prefix()))
                .await,
        )
    };
    expect_top(
        &cluster,
        flood,
        &[
            ("client", "lister causes*on /lister/pods/"),
            ("reads", "/lister/pods/ causes*by lister"),
        ],
    )
    .await;
    let (mut stalled, writer) = (connect("watcher").await, connect("watcher").await);
    let watch = stalled.watch("/watcher/pods/a", None).await.expect("watches");
    for _ in 0..10 {
        put(&writer, "/watcher/pods/a", 1_000_000).await.expect("writes");
    }
    let wait = async || tokio::time::sleep(TIMEOUT).await;
    expect_top(
        &cluster,
        wait,
        &[
            ("client", "watcher has a slow watcher"),
            ("reads", "/watcher/pods/ has a slow watcher"),
        ],
    )
    .await;
    let (_, doctor) = cluster.quorate(&["doctor", "--dir"]);
    assert!(doctor.contains("watcher has a slow watcher"), "{doctor}");
    drop(watch);

    cluster.write_manifest(&spec(", limits: {storage: 12Ki}"));
    let is_near = |status: &EtcdClusterStatus| {
        status
            .conditions
            .iter()
            .any(|condition| condition.reason == "LimitNearlyUsed")
    };
    let limited = cluster.wait_until("the limit is nearly used", is_near).await;
    assert_eq!(
        (
            limited.limits[0].client.as_str(),
            limited.limits[0].percent,
            limited.term
        ),
        ("hot", 81, status.term)
    );
    let error = put(&hot, "/hot/more", 10_000).await.expect_err("exceeds the limit");
    assert!(error.to_string().contains("database space exceeded"), "{error}");
    assert!(cluster.log().contains("LimitNearlyUsed"), "{}", cluster.log());
    cluster.write_manifest(&spec(""));
    cluster
        .wait_until("the limit is removed", |status| status.limits.is_empty())
        .await;
    put(&hot, "/hot/more", 10_000).await.expect("has no limit");

    hot.kv_client().get("/hot/a,$(b)c", None).await.expect("reads");
    let is_audited = |_: &EtcdClusterStatus| {
        std::fs::read_to_string(&log)
            .expect("a log")
            .contains(r#""Range","key":"/hot/a,$(b)c""#)
    };
    cluster.wait_until("the read is audited", is_audited).await;
    assert!(!traffic.is_finished());
    traffic.abort();
}

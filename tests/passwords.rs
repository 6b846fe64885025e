//! Clusters whose users log in with passwords: managed, external and adopted ones. With our server and with upstream etcd.

use etcd_client::Client;
use quorate::api::status::EtcdClusterStatus;
use quorate::etcd_client::login::{Login, Password};
use quorate::etcd_client::{Access, Connections, Error, Member};
use std::path::{Path, PathBuf};
use std::process::Command;
use test_support::{eventually, tool};

const FIRST: &str = "first secret: 'ä'";
const SECOND: &str = "second-secret";
const PLAIN: &str = "tls: {insecure: true}";
const ROOT_PASSWORD: &str = "rootPasswordSecretRef: {name: s, key: root}";
const APP: &str = "clients: [{name: app, password: {}, permissions: [{prefix: /app/}]}]";

fn object(kind: &str, name: &str, spec: &str) -> String {
    format!("apiVersion: quorate.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n---\n")
}

fn backup(name: &str, source: &str) -> String {
    let rest = "schedule: '0 3 * * *', immediate: true, destination: {directory: {path: backups}}";
    object("EtcdBackup", name, &format!("{source}, {rest}"))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn has_condition(status: &EtcdClusterStatus, kind: &str, value: &str) -> bool {
    status
        .conditions
        .iter()
        .any(|condition| condition.kind == kind && condition.status == value)
}

fn is_running(status: &EtcdClusterStatus, replicas: i32) -> bool {
    status.phase.as_deref() == Some("Running") && (status.replicas, status.ready_replicas) == (replicas, replicas)
}

crate::local_cluster::define!();

impl LocalCluster {
    /// Writes the cluster `db`, the Secret `s` with the root password, and `others`.
    fn write(&self, spec: &str, root: &str, others: &str) {
        let secret = format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: s}}\nstringData: {{root: {root:?}}}\n");
        self.write_manifest(&format!("{}{others}{secret}", object("EtcdCluster", "db", spec)));
    }

    async fn wait_until(&self, step: &str, condition: impl Fn(&EtcdClusterStatus) -> bool) -> EtcdClusterStatus {
        let status = || serde_yaml::from_str(&read(&self.cluster().join("status.yaml"))).ok();
        eventually(step, async || status().filter(|status| condition(status))).await
    }

    /// A member, as a client without a certificate sees it.
    async fn member(&self, endpoint: &str, login: Option<(&str, &str)>) -> Result<Member, Error> {
        let connections = Connections::new();
        let ca = std::fs::read_to_string(self.cluster().join("tls/ca.crt")).ok();
        connections.trust(Access::from_entries(|name| ca.clone().filter(|_| name == "ca.crt")).ok());
        connections.log_in(login.map(|(user, password)| Login::new(user, Password::new(password).expect("valid"))));
        connections.member(endpoint).await
    }

    async fn is_denied(&self, endpoint: &str, login: Option<(&str, &str)>) -> bool {
        let read = async { self.member(endpoint, login).await?.linearizable().await };
        read.await.is_err_and(|error| error.is_access_denied())
    }

    async fn client(&self, endpoint: &str, user: &str, password: &str) -> Client {
        let member = self.member(endpoint, Some((user, password))).await.expect("connects");
        Client::from_channel(member.channel(), None).await.expect("a client")
    }

    /// Waits until the user can write with this password.
    async fn logged_in(&self, endpoint: &str, user: &str, password: &str) -> Client {
        let mut client = self.client(endpoint, user, password).await;
        eventually("a login", async || client.put("/app/a", user, None).await.ok()).await;
        client
    }

    /// Starts one member with authentication enabled. Returns its client URL.
    async fn start_secured(&mut self, spec: &str, others: &str) -> String {
        self.write(&format!("replicas: 1, {spec}"), FIRST, others);
        self.start_operator();
        let endpoint = self
            .wait_until("one member", |status| is_running(status, 1))
            .await
            .endpoints
            .remove(0);
        eventually("authentication", async || {
            self.is_denied(&endpoint, None).await.then_some(())
        })
        .await;
        endpoint
    }

    fn assert_keeps_secret(&self, passwords: &[&str]) {
        let mut shown =
            self.log() + &read(&self.cluster().join("status.yaml")) + &read(&self.cluster().join("client.env"));
        for member in std::fs::read_dir(self.cluster().join("members"))
            .into_iter()
            .flatten()
            .flatten()
        {
            shown += &read(&member.path().join("log"));
        }
        assert!(passwords.iter().all(|password| !shown.contains(password)), "{shown}");
    }
}

/// Backs up, rotates passwords while the operator is stopped, and adds members.
async fn manage(settings: &str, token: &str, server: Option<PathBuf>) {
    let mut cluster = LocalCluster::new();
    cluster.server = server;
    let spec = format!("{settings}, auth: {{enabled: true, {ROOT_PASSWORD}, token: {{type: {token}}}}}, {APP}");
    let endpoint = cluster.start_secured(&spec, "").await;
    let published = cluster.cluster().join("clients/app");
    let generated = async || Some(read(&published.join("password"))).filter(|password| !password.is_empty());
    let app_password = eventually("the client's Secret", generated).await;
    let mut app = cluster.logged_in(&endpoint, "app", &app_password).await;
    let error = app
        .put("/other", "", None)
        .await
        .expect_err("has one prefix")
        .to_string();
    assert!(error.contains("permission denied"), "{error}");
    assert!(!published.join("tls.crt").exists());
    cluster.logged_in(&endpoint, "root", FIRST).await;

    cluster.kill_operator();
    std::fs::remove_dir_all(&published).expect("deletes the client's Secret");
    cluster.write(
        &format!("replicas: 3, {spec}"),
        SECOND,
        &backup("b", "clusterRef: {name: db}"),
    );
    cluster.start_operator();
    let is_done = |status: &EtcdClusterStatus| is_running(status, 3) && has_condition(status, "BackupReady", "True");
    cluster.wait_until("three members and a backup", is_done).await;
    // Upstream etcd restarts for that.
    let is_closed = |status: &EtcdClusterStatus| is_done(status) && !has_condition(status, "SpecApplied", "False");
    cluster
        .wait_until("the old passwords have no connections", is_closed)
        .await;
    let mut root = cluster.logged_in(&endpoint, "root", SECOND).await;
    let new_app_password = eventually("a new Secret", generated).await;
    let mut app = cluster.logged_in(&endpoint, "app", &new_app_password).await;
    assert!(cluster.is_denied(&endpoint, Some(("root", FIRST))).await);
    let mut outdated = cluster.client(&endpoint, "app", &app_password).await;
    assert!(outdated.get("/app/a", None).await.is_err());

    // Setting a password again ends the session. The channel logs in again, also for a stream.
    root.user_change_password("app", new_app_password.as_str())
        .await
        .expect("sets the password");
    let mut watch = app.watch("/app/a", None).await.expect("watches");
    let created = watch.message().await.expect("is allowed").expect("a response");
    assert!(!created.canceled(), "{}", created.cancel_reason());
    root.put("/app/a", "watched", None).await.expect("writes");

    let (succeeded, printed) = cluster.quorate(&["top", "--dir"]);
    assert!(succeeded && printed.contains("/app/"), "{printed}");
    cluster.assert_keeps_secret(&[FIRST, SECOND, &app_password, &new_app_password]);
}

#[tokio::test(flavor = "multi_thread")]
async fn manages_a_cluster_with_server_only_tls() {
    manage("tls: {client: {clientCertAuth: false}}", "JWT", None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manages_a_cluster_with_simple_tokens() {
    manage(PLAIN, "Simple", None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn manages_upstream_etcd() {
    let etcd = tool("etcd");
    manage(&format!("engine: etcd, version: 3.7.3, {PLAIN}"), "JWT", Some(etcd)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn manages_upstream_etcd_with_server_only_tls() {
    let spec = "engine: etcd, version: 3.7.3, tls: {client: {clientCertAuth: false}}";
    manage(spec, "JWT", Some(tool("etcd"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backs_up_restores_and_adopts_an_external_cluster() {
    let mut old = LocalCluster::new();
    let auth = format!("auth: {{enabled: true, {ROOT_PASSWORD}, token: {{type: Simple}}}}");
    let endpoint = old.start_secured(&format!("{PLAIN}, {auth}"), "").await;
    old.logged_in(&endpoint, "root", FIRST).await;
    old.kill_operator();

    let top = |user: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command
            .args(["top", "--endpoints", &endpoint])
            .env_remove("ETCDCTL_PASSWORD");
        let output = command.env("ETCDCTL_USER", user).output().expect("runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    assert!(top("").contains("access is denied") && top("root:wrong").contains("authentication failed"));
    assert!(top(&format!("root:{FIRST}")).contains("/app/"));

    let mut external = LocalCluster::new();
    let source = format!("endpoints: ['{endpoint}'], passwordSecretRef: {{name: s, key: root}}");
    external.write(&format!("external: {{{source}}}"), SECOND, "");
    external.start_operator();
    let status = external
        .wait_until("a rejection", |status| status.phase.as_deref() == Some("AccessDenied"))
        .await;
    assert!(has_condition(&status, "QuorumHealthy", "Unknown"), "{status:?}");
    external.write(
        &format!("external: {{{source}}}"),
        FIRST,
        &backup("by-endpoints", &source),
    );
    external
        .wait_until("the external member", |status| is_running(status, 1))
        .await;
    eventually("a backup", async || external.log().contains("verified").then_some(())).await;
    external.assert_keeps_secret(&[FIRST, SECOND]);
    external.kill_operator();

    // The backup has another root password than the cluster that is restored from it.
    let mut restored = LocalCluster::new();
    let store = external.directory.path().join("backups");
    let restore = format!(
        "bootstrap: {{restore: {{source: {{directory: {{path: '{}'}}}}}}}}",
        store.display()
    );
    let at = restored
        .start_secured(&format!("{PLAIN}, auth: {{enabled: true}}, {restore}"), "")
        .await;
    restored
        .logged_in(&at, "root", &read(&restored.cluster().join("root/password")))
        .await;
    assert!(restored.is_denied(&at, Some(("root", FIRST))).await);
    drop((external, restored));

    let mut new = LocalCluster::new();
    let adopt = format!("bootstrap: {{adopt: {{endpoints: ['{endpoint}'], goal: Replace}}}}");
    let signed = format!("auth: {{enabled: true, {ROOT_PASSWORD}}}");
    new.write(&format!("replicas: 1, {PLAIN}, {signed}, {adopt}"), FIRST, "");
    new.start_operator();
    eventually("the token types differ", async || {
        new.log().contains("set auth.token.type to Simple").then_some(())
    })
    .await;
    new.write(
        &format!("replicas: 1, {PLAIN}, {auth}, {adopt}, updateStrategy: {{minReadySeconds: 0}}"),
        FIRST,
        "",
    );
    let is_adopted = |status: &EtcdClusterStatus| is_running(status, 1) && status.migration.is_none();
    let status = new.wait_until("the adoption", is_adopted).await;
    let mut client = new.client(&status.endpoints[0], "root", FIRST).await;
    assert_eq!(client.get("/app/a", None).await.expect("reads").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_login_is_not_lost_quorum() {
    let mut cluster = LocalCluster::new();
    cluster.write(&format!("replicas: 1, {PLAIN}"), FIRST, "");
    cluster.start_operator();
    let status = cluster.wait_until("one member", |status| is_running(status, 1)).await;
    let mut client = Client::connect(&status.endpoints, None).await.expect("connects");
    client.user_add("root", FIRST, None).await.expect("adds root");
    client.user_grant_role("root", "root").await.expect("grants the role");
    client.auth_enable().await.expect("enables authentication");

    let status = cluster.wait_until("a change", |status| !is_running(status, 1)).await;
    assert_eq!(status.phase.as_deref(), Some("AccessDenied"), "{status:?}");
    assert!(has_condition(&status, "Available", "Unknown") && status.recovery.is_none());

    // The remedy that the status names.
    assert!(format!("{status:?}").contains("auth.rootPasswordSecretRef"));
    let auth = format!("auth: {{enabled: true, {ROOT_PASSWORD}}}, updateStrategy: {{minReadySeconds: 0}}");
    cluster.write(&format!("replicas: 1, {PLAIN}, {auth}"), FIRST, "");
    cluster.wait_until("access", |status| is_running(status, 1)).await;
}

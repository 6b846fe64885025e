//! Rotation and revocation of credentials, as the clients of a local cluster see them.

use etcd_client::{Client, WatchOptions};
use quorate::etcd_client::login::{Login, Password};
use quorate::etcd_client::{Access, Connections};
use std::collections::BTreeMap;
use test_support::{ApiServer, eventually, tool, wait_for};

const CLIENTS: &str = "auth: {enabled: true}, clients: [{name: app, password: {}, permissions: [{prefix: /a/}]}, \
    {name: strict, password: {required: true}, permissions: [{prefix: /a/}]}]";

type Secret = BTreeMap<String, String>;

crate::local_cluster::define!();

impl LocalCluster {
    fn apply(&self, spec: &str) {
        self.apply_with(spec, "");
    }

    fn apply_with(&self, spec: &str, other_objects: &str) {
        self.write_manifest(&format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\n\
             spec: {{updateStrategy: {{minReadySeconds: 0}}, {spec}}}\n---\n{other_objects}"
        ));
    }

    fn start(&mut self, spec: &str) {
        self.apply(spec);
        self.start_operator();
        self.wait_for_log("the cluster is ready");
    }

    fn secret(&self, client: &str) -> Secret {
        let directory = self.cluster().join("clients").join(client);
        let entry = |name: &str| Some((name.to_owned(), std::fs::read_to_string(directory.join(name)).ok()?));
        let names = ["ca.crt", "tls.crt", "tls.key", "endpoints", "username", "password"];
        wait_for("the client's Secret", || {
            names.into_iter().map(entry).collect::<Option<Secret>>()
        })
    }

    fn wait_for_output(&self, command: &str, text: &str) {
        wait_for(text, || self.quorate(&[command, "--dir"]).1.contains(text));
    }
}

/// Writes with the CAs of `current`, the certificate of `identity`, and the password of `login`.
async fn write(current: &Secret, identity: &Secret, login: Option<&Secret>) -> Option<Client> {
    let connections = Connections::new();
    let entry = |name: &str| if name == "ca.crt" { current } else { identity }.get(name).cloned();
    connections.trust(Access::from_entries(entry).ok());
    connections.log_in(login.map(|login| Login::new(&login["username"], Password::new(&login["password"]).unwrap())));
    let member = connections.member(current["endpoints"].split(',').next()?).await.ok()?;
    let mut client = Client::from_channel(member.channel(), None).await.ok()?;
    client.put("/a/k", "v", None).await.ok()?;
    Some(client)
}

async fn revoke(mut cluster: LocalCluster, spec: &str) {
    cluster.start(&format!("{spec}, {CLIENTS}"));
    let (app, strict) = (cluster.secret("app"), cluster.secret("strict"));
    eventually("a certificate without a name is refused", async || {
        write(&strict, &strict, None).await.is_none().then_some(())
    })
    .await;
    eventually("a login", async || write(&strict, &strict, Some(&strict)).await).await;
    let mut intruder = eventually("a write", async || write(&app, &app, None).await).await;
    let mut watch = intruder
        .watch("/a/", Some(WatchOptions::new().with_prefix()))
        .await
        .unwrap();
    let generated = || {
        ["root/password", "login/token-ES256.key", "pki/peers.json"]
            .map(|file| std::fs::read(cluster.cluster().join(file)).unwrap())
    };
    let before = generated();

    let (is_done, preview) = cluster.quorate(&["revoke", "--dir"]);
    assert!(
        !is_done && preview.contains("clients/strict") && preview.contains("--yes"),
        "{preview}"
    );
    let (is_done, output) = cluster.quorate(&["revoke", "--yes", "--dir"]);
    assert!(is_done && output.contains("earlier Secrets give no access"), "{output}");

    assert!(before.iter().zip(generated()).all(|(old, new)| *old != new));
    let new = cluster.secret("strict");
    eventually("a login with the new Secret", async || {
        write(&new, &new, Some(&new)).await
    })
    .await;
    assert!(write(&new, &app, None).await.is_none(), "the old certificate works");
    assert!(
        write(&new, &new, Some(&strict)).await.is_none(),
        "the old password works"
    );
    while let Ok(Some(response)) = watch.message().await {
        assert!(response.events().is_empty(), "the old watch continues");
    }

    // A Secret that has missed the revocation does not bring its password back.
    let directory = cluster.cluster().join("clients/strict");
    cluster.kill_operator();
    std::fs::remove_file(directory.join("revocation")).unwrap();
    std::fs::write(directory.join("password"), &strict["password"]).unwrap();
    cluster.start_operator();
    wait_for("a new password", || {
        cluster.secret("strict")["password"] != strict["password"]
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_certificates_passwords_and_watches() {
    revoke(LocalCluster::new(), "replicas: 1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn revocation_works_with_upstream_etcd() {
    let mut cluster = LocalCluster::new();
    cluster.server = Some(tool("etcd"));
    revoke(cluster, "replicas: 3, engine: etcd, version: 3.7.3").await;
}

async fn lock_out_removed_client(mut cluster: LocalCluster, spec: &str) {
    const OTHER: &str = "{name: other, password: {}, permissions: [{prefix: /a/}]}";
    let with_app = format!(
        "{spec}, auth: {{enabled: true}}, clients: [{OTHER}, {}]",
        OTHER.replace("other", "app")
    );
    cluster.start(&with_app);
    let (removed, other) = (cluster.secret("app"), cluster.secret("other"));
    let mut connected = write(&removed, &removed, None)
        .await
        .expect("the user exists once the cluster is ready");
    let mut bystander = write(&other, &other, None).await.unwrap();
    let mut watch = bystander.watch("/a/k", None).await.unwrap();

    cluster.apply(&format!("{spec}, auth: {{enabled: true}}, clients: [{OTHER}]"));
    wait_for("the Secret is deleted", || {
        !cluster.cluster().join("clients/app").exists()
    });
    cluster.apply(&with_app);
    let successor = cluster.secret("app");
    eventually("the successor writes", async || {
        write(&successor, &successor, None).await
    })
    .await;

    assert!(
        write(&removed, &removed, None).await.is_none(),
        "the removed client is back"
    );
    // Upstream etcd checks only handshakes.
    if cluster.server.is_none() {
        eventually("its connection ends", async || connected.get("/a/k", None).await.err()).await;
    }
    while watch.message().await.unwrap().unwrap().events().is_empty() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_client_is_not_readmitted_by_its_successor() {
    lock_out_removed_client(LocalCluster::new(), "replicas: 1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn upstream_etcd_refuses_a_removed_client() {
    let mut cluster = LocalCluster::new();
    cluster.server = Some(tool("etcd"));
    lock_out_removed_client(cluster, "replicas: 1, engine: etcd, version: 3.7.3").await;
}

/// An anonymous client tries each member from its first moment on: in a new cluster, and after a rollback to data without
/// users.
async fn stay_closed(spec: &str, server: Option<std::path::PathBuf>) {
    const AUTH: &str = "auth: {enabled: true, token: {type: Simple}}";
    let [mut new, mut rolled_back] = [LocalCluster::new(), LocalCluster::new()];
    (new.server, rolled_back.server) = (server.clone(), server);
    let backup = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {name: open}\n\
        spec: {clusterRef: {name: db}, destination: {directory: {path: backups}}}\n";
    let spec = format!("tls: {{insecure: true}}, {spec}");

    let intruder = tokio::spawn(read_anonymously(new.cluster()));
    new.start(&format!("{spec}, {AUTH}"));
    assert!(!intruder.is_finished(), "the new cluster was open");
    intruder.abort();

    rolled_back.start(&spec);
    rolled_back.apply_with(&spec, backup);
    let status = rolled_back.cluster().join("backups/open.json");
    wait_for("the backup", || {
        std::fs::read_to_string(&status).is_ok_and(|text| text.contains("Completed"))
    });
    rolled_back.apply_with(&format!("{spec}, {AUTH}"), backup);
    wait_for("authentication", || {
        rolled_back.etcdctl(&["auth", "status"]).1.contains("true")
    });
    let intruder = tokio::spawn(read_anonymously(rolled_back.cluster()));
    let (is_done, output) = rolled_back.quorate(&[
        "restore",
        "db",
        "--in-place",
        "--backup=open",
        "--no-backup",
        "--yes",
        "--dir",
    ]);
    assert!(is_done, "{output}");
    assert!(!intruder.is_finished(), "the restored cluster was open");
    intruder.abort();
}

/// Returns once a read without credentials has succeeded.
async fn read_anonymously(cluster: std::path::PathBuf) {
    loop {
        for member in std::fs::read_dir(cluster.join("members"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let volume = std::fs::read(member.path().join("volume.json")).unwrap_or_default();
            let volume: serde_json::Value = serde_json::from_slice(&volume).unwrap_or_default();
            let endpoint = format!("http://127.0.0.1:{}", volume["ports"]["client"]);
            if let Ok(mut client) = Client::connect([endpoint], None).await
                && client.get("key", None).await.is_ok()
            {
                return;
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_authentication_is_never_open() {
    stay_closed("replicas: 3", None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn upstream_etcd_with_authentication_is_never_open() {
    stay_closed("replicas: 3, engine: etcd, version: 3.7.3", Some(tool("etcd"))).await;
}

#[test]
fn users_without_authentication_are_reported() {
    let mut cluster = LocalCluster::new();
    cluster.start("replicas: 1");
    assert!(cluster.etcdctl(&["user", "add", "tenant", "--no-password"]).0);
    cluster.wait_for_output("doctor", "auth.enabled");
    cluster.kill_operator();
    cluster.start_operator();
    cluster.wait_for_output("status", "the permissions of etcd's users have no effect");
    cluster.apply("replicas: 1, clients: [{name: kamaji, secret: {format: Kamaji}}]");
    cluster.wait_for_output("explain", "Kamaji's tenants");
}

#[test]
#[ignore = "needs kube-apiserver and kubectl"]
fn api_server_writes_through_a_rotation_and_restarts() {
    let mut cluster = LocalCluster::new();
    cluster.start(&format!("replicas: 3, {CLIENTS}"));
    let flags = [("ca", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")].map(|(flag, file)| {
        format!(
            "--etcd-{flag}file={}",
            cluster.cluster().join("tls").join(file).display()
        )
    });
    let endpoints = &cluster.secret("app")["endpoints"];
    let api = ApiServer::start_with(
        &tool("kube-apiserver"),
        endpoints,
        &flags.each_ref().map(String::as_str),
    );

    let due = format!(
        "replicas: 3, {CLIENTS}, tls: {{client: {{rotation: {{caValidity: 175200h, caRenewBefore: 43801h}}}}}}"
    );
    cluster.apply(&due);
    cluster.wait_for_log("the new CA signs for clients");
    cluster.wait_for_output("status", "restart the clients that have not read ca.crt");
    cluster.apply(&format!("{due}, options: {{logLevel: warn}}"));
    wait_for("every member has restarted", || {
        cluster.log().matches("with the current spec").count() >= 3
    });
    cluster.wait_for_output("status", "up to date");
    wait_for("a write", || {
        api.apply("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: after}\n")
            .is_ok()
    });
    assert!(!api.log().contains("x509:"), "{}", api.log());
}

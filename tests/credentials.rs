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
        self.write_manifest(&format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\n\
             spec: {{updateStrategy: {{minReadySeconds: 0}}, {spec}}}\n"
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

//! Rotation and revocation of credentials, as the clients of a local cluster see them.

use etcd_client::{Client, WatchOptions};
use quorate::certificates::{CertificateAuthority, Policy, Usage};
use quorate::etcd_client::login::{Login, Password};
use quorate::etcd_client::{Access, Connections};
use serde_json::json;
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
    let mut removed_watch = connected.watch("/a/unused", None).await.unwrap();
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
    let has_ended = async { while removed_watch.message().await.is_ok_and(|response| response.is_some()) {} };
    let timeout = std::time::Duration::from_secs(180);
    tokio::time::timeout(timeout, has_ended).await.expect("its watch ends");
    // Upstream etcd is restarted for that, which ends every connection.
    if cluster.server.is_none() {
        eventually("its connection ends", async || connected.get("/a/k", None).await.err()).await;
        while watch.message().await.unwrap().unwrap().events().is_empty() {}
    }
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

/// The plain client URLs of all members, also of those that the status does not name yet.
fn member_endpoints(cluster: &std::path::Path) -> Vec<String> {
    let endpoint = |member: std::fs::DirEntry| {
        let volume = std::fs::read(member.path().join("volume.json")).unwrap_or_default();
        let volume: serde_json::Value = serde_json::from_slice(&volume).unwrap_or_default();
        format!("http://127.0.0.1:{}", volume["ports"]["client"])
    };
    let members = std::fs::read_dir(cluster.join("members")).into_iter().flatten();
    members.flatten().map(endpoint).collect()
}

/// Returns once a read without credentials has succeeded.
async fn read_anonymously(cluster: std::path::PathBuf) {
    loop {
        for endpoint in member_endpoints(&cluster) {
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

const POLICY: &str = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {name: policy}\n\
    spec: {clusterRef: {name: db}, schedule: '0 3 29 2 *', destination: {directory: {path: backups}}}\n";

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_cluster_that_returns_keep_their_credentials() {
    const SPEC: &str = "replicas: 1, deletionPolicy: SnapshotThenDelete, \
        bootstrap: {restore: {backupRef: {name: policy}, optional: true}}";
    let mut cluster = LocalCluster::new();
    let return_with = |cluster: &mut LocalCluster, spec: &str| {
        let (is_deleted, output) = cluster.quorate(&["local", "delete", "db", "--dir"]);
        assert!(is_deleted, "{output}");
        cluster.kill_operator();
        cluster.apply_with(spec, POLICY);
        cluster.start_operator();
        cluster.wait_for_output("status", "Running");
    };
    cluster.apply_with(&format!("{SPEC}, {CLIENTS}"), POLICY);
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    let (mut removed, mut strict) = (cluster.secret("app"), cluster.secret("strict"));
    cluster.wait_for_output("status", "policy");

    // Only the new manifest lacks one client. A local cluster gets other ports, whereas a Service would stay.
    let clients = CLIENTS.replace("{name: app, password: {}, permissions: [{prefix: /a/}]}, ", "");
    return_with(&mut cluster, &format!("{SPEC}, {clients}"));
    let endpoints = wait_for("the endpoints", || {
        Some(cluster.secret("strict")["endpoints"].clone()).filter(|text| !text.is_empty())
    });
    for secret in [&mut removed, &mut strict] {
        secret.insert("endpoints".to_owned(), endpoints.clone());
    }
    eventually("the earlier Secret works", async || {
        write(&strict, &strict, Some(&strict)).await
    })
    .await;
    assert!(
        write(&strict, &removed, Some(&strict)).await.is_none(),
        "the removed certificate connects"
    );
    assert!(
        write(&strict, &strict, Some(&removed)).await.is_none(),
        "the removed password works"
    );

    return_with(
        &mut cluster,
        &format!("replicas: 1, bootstrap: {{new: {{}}}}, {clients}"),
    );
    let new = cluster.secret("strict");
    assert!(new["ca.crt"] != strict["ca.crt"] && new["password"] != strict["password"]);
    cluster.wait_for_output("doctor", "no cluster uses");
}

#[tokio::test(flavor = "multi_thread")]
async fn required_password_ends_the_earlier_certificate() {
    let mut cluster = LocalCluster::new();
    cluster.start(&format!("replicas: 1, {CLIENTS}"));
    let leaked = cluster.secret("app");
    eventually("a write", async || write(&leaked, &leaked, None).await).await;

    let required = CLIENTS.replace("password: {}", "password: {required: true}");
    cluster.apply(&format!("replicas: 1, {required}"));
    eventually("the certificate is refused", async || {
        write(&leaked, &leaked, None).await.is_none()
    })
    .await;
    let current = cluster.secret("app");
    assert_eq!(current["password"], leaked["password"]);
    eventually("a login", async || write(&current, &current, Some(&current)).await).await;
}

#[test]
fn plan_shows_the_move_of_a_secret() {
    let mut cluster = LocalCluster::new();
    cluster.start(&format!("replicas: 1, {CLIENTS}"));
    cluster.kill_operator();
    let moved = CLIENTS.replace("name: app,", "name: app, secret: {name: moved},");
    cluster.apply(&format!("replicas: 1, {moved}"));

    let manifest = cluster.manifest_path();
    let (_, plan) = cluster.quorate(&["plan", "-f", manifest.to_str().unwrap(), "--dir"]);
    assert!(plan.contains("moves from app to moved, with its password"), "{plan}");
}

#[test]
fn cluster_does_not_start_while_clients_could_pose_as_members() {
    let mut cluster = LocalCluster::new();
    let (now, policy) = (std::time::SystemTime::now(), Policy::default());
    let ca = CertificateAuthority::create("company", &policy, now).unwrap();
    let hosts = ["127.0.0.1", "localhost"].map(str::to_owned);
    for (name, usage) in [
        ("server", Usage::Member),
        ("peer", Usage::Member),
        ("root", Usage::Client),
    ] {
        let identity = ca.issue(name, &hosts, usage, &policy, now).unwrap();
        let secret = cluster.directory.path().join(name);
        std::fs::create_dir(&secret).unwrap();
        for (file, text) in [
            ("ca.crt", ca.bundle()),
            ("tls.crt", identity.certificate),
            ("tls.key", identity.key),
        ] {
            std::fs::write(secret.join(file), text).unwrap();
        }
    }

    let [server, root, peer] =
        ["server", "root", "peer"].map(|name| json!({"name": cluster.directory.path().join(name)}));
    let tls = json!({"client": {"secretRef": server, "clientSecretRef": root}, "peer": {"secretRef": peer}});
    let spec = format!("replicas: 1, auth: {{enabled: true}}, tls: {tls}");
    cluster.apply(&spec);
    cluster.start_operator();
    cluster.wait_for_output("explain", "blocked: the peer port accepts client certificates");
    assert_eq!(cluster.member_names(), [""; 0]);

    cluster.apply(&format!("{spec}, extraArgs: {{peer-cert-allowed-cn: peer}}"));
    cluster.wait_for_log("the cluster is ready");
}

/// Tries a replaced password of root, and that of a removed client, on each member from its first moment on.
async fn log_in_with(cluster: std::path::PathBuf, logins: [(&'static str, String); 2]) {
    loop {
        for endpoint in member_endpoints(&cluster) {
            for (user, password) in &logins {
                let options = etcd_client::ConnectOptions::new().with_user(*user, password);
                if Client::connect([&endpoint], Some(options)).await.is_ok() {
                    return;
                }
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_does_not_bring_back_withdrawn_passwords() {
    const SPEC: &str = "replicas: 1, tls: {insecure: true}, auth: {enabled: true}";
    let mut cluster = LocalCluster::new();
    cluster.apply_with(
        &format!("{SPEC}, clients: [{{name: app, password: {{}}, permissions: [{{prefix: /a/}}]}}]"),
        POLICY,
    );
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    cluster.wait_for_output("status", "policy");
    let read = |file: &str| wait_for(file, || std::fs::read_to_string(cluster.cluster().join(file)).ok());
    let leaked = [("root", read("root/password")), ("app", read("clients/app/password"))];
    log_in_with(cluster.cluster(), leaked.clone()).await;
    let (is_done, output) = cluster.quorate(&["backup", "db", "--name=old", "--dir"]);
    assert!(is_done, "{output}");

    std::fs::write(cluster.cluster().join("root/new"), "changed").unwrap();
    std::fs::rename(
        cluster.cluster().join("root/new"),
        cluster.cluster().join("root/password"),
    )
    .unwrap();
    wait_for("the new password works", || {
        read("login/password") == "changed" && cluster.etcdctl(&["get", "key"]).0
    });
    cluster.apply_with(SPEC, POLICY);
    wait_for("the user is deleted", || {
        cluster.etcdctl(&["user", "list"]).1.trim() == "root"
    });

    let intruder = tokio::spawn(log_in_with(cluster.cluster(), leaked));
    let (is_done, output) = cluster.quorate(&[
        "restore",
        "db",
        "--in-place",
        "--backup=old",
        "--no-backup",
        "--yes",
        "--dir",
    ]);
    assert!(is_done, "{output}");
    wait_for("root logs in", || cluster.etcdctl(&["get", "key"]).0);
    assert!(!intruder.is_finished(), "a withdrawn password has worked");
    intruder.abort();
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

//! What the operator publishes for clients, on a real API server. It needs no nodes: no member runs.

use crate::test_namespace::Cluster;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams,
};
use kube::client::ClientBuilder;
use kube::{Api, Client, ResourceExt};
use quorate::api::{EtcdCluster, crds};
use quorate::certificates::{CertificateAuthority, Issued, Policy, Usage, is_valid_for};
use quorate::operator::controller::guard::Guard;
use quorate::operator::controller::{Options, run_in};
use quorate::system::environment::SystemEnvironment;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;
use test_support::eventually;
use tokio::sync::watch;

/// As far as the operator knows it.
const CERT_MANAGER: &str = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: certificates.cert-manager.io}
spec:
  group: cert-manager.io
  names: {kind: Certificate, plural: certificates, singular: certificate}
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

fn apply() -> PatchParams {
    PatchParams::apply("test").force()
}

/// The text of an entry.
fn entry(secret: &Secret, key: &str) -> Option<String> {
    let bytes = secret.data.as_ref()?.get(key)?;
    Some(String::from_utf8_lossy(&bytes.0).into_owned())
}

impl Cluster {
    /// Installs the CRDs, and starts an operator for this namespace that may publish in `others`.
    async fn start_operator(&self, others: &[&str]) -> watch::Sender<bool> {
        let api: Api<CustomResourceDefinition> = Api::all(self.client.clone());
        let files = crds::files().into_iter().map(|(_, text)| text);
        for text in files.chain([CERT_MANAGER.to_owned()]) {
            let definition: CustomResourceDefinition = serde_yaml::from_str(&text).unwrap();
            let name = definition.name_any();
            api.patch(&name, &apply(), &Patch::Apply(&definition)).await.unwrap();
            eventually("an established CRD", async || {
                let status = api.get(&name).await.unwrap().status?;
                let mut conditions = status.conditions.into_iter().flatten();
                conditions.find(|condition| condition.type_ == "Established" && condition.status == "True")
            })
            .await;
        }
        let options = Options {
            namespace: vec![self.namespace.clone()],
            client_namespaces: others.iter().map(|name| (*name).to_owned()).collect(),
            image: "operator".into(),
            server_image: "server".into(),
            etcd_repository: "etcd".into(),
            cluster_domain: Some("cluster.local".into()),
            resync_seconds: 1,
            max_concurrent_backups: 20,
            update_soak_seconds: 300,
            metrics_address: String::new(),
            leader_elect: true,
            lease_name: "operator".into(),
            operator_namespace: Some(self.namespace.clone()),
            identity: Some("test".into()),
        };
        let config = self.config.clone();
        let connect = move |guard: Guard| -> anyhow::Result<Client> {
            Ok(ClientBuilder::try_from(config.clone())?.with_layer(&guard).build())
        };
        let (stop, stopped) = watch::channel(false);
        let namespace = self.namespace.clone();
        std::thread::spawn(move || {
            let operator = run_in(options, Arc::new(SystemEnvironment), connect, namespace, stopped);
            tokio::runtime::Runtime::new().unwrap().block_on(operator).unwrap();
        });
        stop
    }

    async fn create(&self, spec: Value) -> Api<EtcdCluster> {
        let api: Api<EtcdCluster> = self.api();
        let cluster = json!({
            "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": {"name": "db"}, "spec": spec,
        });
        api.patch("db", &apply(), &Patch::Apply(cluster)).await.unwrap();
        api
    }

    /// Waits for a Secret with this entry.
    async fn wait_for_entry(&self, name: &str, key: &str) -> String {
        let api: Api<Secret> = self.api();
        let what = format!("{key} in Secret {name}");
        eventually(&what, async || entry(&api.get_opt(name).await.unwrap()?, key)).await
    }
}

async fn delete_cluster(clusters: &Api<EtcdCluster>) {
    clusters.delete("db", &DeleteParams::default()).await.unwrap();
    eventually("the cluster is released", async || {
        clusters.get_opt("db").await.unwrap().is_none().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn secrets_of_clients_follow_the_spec_and_the_load_balancer() {
    let cluster = Cluster::open().await;
    let tenant = Cluster::open().await;
    let _operator = cluster.start_operator(&[&tenant.namespace]).await;
    let elsewhere =
        |name: &str, format: &str| json!({"name": name, "secret": {"namespace": tenant.namespace, "format": format}});
    let clusters = cluster
        .create(json!({
            "replicas": 1,
            "service": {"client": {"type": "LoadBalancer", "externalAddresses": ["etcd.example.org:443"]}},
            "clients": [{"name": "own"}, elsewhere("prod", "ClusterAPI")],
        }))
        .await;
    cluster.wait_for_entry("own", "tls.crt").await;
    let ca = tenant.wait_for_entry("prod-etcd", "tls.crt").await;
    tenant.wait_for_entry("prod-apiserver-etcd-client", "tls.key").await;

    let services: Api<Service> = cluster.api();
    let address = json!({"status": {"loadBalancer": {"ingress": [{"hostname": "lb.example.net"}]}}});
    services
        .patch_status("db", &PatchParams::default(), &Patch::Merge(address))
        .await
        .unwrap();
    let urls = "https://etcd.example.org:443,https://lb.example.net:2379";
    let secrets: Api<Secret> = cluster.api();
    eventually("the addresses in the Secret", async || {
        let secret = secrets.get("own").await.unwrap();
        (entry(&secret, "external-endpoints")? == urls).then_some(())
    })
    .await;
    eventually("the names in the member's certificate", async || {
        let all = secrets.list(&ListParams::default()).await.unwrap();
        let certificate = all.iter().find_map(|secret| entry(secret, "server.crt"))?;
        let names = ["etcd.example.org", "lb.example.net"];
        names
            .iter()
            .all(|name| is_valid_for(&certificate, name, "a member").unwrap())
            .then_some(())
    })
    .await;
    eventually("the addresses in the status", async || {
        let status = clusters.get("db").await.unwrap().status?;
        (status.external_endpoints.join(",") == urls && status.endpoints.len() == 1).then_some(())
    })
    .await;

    // With Kamaji, a new cluster needs authentication, whose first member waits for a pod that cannot run here.
    let clients = json!([{"name": "own"}, elsewhere("prod", "ClusterAPI"), elsewhere("kamaji", "Kamaji")]);
    let (merge, patch) = (PatchParams::default(), json!({"spec": {"clients": clients}}));
    clusters.patch("db", &merge, &Patch::Merge(patch)).await.unwrap();
    assert_eq!(tenant.wait_for_entry("kamaji", "ca.crt").await, ca);
    assert!(tenant.wait_for_entry("kamaji", "ca.key").await.contains("PRIVATE KEY"));

    // The Secret of the CA is deleted: the CA stays trusted beside its successor.
    let all = secrets.list(&ListParams::default()).await.unwrap();
    let mut names = all.iter().map(ResourceExt::name_any);
    let name = names.find(|name| name.ends_with("-client-ca")).unwrap();
    secrets.delete(&name, &DeleteParams::default()).await.unwrap();
    eventually("a second authority", async || {
        let now = entry(&secrets.get("own").await.unwrap(), "ca.crt")?;
        (now.len() > ca.len() && now.contains(ca.trim())).then_some(())
    })
    .await;

    // A Secret of somebody else is left alone.
    let foreign: Secret = serde_json::from_value(json!({"metadata": {"name": "taken"}})).unwrap();
    let in_tenant: Api<Secret> = tenant.api();
    in_tenant.create(&PostParams::default(), &foreign).await.unwrap();
    let clients =
        json!({"spec": {"clients": [{"name": "own"}, elsewhere("kamaji", "Kamaji"), elsewhere("taken", "Plain")]}});
    clusters.patch("db", &merge, &Patch::Merge(clients)).await.unwrap();
    eventually("the conflict in the status", async || {
        let status = clusters.get("db").await.unwrap().status?;
        let mut conditions = status.conditions.into_iter();
        conditions.find(|condition| condition.message.contains("was not published for this cluster"))
    })
    .await;
    assert_eq!(in_tenant.get("taken").await.unwrap().data, None);

    // Removed clients lose their Secrets, and a deleted cluster leaves none in another namespace.
    let clients = json!({"spec": {"clients": [{"name": "own"}, elsewhere("kamaji", "Kamaji")]}});
    clusters.patch("db", &merge, &Patch::Merge(clients)).await.unwrap();
    let names = async || {
        let all = in_tenant.list(&ListParams::default()).await.unwrap();
        all.iter().map(ResourceExt::name_any).collect::<Vec<_>>()
    };
    eventually("the Secrets of the removed client are deleted", async || {
        (names().await == ["kamaji", "taken"]).then_some(())
    })
    .await;
    delete_cluster(&clusters).await;
    assert_eq!(names().await, ["taken"]);
}

/// Issues Certificates as cert-manager does with an issuer that does not provide its CA.
async fn issue(certificates: &Api<DynamicObject>, secrets: &Api<Secret>, ca: &CertificateAuthority) {
    for certificate in certificates.list(&ListParams::default()).await.unwrap() {
        let (name, spec) = (certificate.name_any(), &certificate.data["spec"]);
        if secrets.get_opt(&name).await.unwrap().is_some() {
            continue;
        }
        let texts = |key: &str| spec[key].as_array().cloned().unwrap_or_default();
        let names = texts("dnsNames").into_iter().chain(texts("ipAddresses"));
        let names: Vec<String> = names.map(|name| name.as_str().unwrap().to_owned()).collect();
        let subject = spec["commonName"].as_str().unwrap();
        let issued = ca.issue(subject, &names, Usage::Member, &Policy::default(), SystemTime::now());
        let issued = issued.unwrap();
        let mut secret: Secret = serde_json::from_value(json!({
            "metadata": {"name": name, "annotations": {"cert-manager.io/certificate-name": name}, "labels": spec["secretTemplate"]["labels"]},
            "type": "kubernetes.io/tls",
        }))
        .unwrap();
        secret.data = Some(BTreeMap::from([
            ("tls.crt".to_owned(), ByteString(issued.certificate.into_bytes())),
            ("tls.key".to_owned(), ByteString(issued.key.into_bytes())),
        ]));
        // The operator may have deleted its Certificate in between.
        if certificates.get_opt(&name).await.unwrap().is_some() {
            secrets.create(&PostParams::default(), &secret).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn secrets_of_cert_manager_end_with_the_cluster_but_their_record_stays() {
    let cluster = Cluster::open().await;
    let _operator = cluster.start_operator(&[]).await;
    let ca = CertificateAuthority::create("issuer", &Policy::default(), SystemTime::now()).unwrap();
    let secrets: Api<Secret> = cluster.api();
    let root: Secret = serde_json::from_value(json!({
        "metadata": {"name": "root"}, "stringData": {"ca.crt": ca.current.certificate},
    }))
    .unwrap();
    secrets.create(&PostParams::default(), &root).await.unwrap();
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"));
    let certificates: Api<DynamicObject> = Api::namespaced_with(cluster.client.clone(), &cluster.namespace, &kind);
    let issuer = json!({"certManager": {"issuerRef": {"name": "acme"}, "caSecretRef": {"name": "root"}}});
    let clusters = cluster
        .create(json!({"replicas": 1, "clients": [{"name": "own"}], "tls": {"client": issuer, "peer": issuer}}))
        .await;

    let published = eventually("the Secret for the client", async || {
        issue(&certificates, &secrets, &ca).await;
        secrets.get_opt("own").await.unwrap()
    })
    .await;
    assert_eq!(entry(&published, "ca.crt"), Some(ca.current.certificate.clone()));
    let uid = clusters.get("db").await.unwrap().uid().unwrap();
    let is_issued = |secret: &Secret| secret.annotations().contains_key("cert-manager.io/certificate-name");
    // There are two for the member, and one each for the operator, the users and the client. They are requested in any order.
    eventually("the cluster owns all five issued Secrets", async || {
        issue(&certificates, &secrets, &ca).await;
        let all = secrets.list(&ListParams::default()).await.unwrap();
        let is_owned = |secret: &Secret| secret.owner_references().iter().any(|owner| owner.uid == uid);
        let issued = all.iter().filter(|secret| is_issued(secret));
        let owned: BTreeMap<String, bool> = issued.map(|secret| (secret.name_any(), is_owned(secret))).collect();
        let is_complete = owned.len() >= 5 && owned.values().all(|is_owned| *is_owned);
        is_complete.then_some(()).ok_or(format!("{owned:?}"))
    })
    .await;

    delete_cluster(&clusters).await;
    assert_eq!(certificates.list(&ListParams::default()).await.unwrap().items.len(), 0);
    let left = secrets.list(&ListParams::default()).await.unwrap();
    let left: Vec<String> = left
        .iter()
        .filter(|secret| is_issued(secret))
        .map(ResourceExt::name_any)
        .collect();
    assert!(left.is_empty(), "{left:?}");

    // The issuer's CA is still valid, so the next cluster must refuse the client that it no longer has.
    let record = secrets.get("db-issued-certificates").await.unwrap();
    assert!(record.owner_references().is_empty());
    let spec = json!({"replicas": 1, "bootstrap": {"new": {}}, "tls": {"client": issuer, "peer": issuer}});
    let uid = cluster.create(spec).await.get("db").await.unwrap().uid().unwrap();
    eventually("the new cluster revokes the client's certificate", async || {
        let all = secrets.list(&ListParams::default()).await.unwrap();
        let is_owned = |secret: &&Secret| secret.owner_references().iter().any(|owner| owner.uid == uid);
        let record = all
            .iter()
            .filter(is_owned)
            .find_map(|secret| entry(secret, "issued.json"))?;
        let record: Issued = serde_json::from_str(&record).unwrap();
        (record.revoked_serials().count() == 1).then_some(())
    })
    .await;
}

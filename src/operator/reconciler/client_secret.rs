//! Credentials of a client in the form that a platform reads. Pure.
//!
//! The forms are those of
//! - Cluster API: docs/book/src/tasks/external-etcd.md and util/secret of kubernetes-sigs/cluster-api
//! - HyperShift: `EtcdTLSConfig` in api/hypershift/v1beta1/hostedcluster_types.go
//! - Kamaji: `TLSConfig` in api/v1alpha1/datastore_types.go; it signs a certificate for every tenant

use super::passwords::Entries;
use crate::certificates::{self, Identity, Signer, Usage};
use crate::planner::access::{Client, SecretFormat};
use std::collections::BTreeMap;

/// Label by which Cluster API finds the Secrets of a cluster.
const CLUSTER_API_LABEL: &str = "cluster.x-k8s.io/cluster-name";

/// What a client needs to connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    pub identity: Identity,
    /// PEM bundle of the trusted CAs. The first one has issued the members' certificates.
    pub ca_bundle: String,
    /// Key of the CA that signs for clients. Only Kamaji gets it.
    pub ca_key: Option<String>,
    /// Client URLs inside the Kubernetes cluster.
    pub endpoints: Vec<String>,
    /// Client URLs for clients outside.
    pub external_endpoints: Vec<String>,
}

/// A Secret to publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretContent {
    pub name: String,
    /// `type` of the Secret.
    pub kind: &'static str,
    pub labels: BTreeMap<String, String>,
    pub data: BTreeMap<String, String>,
}

const TLS: &str = "kubernetes.io/tls";
const OPAQUE: &str = "Opaque";

/// The certificate of a client: `old` until it is due for renewal.
pub fn identity(signer: &Signer, client: &Client, old: Option<Identity>) -> Result<Identity, certificates::Error> {
    let mut signer = signer.clone();
    if let Some(lifetimes) = client.certificate_lifetimes() {
        (signer.policy.validity, signer.policy.renew_before) = lifetimes;
    }

    let user = old.as_ref().filter(|_| client.keeps_named_certificate);
    let user = user.and_then(|old| certificates::common_name_of(&old.certificate, &client.name).ok());
    let usage = if client.requires_password && user.as_ref() != Some(&client.name) {
        Usage::Connection
    } else {
        Usage::Client
    };
    Ok(signer.renew(old, &client.name, &[], usage)?.0)
}

/// The Secret with the client's certificate, and the keys of certificate and private key in it.
pub fn identity_keys(format: SecretFormat, name: &str) -> (String, &'static str, &'static str) {
    match format {
        SecretFormat::ClusterApi => (format!("{name}-apiserver-etcd-client"), "tls.crt", "tls.key"),
        SecretFormat::HyperShift => (name.to_owned(), "etcd-client.crt", "etcd-client.key"),
        SecretFormat::Plain | SecretFormat::KubeApiServer | SecretFormat::Kamaji => {
            (name.to_owned(), "tls.crt", "tls.key")
        }
    }
}

/// The Secrets of a client. `name` is that of the Secret or, for Cluster API, of the `Cluster`.
pub fn secrets(format: SecretFormat, name: &str, credentials: &Credentials) -> Vec<SecretContent> {
    let Credentials {
        identity,
        ca_bundle,
        endpoints,
        external_endpoints,
        ..
    } = credentials;

    let (own_name, certificate, key) = identity_keys(format, name);
    let mut data = BTreeMap::from([
        (certificate.to_owned(), identity.certificate.clone()),
        (key.to_owned(), identity.key.clone()),
    ]);
    let mut add = |entries: &[(&str, String)]| {
        data.extend(entries.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
    };
    let mut urls = vec![("endpoints", endpoints.join(","))];
    if !external_endpoints.is_empty() {
        urls.push(("external-endpoints", external_endpoints.join(",")));
    }

    let (mut labels, mut kind) = (BTreeMap::new(), TLS);
    let mut others = Vec::new();
    match format {
        SecretFormat::Plain => {
            add(&[("ca.crt", ca_bundle.clone())]);
            add(&urls);
        }
        SecretFormat::KubeApiServer => {
            // These are the file names that kubeadm uses below /etc/kubernetes/pki.
            add(&[
                ("ca.crt", ca_bundle.clone()),
                ("etcd-ca.crt", ca_bundle.clone()),
                ("apiserver-etcd-client.crt", identity.certificate.clone()),
                ("apiserver-etcd-client.key", identity.key.clone()),
            ]);
            add(&urls);
        }
        SecretFormat::ClusterApi => {
            labels.insert(CLUSTER_API_LABEL.to_owned(), name.to_owned());
            others.push(SecretContent {
                name: format!("{name}-etcd"),
                kind: OPAQUE,
                labels: labels.clone(),
                data: BTreeMap::from([("tls.crt".to_owned(), ca_bundle.clone())]),
            });
        }
        SecretFormat::HyperShift => {
            kind = OPAQUE;
            add(&[("etcd-client-ca.crt", ca_bundle.clone())]);
            add(&urls);
        }
        SecretFormat::Kamaji => {
            // Releases before July 2026, such as the one in Cozystack, reject PKCS#8.
            let key = credentials.ca_key.clone().unwrap_or_default();
            add(&[
                ("ca.crt", certificates::with_signer_first(ca_bundle, &key)),
                ("ca.key", certificates::to_sec1(&key).unwrap_or(key)),
            ]);
            // A DataStore has hosts and ports, not URLs.
            let hosts = |(key, urls): &(&'static str, String)| (*key, urls.replace("https://", ""));
            add(&urls.iter().map(hosts).collect::<Vec<_>>());
        }
    }

    others.push(SecretContent {
        name: own_name,
        kind,
        labels,
        data,
    });
    others
}

/// The Secrets of a client in the spec. One with a password gets only the TLS material that exists: `credentials` may
/// lack the certificate, or the CA too.
pub fn of_client(client: &Client, credentials: &Credentials, password: Option<Entries>) -> Vec<SecretContent> {
    let mut secrets = secrets(client.secret.format, &client.secret.name, credentials);
    if let (Some(password), Some(secret)) = (password, secrets.last_mut()) {
        secret.data.retain(|_, text| !text.is_empty());
        secret.data.extend(password);
        if credentials.identity.certificate.is_empty() {
            secret.kind = OPAQUE;
        }
    }
    secrets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_have_the_keys_that_platforms_read() {
        let credentials = Credentials {
            identity: Identity {
                certificate: "CERT".into(),
                key: "KEY".into(),
            },
            ca_bundle: "CA".into(),
            ca_key: Some("CAKEY".into()),
            endpoints: vec!["https://db.etcd.svc:2379".into()],
            external_endpoints: vec!["https://etcd.example.org:443".into()],
        };
        let text = |format| {
            let lines = secrets(format, "prod", &credentials).into_iter().map(|secret| {
                let data: Vec<String> = secret
                    .data
                    .iter()
                    .map(|(key, value)| format!("{key}={value}"))
                    .collect();
                format!("{} {} {}", secret.name, secret.kind, data.join(" "))
            });
            lines.collect::<Vec<_>>().join("\n")
        };
        let endpoints = "endpoints=https://db.etcd.svc:2379 external-endpoints=https://etcd.example.org:443";
        assert_eq!(
            text(SecretFormat::Plain),
            format!("prod kubernetes.io/tls ca.crt=CA {endpoints} tls.crt=CERT tls.key=KEY")
        );
        assert_eq!(
            text(SecretFormat::KubeApiServer),
            format!(
                "prod kubernetes.io/tls apiserver-etcd-client.crt=CERT apiserver-etcd-client.key=KEY ca.crt=CA {} \
                 etcd-ca.crt=CA {} tls.crt=CERT tls.key=KEY",
                "endpoints=https://db.etcd.svc:2379", "external-endpoints=https://etcd.example.org:443"
            )
        );
        assert_eq!(
            text(SecretFormat::ClusterApi),
            "prod-etcd Opaque tls.crt=CA\nprod-apiserver-etcd-client kubernetes.io/tls tls.crt=CERT tls.key=KEY"
        );
        assert_eq!(
            text(SecretFormat::HyperShift),
            format!(
                "prod Opaque {} etcd-client-ca.crt=CA etcd-client.crt=CERT etcd-client.key=KEY {}",
                "endpoints=https://db.etcd.svc:2379", "external-endpoints=https://etcd.example.org:443"
            )
        );
        assert_eq!(
            text(SecretFormat::Kamaji),
            "prod kubernetes.io/tls ca.crt=CA ca.key=CAKEY endpoints=db.etcd.svc:2379 \
             external-endpoints=etcd.example.org:443 tls.crt=CERT tls.key=KEY"
        );
    }

    #[test]
    fn a_client_has_its_own_certificate_validity() {
        use crate::api::{EtcdCluster, convert};
        use crate::certificates::{CertificateAuthority, Policy, expiry};
        use std::time::{Duration, UNIX_EPOCH};

        let spec = "clients: [{name: a}, {name: b, certificateValidity: 24000h}]";
        let object = EtcdCluster::new("c", serde_yaml::from_str(spec).unwrap());
        let clients = convert::cluster_spec(&object, &[], Default::default()).unwrap().clients;
        let day = |number: u64| UNIX_EPOCH + Duration::from_secs((20_000 + number) * 86_400);
        let ca = CertificateAuthority::create("ca", &Policy::default(), day(0)).unwrap();
        let issue = |client: &Client, old: Option<&Identity>, at: u64| {
            let signer = Signer {
                ca: ca.clone(),
                policy: Policy::default(),
                now: day(at),
            };
            identity(&signer, client, old.cloned()).unwrap()
        };
        let end = |identity: &Identity| expiry(&identity.certificate, "client").unwrap();
        let default = issue(&clients[0], None, 0);
        assert_eq!(end(&default), day(365));
        let long = issue(&clients[1], Some(&default), 0);
        assert_eq!(end(&long), day(1000));
        assert_eq!(issue(&clients[1], Some(&long), 499), long);
        assert_eq!(end(&issue(&clients[1], Some(&long), 501)), day(1501));
    }
}

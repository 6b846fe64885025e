//! Certificates that cert-manager issues.
//!
//! Invariant: their Secrets are deleted with the cluster. cert-manager leaves them, so they get the cluster as an
//! owner.

use super::{CertificateOrigin, User, pem_blocks, trust_all};
use crate::certificates::has_issued;
use crate::etcd_client::Access;
use crate::operator::reconciler::certificates::{CLIENT, PEER, Side};
use crate::operator::runtime::kubernetes::access::CredentialManager;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::watched::RESYNC_INTERVAL;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::FIELD_MANAGER;
use crate::operator::runtime::kubernetes::observation::secrets::{identity, text};
use crate::planner::credentials::PeerPort;
use crate::planner::resources::short_hash;
use crate::planner::spec::{Issuer, TlsSide};
use crate::system::clock;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use serde_json::json;
use std::collections::BTreeMap;

impl CredentialManager<'_> {
    /// Requests the certificates for client or peer TLS (`side`), and returns them once all are issued. Each member
    /// gets one. For client TLS, so do the built-in clients ([`User`]) and those in the spec. `ca` names a Secret with
    /// the issuer's CA.
    pub(super) async fn cert_manager_source(
        &mut self,
        side: Side,
        settings: &TlsSide,
        members: &[String],
        issuer: &serde_json::Value,
        ca: Option<&str>,
    ) -> Result<CertificateOrigin, Failure> {
        let external = self.observer.external_addresses().names;
        let names = &self.observer.render.names;

        // A request is (key in the result, name of the Certificate and its Secret, subject, alternative names).
        let shared_name = (side == PEER && self.may_share_ca()).then(|| names.peer_name());
        let of_member = |member: &String| {
            let mut alternative_names = names.alternative_names(side, member, &external);
            alternative_names.extend(shared_name.clone());
            (
                member.clone(),
                format!("{member}-{}", side.leaf),
                member.clone(),
                alternative_names,
            )
        };
        let mut requests: Vec<(String, String, String, Vec<String>)> = members.iter().map(of_member).collect();
        if side == CLIENT {
            requests.extend(User::ALL.map(|user| {
                let name = format!("{}-issued-{}", names.own(), user.key());
                (user.key().to_owned(), name, user.common_name().to_owned(), Vec::new())
            }));
            requests.extend(self.observer.render.desired.clients.iter().map(|client| {
                let (key, name) = (
                    CertificateOrigin::client_key(&client.name),
                    names.client_certificate(&client.name),
                );
                (key, name, client.name.clone(), Vec::new())
            }));
        }

        let labels = names.labels_without_owner();
        let field = format!("spec.tls.{}.certManager", side.name);
        for (key, name, subject, san) in &requests {
            let mut settings = settings.clone();
            let mut clients = self.observer.render.desired.clients.iter();
            let client = clients.find(|client| CertificateOrigin::client_key(&client.name) == *key);
            if let Some(lifetimes) = client.and_then(|client| client.certificate_lifetimes()) {
                (settings.validity, settings.renew_before) = lifetimes;
            }

            let mut spec = request(name, subject, san, &settings);
            // Members take the common name as the user, which would let this client in without its password.
            if client.is_some_and(|client| client.requires_password) {
                omit_common_name(&mut spec, subject);
            }
            spec["issuerRef"] = issuer.clone();
            // These labels let the operator's watch see renewals.
            spec["secretTemplate"] = json!({ "labels": labels });
            self.apply_certificate(name, spec, &field).await?;
        }

        let mut material = BTreeMap::new();
        for (key, name, ..) in requests {
            material.insert(key, self.issued_material(&name, &field, ca).await?);
        }
        trust_all(&mut material);
        Ok(CertificateOrigin::Provided(material))
    }

    /// Whether peers trust the clients' CA. With one issuer for both, that is known before anything is issued.
    fn may_share_ca(&self) -> bool {
        let tls = &self.observer.render.desired.tls;
        let mut sides = tls.client.iter().zip(&tls.peer);
        let mut records = self.observer.record.iter();
        sides.any(|(client, peer)| client.issuer == peer.issuer)
            || records.any(|record| record.journal.access.peer_port != PeerPort::Separate)
    }

    /// Reads the certificate and key that cert-manager has stored in the Secret `name`, and the issuer's CA. `ca` names
    /// another Secret to read that CA from. `field` is the path in the spec, for errors.
    async fn issued_material(&mut self, name: &str, field: &str, ca: Option<&str>) -> Result<Access, Failure> {
        let waiting = || {
            Failure::Other(format!(
                "{field}: cert-manager has not issued Certificate {name} yet: kubectl describe certificate {name} \
                 shows what it waits for"
            ))
        };

        let Some(mut secret) = self.observer.secret(name).await? else {
            return Err(waiting());
        };
        if !self.observer.is_ours(&secret) {
            secret = self.own_secret(&secret).await?;
        }

        let data = secret.data.unwrap_or_default();
        let identity = identity(&data, "tls.crt", "tls.key").ok_or_else(waiting)?;
        let ca_bundle = match ca {
            Some(named) => {
                let secret = self.observer.secret(named).await?.and_then(|secret| secret.data);
                let found = secret.and_then(|data| text(&data, "ca.crt"));
                Some(found.ok_or_else(|| {
                    Failure::Other(format!("{field}.caSecretRef: Secret {named} has no ca.crt: create it"))
                })?)
            }
            // Some issuers provide their CA only as the self-signed certificate at the end of the chain.
            None => text(&data, "ca.crt").filter(|text| !text.is_empty()).or_else(|| {
                let chain = pem_blocks(&identity.certificate);
                let last = chain.last().filter(|last| chain.len() > 1 && has_issued(last, last));
                last.cloned()
            }),
        };
        let ca_bundle = ca_bundle.ok_or_else(|| {
            Failure::Other(format!(
                "{field}: the issuer does not provide its CA certificate: store it in a Secret as ca.crt, and name \
                 that Secret in {field}.caSecretRef"
            ))
        })?;
        Ok(Access { ca_bundle, identity })
    }

    /// Makes the cluster an owner of a Secret, but not its controller, which may be the Certificate.
    async fn own_secret(&mut self, secret: &Secret) -> Result<Secret, Failure> {
        let mut owners = secret.owner_references().to_vec();
        owners.push(OwnerReference {
            controller: None,
            ..self.observer.render.owner()
        });
        let version = secret.resource_version();
        let body = json!({ "metadata": { "resourceVersion": version, "ownerReferences": owners } });
        let api: Api<Secret> = self.writer.api();
        let owned = api
            .patch(&secret.name_any(), &apply::merge(), &Patch::Merge(&body))
            .await?;
        self.remember_secret(owned.clone());
        Ok(owned)
    }

    /// Creates or updates a cert-manager Certificate, unless a foreign one has its name. To save requests, an unchanged
    /// one is applied only once per `RESYNC_INTERVAL`. `field` is the path in the spec, for errors.
    async fn apply_certificate(&mut self, name: &str, spec: serde_json::Value, field: &str) -> Result<(), Failure> {
        let certificate = json!({
            "apiVersion": "cert-manager.io/v1",
            "kind": "Certificate",
            "metadata": self.observer.render.meta(name),
            "spec": spec,
        });

        let hash = short_hash(&certificate.to_string());
        let known = self.state.requested_certificates.get(name);
        if known.is_some_and(|(known, at)| *known == hash && clock::since(*at) < RESYNC_INTERVAL) {
            return Ok(());
        }

        let api = self.certificate_api();
        let absent = |error: kube::Error| match error {
            kube::Error::Api(status) if status.code == 404 => Failure::Other(format!(
                "{field}: cert-manager is not installed: install it, or use selfSigned"
            )),
            other => other.into(),
        };
        if let Some(live) = api.get_opt(name).await.map_err(absent)?
            && !self.observer.is_ours(&live)
        {
            return Err(Failure::taken("Certificate", name));
        }

        let params = PatchParams::apply(FIELD_MANAGER).force();
        api.patch(name, &params, &Patch::Apply(&certificate))
            .await
            .map_err(absent)?;
        self.state
            .requested_certificates
            .insert(name.to_owned(), (hash, clock::now()));
        Ok(())
    }

    fn certificate_api(&self) -> Api<DynamicObject> {
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"));
        Api::namespaced_with(
            self.writer.client.clone(),
            &self.observer.render.desired.namespace,
            &kind,
        )
    }

    /// Deletes the Certificates of a removed member and their Secrets.
    pub(crate) async fn delete_certificates(&mut self, member: &str) -> Result<(), Failure> {
        for side in [CLIENT, PEER] {
            self.delete_certificate(&format!("{member}-{}", side.leaf)).await?;
        }
        Ok(())
    }

    /// Deletes all Certificates of the cluster and their Secrets. Owner references alone would delete a Secret before
    /// its Certificate, and cert-manager would issue it again.
    pub(crate) async fn delete_all_certificates(&mut self) -> Result<(), Failure> {
        let members = self
            .observer
            .record
            .iter()
            .flat_map(|record| record.volumes.keys().cloned());
        for member in members.collect::<Vec<_>>() {
            self.delete_certificates(&member).await?;
        }
        let names = &self.observer.render.names;
        let users = User::ALL.map(|user| format!("{}-issued-{}", names.own(), user.key()));
        let clients = self.observer.render.desired.clients.iter();
        let clients: Vec<String> = clients.map(|client| names.client_certificate(&client.name)).collect();
        for name in users.iter().chain(&clients) {
            self.delete_certificate(name).await?;
        }
        Ok(())
    }

    /// Deletes a Certificate of the cluster and its Secret, if cert-manager issues certificates of the cluster.
    pub(crate) async fn delete_certificate(&mut self, name: &str) -> Result<(), Failure> {
        let tls = &self.observer.render.desired.tls;
        let is_issued =
            |side: &Option<TlsSide>| matches!(side, Some(side) if matches!(side.issuer, Issuer::CertManager { .. }));
        if !is_issued(&tls.client) && !is_issued(&tls.peer) {
            return Ok(());
        }
        let (certificates, secrets): (_, Api<Secret>) = (self.certificate_api(), self.writer.api());
        let certificate = certificates.get_opt(name).await?;
        if let Some(certificate) = certificate.filter(|found| self.observer.is_ours(found)) {
            apply::delete(&certificates, &certificate, None).await?;
        }
        let is_issued = |secret: &Secret| {
            let certificate = secret.annotations().get("cert-manager.io/certificate-name");
            certificate.is_some_and(|certificate| certificate == name)
        };
        if let Some(secret) = secrets.get_opt(name).await?.filter(is_issued) {
            apply::delete(&secrets, &secret, None).await?;
        }
        self.state.requested_certificates.remove(name);
        Ok(())
    }
}

/// cert-manager requires a common name or an alternative name, so the client is named in a URI.
fn omit_common_name(spec: &mut serde_json::Value, client: &str) {
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("commonName");
    }
    spec["subject"] = json!({ "organizationalUnits": [client] });
    spec["uris"] = json!([format!("urn:quorate:client:{client}")]);
}

/// The spec of a `Certificate`, without its issuer.
fn request(name: &str, subject: &str, alternative_names: &[String], settings: &TlsSide) -> serde_json::Value {
    let is_address = |name: &&String| name.parse::<std::net::IpAddr>().is_ok();
    let (addresses, hosts): (Vec<&String>, Vec<&String>) = alternative_names.iter().partition(is_address);
    let mut usages = vec!["digital signature", "key encipherment", "client auth"];
    let mut spec = json!({
        "secretName": name,
        "commonName": subject,
        "duration": format!("{}s", settings.validity.as_secs()),
        "renewBefore": format!("{}s", settings.renew_before.as_secs()),
        "privateKey": { "algorithm": "ECDSA", "size": 256, "encoding": "PKCS8", "rotationPolicy": "Always" },
    });
    // Members are servers too. Other clients have no names.
    if !hosts.is_empty() {
        usages.insert(2, "server auth");
        spec["dnsNames"] = json!(hosts);
    }
    if !addresses.is_empty() {
        spec["ipAddresses"] = json!(addresses);
    }
    spec["usages"] = json!(usages);
    spec
}

//! The Secrets of a cluster: certificates of members, of the operator and of users.
//!
//! A side is client TLS or peer TLS. Its certificates are signed by the cluster's `Own` CA, or `Provided` by
//! cert-manager or in Secrets that the spec names. A `User` is one of the three clients that every cluster has.
//!
//! Invariants:
//! 1. The key of a CA is in a separate Secret that no pod mounts. It is written with the resource version that was
//!    read, so two operators never create two CAs.
//! 2. A rotation advances only after a TLS handshake with every member has shown that it trusts the new CA, or presents
//!    a certificate of it, and after clients had time to read their Secrets.
//! 3. A member's Secret is complete before its pod is created.
//! 4. Users' Secrets are copied, never changed.

mod ca;
mod cert_manager;
pub(super) mod peer_name;
mod revocation;

use super::CredentialManager;
use super::removed_clients::Record;
use crate::certificates::{Identity, Issued, Signer, Usage, accepts_certificates_of, pem_blocks};
use crate::etcd_client::Access;
use crate::operator::reconciler::certificates::{
    CLIENT, PEER, PEER_CLIENT, Rotations, SEPARATION_TOKEN, Side, first_expiry, summary,
};
use crate::operator::reconciler::client_secret::{self, Credentials};
use crate::operator::runtime::kubernetes::api_client::apply::Creation;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::Names;
use crate::operator::runtime::kubernetes::observation::secrets::{identity, text};
use crate::planner::access::SecretFormat;
use crate::planner::credentials::{PeerPort, RevocationList};
use crate::planner::spec::{Issuer, Tls, TlsSide};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use serde_json::json;
use std::collections::BTreeMap;

/// The clients that every cluster has a certificate for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum User {
    Operator,
    Client,
    ApiServer,
}

impl User {
    const ALL: [User; 3] = [User::Operator, User::Client, User::ApiServer];

    /// The key of its material in a [`CertificateOrigin`], and a part of the name of its cert-manager Certificate.
    fn key(self) -> &'static str {
        match self {
            User::Operator => "operator",
            User::Client => "client",
            User::ApiServer => "apiserver",
        }
    }

    /// With authentication, etcd takes this as the user name (`AuthInfoFromTLS` in server/auth/store.go). The operator
    /// is root, so that it can maintain such a cluster.
    fn common_name(self) -> &'static str {
        match self {
            User::Operator => "root",
            User::Client => "client",
            User::ApiServer => "kube-apiserver-etcd-client",
        }
    }
}

pub(crate) enum CertificateOrigin {
    /// The cluster's own CA.
    Own(Box<Signer>),
    /// Certificates from users or cert-manager, by member or client.
    Provided(BTreeMap<String, Access>),
}

impl CredentialManager<'_> {
    /// Issues, renews and revokes all certificates.
    pub(crate) async fn ensure_certificates(
        &mut self,
        tls: &Tls,
        members: &[String],
        may_separate_cas: bool,
    ) -> Result<(), Failure> {
        for gone in self.state.members.iter().filter(|member| !members.contains(member)) {
            self.observer.secrets.known.remove(&Names::member_secret(gone));
        }
        self.state.members = members.to_vec();

        let external = self.observer.external_addresses().names;
        let mut member_files: BTreeMap<&str, BTreeMap<String, ByteString>> = BTreeMap::new();
        let (mut rotations, mut revoked, mut client_cas) = (Rotations::default(), String::new(), String::new());
        let (mut peer_port, mut of_clients) = (PeerPort::Separate, Vec::new());
        // If the list cannot be written, certificates are still renewed.
        let record = self.revoke_removed_clients().await;
        if matches!(record, Ok(Record::Missing(_))) {
            // The members' Secrets may fail for the same reason.
            self.state.rotations.revocation_list = RevocationList::Missing;
            rotations.revocation_list = RevocationList::Missing;
        }
        for (side, settings) in [(CLIENT, &tls.client), (PEER, &tls.peer)] {
            let Some(settings) = settings else { continue };
            let mut source = self.source(side, settings, members).await?;
            if side == CLIENT {
                (client_cas, of_clients) = (source.bundle(), source.provided_to_clients(members));
            } else if accepts_certificates_of(&source.bundle(), &client_cas) {
                match &source {
                    CertificateOrigin::Own(signer) if may_separate_cas && !signer.ca.is_revoking => {
                        self.revoke_ca(side, settings, SEPARATION_TOKEN).await?;
                        source = self.source(side, settings, members).await?;
                    }
                    CertificateOrigin::Own(_) => {}
                    CertificateOrigin::Provided(provided) => {
                        let (name, now) = (
                            self.observer.render.names.peer_name(),
                            self.observer.environment.timestamp(),
                        );
                        peer_port = self.state.peer_name.observe(name, provided.values(), &of_clients, now);
                    }
                }
            }
            if let CertificateOrigin::Own(signer) = &source {
                rotations.add(signer)?;
                revoked.extend(signer.ca.is_revoking.then(|| signer.ca.bundle()));
            }

            let (certificate, key) = (format!("{}.crt", side.leaf), format!("{}.key", side.leaf));
            for member in members {
                let names = self.observer.render.names.alternative_names(side, member, &external);
                let old = self.pair(&Names::member_secret(member), &certificate, &key).await?;
                let material = source.leaf(member, member, &names, Usage::Member, old)?;
                member_files.entry(member).or_default().extend([
                    (certificate.clone(), bytes(&material.identity.certificate)),
                    (key.clone(), bytes(&material.identity.key)),
                    (side.bundle.to_owned(), bytes(&material.ca_bundle)),
                ]);
                // Members of an adopted cluster connect to peers with a certificate without names. etcd would compare
                // the names with the source address, which NAT changes.
                if side == PEER && self.observer.render.has_peer_client_certificate() {
                    let (certificate, key) = (format!("{PEER_CLIENT}.crt"), format!("{PEER_CLIENT}.key"));
                    let old = self.pair(&Names::member_secret(member), &certificate, &key).await?;
                    let identity = source.leaf(member, member, &[], Usage::Client, old)?.identity;
                    let files = [(certificate, bytes(&identity.certificate)), (key, bytes(&identity.key))];
                    member_files.entry(member).or_default().extend(files);
                }
            }

            if side == CLIENT {
                self.client_secrets(&source).await?;
            }
        }

        // A Secret that is refused must not keep the others from being renewed.
        let mut result = Ok(());
        for (member, data) in member_files {
            let certificate = summary(member, |file| text(&data, file));
            let written = self.put_secret(&Names::member_secret(member), "Opaque", data).await;
            if let (Ok(()), Some(certificate)) = (&written, certificate) {
                self.observer
                    .secrets
                    .certificates
                    .insert(member.to_owned(), certificate);
            }
            result = result.and(written);
        }
        self.observer
            .secrets
            .certificates
            .retain(|member, _| members.contains(member));

        self.observer.load_client_certificate().await?;
        let mut issued = match record? {
            Record::Stored(issued) => Some(issued),
            Record::Unneeded | Record::Missing(_) => None,
        };
        let is_under_way = !revoked.is_empty() || issued.as_ref().is_some_and(|issued| !issued.pending().is_empty());
        revoked.extend(issued.iter().flat_map(Issued::revoked_serials));
        // Pods must not wait for the kubelet's periodic update of their Secrets, but those must be written first.
        result?;
        self.refresh_mounted_secrets(&revoked, is_under_way).await;
        if let Some(issued) = &mut issued {
            self.confirm_removals(issued).await?;
            rotations.note_issued(issued);
        }
        rotations.peer_port = Some(peer_port);
        self.state.rotations = rotations;
        Ok(())
    }

    /// Writes a Secret with the client certificate and the endpoints for each [`User`].
    async fn client_secrets(&mut self, source: &CertificateOrigin) -> Result<(), Failure> {
        self.state.provided.clear();
        for user in User::ALL {
            let secret = match user {
                User::Operator => self.observer.render.names.operator_secret(),
                User::Client => self.observer.render.names.client_secret(),
                User::ApiServer => self.observer.render.names.apiserver_secret(),
            };
            // Without a provided certificate for this user, `leaf` would fall back to that of the members. Only the
            // operator may get the members' key.
            if user != User::Operator
                && matches!(source, CertificateOrigin::Provided(provided) if !provided.contains_key(user.key()))
            {
                self.writer.remove::<Secret>(&secret).await?;
                continue;
            }

            let old = self.pair(&secret, "tls.crt", "tls.key").await?;
            let material = source.leaf(user.key(), user.common_name(), &[], Usage::Client, old)?;
            // The operator cannot renew a provided certificate, so it reports the expiry.
            if user != User::Operator && matches!(source, CertificateOrigin::Provided(_)) {
                let description = format!("the certificate in Secret {secret}");
                let first = first_expiry(&description, &material.identity.certificate, &material.ca_bundle);
                self.state.provided.extend(first.map(|first| (secret.clone(), first)));
            }

            let credentials = Credentials {
                identity: material.identity,
                ca_bundle: material.ca_bundle,
                ca_key: None,
                endpoints: vec![
                    self.observer
                        .render
                        .client_url(&self.observer.render.names.client_host()),
                ],
                external_endpoints: self.observer.external_addresses().endpoints,
            };
            let format = match user {
                User::ApiServer => SecretFormat::KubeApiServer,
                User::Operator | User::Client => SecretFormat::Plain,
            };
            for content in client_secret::secrets(format, &secret, &credentials) {
                let data = content.data.iter().map(|(key, text)| (key.clone(), bytes(text)));
                self.put_secret(&content.name, content.kind, data.collect()).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn source(
        &mut self,
        side: Side,
        settings: &TlsSide,
        members: &[String],
    ) -> Result<CertificateOrigin, Failure> {
        match &settings.issuer {
            Issuer::SelfSigned => Ok(CertificateOrigin::Own(Box::new(self.signer(side, settings).await?))),
            Issuer::Secret { name, clients } => {
                let field = format!("spec.tls.{}.secretRef", side.name);
                let members = self.observer.user_material(name, &field, Some(side)).await?;
                let mut provided = BTreeMap::from([(String::new(), members)]);
                if let Some(name) = clients {
                    let field = "spec.tls.client.clientSecretRef";
                    let material = self.observer.user_material(name, field, None).await?;
                    provided.extend(User::ALL.map(|user| (user.key().to_owned(), material.clone())));
                }
                trust_all(&mut provided);
                Ok(CertificateOrigin::Provided(provided))
            }
            Issuer::CertManager { name, kind, group, ca } => {
                let issuer = json!({ "name": name, "kind": kind, "group": group });
                self.cert_manager_source(side, settings, members, &issuer, ca.as_deref())
                    .await
            }
        }
    }

    pub(super) fn remember_secret(&mut self, secret: Secret) {
        self.observer.secrets.remember(secret.name_any(), Some(secret));
    }

    async fn pair(&mut self, secret: &str, certificate: &str, key: &str) -> Result<Option<Identity>, Failure> {
        let data = self.observer.secret(secret).await?.and_then(|secret| secret.data);
        Ok(data.and_then(|data| identity(&data, certificate, key)))
    }

    pub(super) async fn put_secret(
        &mut self,
        name: &str,
        kind: &str,
        data: BTreeMap<String, ByteString>,
    ) -> Result<(), Failure> {
        if let Some((Some(known), _)) = self.observer.secrets.known.get(name)
            && known.data.as_ref() == Some(&data)
            && self.observer.is_ours(known.as_ref())
        {
            return Ok(());
        }
        let mut secret = Secret {
            metadata: self.observer.render.meta(name),
            type_: Some(kind.to_owned()),
            data: Some(data),
            ..Secret::default()
        };
        secret.metadata.resource_version = self.writer.apply_with(&secret, Creation::Apply).await?;
        self.remember_secret(secret);
        Ok(())
    }
}

impl CertificateOrigin {
    /// Identifies the certificate of a client in the spec among those of members and of the operator.
    pub(crate) fn client_key(client: &str) -> String {
        format!("client {client}")
    }

    /// The CAs that the members trust on this side.
    fn bundle(&self) -> String {
        match self {
            CertificateOrigin::Own(signer) => signer.ca.bundle(),
            CertificateOrigin::Provided(provided) => {
                let any = provided.values().next();
                any.map(|access| access.ca_bundle.clone()).unwrap_or_default()
            }
        }
    }

    /// The provided certificates that are handed out to others than the members and the operator.
    fn provided_to_clients(&self, members: &[String]) -> Vec<Access> {
        let CertificateOrigin::Provided(provided) = self else {
            return Vec::new();
        };
        let is_own = |key: &String| key.is_empty() || key == User::Operator.key() || members.contains(key);
        let others = provided.iter().filter(|(key, _)| !is_own(key));
        others.map(|(_, access)| access.clone()).collect()
    }

    /// The private key of the CA that signs, if it is the cluster's own.
    pub(crate) fn key(&self) -> Option<String> {
        match self {
            CertificateOrigin::Own(signer) => Some(signer.ca.signing(Usage::Client).key.clone()),
            CertificateOrigin::Provided(_) => None,
        }
    }

    /// The certificate for `what`: the existing one while it is valid.
    pub(crate) fn leaf(
        &self,
        what: &str,
        subject: &str,
        names: &[String],
        usage: Usage,
        old: Option<Identity>,
    ) -> Result<Access, Failure> {
        match self {
            CertificateOrigin::Own(signer) => Ok(Access {
                identity: signer.renew(old, subject, names, usage)?.0,
                ca_bundle: signer.ca.bundle(),
            }),
            CertificateOrigin::Provided(provided) => provided
                .get(what)
                .or_else(|| provided.get(""))
                .cloned()
                .ok_or_else(|| Failure::Other(format!("there is no certificate for {what}"))),
        }
    }
}

/// Trusts the CAs of all certificates everywhere: an issuer may have several, or change them between two certificates.
fn trust_all(provided: &mut BTreeMap<String, Access>) {
    let mut bundle = String::new();
    for ca in provided.values().flat_map(|one| pem_blocks(&one.ca_bundle)) {
        if !bundle.contains(&ca) {
            bundle.push_str(&ca);
        }
    }
    for one in provided.values_mut() {
        one.ca_bundle.clone_from(&bundle);
    }
}

fn bytes(text: &str) -> ByteString {
    ByteString(text.as_bytes().to_vec())
}

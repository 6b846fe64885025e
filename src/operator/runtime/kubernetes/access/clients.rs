//! Secrets with the credentials of the clients in the spec, in the namespaces of their platforms.
//!
//! Invariants:
//! 1. Only a Secret that was published for this cluster or a predecessor is changed. Only one that was published under
//!    its name is deleted, so a user's copy stays.
//! 2. Owner references do not cross namespaces, so the operator itself deletes Secrets in other namespaces: with their
//!    client, and before the cluster is released.
//! 3. Nothing is published in another namespace unless the operator's settings allow it.
//! 4. A certificate is recorded before it is published, so that it can be revoked.

use super::CredentialManager;
use super::certificates::CertificateOrigin;
use super::copies::{self, Copies, Previous};
use super::removed_clients::Record;
use crate::api::events::EventReason;
use crate::api::keys::{CLIENT_NAME, CLIENT_OF, PUBLISHED_AS};
use crate::api::schedule::rfc3339;
use crate::api::status::ClientStatus;
use crate::certificates::{Identity, Issued, Signer};
use crate::etcd_client::Access;
use crate::operator::reconciler::access::{Publication, may_issue};
use crate::operator::reconciler::certificates::CLIENT;
use crate::operator::reconciler::client_secret::{self, Credentials, SecretContent};
use crate::operator::reconciler::kept;
use crate::operator::reconciler::passwords::clients::ClientPasswords;
use crate::operator::reconciler::runtime::Event;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::watched::RESYNC_INTERVAL;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::render::Render;
use crate::operator::runtime::kubernetes::names::FIELD_MANAGER;
use crate::operator::runtime::kubernetes::observation::secrets;
use crate::planner::access::{Client, SecretFormat};
use crate::planner::spec::Bootstrap;
use crate::planner::state::Certificate;
use crate::planner::{ClusterSpec, Timestamp};
use crate::system::clock::{self, Instant};
use crate::system::environment::timestamp_of;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use mutant::Bug;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An event warns of outdated copies this long before they expire, as the alert does.
const WARNING_PERIOD: Duration = Duration::from_secs(30 * 86_400);
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// Secrets in other namespaces are not watched. The deletion of one with a password is noticed after this long.
const PASSWORD_INTERVAL: Duration = Duration::from_secs(20);

/// Namespace and name.
type SecretKey = (String, String);

/// The published Secrets that must not be deleted.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct InUse {
    secrets: BTreeSet<SecretKey>,
    /// Clients that cannot be published now. They may still use any of their earlier Secrets.
    clients: BTreeSet<String>,
}

/// Secrets that were published.
#[derive(Debug, Default)]
pub struct PublishedClients {
    /// Those in other namespaces, and when they were read or written.
    elsewhere: BTreeMap<SecretKey, (Secret, Instant)>,
    /// The Secrets that were in use when others were last deleted.
    cleaned: Option<(InUse, Instant)>,
    /// By client.
    certificates: BTreeMap<String, PublishedCertificate>,
    /// Credentials that are recorded, but whose Secret could not be written, by client. They are used for the next
    /// attempt, or each attempt would add a certificate to the record.
    unpublished: BTreeMap<String, Identity>,
    /// When an event last reported the outdated copies of a client.
    warned: BTreeMap<String, Instant>,
}

#[derive(Debug)]
struct PublishedCertificate {
    expiry: Timestamp,
    /// The CAs that were published with it.
    bundle: String,
    copies: Option<Copies>,
}

impl PublishedClients {
    /// The certificates whose renewal is overdue. The others may be short-lived on purpose.
    pub fn overdue(&self, spec: &ClusterSpec, now: Timestamp) -> Vec<Certificate> {
        let of_client = |client: &Client| {
            let not_after = self.certificates.get(&client.name)?.expiry;
            let renew_before = client
                .certificate_lifetimes()
                .map_or(spec.tls.client.as_ref()?.renew_before, |(_, before)| before);
            let description = format!("the certificate of client {}", client.name);
            (not_after.since(now) < renew_before / 2).then_some(Certificate { not_after, description })
        };
        spec.clients.iter().filter_map(of_client).collect()
    }

    /// The status of the clients. For one that this process has not published yet, the previous status still holds.
    pub fn status(&self, render: &Render) -> Vec<ClientStatus> {
        let of_client = |client: &Client| {
            let Some(published) = self.certificates.get(&client.name) else {
                let mut known = render.object.status.as_ref()?.clients.iter();
                return known.find(|known| known.name == client.name).cloned();
            };
            Some(ClientStatus {
                name: client.name.clone(),
                cert_not_after: rfc3339(published.expiry),
                copies_not_after: published.copies.as_ref().map(|copies| rfc3339(copies.expiry)),
                copies_outdated: published.copies.as_ref().map(|copies| copies.outdated),
            })
        };
        render.desired.clients.iter().filter_map(of_client).collect()
    }
}

impl CredentialManager<'_> {
    /// Publishes the credentials of `clients`, and deletes those of others. One client never delays another.
    pub(crate) async fn publish_clients(&mut self, clients: &[Client]) -> Result<(), Failure> {
        let mut problems = Vec::new();
        // A new password can revoke certificates, so it precedes the reading of their record.
        let passwords = ClientPasswords::update(self).await;
        // A removed client loses its Secrets only once its recorded certificates are revoked.
        let mut record = match self.revoke_removed_clients().await? {
            Record::Stored(issued) => Some(issued),
            Record::Unneeded => None,
            Record::Missing(failure) => {
                problems.push(format!(
                    "removed clients keep their access, because there is no revocation list: {failure}"
                ));
                None
            }
        };
        let mut in_use = InUse::default();
        let is_in_spec = |name: &String| clients.iter().any(|client| client.name == *name);
        self.state.clients.certificates.retain(|name, _| is_in_spec(name));
        self.state.clients.unpublished.retain(|name, _| is_in_spec(name));
        self.state.clients.warned.retain(|name, _| is_in_spec(name));

        let tls = self.observer.render.desired.tls.client.clone();
        let mut source = None;
        if let Some(settings) = tls
            && !clients.is_empty()
        {
            let members = self.state.members.clone();
            source = Some(self.source(CLIENT, &settings, &members).await?);
        }

        let mut publication = Publication::default();
        for client in clients {
            match self
                .publish_client(client, &passwords, source.as_ref(), record.as_mut())
                .await
            {
                Ok(secrets) => {
                    publication.published.extend((!secrets.is_empty()).then_some(client));
                    in_use.secrets.extend(secrets);
                }
                Err(failure) => {
                    // A client that cannot be published keeps its existing Secrets.
                    in_use.clients.insert(client.name.clone());
                    publication.note_failure(client, &failure, matches!(failure, Failure::ClientRefused(_)));
                }
            }
        }
        problems.extend(publication.finish(self, &passwords).await?);

        if let Err(failure) = self.delete_other_clients(clients, in_use).await {
            if problems.is_empty() {
                return Err(failure);
            } else {
                problems.push(failure.to_string())
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::Other(problems.join("; ")))
        }
    }

    /// The namespace of a client's Secrets, if the operator may publish there.
    fn namespace_of(&self, client: &Client) -> Result<String, Failure> {
        let own = self.observer.render.desired.namespace.clone();
        let namespace = client.secret.namespace.clone().unwrap_or_else(|| own.clone());
        let allowed = &self.observer.render.settings.client_namespaces;
        if namespace != own && !allowed.iter().any(|name| name == "*" || *name == namespace) {
            return Err(Failure::ClientRefused(format!(
                "the operator must not publish Secrets in namespace {namespace}: add it to clientNamespaces of the \
                 chart (QUORATE_CLIENT_NAMESPACES), or omit secret.namespace"
            )));
        }
        Ok(namespace)
    }

    /// The Secret with a client's own credentials, if it was published.
    pub(super) async fn published_for(&mut self, client: &Client) -> Result<Option<Secret>, Failure> {
        let (name, ..) = client_secret::identity_keys(client.secret.format, &client.secret.name);
        let key = (self.namespace_of(client)?, name);
        if client.password.is_some()
            && self
                .state
                .clients
                .elsewhere
                .get(&key)
                .is_some_and(|(_, at)| clock::since(*at) >= PASSWORD_INTERVAL)
        {
            self.state.clients.elsewhere.remove(&key);
        }
        let found = self.published(&key.0, &key.1).await?;
        // Two clients may have swapped the names of their Secrets.
        let is_of_another = |secret: &Secret| {
            secret
                .annotations()
                .get(CLIENT_NAME)
                .is_some_and(|name| *name != client.name)
        };
        Ok(found.filter(|secret| self.is_published(secret) && !is_of_another(secret)))
    }

    /// Writes a client's certificate, password and endpoints to its Secrets, and returns their namespaces and names.
    /// `source` provides the certificate, and is `None` without TLS.
    async fn publish_client(
        &mut self,
        client: &Client,
        passwords: &ClientPasswords,
        source: Option<&CertificateOrigin>,
        record: Option<&mut Issued>,
    ) -> Result<Vec<SecretKey>, Failure> {
        let namespace = self.namespace_of(client)?;
        let (name, certificate, key) = client_secret::identity_keys(client.secret.format, &client.secret.name);
        let old = self.published_for(client).await?.unwrap_or_default();
        let is_valid = |identity: &Identity| record.as_ref().is_none_or(|record| !record.is_revoked(identity));
        let old_identity = old
            .data
            .as_ref()
            .and_then(|data| secrets::identity(data, certificate, key))
            .or_else(|| record.as_ref()?.inherited(&client.name))
            .filter(is_valid);

        let (connections, endpoints) = (&self.observer.connections, self.observer.endpoints.values());
        if old_identity.is_none()
            && !may_issue(connections, endpoints, client)
                .await
                .map_err(|error| Failure::Other(error.to_string()))?
        {
            return Ok(Vec::new());
        }

        // Clients that log in only with a password get the CA bundle, but no certificate.
        let source = if self.observer.render.desired.issues_client_certificates() {
            source
        } else {
            None
        };
        let (issued, certificate) = match source {
            Some(source) => {
                let unpublished = self.state.clients.unpublished.remove(&client.name).filter(is_valid);
                let issued = source.client(client, unpublished.or_else(|| old_identity.clone()))?;
                let unpublished = &mut self.state.clients.unpublished;
                unpublished.insert(client.name.clone(), issued.identity.clone());
                if let Some(record) = record {
                    self.record_certificate(record, client, source, &issued.identity, old_identity.as_ref())
                        .await?;
                }
                let previous = old_identity.as_ref().map(|identity| Previous {
                    certificate: &identity.certificate,
                    annotations: old.annotations(),
                    is_revoked: matches!(source, CertificateOrigin::Own(signer) if signer.ca.is_revoking),
                });
                let certificate = source.describe(client, &issued, previous, self.observer.environment.timestamp())?;
                (issued, Some(certificate))
            }
            None => {
                let ca_bundle = self
                    .observer
                    .connections
                    .access()
                    .map(|own| own.ca_bundle)
                    .unwrap_or_default();
                let identity = Identity::default();
                (Access { ca_bundle, identity }, None)
            }
        };
        // Some clients copy their Secret and miss its updates. Annotations on the Secret with the certificate track
        // when those copies stop working.
        let copies = certificate.as_ref().and_then(|certificate| certificate.copies.as_ref());

        let password = passwords.entries(client)?;
        let credentials = Credentials {
            identity: issued.identity,
            ca_bundle: issued.ca_bundle,
            ca_key: source.and_then(CertificateOrigin::key),
            endpoints: vec![
                self.observer
                    .render
                    .client_url(&self.observer.render.names.client_host()),
            ],
            external_endpoints: self.observer.external_addresses().endpoints,
        };

        let mut published = Vec::new();
        for content in client_secret::of_client(client, &credentials, password) {
            published.push((namespace.clone(), content.name.clone()));
            let annotations = match copies {
                Some(copies) if content.name == name => copies.annotations.clone(),
                _ => BTreeMap::new(),
            };
            self.put_client_secret(&client.name, &namespace, content, annotations)
                .await?;
        }

        self.state.clients.unpublished.remove(&client.name);
        self.report_copies(client, &namespace, &name, copies).await;
        match certificate {
            Some(certificate) => self.state.clients.certificates.insert(client.name.clone(), certificate),
            None => self.state.clients.certificates.remove(&client.name),
        };
        Ok(published)
    }

    async fn record_certificate(
        &mut self,
        record: &mut Issued,
        client: &Client,
        source: &CertificateOrigin,
        new: &Identity,
        old: Option<&Identity>,
    ) -> Result<(), Failure> {
        if record.is_revoked(new) {
            // cert-manager still has the certificate of a removed client with this name.
            let certificate = self.observer.render.names.client_certificate(&client.name);
            self.delete_certificate(&certificate).await?;
            return Err(Failure::Other("its certificate is being issued again".to_owned()));
        }

        // An issuer's CA outlives a cluster, so the client may have certificates from the one that was restored.
        let is_restored = matches!(self.observer.render.desired.bootstrap, Bootstrap::Restore(_));
        let has_earlier = is_restored && matches!(source, CertificateOrigin::Provided(_));
        record.record(
            &client.name,
            new,
            old,
            has_earlier || client.secret.format == SecretFormat::Kamaji,
        );
        self.store_issued(record).await
    }

    /// Reports outdated copies once, and at an interval when they are about to expire.
    async fn report_copies(&mut self, client: &Client, namespace: &str, name: &str, copies: Option<&Copies>) {
        let Some(copies) = copies.filter(|copies| copies.outdated) else {
            self.state.clients.warned.remove(&client.name);
            return;
        };
        let is_urgent = copies.expiry.since(self.observer.environment.timestamp()) < WARNING_PERIOD;
        let warned = self.state.clients.warned.get(&client.name);
        if warned.is_some_and(|at| !is_urgent || clock::since(*at) < WARNING_INTERVAL) {
            return;
        }
        self.state.clients.warned.insert(client.name.clone(), clock::now());
        let message = format!(
            "the credentials of client {} have changed, and older copies stop working at {}: replace the copies, then \
             run kubectl -n {namespace} annotate secret {name} {}-",
            client.name,
            copies.expiry,
            copies::OUTDATED_UNTIL
        );
        let object = self.observer.reference();
        self.events
            .emit(&object, &Event::warning(EventReason::CopiesOutdated, message))
            .await;
    }

    /// Whether the rotation of the client CA must stay in its stage, because a client may use a copy from an earlier
    /// one.
    pub(super) fn waits_for_copies(&self, signer: &Signer) -> bool {
        let ca = &signer.ca;
        // A gradual rotation waits for all clients, and a revocation for none.
        if ca.is_gradual(&signer.policy) || ca.is_revoking {
            return false;
        }
        let is_current = |client: &Client| {
            self.state
                .clients
                .certificates
                .get(&client.name)
                .is_some_and(|published| {
                    published.bundle == ca.bundle() && published.copies.as_ref().is_some_and(|copies| !copies.outdated)
                })
        };
        let mut clients = self.observer.render.desired.clients.iter();
        if !clients.any(|client| client.secret.copied && !is_current(client)) {
            return false;
        }
        let outgoing = ca.previous.as_ref().unwrap_or(&ca.current.certificate);
        let deadline = copies::rotation_deadline(outgoing, Some(&signer.policy));
        deadline.is_ok_and(|deadline| timestamp_of(signer.now) < deadline)
    }

    fn is_published(&self, secret: &Secret) -> bool {
        secret.labels().get(CLIENT_OF) == Some(&self.observer.render.desired.uid)
    }

    async fn published(&mut self, namespace: &str, name: &str) -> Result<Option<Secret>, Failure> {
        if namespace == self.observer.render.desired.namespace {
            return self.observer.secret(name).await;
        }
        let key = (namespace.to_owned(), name.to_owned());
        if let Some((secret, at)) = self.state.clients.elsewhere.get(&key)
            && clock::since(*at) < RESYNC_INTERVAL
        {
            return Ok(Some(secret.clone()));
        }
        let found = self.secrets_in(namespace).get_opt(name).await?;
        match &found {
            Some(secret) => self.state.clients.elsewhere.insert(key, (secret.clone(), clock::now())),
            None => self.state.clients.elsewhere.remove(&key),
        };
        Ok(found)
    }

    fn secrets_in(&self, namespace: &str) -> Api<Secret> {
        Api::namespaced(self.writer.client.clone(), namespace)
    }

    /// Writes one Secret of a client unless it is up to date, and caches the result. Labels and annotations that others
    /// have added do not count as a difference.
    async fn put_client_secret(
        &mut self,
        client: &str,
        namespace: &str,
        content: SecretContent,
        annotations: BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let name = content.name.clone();
        let mut secret = self.render_client_secret(client, namespace, content);
        secret.annotations_mut().extend(annotations);

        let mut live = self.published(namespace, &name).await?;
        if let Some(found) = live.take_if(|found| !self.is_published(found)) {
            self.delete_of_predecessor(namespace, &found).await?;
        }
        if let Some(found) = &live {
            let contains = |all: &BTreeMap<String, String>, some: &BTreeMap<String, String>| {
                some.iter().all(|(key, value)| all.get(key) == Some(value))
            };
            let has_metadata =
                contains(found.labels(), secret.labels()) && contains(found.annotations(), secret.annotations());
            if found.data == secret.data && found.type_ == secret.type_ && has_metadata {
                return Ok(());
            }

            // The type of a Secret is immutable, so the Secret is recreated. `found` may be cached, and the deletion
            // needs the current resource version, so it is read again.
            if found.type_ != secret.type_ {
                let secrets = self.secrets_in(namespace);
                if let Some(current) = secrets
                    .get_opt(&name)
                    .await?
                    .filter(|current| self.is_published(current))
                {
                    apply::delete(&secrets, &current, None).await?;
                }
                live = None;
            }
        }

        let written = apply::write(&self.secrets_in(namespace), &secret, live.as_ref()).await?;
        if namespace == self.observer.render.desired.namespace {
            self.remember_secret(written);
        } else {
            let key = (namespace.to_owned(), name);
            self.state.clients.elsewhere.insert(key, (written, clock::now()));
        }
        Ok(())
    }

    /// Makes room for a client's Secret. A backup tool may have restored that of an earlier cluster in its place.
    async fn delete_of_predecessor(&mut self, namespace: &str, found: &Secret) -> Result<(), Failure> {
        let name = found.name_any();
        // The next attempt must notice at once if the user has deleted it.
        self.observer.secrets.known.remove(&name);
        self.state
            .clients
            .elsewhere
            .remove(&(namespace.to_owned(), name.clone()));
        if let Some(uid) = found.labels().get(CLIENT_OF)
            && kept::is_predecessor(self, uid).await?
        {
            return apply::delete(&self.secrets_in(namespace), found, None).await;
        }
        Err(Failure::ClientRefused(format!(
            "Secret {namespace}/{name} exists and was not published for this cluster: delete it, or set secret.name"
        )))
    }

    fn render_client_secret(&self, client: &str, namespace: &str, content: SecretContent) -> Secret {
        let mut metadata = self.observer.render.meta(&content.name);
        let mut labels = content.labels;
        if namespace == self.observer.render.desired.namespace {
            labels.extend(metadata.labels.take().unwrap_or_default());
        } else {
            labels.insert("app.kubernetes.io/managed-by".to_owned(), FIELD_MANAGER.to_owned());
            (metadata.namespace, metadata.owner_references) = (Some(namespace.to_owned()), None);
        }
        labels.insert(CLIENT_OF.to_owned(), self.observer.render.desired.uid.clone());
        metadata.labels = Some(labels);
        metadata.annotations = Some(BTreeMap::from([
            (CLIENT_NAME.to_owned(), client.to_owned()),
            (PUBLISHED_AS.to_owned(), format!("{namespace}/{}", content.name)),
        ]));
        let bytes = |(key, text): (String, String)| (key, ByteString(text.into_bytes()));
        Secret {
            metadata,
            type_: Some(content.kind.to_owned()),
            data: Some(content.data.into_iter().map(bytes).collect()),
            ..Secret::default()
        }
    }

    /// Deletes published Secrets that are not in use any more, when something has changed and now and then.
    async fn delete_other_clients(&mut self, clients: &[Client], in_use: InUse) -> Result<(), Failure> {
        if let Some((known, at)) = &self.state.clients.cleaned
            && *known == in_use
            && (clients.is_empty() || clock::since(*at) < RESYNC_INTERVAL)
        {
            return Ok(());
        }
        let gone = self.delete_published(&in_use).await?;
        for client in gone
            .iter()
            .filter(|gone| !clients.iter().any(|client| client.name == **gone))
        {
            self.delete_certificate(&self.observer.render.names.client_certificate(client))
                .await?;
        }
        self.state.clients.cleaned = Some((in_use, clock::now()));
        Ok(())
    }

    /// Deletes all published Secrets but those in `kept`. Returns the names of their clients.
    pub(super) async fn delete_published(&mut self, kept: &InUse) -> Result<BTreeSet<String>, Failure> {
        let own = self.observer.render.desired.namespace.clone();
        let mut places: Vec<Api<Secret>> = vec![self.secrets_in(&own)];
        let allowed = &self.observer.render.settings.client_namespaces;
        if allowed.iter().any(|name| name == "*") {
            places = vec![Api::all(self.writer.client.clone())]
        } else {
            places.extend(
                allowed
                    .iter()
                    .filter(|name| **name != own)
                    .map(|name| self.secrets_in(name)),
            )
        }
        let selector = if mutant::planted(Bug::ListAllSecrets) {
            ListParams::default()
        } else {
            ListParams::default().labels(&format!("{CLIENT_OF}={}", self.observer.render.desired.uid))
        };

        let mut clients = BTreeSet::new();
        for place in places {
            let listed = match place.list(&selector).await {
                Ok(listed) => listed,
                // The namespace was deleted, or the right to publish there was taken back.
                Err(kube::Error::Api(refused)) if [403, 404].contains(&refused.code) => {
                    tracing::warn!(cluster = self.observer.render.desired.name, %refused, "cannot list client Secrets");
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            for secret in listed {
                let key = (secret.namespace().unwrap_or_default(), secret.name_any());
                let client = secret.annotations().get(CLIENT_NAME);
                let is_copy = secret.annotations().get(PUBLISHED_AS) != Some(&format!("{}/{}", key.0, key.1));
                if is_copy || kept.secrets.contains(&key) || client.is_some_and(|client| kept.clients.contains(client))
                {
                    continue;
                }
                apply::delete(&self.secrets_in(&key.0), &secret, None).await?;
                clients.extend(client.cloned());
                self.state.clients.elsewhere.remove(&key);
            }
        }
        Ok(clients)
    }
}

impl CertificateOrigin {
    /// The certificate of a client with a user of its own.
    fn client(&self, client: &Client, old: Option<Identity>) -> Result<Access, Failure> {
        match self {
            CertificateOrigin::Own(signer) => Ok(Access {
                identity: client_secret::identity(signer, client, old)?,
                ca_bundle: signer.ca.bundle(),
            }),
            // Never the members' certificate.
            CertificateOrigin::Provided(provided) => provided
                .get(&CertificateOrigin::client_key(&client.name))
                .cloned()
                .ok_or_else(|| Failure::Other("the client's certificate has not been issued".to_owned())),
        }
    }

    /// When the certificate of a client expires, and its copies.
    fn describe(
        &self,
        client: &Client,
        issued: &Access,
        previous: Option<Previous<'_>>,
        now: Timestamp,
    ) -> Result<PublishedCertificate, Failure> {
        let policy = match self {
            CertificateOrigin::Own(signer) => Some(&signer.policy),
            CertificateOrigin::Provided(_) => None,
        };
        let (certificate, bundle) = (&issued.identity.certificate, &issued.ca_bundle);
        let copies = client
            .secret
            .copied
            .then(|| copies::track(previous, certificate, bundle, policy, now));
        Ok(PublishedCertificate {
            expiry: timestamp_of(crate::certificates::expiry(certificate, &client.name)?),
            bundle: bundle.clone(),
            copies: copies.transpose()?,
        })
    }
}

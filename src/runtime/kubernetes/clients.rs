//! Secrets with the credentials of the clients in the spec, in the namespaces of their platforms.
//!
//! Invariants:
//! 1. A Secret that was not published for this cluster is never changed or deleted.
//! 2. Owner references do not cross namespaces, so the operator itself deletes Secrets in other namespaces: with their client, and
//!    before the cluster is released.
//! 3. Nothing is published in another namespace unless the operator's settings allow it.

use super::certificates::{self, Source};
use super::names::FIELD_MANAGER;
use super::{Failure, KubernetesRuntime, apply};
use crate::certificates::{Identity, Usage};
use crate::clock::{self, Instant};
use crate::etcd_client::Access;
use crate::planner::access::Client;
use crate::reconciler::certificates::CLIENT;
use crate::reconciler::client_secret::{self, Credentials, SecretContent};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use std::collections::{BTreeMap, BTreeSet};

/// Label: uid of the cluster that a Secret was published for.
const CLIENT_OF: &str = "quorate.dev/client-of";
/// Annotation: name of the client.
const CLIENT_NAME: &str = "quorate.dev/client";

/// Namespace and name.
type SecretKey = (String, String);

/// Secrets that were published.
#[derive(Debug, Default)]
pub struct PublishedClients {
    /// Those in other namespaces, and when they were read or written.
    elsewhere: BTreeMap<SecretKey, (Secret, Instant)>,
    /// The Secrets that were wanted when others were last deleted.
    cleaned: Option<(BTreeSet<SecretKey>, Instant)>,
}

impl KubernetesRuntime {
    /// Publishes the credentials of `clients`, and deletes those of others. One client never delays another.
    pub(super) async fn publish_clients(&mut self, clients: &[Client]) -> Result<(), Failure> {
        let mut problems = Vec::new();
        let mut wanted = BTreeSet::new();
        let tls = self.observer.render.wanted.tls.client.clone();
        if let Some(settings) = tls.filter(|_| !clients.is_empty()) {
            let members = self.observer.secrets.members.clone();
            let source = self.source(CLIENT, &settings, &members).await?;
            for client in clients {
                match self.publish_client(client, &source).await {
                    Ok(secrets) => wanted.extend(secrets),
                    Err(failure) => problems.push(format!("spec.clients {}: {failure}", client.name)),
                }
            }
        }
        // A Secret of a client with a problem may still be in use.
        if problems.is_empty() {
            self.delete_other_clients(clients, wanted).await?;
        }
        match problems.is_empty() {
            true => Ok(()),
            false => Err(Failure::Other(problems.join("; "))),
        }
    }

    /// Returns the Secrets of the client.
    async fn publish_client(&mut self, client: &Client, source: &Source) -> Result<Vec<SecretKey>, Failure> {
        let own = self.observer.render.wanted.namespace.clone();
        let namespace = client.secret.namespace.clone().unwrap_or_else(|| own.clone());
        let allowed = &self.shared.settings.client_namespaces;
        if namespace != own && !allowed.iter().any(|name| name == "*" || *name == namespace) {
            return Err(Failure::Other(format!(
                "the operator must not publish Secrets in namespace {namespace}: add it to clientNamespaces of the chart \
                 (QUORATE_CLIENT_NAMESPACES), or leave secret.namespace out"
            )));
        }
        let (name, certificate, key) = client_secret::identity_keys(client.secret.format, &client.secret.name);
        let old = self.published(&namespace, &name).await?;
        let old = old.filter(|secret| self.is_published(secret));
        let old = old.and_then(|secret| certificates::identity(&secret.data?, certificate, key));
        let issued = source.client(&client.name, old)?;
        let credentials = Credentials {
            identity: issued.identity,
            authorities: issued.authorities,
            authority_key: source.key(),
            endpoints: vec![
                self.observer
                    .render
                    .client_url(&self.observer.render.names.client_host()),
            ],
            external_endpoints: self.observer.reach().endpoints,
        };
        let mut published = Vec::new();
        for content in client_secret::secrets(client.secret.format, &client.secret.name, &credentials) {
            published.push((namespace.clone(), content.name.clone()));
            self.put_client_secret(&client.name, &namespace, content).await?;
        }
        Ok(published)
    }

    fn is_published(&self, secret: &Secret) -> bool {
        secret.labels().get(CLIENT_OF) == Some(&self.observer.render.wanted.uid)
    }

    async fn published(&mut self, namespace: &str, name: &str) -> Result<Option<Secret>, Failure> {
        if namespace == self.observer.render.wanted.namespace {
            return self.observer.secret(name).await;
        }
        let key = (namespace.to_owned(), name.to_owned());
        if let Some((secret, at)) = self.clients.elsewhere.get(&key)
            && clock::since(*at) < apply::RESYNC_INTERVAL
        {
            return Ok(Some(secret.clone()));
        }
        let found = self.secrets_in(namespace).get_opt(name).await?;
        match &found {
            Some(secret) => self.clients.elsewhere.insert(key, (secret.clone(), clock::now())),
            None => self.clients.elsewhere.remove(&key),
        };
        Ok(found)
    }

    fn secrets_in(&self, namespace: &str) -> Api<Secret> {
        Api::namespaced(self.client.clone(), namespace)
    }

    async fn put_client_secret(
        &mut self,
        client: &str,
        namespace: &str,
        content: SecretContent,
    ) -> Result<(), Failure> {
        let name = content.name.clone();
        let secret = self.render_client_secret(client, namespace, content);
        let mut live = self.published(namespace, &name).await?;
        if let Some(found) = &live {
            if !self.is_published(found) {
                return Err(Failure::Other(format!(
                    "Secret {namespace}/{name} exists and was not published for this cluster: delete it, or set secret.name"
                )));
            }
            let has_labels = secret
                .labels()
                .iter()
                .all(|(key, value)| found.labels().get(key) == Some(value));
            if found.data == secret.data && found.type_ == secret.type_ && has_labels {
                return Ok(());
            }
            // The type of a Secret cannot be changed.
            if found.type_ != secret.type_ {
                apply::delete(&self.secrets_in(namespace), found, None).await?;
                live = None;
            }
        }
        let written = apply::write(&self.secrets_in(namespace), &secret, live.as_ref()).await?;
        if namespace == self.observer.render.wanted.namespace {
            self.remember_secret(written);
        } else {
            let key = (namespace.to_owned(), name);
            self.clients.elsewhere.insert(key, (written, clock::now()));
        }
        Ok(())
    }

    fn render_client_secret(&self, client: &str, namespace: &str, content: SecretContent) -> Secret {
        let mut metadata = self.observer.render.meta(&content.name);
        let mut labels = content.labels;
        if namespace == self.observer.render.wanted.namespace {
            labels.extend(metadata.labels.take().unwrap_or_default());
        } else {
            labels.insert("app.kubernetes.io/managed-by".to_owned(), FIELD_MANAGER.to_owned());
            (metadata.namespace, metadata.owner_references) = (Some(namespace.to_owned()), None);
        }
        labels.insert(CLIENT_OF.to_owned(), self.observer.render.wanted.uid.clone());
        metadata.labels = Some(labels);
        metadata.annotations = Some(BTreeMap::from([(CLIENT_NAME.to_owned(), client.to_owned())]));
        let bytes = |(key, text): (String, String)| (key, ByteString(text.into_bytes()));
        Secret {
            metadata,
            type_: Some(content.kind.to_owned()),
            data: Some(content.data.into_iter().map(bytes).collect()),
            ..Secret::default()
        }
    }

    /// Deletes published Secrets that are not wanted any more, when something has changed and now and then.
    async fn delete_other_clients(&mut self, clients: &[Client], wanted: BTreeSet<SecretKey>) -> Result<(), Failure> {
        if let Some((known, at)) = &self.clients.cleaned
            && *known == wanted
            && (wanted.is_empty() || clock::since(*at) < apply::RESYNC_INTERVAL)
        {
            return Ok(());
        }
        let gone = self.delete_published(&wanted).await?;
        for client in gone
            .iter()
            .filter(|gone| !clients.iter().any(|client| client.name == **gone))
        {
            self.delete_certificate(&self.observer.render.names.client_certificate(client))
                .await?;
        }
        self.clients.cleaned = Some((wanted, clock::now()));
        Ok(())
    }

    /// Deletes all published Secrets but those in `kept`. Returns the names of their clients.
    pub(super) async fn delete_published(&mut self, kept: &BTreeSet<SecretKey>) -> Result<BTreeSet<String>, Failure> {
        let own = self.observer.render.wanted.namespace.clone();
        let mut places: Vec<Api<Secret>> = vec![self.secrets_in(&own)];
        let allowed = &self.shared.settings.client_namespaces;
        match allowed.iter().any(|name| name == "*") {
            true => places = vec![Api::all(self.client.clone())],
            false => places.extend(
                allowed
                    .iter()
                    .filter(|name| **name != own)
                    .map(|name| self.secrets_in(name)),
            ),
        }
        let selector = ListParams::default().labels(&format!("{CLIENT_OF}={}", self.observer.render.wanted.uid));
        let mut clients = BTreeSet::new();
        for place in places {
            let listed = match place.list(&selector).await {
                Ok(listed) => listed,
                // The namespace was deleted, or the right to publish there was taken back.
                Err(kube::Error::Api(refused)) if [403, 404].contains(&refused.code) => {
                    tracing::warn!(cluster = self.observer.render.wanted.name, %refused, "cannot look for Secrets of clients");
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            for secret in listed {
                let key = (secret.namespace().unwrap_or_default(), secret.name_any());
                if kept.contains(&key) {
                    continue;
                }
                apply::delete(&self.secrets_in(&key.0), &secret, None).await?;
                clients.extend(secret.annotations().get(CLIENT_NAME).cloned());
                self.clients.elsewhere.remove(&key);
            }
        }
        Ok(clients)
    }
}

impl Source {
    /// The certificate of a client with a user of its own.
    fn client(&self, name: &str, old: Option<Identity>) -> Result<Access, Failure> {
        match self {
            Source::Own(_) => self.leaf(name, name, &[], Usage::Client, old),
            // Never the members' certificate.
            Source::Provided(provided) => provided
                .get(&Source::client_key(name))
                .cloned()
                .ok_or_else(|| Failure::Other("there is no certificate for it".to_owned())),
        }
    }
}

//! Locks out the clients that were removed from the spec.
//!
//! Invariants:
//! 1. The list has a Secret of its own, which stays when the operator is rolled back. Members that cannot read their
//!    list reject every client.
//! 2. A copy of the record lasts as long as the client CA. It is in the CA's Secret, which a relocation copies. With
//!    cert-manager, it has a Secret that stays when the cluster is deleted.
//! 3. A removal counts as complete only after every running member has refused the client's certificate.

use super::CredentialManager;
use crate::api::events::EventReason;
use crate::certificates::{Identity, Issued};
use crate::etcd_client::handshake::{self, handshake};
use crate::operator::reconciler::certificates::{CLIENT, REVOCATION_LIST};
use crate::operator::reconciler::runtime::Event;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::CLIENT_PORT;
use crate::planner::spec::Issuer;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Patch;
use serde_json::json;
use std::sync::Arc;

/// The entry with the record, in both Secrets.
const RECORD: &str = "issued.json";

pub(super) enum Record {
    /// The cluster has never had clients with certificates.
    Unneeded,
    /// Why its Secret cannot be created.
    Missing(Failure),
    Stored(Issued),
}

impl CredentialManager<'_> {
    /// Revokes the certificates of the clients that the spec no longer has.
    pub(super) async fn revoke_removed_clients(&mut self) -> Result<Record, Failure> {
        let desired = Arc::clone(&self.observer.render.desired);
        if desired.tls.client.is_none() {
            return Ok(Record::Unneeded);
        }
        let stored = self.stored_issued().await?;
        let copy = self
            .secret_with_copy()
            .await?
            .as_ref()
            .map(record)
            .transpose()?
            .flatten();
        let has_clients = desired.issues_client_certificates() && !desired.clients.is_empty();
        if stored.is_none() && copy.is_none() && !has_clients && !desired.checks_revocations() {
            return Ok(Record::Unneeded);
        }

        let is_new = stored.is_none();
        let mut issued = stored.unwrap_or_default();
        issued.merge(copy.unwrap_or_default());
        let is_in_spec = |name: &str| desired.clients.iter().any(|client| client.name == name);
        let removals = issued.revoke_others(is_in_spec, self.observer.environment.now());
        match self.store_issued(&issued).await {
            // Clients and members must not depend on a Secret that the namespace has no room for.
            Err(failure) if is_new && self.stored_issued().await?.is_none() => return Ok(Record::Missing(failure)),
            stored => stored?,
        }

        for removal in removals {
            let event = Event {
                normal: removal.is_complete,
                ..Event::normal(EventReason::Certificates, removal.to_string())
            };
            self.events.emit(&self.observer.reference(), &event).await;
        }
        Ok(Record::Stored(issued))
    }

    /// Records which removed clients every member refuses by now.
    pub(super) async fn confirm_removals(&mut self, issued: &mut Issued) -> Result<(), Failure> {
        for (client, identity) in issued.pending().clone() {
            // A member loads the whole list at once, so the others would fail too.
            if !self.is_refused_everywhere(&identity).await {
                break;
            }
            issued.confirm(&client);
        }
        self.store_issued(issued).await
    }

    async fn is_refused_everywhere(&self, removed: &Identity) -> bool {
        let (desired, connections) = (&self.observer.render.desired, &self.observer.connections);
        // A stopped member will start with these settings. Without `clientCertAuth`, a certificate gives no access.
        let (true, Some(own)) = (desired.checks_revocations(), connections.access()) else {
            return !desired.tls.client_cert_auth;
        };

        let now = self.observer.environment.now();
        for (member, address) in &self.observer.running {
            let Some(address) = address else { return false };
            let host = self.observer.render.names.member_host(member);
            let connect = |identity| {
                handshake(
                    connections.dialer(),
                    now,
                    address,
                    CLIENT_PORT,
                    &host,
                    &own.ca_bundle,
                    identity,
                )
            };

            // A failure shows a refusal only if the member accepts the operator before and after it.
            let is_refused = connect(&own.identity).await.is_ok()
                && matches!(connect(removed).await, Err(handshake::Error::Failed { .. }))
                && connect(&own.identity).await.is_ok();
            if !is_refused {
                return false;
            }
        }
        true
    }

    pub(super) async fn stored_issued(&mut self) -> Result<Option<Issued>, Failure> {
        if self.observer.render.desired.tls.client.is_none() {
            return Ok(None);
        }
        let name = self.observer.render.names.issued_secret();
        let secret = self.observer.own_secret(&name).await?;
        Ok(secret.as_ref().map(record).transpose()?.flatten())
    }

    /// Writes the record and its list, unless they are up to date.
    pub(super) async fn store_issued(&mut self, issued: &Issued) -> Result<(), Failure> {
        let encode = |issued: &Issued| ByteString(serde_json::to_vec(issued).unwrap_or_default());
        if self.stored_issued().await?.as_ref() != Some(issued) {
            let list = issued.revocation_list(self.observer.environment.now())?;
            let data = [
                (RECORD.to_owned(), encode(issued)),
                (REVOCATION_LIST.to_owned(), ByteString(list)),
            ];
            let name = self.observer.render.names.issued_secret();
            self.put_secret(&name, "Opaque", data.into()).await?;
        }

        let copy = issued.without_credentials();
        let (existing, secrets) = (self.secret_with_copy().await?, self.writer.api::<Secret>());
        if existing.as_ref().map(record).transpose()?.flatten().unwrap_or_default() == copy {
            return Ok(());
        }
        if let Some(secret) = existing {
            // With the resource version, a CA that was just copied here does not lose its record.
            let version = secret.resource_version();
            let patch =
                Patch::Merge(json!({"metadata": {"resourceVersion": version}, "data": {RECORD: encode(&copy)}}));
            let patched = secrets.patch(&secret.name_any(), &apply::merge(), &patch).await?;
            self.remember_secret(patched);
        } else if matches!(self.client_issuer(), Some(Issuer::CertManager { .. })) {
            self.create_issuer_record(encode(&copy)).await;
        }
        Ok(())
    }

    /// Only a later cluster needs this Secret, so clients do not wait for it. The next pass tries again.
    async fn create_issuer_record(&mut self, record: ByteString) {
        let names = &self.observer.render.names;
        let mut secret = Secret::default();
        secret.metadata.name = Some(names.issuer_record());
        secret.metadata.labels = Some(names.labels_without_owner());
        secret.data = Some([(RECORD.to_owned(), record)].into());

        match apply::create(&self.writer.api(), &apply::post(), &secret).await {
            Ok(created) => self.remember_secret(created),
            Err(error) => {
                let message = format!(
                    "a later cluster with this issuer would admit removed clients, because Secret {} cannot be created: {}",
                    secret.name_any(),
                    Failure::from(error)
                );
                let event = Event::warning(EventReason::Certificates, message);
                self.events.emit(&self.observer.reference(), &event).await;
            }
        }
    }

    async fn secret_with_copy(&mut self) -> Result<Option<Secret>, Failure> {
        let names = &self.observer.render.names;
        match self.client_issuer() {
            Some(Issuer::SelfSigned) => {
                let name = names.ca(CLIENT.name);
                let secret = self.observer.secret(&name).await?;
                Ok(secret.filter(|secret| self.observer.is_ours(secret)))
            }
            Some(Issuer::CertManager { .. }) => {
                let name = names.issuer_record();
                let secret = self.observer.watched_secret(&name).await?;
                let has_record = |secret: &Secret| secret.data.as_ref().is_some_and(|data| data.contains_key(RECORD));
                Ok(secret.filter(has_record))
            }
            _ => Ok(None),
        }
    }

    fn client_issuer(&self) -> Option<&Issuer> {
        Some(&self.observer.render.desired.tls.client.as_ref()?.issuer)
    }
}

fn record(secret: &Secret) -> Result<Option<Issued>, Failure> {
    let stored = secret.data.as_ref().and_then(|data| data.get(RECORD));
    let parsed = stored.map(|bytes| serde_json::from_slice(&bytes.0)).transpose();
    parsed.map_err(|error| {
        Failure::Other(format!(
            "{RECORD} in Secret {} cannot be read ({error}): restore it, or remove it and revoke all credentials",
            secret.name_any()
        ))
    })
}

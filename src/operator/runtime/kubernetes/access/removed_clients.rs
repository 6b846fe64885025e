//! Locks out the clients that were removed from the spec.
//!
//! Invariants:
//! 1. The list has a Secret of its own, which stays when the operator is rolled back. Members that cannot read their
//!    list reject every client.
//! 2. The Secret of the client CA has a copy of the record, because that Secret is what a relocation copies.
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

impl CredentialManager<'_> {
    /// Revokes the certificates of the clients that the spec no longer has. Returns the record, or `None` if the cluster
    /// has never had clients with certificates.
    pub(super) async fn revoke_removed_clients(&mut self) -> Result<Option<Issued>, Failure> {
        let desired = Arc::clone(&self.observer.render.desired);
        if desired.tls.client.is_none() {
            return Ok(None);
        }
        let stored = self.stored_issued().await?;
        let copy = self
            .client_ca_secret()
            .await?
            .as_ref()
            .map(record)
            .transpose()?
            .flatten();
        let has_clients = desired.issues_client_certificates() && !desired.clients.is_empty();
        if stored.is_none() && copy.is_none() && !has_clients && !desired.checks_revocations() {
            return Ok(None);
        }

        let mut issued = stored.unwrap_or_default();
        issued.merge(copy.unwrap_or_default());
        let is_in_spec = |name: &str| desired.clients.iter().any(|client| client.name == name);
        let removals = issued.revoke_others(is_in_spec, self.observer.environment.now());
        self.store_issued(&issued).await?;

        for removal in removals {
            let event = Event {
                normal: removal.is_complete,
                ..Event::normal(EventReason::Certificates, removal.to_string())
            };
            self.events.emit(&self.observer.reference(), &event).await;
        }
        Ok(Some(issued))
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
        if let Some(ca) = self.client_ca_secret().await?
            && record(&ca)?.unwrap_or_default() != copy
        {
            // With the resource version, a CA that was just copied here does not lose its record.
            let patch =
                json!({"metadata": {"resourceVersion": ca.resource_version()}, "data": {RECORD: encode(&copy)}});
            let secrets = self.writer.api::<Secret>();
            let patched = secrets
                .patch(&ca.name_any(), &apply::merge(), &Patch::Merge(patch))
                .await?;
            self.remember_secret(patched);
        }
        Ok(())
    }

    async fn client_ca_secret(&mut self) -> Result<Option<Secret>, Failure> {
        let side = self.observer.render.desired.tls.client.as_ref();
        if side.is_none_or(|side| side.issuer != Issuer::SelfSigned) {
            return Ok(None);
        }
        let name = self.observer.render.names.ca(CLIENT.name);
        let secret = self.observer.secret(&name).await?;
        Ok(secret.filter(|secret| self.observer.is_ours(secret)))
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

//! How clients reach a cluster and identify themselves.

pub(super) mod adopted_services;
mod certificates;
pub(super) mod clients;
mod copies;
mod kept;
pub(super) mod network_policies;
pub(super) mod ordinal_names;
mod removed_clients;
mod store;

use crate::operator::reconciler::access::AccessSync;
use crate::operator::reconciler::certificates::Rotations;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::Names;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::publish::events::Recorder;
use crate::planner::state::Certificate;
use crate::system::clock::Instant;
use clients::{InUse, PublishedClients};
use k8s_openapi::api::core::v1::Secret;
use std::collections::BTreeMap;

/// What is kept about a cluster's credentials between reconciliations.
#[derive(Default)]
pub(crate) struct CredentialState {
    pub clients: PublishedClients,
    pub access: AccessSync,
    kept: Option<kept::KeptSecrets>,
    peer_name: certificates::peer_name::PeerName,
    /// Hashes of the cert-manager Certificates that were applied, and when.
    requested_certificates: BTreeMap<String, (String, Instant)>,
    /// Members that have certificates.
    members: Vec<String>,
    /// The certificates that cert-manager or the user provides for clients, by Secret.
    pub provided: BTreeMap<String, Certificate>,
    pub rotations: Rotations,
    /// The revoked certificates and the stages of revoked CAs of which the pods were last notified.
    announced: Option<String>,
}

/// Issues, publishes and revokes the certificates and passwords of one cluster.
pub(crate) struct CredentialManager<'a> {
    pub observer: &'a mut KubernetesObserver,
    pub writer: &'a mut Writer,
    pub events: &'a Recorder,
    pub state: &'a mut CredentialState,
}

impl CredentialManager<'_> {
    /// Deletes the credentials of a removed member.
    pub async fn delete_for_member(&mut self, member: &str) -> Result<(), Failure> {
        if let Some(secret) = self.observer.find::<Secret>(&Names::member_secret(member)).await? {
            apply::delete(&self.writer.api::<Secret>(), &secret, None).await?;
        }
        // A leftover Certificate costs a renewal now and then, which is no reason to keep the member.
        if let Err(error) = self.delete_certificates(member).await {
            tracing::warn!(member, %error, "cannot delete its cert-manager Certificates");
        }
        Ok(())
    }

    /// Deletes the credentials that owner references alone would leave behind when the cluster is deleted.
    pub async fn delete_for_cluster(&mut self) -> Result<(), Failure> {
        self.delete_published(&InUse::default()).await?;
        // The cluster owns their Secrets, so that little is lost.
        if let Err(error) = self.delete_all_certificates().await {
            tracing::warn!(
                cluster = self.observer.render.desired.name,
                %error,
                "cannot delete its cert-manager Certificates"
            );
        }
        Ok(())
    }
}

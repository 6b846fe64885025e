//! The Secrets with the credentials that outlive a cluster.
//!
//! Invariant: they have no owner, and none of the labels by which users and GitOps tools delete a cluster's objects.

use super::CredentialManager;
use crate::api::EtcdCluster;
use crate::api::keys::{CLUSTER_UID, KEPT_FOR};
use crate::operator::reconciler::kept::Kept;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::watched::OWNED;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::system::clock::{self, Instant};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::api::ListParams;
use std::collections::BTreeMap;

const ENTRY: &str = "credentials.json";

/// The copies for the cluster's name, as they were last listed. Only this cluster can add one.
pub(super) struct KeptSecrets {
    by_name: BTreeMap<String, (ObjectMeta, Kept)>,
    read: Instant,
}

impl CredentialManager<'_> {
    pub(super) async fn read_kept(&mut self) -> Result<BTreeMap<String, Kept>, Failure> {
        let known = match self.state.kept.take().filter(|known| self.is_current(known)) {
            Some(known) => known,
            None => self.list_kept().await?,
        };
        let copies = self.state.kept.insert(known).by_name.iter();
        Ok(copies.map(|(name, (_, copy))| (name.clone(), copy.clone())).collect())
    }

    fn is_current(&self, known: &KeptSecrets) -> bool {
        known.by_name.iter().all(|(name, (metadata, _))| {
            let (key, version) = (self.observer.key(name), metadata.resource_version.as_deref());
            self.observer.watched.is_unchanged::<Secret>(&key, version, known.read)
        })
    }

    async fn list_kept(&self) -> Result<KeptSecrets, Failure> {
        let selector = format!("{KEPT_FOR}={}", self.observer.render.desired.name);
        let listed = self
            .writer
            .api::<Secret>()
            .list(&ListParams::default().labels(&selector))
            .await?;
        let mut by_name = BTreeMap::new();
        for mut secret in listed {
            let name = secret.name_any();
            let text = secret.data.as_ref().and_then(|data| data.get(ENTRY));
            // The error of the parser could quote a password.
            let copy = text
                .and_then(|text| serde_json::from_slice(&text.0).ok())
                .ok_or_else(|| {
                    Failure::Other(format!(
                        "{ENTRY} in Secret {name} cannot be read: restore that Secret, or delete it"
                    ))
                })?;
            secret.metadata.managed_fields = None;
            by_name.insert(name, (secret.metadata, copy));
        }
        let read = clock::now();
        Ok(KeptSecrets { by_name, read })
    }

    /// The metadata of a copy as it was last read. The next read lists all again, whatever becomes of the write.
    fn take_metadata(&mut self, name: &str) -> Option<ObjectMeta> {
        Some(self.state.kept.take()?.by_name.remove(name)?.0)
    }

    pub(super) async fn write_kept(&mut self, name: &str, copy: &Kept) -> Result<(), Failure> {
        // Foreground deletion can remove the cluster's Secrets before the cache shows the deletionTimestamp. The
        // credentials were read before this check, so if it passes, they are not regenerated ones.
        let desired = std::sync::Arc::clone(&self.observer.render.desired);
        let live = self.writer.api::<EtcdCluster>().get_metadata_opt(&desired.name).await?;
        let live = live.map(|live| live.metadata);
        if !live.is_some_and(|live| live.uid.as_ref() == Some(&desired.uid) && live.deletion_timestamp.is_none()) {
            return Ok(());
        }

        let mut secret = Secret {
            metadata: self.take_metadata(name).unwrap_or_default(),
            type_: Some("Opaque".to_owned()),
            data: Some(
                [(
                    ENTRY.to_owned(),
                    ByteString(serde_json::to_vec(copy).unwrap_or_default()),
                )]
                .into(),
            ),
            ..Secret::default()
        };
        secret.metadata.name = Some(name.to_owned());
        let labels = [OWNED, (KEPT_FOR, &desired.name)];
        secret
            .labels_mut()
            .extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        secret
            .annotations_mut()
            .insert(CLUSTER_UID.to_owned(), desired.uid.clone());

        // With the resource version, a late request of the previous leader cannot undo a revocation.
        self.create_or_replace(&secret).await
    }

    pub(super) async fn delete_kept(&mut self, name: &str) -> Result<(), Failure> {
        self.read_kept().await?;
        let Some(metadata) = self.take_metadata(name) else {
            return Ok(());
        };
        let secret = Secret {
            metadata,
            ..Secret::default()
        };
        apply::delete(&self.writer.api::<Secret>(), &secret, None).await
    }
}

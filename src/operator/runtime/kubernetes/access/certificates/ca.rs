//! The cluster's own CAs, and their rotation.
//!
//! Each side (client TLS and peer TLS) has a CA. A rotation first distributes the `next` CA until everyone trusts it,
//! then makes it `current` and replaces all certificates. An adopted cluster starts with its existing CA as generation
//! 1, from the Secret that `first_ca` names.

use super::{bytes, pem_blocks};
use crate::api::events::EventReason;
use crate::api::keys::BUNDLE_CHANGED;
use crate::certificates::{CertificateAuthority, RotationStage, Signer, Usage, has_issued};
use crate::etcd_client::handshake;
use crate::operator::reconciler::certificates::{CLIENT, Side, policy};
use crate::operator::reconciler::runtime::Event;
use crate::operator::runtime::kubernetes::access::CredentialManager;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{CLIENT_PORT, Names, PEER_PORT, TRUST};
use crate::operator::runtime::kubernetes::observation::secrets::text;
use crate::planner::Timestamp;
use crate::planner::spec::TlsSide;
use crate::system::environment::timestamp_of;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Api;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// A changed Secret is visible in all pods after this long (the kubelet's sync period and cache lifetime), and programs
/// have read it again.
pub(super) const SECRET_PROPAGATION: Duration = Duration::from_secs(150);
/// Lets the pods of backups follow each stage of a revocation.
const REVOCATION_PAUSE: Duration = Duration::from_secs(5);
/// Unless its rotation is gradual, a replaced CA stays trusted for at most this long.
const TRUST_OVERLAP_MAX: Duration = Duration::from_secs(24 * 3600);

impl CredentialManager<'_> {
    /// The CA of one side. Creates it if there is none, and advances its rotation.
    pub(super) async fn signer(&mut self, side: Side, settings: &TlsSide) -> Result<Signer, Failure> {
        let policy = policy(side, settings);
        let now = self.observer.environment.now();
        let name = self.observer.render.names.ca(side.name);
        let title = self.ca_title(side);
        let api: Api<Secret> = self.writer.api();

        let Some(secret) = self.observer.secret(&name).await? else {
            // An adopted CA is not lost, because the user's Secret has its key.
            let lost = match &settings.first_ca {
                Some(_) => None,
                // If the members' Secrets already contain a CA, the Secret with its key was deleted.
                None => self.trusted_cas(side).await?,
            };
            let ca = match (&settings.first_ca, lost.clone()) {
                (Some(name), _) => self.observer.adopted_ca(side, name, &policy, now).await?,
                (None, Some(lost)) => CertificateAuthority::succeed(lost, &title, &policy, now)?,
                (None, None) => CertificateAuthority::create(&title, &policy, now)?,
            };

            self.put_ca(side, &ca).await?;
            if lost.is_some() {
                let message = format!(
                    "Secret {name} with the {} CA was deleted: a new CA replaces it, and the old one stays trusted \
                     in the meantime. Avoid deleting this Secret, because clients must then load the new CA",
                    side.name
                );
                let event = Event::warning(EventReason::AuthorityLost, message);
                self.events.emit(&self.observer.reference(), &event).await;
            }
            return Ok(Signer { ca, policy, now });
        };

        let ca = self.stored_ca(&secret)?;
        let mut signer = Signer { ca, policy, now };
        // Until the first member exists, the user can correct a wrong adopted CA. After generation 1, a difference may
        // come from a rotation instead. If the named CA cannot be read, the stored one stays in use.
        if let Some(first) = &settings.first_ca
            && self.state.members.is_empty()
            && signer.ca.generation == 1
            && let Ok(named) = self.observer.adopted_ca(side, first, &signer.policy, now).await
            && named.current.certificate != signer.ca.current.certificate
        {
            let secret = self.ca_secret(&name, &named, now, secret.resource_version());
            api.replace(&name, &apply::post(), &secret).await?;
            self.observer.secrets.known.remove(&name);
            signer.ca = named;
            return Ok(signer);
        }

        // A rotation must lock nobody out. It advances only once clients have had time to read their Secrets and to
        // replace their copies of them, and every member has loaded the files of the current stage.
        let waits =
            signer.ca.waits_for_clients(&signer.policy, now)? || (side == CLIENT && self.waits_for_copies(&signer));
        let ready = is_due(&signer, &secret) && !waits && self.have_followed(side, &signer).await;
        if signer.ca.advance(&title, &signer.policy, now, ready)? {
            let secret = self.ca_secret(&name, &signer.ca, now, secret.resource_version());
            api.replace(&name, &apply::post(), &secret).await?;
            self.observer.secrets.known.remove(&name);
        }
        Ok(signer)
    }

    pub(super) async fn revoke_ca(&mut self, side: Side, settings: &TlsSide, token: &str) -> Result<(), Failure> {
        let (name, now) = (
            self.observer.render.names.ca(side.name),
            self.observer.environment.now(),
        );
        let api: Api<Secret> = self.writer.api();
        let secret = api.get(&name).await?;
        let mut ca = self.stored_ca(&secret)?;
        self.observer.secrets.known.remove(&name);
        if ca.revoke(token, &self.ca_title(side), &policy(side, settings), now)? {
            let secret = self.ca_secret(&name, &ca, now, secret.resource_version());
            api.replace(&name, &apply::post(), &secret).await?;
        }
        Ok(())
    }

    /// Stores a CA in place of the one that was last read, if there is one.
    pub(crate) async fn put_ca(&mut self, side: Side, ca: &CertificateAuthority) -> Result<(), Failure> {
        let name = self.observer.render.names.ca(side.name);
        let known = self.observer.secrets.known.remove(&name);
        let version = known.and_then(|(secret, _)| secret?.metadata.resource_version);
        let secret = self.ca_secret(&name, ca, self.observer.environment.now(), version);
        self.create_or_replace(&secret).await
    }

    fn ca_title(&self, side: Side) -> String {
        format!("{} {}s", self.observer.render.desired.name, side.name)
    }

    pub(crate) fn stored_ca(&self, secret: &Secret) -> Result<CertificateAuthority, Failure> {
        self.observer.must_be_ours(secret)?;
        let stored = secret.data.as_ref().and_then(|data| data.get(TRUST));
        let ca = stored.and_then(|bytes| serde_json::from_slice(&bytes.0).ok());
        ca.ok_or_else(|| {
            Failure::Other(format!(
                "Secret {} does not contain a CA: restore it, or delete it to issue all certificates again",
                secret.name_any()
            ))
        })
    }

    /// The CAs in the members' Secrets, if there are any. The issuer of their certificates comes first.
    async fn trusted_cas(&mut self, side: Side) -> Result<Option<String>, Failure> {
        for member in self.state.members.clone() {
            let Some(secret) = self.observer.secret(&Names::member_secret(&member)).await? else {
                continue;
            };
            if !self.observer.is_ours(&secret) {
                continue;
            }
            let data = secret.data.as_ref();
            let part = |name: &str| data.and_then(|data| text(data, name));
            let (Some(leaf), Some(bundle)) = (part(&format!("{}.crt", side.leaf)), part(side.bundle)) else {
                continue;
            };
            let (issuer, others): (Vec<_>, Vec<_>) =
                pem_blocks(&bundle).into_iter().partition(|ca| has_issued(ca, &leaf));
            if !issuer.is_empty() {
                return Ok(Some(issuer.concat() + &others.concat()));
            }
        }
        Ok(None)
    }

    fn ca_secret(
        &self,
        name: &str,
        ca: &CertificateAuthority,
        now: SystemTime,
        resource_version: Option<String>,
    ) -> Secret {
        let mut metadata = self.observer.render.meta(name);
        metadata.resource_version = resource_version;
        let changed = timestamp_of(now).0.to_string();
        metadata.annotations = Some(BTreeMap::from([(BUNDLE_CHANGED.to_owned(), changed)]));
        let text = serde_json::to_vec(ca).unwrap_or_default();
        Secret {
            metadata,
            type_: Some("Opaque".into()),
            data: Some(BTreeMap::from([
                (TRUST.to_owned(), ByteString(text)),
                ("ca.crt".to_owned(), bytes(&ca.bundle())),
            ])),
            ..Secret::default()
        }
    }

    /// Whether all members trust the next CA or, without one, present a certificate of the current one.
    async fn have_followed(&self, side: Side, signer: &Signer) -> bool {
        let ca = &signer.ca;
        let port = if side == CLIENT { CLIENT_PORT } else { PEER_PORT };
        // If there is a next CA, it issues the client certificate, so a successful handshake proves that the member
        // trusts that CA.
        let issuer = CertificateAuthority {
            current: ca.next.clone().unwrap_or_else(|| ca.current.clone()),
            ..CertificateAuthority::default()
        };
        let Ok(identity) = issuer.issue("root", &[], Usage::Client, &signer.policy, signer.now) else {
            return false;
        };

        let bundle = ca.bundle();
        for (member, address) in &self.observer.running {
            let handshake = match address {
                Some(address) => {
                    let (dialer, host) = (
                        self.observer.connections.dialer(),
                        self.observer.render.names.member_host(member),
                    );
                    handshake::handshake(dialer, signer.now, address, port, &host, &bundle, &identity)
                        .await
                        .map_err(|error| error.to_string())
                }
                None => Err("the member does not respond".to_owned()),
            };

            let why = match handshake {
                Ok(presented) if ca.next.is_some() || presented.issued_by(&ca.current.certificate) => {
                    continue;
                }
                Ok(_) => "the member still presents its previous certificate".to_owned(),
                Err(error) => error,
            };
            tracing::info!(member, why, "rotation of the {} CA is waiting", side.name);
            return false;
        }
        true
    }
}

/// Whether everyone has had time to read the Secrets that the last stage of the rotation changed.
fn is_due(signer: &Signer, secret: &Secret) -> bool {
    let changed = secret
        .annotations()
        .get(BUNDLE_CHANGED)
        .and_then(|text| text.parse().ok());
    let age = changed.map_or(Duration::ZERO, |changed| {
        timestamp_of(signer.now).since(Timestamp(changed))
    });
    match signer.ca.stage() {
        RotationStage::Stable => false,
        _ if signer.ca.is_revoking => age >= REVOCATION_PAUSE,
        RotationStage::Distributing => age >= SECRET_PROPAGATION,
        RotationStage::Replacing => {
            age >= (signer.policy.ca_renew_before / 4).clamp(SECRET_PROPAGATION, TRUST_OVERLAP_MAX)
        }
    }
}

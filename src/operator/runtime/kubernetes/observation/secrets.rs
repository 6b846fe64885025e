//! Reads the Secrets with certificates and passwords, through a cache.

use super::observer::KubernetesObserver;
use crate::certificates::{CertificateAuthority, Identity, Policy, is_valid_for};
use crate::etcd_client::Access;
use crate::operator::reconciler::certificates::{CLIENT, Side, first_ca_field, summary};
use crate::operator::reconciler::passwords::{self, Entries, Place, SecretReader};
use crate::operator::runtime::kubernetes::api_client::watched::{is_watched, trim};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::Names;
use crate::planner::state::Certificate;
use crate::system::clock::{self, Instant};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Users' Secrets are not watched, so they are read again after this long.
const USER_SECRET_INTERVAL: Duration = Duration::from_secs(20);

/// The Secrets that were read or written, and when.
#[derive(Debug, Default)]
pub struct Secrets {
    pub(crate) known: BTreeMap<String, (Option<Box<Secret>>, Instant)>,
    /// Certificates of members, for the status.
    pub(crate) certificates: BTreeMap<String, Certificate>,
}

impl Secrets {
    pub(crate) fn remember(&mut self, name: String, secret: Option<Secret>) {
        self.known.insert(name, (secret.map(trim).map(Box::new), clock::now()));
    }
}

impl KubernetesObserver {
    /// Reads the certificate, key and CA from the user's Secret `name`, which the spec names in `field`. `side` is set
    /// if members serve the certificate on their client or peer port, so that it must cover their host names.
    pub(crate) async fn user_material(
        &mut self,
        name: &str,
        field: &str,
        side: Option<Side>,
    ) -> Result<Access, Failure> {
        // Member names are random, so the certificate needs a wildcard.
        let host = side.map(|_| self.render.names.member_host("*"));
        let valid = match (&host, side) {
            (Some(host), Some(CLIENT)) => {
                format!(", valid for {host} and for {}", self.render.names.client_host())
            }
            (Some(host), _) => format!(", valid for {host}"),
            (None, _) => String::new(),
        };

        let Some(secret) = self.secret(name).await? else {
            return Err(Failure::Other(format!(
                "{field}: Secret {name} does not exist; create it with ca.crt, tls.crt and tls.key{valid}"
            )));
        };
        let data = secret.data.unwrap_or_default();
        let part = |key: &str| {
            text(&data, key).ok_or_else(|| {
                Failure::Other(format!(
                    "{field}: Secret {name} has no {key}; it needs ca.crt, tls.crt and tls.key"
                ))
            })
        };
        let identity = Identity {
            certificate: part("tls.crt")?,
            key: part("tls.key")?,
        };

        if let Some(host) = host
            && !is_valid_for(&identity.certificate, &host, name)?
        {
            return Err(Failure::Other(format!(
                "{field}: the certificate in Secret {name} is not valid for {host}, by which members are reached: \
                 issue it again{valid}"
            )));
        }

        Ok(Access {
            ca_bundle: part("ca.crt")?,
            identity,
        })
    }

    /// The CA of a cluster that is taken over, from a user's Secret.
    pub(crate) async fn adopted_ca(
        &mut self,
        side: Side,
        name: &str,
        policy: &Policy,
        now: SystemTime,
    ) -> Result<CertificateAuthority, Failure> {
        let field = first_ca_field(side);
        let data = self.secret(name).await?.and_then(|secret| secret.data);
        let identity = identity(&data.unwrap_or_default(), "tls.crt", "tls.key").ok_or_else(|| {
            Failure::Other(format!(
                "{field}: Secret {name} does not exist or has no tls.crt and tls.key: create it from the CA's \
                 certificate and key"
            ))
        })?;
        CertificateAuthority::existing(identity, policy, now)
            .map_err(|error| Failure::Other(format!("{field}: Secret {name}: {error}")))
    }

    /// Uses the operator's certificate for connections to members.
    pub(crate) async fn load_client_certificate(&mut self) -> Result<(), Failure> {
        if self.render.desired.tls.client.is_none() {
            self.connections.trust(None);
            return Ok(());
        }
        let name = self.render.names.operator_secret();
        let Some(secret) = self.secret(&name).await? else {
            return Ok(());
        };
        self.must_be_ours(&secret)?;
        let data = secret.data.unwrap_or_default();
        if let (Some(ca_bundle), Some(identity)) = (text(&data, "ca.crt"), identity(&data, "tls.crt", "tls.key")) {
            self.connections.trust(Some(Access { ca_bundle, identity }));
        }
        Ok(())
    }

    /// Uses the current login for connections to members. Returns why a part of it could not be read.
    pub(crate) async fn load_login(&mut self) -> Option<String> {
        let desired = Arc::clone(&self.render.desired);
        let (login, problem) = passwords::observe(self, &desired).await;
        // A failed read of a Secret must not end working sessions.
        if login.is_some() || problem.is_none() {
            self.connections.log_in(login);
        }
        problem
    }

    /// A member's certificate, from its Secret if this operator has not issued one yet.
    pub(crate) async fn certificate_of(&mut self, member: &str) -> Option<Certificate> {
        let known = self.secrets.certificates.get(member).cloned();
        if known.is_some() || !self.render.has_tls() {
            return known;
        }
        let secret = self.secret(&Names::member_secret(member)).await.ok()??;
        if !self.is_ours(&secret) {
            return None;
        }
        let data = secret.data.as_ref()?;
        summary(member, |file| text(data, file))
    }

    /// A Secret that the operator creates for this cluster.
    pub(crate) async fn own_secret(&mut self, name: &str) -> Result<Option<Secret>, Failure> {
        let secret = self.watched_secret(name).await?;
        secret.iter().try_for_each(|secret| self.must_be_ours(secret))?;
        Ok(secret)
    }

    /// The Secrets that the operator creates are watched, so their absence is cached too.
    pub(crate) async fn watched_secret(&mut self, name: &str) -> Result<Option<Secret>, Failure> {
        if let Some((None, at)) = self.secrets.known.get(name)
            && self.watched.is_unchanged::<Secret>(&self.key(name), None, *at)
        {
            return Ok(None);
        }
        self.secret(name).await
    }

    /// A Secret from the cache, or from the API server if the cached one may have changed.
    pub(crate) async fn secret(&mut self, name: &str) -> Result<Option<Secret>, Failure> {
        if let Some((Some(secret), at)) = self.secrets.known.get(name) {
            let version = secret.metadata.resource_version.as_deref();
            let is_current = if is_watched(secret.as_ref()) {
                self.watched.is_unchanged::<Secret>(&self.key(name), version, *at)
            } else {
                clock::since(*at) < USER_SECRET_INTERVAL
            };
            if is_current {
                return Ok(Some(Secret::clone(secret)));
            }
        }
        let secret = self.api::<Secret>().get_opt(name).await?;
        self.secrets.remember(name.to_owned(), secret.clone());
        Ok(secret)
    }
}

impl SecretReader for KubernetesObserver {
    async fn entries(&mut self, place: Place<'_>) -> Result<Option<Entries>, passwords::Error> {
        let secret = match place {
            Place::User(name) => self.secret(name).await,
            Place::Login => self.own_secret(&self.render.names.login_secret()).await,
            Place::Root => self.own_secret(&self.render.names.root_secret()).await,
            // Only the runtime publishes them.
            Place::Client(_) => Ok(None),
        };
        entries(secret)
    }
}

pub(crate) fn entries(secret: Result<Option<Secret>, Failure>) -> Result<Option<Entries>, passwords::Error> {
    let secret = secret.map_err(|error| passwords::Error::Read(error.into()))?;
    Ok(secret
        .map(|secret| passwords::text_entries(secret.data.into_iter().flatten().map(|(key, bytes)| (key, bytes.0)))))
}

pub(crate) fn text(data: &BTreeMap<String, ByteString>, key: &str) -> Option<String> {
    let bytes = data.get(key)?;
    Some(String::from_utf8_lossy(&bytes.0).into_owned())
}

pub(crate) fn identity(data: &BTreeMap<String, ByteString>, certificate: &str, key: &str) -> Option<Identity> {
    Some(Identity {
        certificate: text(data, certificate)?,
        key: text(data, key)?,
    })
}

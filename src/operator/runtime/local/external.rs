//! External members: those that the operator does not run. They belong to an external cluster, to a cluster that the
//! operator takes over (an adoption), or to whoever takes over the operator's cluster (a handover). They may run on
//! other machines.

use super::LocalObserver;
use super::{LocalRuntime, now, secure};
use crate::certificates::{self, CertificateAuthority, Identity, Usage};
use crate::etcd_client::Access;
use crate::operator::reconciler::certificates::{CLIENT, PEER, policy};
use crate::operator::reconciler::certificates::{Side, first_ca_field};
use crate::operator::reconciler::external::PeerProbe;
use crate::operator::reconciler::external::{Credentials, ExternalCluster};
use crate::planner::spec::{Issuer, Tls, TlsSide};
use crate::planner::state::Member;
use crate::planner::state::PeerProblem;
use crate::planner::{Journal, Timestamp};
use crate::system::files;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Secret(#[from] super::manifests::SecretError),
    #[error("{field}: Secret {secret}: {error}")]
    Ca {
        field: &'static str,
        secret: String,
        error: certificates::Error,
    },
}

impl LocalRuntime {
    /// Stores the client certificate and the login of an external cluster for users, as for other clusters.
    pub(super) fn store_external_access(&self) -> Result<(), files::Error> {
        let desired = &self.observer.desired;
        if !desired.is_external() {
            return Ok(());
        }
        let secret = desired
            .external_source()
            .and_then(|external| external.secret.as_deref());
        if let Some(Ok(access)) = secret.map(|name| self.observer.manifests.access(name)) {
            let tls = self.observer.layout.file("tls");
            let Identity { certificate, key } = &access.identity;
            if certificate.is_empty() {
                files::remove(&tls.join("client.crt"))?;
                files::remove(&tls.join("client.key"))?;
            } else {
                secure::write_pair(&tls, "client", certificate.as_bytes(), key.as_bytes())?;
            }
            files::write(&tls.join("ca.crt"), access.ca_bundle.as_bytes())?;
        }
        match self.observer.connections.login() {
            Some(login) => self.store_login(&login),
            None => Ok(()),
        }
    }

    /// Stores the adopted CAs, before any other CA is created. Until the first member exists, a wrong one can be
    /// corrected.
    pub(super) fn store_first_cas(&self, tls: &Tls, has_members: bool) -> Result<(), Error> {
        for (side, settings) in [(CLIENT, &tls.client), (PEER, &tls.peer)] {
            let Some(settings) = settings.as_ref().filter(|settings| settings.first_ca.is_some()) else {
                continue;
            };
            let file = secure::ca_file(&self.observer.layout, side);
            let stored = files::read_json::<CertificateAuthority>(&file)?;
            if stored.is_none_or(|stored| !has_members && stored.generation == 1)
                && let Some(ca) = self.observer.first_ca(side, settings)?
            {
                files::write_json(&file, &ca)?;
            }
        }
        Ok(())
    }
}

impl LocalObserver {
    /// The external members of this cluster, beside the `own` ones of this directory.
    pub(super) async fn observe_external(&mut self, own: &[Member], journal: &Journal) -> Result<Vec<Member>, Error> {
        let desired = Arc::clone(&self.desired);
        if !desired.has_external_members(journal) {
            return Ok(Vec::new());
        }

        let external = desired.external_source();
        let access = external
            .and_then(|external| external.secret.as_deref())
            .map(|name| self.manifests.access(name));
        let access = access.transpose()?;
        // Without a source in the spec, as after a handover, external members are reached like the operator's own.
        let credentials = external.map_or(Credentials::Own, |_| Credentials::Other(access));

        // Until the first new member has joined, an adoption checks the old members' auth tokens, and whether they
        // accept the new members' peer certificate.
        let is_checking = desired.adopts() && own.iter().all(|m| m.id().is_none());
        let source = ExternalCluster {
            checks_adoption: is_checking,
            endpoints: external.map_or(&[][..], |external| &external.endpoints),
            known_endpoints: journal.external_urls().cloned().collect(),
            credentials,
            created: Timestamp(self.record.created),
            permits: |_| true,
            own,
            own_endpoints: self.endpoints.values().cloned().collect(),
            peer: match &desired.tls.peer {
                Some(side) if is_checking => {
                    // etcd compares a peer's certificate with its source address. The probe can pass that check,
                    // because it connects from the same machine as the members.
                    let probe = |access| PeerProbe {
                        access,
                        is_bound_to_members: false,
                    };
                    Some(
                        self.peer_access(side)
                            .map(probe)
                            .map_err(|error| PeerProblem::Rejected(error.to_string())),
                    )
                }
                _ => None,
            },
        };

        let members = self.external.observe(&self.connections, &source, now()).await;
        self.endpoints.extend(self.external.endpoints());
        Ok(members)
    }

    /// The CA that the certificates of one side start with: that of the cluster that is taken over.
    fn first_ca(&self, of: Side, side: &TlsSide) -> Result<Option<CertificateAuthority>, Error> {
        let Some(name) = &side.first_ca else { return Ok(None) };
        let identity = self.manifests.identity(name)?;
        let ca = CertificateAuthority::existing(identity, &policy(of, side), SystemTime::now());
        ca.map(Some).map_err(|error| Error::Ca {
            field: first_ca_field(of),
            secret: name.clone(),
            error,
        })
    }

    /// A certificate as the members of this directory will present it to their peers.
    fn peer_access(&self, side: &TlsSide) -> anyhow::Result<Access> {
        let issue = |ca: CertificateAuthority| {
            let names = secure::server_names(&self.desired, PEER);
            let identity = ca.issue(
                "migration-check",
                &names,
                Usage::Member,
                &policy(PEER, side),
                SystemTime::now(),
            );
            let ca_bundle = ca.bundle();
            identity.map(|identity| Access { ca_bundle, identity })
        };

        // The first CA is that of the adopted cluster. Without it, only a certificate that the user supplies can be one
        // that the old members trust.
        match (&side.issuer, self.first_ca(PEER, side)?) {
            (_, Some(ca)) => Ok(issue(ca)?),
            (Issuer::Secret { name, .. }, None) => {
                let read = |file: &str| {
                    let path = Path::new(name).join(file);
                    std::fs::read_to_string(&path)
                        .map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))
                };
                Ok(Access {
                    ca_bundle: read("ca.crt")?,
                    identity: Identity {
                        certificate: read("tls.crt")?,
                        key: read("tls.key")?,
                    },
                })
            }
            (_, None) => anyhow::bail!("the old members do not trust the new members' CA"),
        }
    }
}

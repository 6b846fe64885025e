//! External members: those that the operator does not run. They belong to an external cluster, to a cluster that the
//! operator takes over (an adoption), or to whoever takes over the operator's cluster (a handover).
//!
//! Invariant: addresses of the operator's node are never called, whoever wrote them.

use super::observer::KubernetesObserver;
use crate::certificates::Usage;
use crate::etcd_client::Access;
use crate::operator::reconciler::certificates::{PEER, policy};
use crate::operator::reconciler::external::{Credentials, ExternalCluster, PeerProbe};
use crate::operator::reconciler::passwords::{Place, SecretReader};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::objects::pods;
use crate::planner::Timestamp;
use crate::planner::spec::{External, Issuer, TlsSide};
use crate::planner::state::{Member, PeerProblem};
use crate::system::address;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

impl KubernetesObserver {
    /// The external members of this cluster, beside the operator's `own`.
    pub(crate) async fn observe_external(&mut self, own: &[Member], at: Timestamp) -> Result<Vec<Member>, Failure> {
        let render = Arc::clone(&self.render);
        let journal = self.record.as_ref().map(|record| record.journal.clone());
        let journal = journal.unwrap_or_default();
        if !render.desired.has_external_members(&journal) {
            return Ok(Vec::new());
        }

        let external = render.desired.external_source();
        let endpoints = external.map_or(&[][..], |external| &external.endpoints);
        let field = if render.desired.is_external() {
            "spec.external"
        } else {
            "spec.bootstrap.adopt"
        };
        for url in endpoints {
            address::check_host(address::host(url))
                .map_err(|why| Failure::Other(format!("{field}.endpoints: {why}")))?;
        }

        // Without a source in the spec, as after a handover, external members are reached like the operator's own.
        let credentials = match external {
            Some(external) => Credentials::Other(self.external_access(external, field).await?),
            None => Credentials::Own,
        };
        // Until the first new member has joined, an adoption checks the old members' auth tokens, and whether they
        // accept the new members' peer certificate.
        let is_checking = render.desired.adopts() && own.iter().all(|m| m.id().is_none());
        let peer = match &render.desired.tls.peer {
            Some(side) if is_checking => Some(self.peer_probe(side, at).await),
            _ => None,
        };
        let source = ExternalCluster {
            endpoints,
            known_endpoints: journal.external_urls().cloned().collect(),
            credentials,
            created: pods::creation_time(&*render.object),
            permits: |url| address::check_host(address::host(url)).is_ok(),
            own,
            own_endpoints: self.endpoints.values().cloned().collect(),
            peer,
            checks_adoption: is_checking,
        };

        self.external.continue_from(self.published_health_of_all(at));
        let members = self.external.observe(&self.connections, &source, at).await;
        self.endpoints.extend(self.external.endpoints());
        Ok(members)
    }

    /// The certificate that the members will present to the old ones.
    async fn peer_probe(&mut self, side: &TlsSide, at: Timestamp) -> Result<PeerProbe, PeerProblem> {
        let rejected = |failure: Failure| PeerProblem::Rejected(failure.to_string());
        match (&side.issuer, &side.first_ca) {
            (Issuer::Secret { name, .. }, _) => Ok(PeerProbe {
                access: (self.user_material(name, "spec.tls.peer.secretRef", Some(PEER)).await).map_err(rejected)?,
                is_bound_to_members: true,
            }),
            (Issuer::SelfSigned, Some(secret)) => {
                let (policy, now) = (policy(PEER, side), UNIX_EPOCH + Duration::from_millis(at.0));
                let ca = self.adopted_ca(PEER, secret, &policy, now).await.map_err(rejected)?;
                let identity = ca.issue(&self.render.names.member(0), &[], Usage::Client, &policy, now);
                let access = Access {
                    ca_bundle: ca.bundle(),
                    identity: identity.map_err(|error| rejected(error.into()))?,
                };
                Ok(PeerProbe {
                    access,
                    is_bound_to_members: false,
                })
            }
            (Issuer::SelfSigned, None) | (Issuer::CertManager { .. }, _) => Err(PeerProblem::Unchecked(
                "certificates are issued only for members, so this is checked when the first learner joins".into(),
            )),
        }
    }

    async fn external_access(&mut self, external: &External, field: &str) -> Result<Option<Access>, Failure> {
        let Some(name) = &external.secret else { return Ok(None) };
        let field = format!("{field}.clientTLSSecretRef");
        let entries = self.entries(Place::User(name)).await?;
        let entries = entries.ok_or_else(|| {
            Failure::Other(format!(
                "{field}: Secret {name} does not exist; create it with ca.crt, and tls.crt and tls.key if the members \
                 require a client certificate"
            ))
        })?;
        Access::from_entries(|key| entries.get(key).cloned())
            .map(Some)
            .map_err(|why| Failure::Other(format!("{field}: Secret {name} {why}")))
    }
}

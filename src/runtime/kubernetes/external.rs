//! External members.
//!
//! Invariant: addresses of the operator's node are never called, whoever wrote them.

use super::chores::Chore;
use super::{Failure, KubernetesObserver, pods};
use crate::backup::address;
use crate::etcd_client::Access;
use crate::planner::Timestamp;
use crate::planner::spec::External;
use crate::planner::state::Member;
use crate::reconciler::external::{Credentials, Source};
use crate::reconciler::passwords::{Place, SecretReader};
use std::sync::Arc;

impl KubernetesObserver {
    /// The external members of this cluster, beside the operator's `own`.
    pub(super) async fn observe_external(&mut self, own: &[Member], at: Timestamp) -> Result<Vec<Member>, Failure> {
        let render = Arc::clone(&self.render);
        let journal = self.record.as_ref().map(|record| record.journal.clone());
        let journal = journal.unwrap_or_default();
        if !render.wanted.has_external_members(&journal) {
            return Ok(Vec::new());
        }
        let external = render.wanted.external_source();
        let endpoints = external.map_or(&[][..], |external| &external.endpoints);
        let field = match render.wanted.is_external() {
            true => "spec.external",
            false => "spec.bootstrap.adopt",
        };
        for url in endpoints {
            address::check_host(address::host(url))
                .map_err(|why| Failure::Other(format!("{field}.endpoints: {why}")))?;
        }
        let credentials = match external {
            Some(external) => Credentials::Other(self.external_access(external, field).await?),
            None => Credentials::Own,
        };
        let checks_peers = render.wanted.adopts() && own.is_empty();
        let peer = render
            .wanted
            .tls
            .peer
            .as_ref()
            .filter(|_| checks_peers)
            .map(|settings| {
                self.chores.push(Chore::IssuePeerCertificate(settings.clone()));
                let pending = || Err("the certificate for the check is not issued yet".to_owned());
                self.peer_access.clone().unwrap_or_else(pending)
            });
        let source = Source {
            endpoints,
            known_endpoints: journal.external_urls().cloned().collect(),
            credentials,
            created: pods::creation_time(&*render.object),
            permits: |url| address::check_host(address::host(url)).is_ok(),
            own,
            own_endpoints: self.endpoints.values().cloned().collect(),
            peer,
        };
        self.external.continue_from(self.published_health_of_all(at));
        let members = self.external.observe(&self.connections, &source, at).await;
        self.endpoints.extend(self.external.endpoints());
        Ok(members)
    }

    async fn external_access(&mut self, external: &External, field: &str) -> Result<Option<Access>, Failure> {
        let Some(name) = &external.secret else { return Ok(None) };
        let field = format!("{field}.clientTLSSecretRef");
        let entries = self.entries(Place::User(name)).await.map_err(Failure::Other)?;
        let access = match entries {
            Some(entries) => Access::from_entries(|key| entries.get(key).cloned()),
            None => Err("does not exist; create it with ca.crt, and tls.crt and tls.key if the members require a client certificate".to_owned()),
        };
        access
            .map(Some)
            .map_err(|why| Failure::Other(format!("{field}: Secret {name} {why}")))
    }
}

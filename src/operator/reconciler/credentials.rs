//! Adds what is known about CAs, client certificates and users to an observation.

use super::access::AccessSync;
use super::certificates::{Rotations, first_expiry};
use super::runtime::Observer;
use crate::etcd_client::key_space::KeySpace;
use crate::etcd_client::{Error, Member, ServerError};
use crate::planner::ClusterState;
use crate::planner::access::ADMINISTRATORS;
use crate::planner::credentials::{Authentication, Withdrawals, certificate_users};
use crate::system::clock::{self, Instant};
use std::time::Duration;

/// Reading the users writes log entries, so it is not done in every reconciliation.
const USERS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct CredentialTracker {
    /// The last reconciliation has brought the certificates, the login and etcd's users up to date.
    pub are_applied: bool,
    /// This process has read the counts of withdrawals. They grow only once a withdrawal is applied, so they stay
    /// valid when a later reconciliation fails.
    pub knows_withdrawals: bool,
    authentication: Option<Authentication>,
    refused_users: Vec<String>,
    users_read: Option<Instant>,
}

impl CredentialTracker {
    pub async fn observe(
        &mut self,
        observer: &impl Observer,
        rotations: Rotations,
        access: &AccessSync,
        state: &mut ClusterState,
    ) {
        state.credentials.peer_port = rotations.peer_port;
        state.credentials.unpublished.clone_from(&access.unpublished);
        let with_certificates = |passwords: Withdrawals| Withdrawals {
            removals: passwords.removals + rotations.revocations,
            ..passwords
        };
        state.credentials.withdrawals = self.knows_withdrawals.then(|| with_certificates(access.withdrawals));
        state.credentials.recorded_withdrawals = with_certificates(access.recorded_withdrawals);
        state.credentials.revoked_cas = self.are_applied.then_some(rotations.revoked);
        state.credentials.client_ca_change = rotations.client_ca_change;
        state.credentials.revocation_list = rotations.revocation_list;
        state.credentials.ca_separation = rotations.ca_separation;
        if let Some(own) = observer.connections().access()
            && let Some(first) = first_expiry("the client certificate", &own.identity.certificate, &own.ca_bundle)
        {
            state.note_client_certificate(&first);
        }
        let is_due = self.users_read.is_none_or(|at| clock::since(at) >= USERS_INTERVAL);
        if is_due
            && observer.desired().auth != Some(true)
            && let Some(endpoint) = committing_member(state).and_then(|name| observer.endpoints().get(name))
        {
            self.users_read = Some(clock::now());
            if let Ok(member) = observer.connections().member(endpoint).await {
                self.authentication = authentication(&member).await.ok().or(self.authentication);
                let spec = observer.desired();
                let mut users = certificate_users(&spec);
                users.retain(|_| self.authentication == Some(Authentication::Enabled));
                if let Ok(refused) = refused_users(&member, &users).await {
                    self.refused_users = refused;
                }
            }
        }
        state.credentials.authentication = self.authentication;
        state.credentials.refused_users.clone_from(&self.refused_users);
    }
}

/// A member at which a call through the log is not expected to wait.
fn committing_member(state: &ClusterState) -> Option<&String> {
    let mut reports = state
        .members
        .iter()
        .filter_map(|member| Some((&member.name, member.report.as_ref()?)));
    if reports.clone().any(|(_, report)| report.write_error.is_some()) {
        return None;
    }
    reports.find(|(_, report)| report.linearizable).map(|(name, _)| name)
}

pub async fn authentication(member: &Member) -> Result<Authentication, Error> {
    if KeySpace::new(member)?.auth_status().await?.enabled {
        return Ok(Authentication::Enabled);
    }
    let list = member
        .auth("user list", |mut auth| async move { auth.user_list().await })
        .await?;
    let others = list
        .users()
        .iter()
        .filter(|user| !ADMINISTRATORS.contains(&user.as_str()));
    Ok(Authentication::Disabled { users: others.count() })
}

/// Those of the users that do not exist, or have no role.
async fn refused_users(member: &Member, users: &[&str]) -> Result<Vec<String>, Error> {
    let mut refused = Vec::new();
    for user in users {
        let found = member.auth("user get", |mut auth| async move { auth.user_get(*user).await });
        match found.await {
            Ok(found) if !found.roles().is_empty() => {}
            Err(error) if !error.is(ServerError::UserNotFound) => return Err(error),
            Ok(_) | Err(_) => refused.push((*user).to_owned()),
        }
    }
    Ok(refused)
}

//! Decides whether a member can start although some Secrets of its cluster could not be written.

use super::runtime::Error;
use crate::planner::Timestamp;
use crate::planner::resources::Ensure;
use crate::planner::state::ClusterState;
use crate::planner::step::Step;

/// Which Secrets have failed in this reconciliation. They are retried in the next one.
#[derive(Debug, Default)]
pub(super) struct SecretFailures {
    certificates_failed: bool,
    login_failed: bool,
    exceeded_quota: Option<String>,
}

impl SecretFailures {
    pub fn note_failure(&mut self, ensure: &Ensure, error: &Error) {
        match ensure {
            Ensure::Certificates { .. } => self.certificates_failed = true,
            Ensure::Login(_) => self.login_failed = true,
            _ => return,
        }
        if let Error::QuotaExceeded(message) = error {
            self.exceeded_quota = Some(message.clone());
        }
    }

    /// Whether a step would start a process without its certificates or its token key.
    pub fn prevents(&self, step: &Step, state: &ClusterState, now: Timestamp) -> bool {
        match step {
            // The failure may concern another member, and the quorum may depend on this one.
            Step::StartMember { member, .. } => {
                let observed = state.members.iter().find(|observed| observed.name == member.name);
                let certificate = observed.and_then(|observed| observed.certificate.as_ref());
                let has_certificate = certificate.is_some_and(|certificate| certificate.not_after > now);
                self.login_failed || (self.certificates_failed && !has_certificate)
            }
            Step::RestartMember { .. } => self.login_failed || self.certificates_failed,
            _ => false,
        }
    }

    /// The error, if a quota has rejected one of the Secrets.
    pub fn exceeded_quota(&self) -> Option<&str> {
        self.exceeded_quota.as_deref()
    }
}

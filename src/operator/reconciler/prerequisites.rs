//! Decides whether a member can start although some Secrets of its cluster could not be written.

use super::runtime::Error;
use crate::planner::journal::Shortage;
use crate::planner::resources::Ensure;
use crate::planner::state::ClusterState;
use crate::planner::step::Step;
use crate::planner::{Journal, Timestamp};
use std::time::Duration;

/// An issuer of certificates gets this long before the steps that wait for it count as failed.
const ISSUING_TIME: Duration = Duration::from_secs(30);

/// Which Secrets have failed in this reconciliation. They are retried in the next one.
#[derive(Debug, Default)]
pub(super) struct SecretFailures {
    certificates_failed: bool,
    login_failed: bool,
    take_over_failed: bool,
    error: Option<String>,
    exceeded_quota: Option<String>,
}

impl SecretFailures {
    pub fn note_failure(&mut self, ensure: &Ensure, error: &Error) {
        match ensure {
            Ensure::Certificates { .. } => self.certificates_failed = true,
            Ensure::Login(_) => self.login_failed = true,
            _ => return,
        }
        self.note_error(format!("cannot apply the {}: {error}", ensure.object()), error);
    }

    /// It is unknown which credentials a new cluster must have.
    pub fn note_failed_take_over(&mut self, message: String, error: &Error) {
        self.take_over_failed = true;
        self.note_error(message, error);
    }

    fn note_error(&mut self, message: String, error: &Error) {
        self.error = Some(message);
        if let Error::QuotaExceeded(message) = error {
            self.exceeded_quota = Some(message.clone());
        }
    }

    pub fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Whether a step would start a process without its certificates or its token key.
    pub fn prevents(&self, step: &Step, state: &ClusterState, now: Timestamp) -> bool {
        match step {
            Step::CreateMember { .. } | Step::StartMember { .. } if self.take_over_failed => true,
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

    /// The journal with the failure of a step that is prevented, so that the planner continues with other work. `None`
    /// while the Secrets may still be issued.
    pub fn journal_after(&self, step: &Step, journal: &Journal, since: Timestamp, now: Timestamp) -> Option<Journal> {
        let mut journal = journal.clone();
        match (&self.exceeded_quota, &self.error) {
            (Some(error), _) => journal.note_shortage(step, Shortage::SecretQuota, error, now),
            (None, Some(error)) if now.since(since) >= ISSUING_TIME => journal.note_failed(step, error, now),
            (None, _) => return None,
        }
        Some(journal)
    }
}

//! Checks a stored status against the members. A status lags behind, and stays as it is while no operator runs.
//!
//! Invariants:
//! 1. A member that responds outweighs the status.
//! 2. Without one, the status counts only while an operator is known to run.

use super::{Backend, KnownCluster, MemberConnections, MemberEndpoint, Operator};
use crate::api::status::{ClusterPhase, ConditionType, EtcdClusterStatus};
use crate::cli::describe;
use crate::system::environment::{Environment, SystemEnvironment};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use std::time::Duration;

/// Time to connect to the members, and to read.
const TIMEOUT: Duration = Duration::from_secs(8);
const UNKNOWN: &str = "Unknown";

/// The result of a linearizable read, which needs a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    Served {
        revision: Option<i64>,
    },
    /// A member responds, and cannot read. The text names it.
    Failed(String),
    /// The members are down, or the user may not reach them.
    NoResponse(String),
}

/// Why the stored status does not hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Doubt {
    /// What is shown in place of the phase.
    pub phase: &'static str,
    pub reason: String,
}

pub struct Evidence {
    pub operator_runs: bool,
    /// `None` if the status needs no check.
    pub read: Option<Read>,
    reports_quorum: bool,
}

/// Whether the status says that the cluster serves.
pub fn reports_quorum(status: &EtcdClusterStatus) -> bool {
    let available = status.condition(ConditionType::Available);
    !is_recovering(status) && available.is_some_and(|found| found.is_true())
}

fn is_recovering(status: &EtcdClusterStatus) -> bool {
    status.recovery.as_ref().is_some_and(|plan| plan.acting)
}

impl Evidence {
    /// Contacts no member.
    pub fn of_operator(backend: &dyn Backend, known: &KnownCluster, operator: &Operator) -> Evidence {
        Evidence {
            operator_runs: operator.is_running(SystemEnvironment.timestamp()) && backend.why_stale(known).is_none(),
            read: None,
            reports_quorum: reports_quorum(&known.status),
        }
    }

    pub async fn gather(backend: &dyn Backend, known: &KnownCluster, operator: &Operator) -> Evidence {
        let mut evidence = Evidence::of_operator(backend, known, operator);
        let is_lost = known.status.phase() == Some(ClusterPhase::QuorumLost) && !is_recovering(&known.status);
        if evidence.reports_quorum || (is_lost && !evidence.operator_runs) {
            let read = tokio::time::timeout(TIMEOUT, read(backend, known)).await;
            evidence.read = Some(read.unwrap_or_else(|_| Read::NoResponse("no member responds".to_owned())));
        }
        evidence
    }

    /// The current revision.
    pub fn revision(&self) -> Option<i64> {
        match self.read {
            Some(Read::Served { revision }) => revision,
            _ => None,
        }
    }

    pub fn doubt(&self) -> Option<Doubt> {
        self.contradiction().or_else(|| self.missing_confirmation())
    }

    /// A member that responds outweighs the status.
    fn contradiction(&self) -> Option<Doubt> {
        let (phase, reason) = match self.read.as_ref()? {
            Read::Served { .. } if !self.reports_quorum => ("Available", "a member serves reads now".to_owned()),
            Read::Failed(why) if self.reports_quorum => {
                ("Unavailable", format!("the status reports a quorum, but {why}"))
            }
            _ => return None,
        };
        Some(Doubt { phase, reason })
    }

    /// If no member responds, a reported quorum counts only while an operator runs.
    fn missing_confirmation(&self) -> Option<Doubt> {
        const UNCONFIRMED: &str = "neither a member nor a running operator confirms the stored status";
        let reason = match &self.read {
            Some(Read::Served { .. } | Read::Failed(_)) => return None,
            Some(Read::NoResponse(why)) => format!("{UNCONFIRMED}: {why}"),
            None => UNCONFIRMED.to_owned(),
        };
        (self.reports_quorum && !self.operator_runs).then_some(Doubt { phase: UNKNOWN, reason })
    }
}

impl Doubt {
    /// Whether a member contradicts the status. Otherwise it only lacks a confirmation.
    pub fn is_refuted(&self) -> bool {
        self.phase != UNKNOWN
    }

    /// Both phases.
    pub fn beside(&self, stored: &str) -> String {
        format!("{} (last known: {stored})", self.phase)
    }
}

/// Returns as soon as one member serves.
async fn read(backend: &dyn Backend, known: &KnownCluster) -> Read {
    let members = match backend.connect(known).await {
        Ok(members) => members,
        Err(error) => return Read::NoResponse(describe::error(error)),
    };
    let reads = members.endpoints.iter().map(|endpoint| read_from(&members, endpoint));
    let mut reads = FuturesUnordered::from_iter(reads);
    let mut result = Read::NoResponse("no member is running".to_owned());
    while let Some(read) = reads.next().await {
        match (&read, &result) {
            (Read::Served { .. }, _) => return read,
            (_, Read::Failed(_)) => {}
            _ => result = read,
        }
    }
    result
}

async fn read_from(members: &MemberConnections, endpoint: &MemberEndpoint) -> Read {
    let member = match members.member(endpoint).await {
        Ok(member) => member,
        Err(error) => return Read::NoResponse(describe::error(error)),
    };
    let (read, status) = tokio::join!(member.linearizable(), member.status());
    let (name, revision) = (&endpoint.name, status.as_ref().ok().map(|status| status.revision));
    match (read, status) {
        (Ok(()), _) => Read::Served { revision },
        // A learner never serves such a read.
        (Err(error), Ok(status)) if status.is_learner => Read::NoResponse(describe::error(error)),
        (Err(_), Ok(status)) if status.leader == 0 => Read::Failed(format!("{name} responds, and has no leader")),
        // The data's authentication may keep our certificate out. The member's leader then has to do.
        (Err(error), Ok(_)) if error.is_access_denied() => Read::Served { revision },
        (Err(_), Ok(_)) => Read::Failed(format!("{name} responds, and cannot read")),
        (Err(error), Err(_)) => Read::NoResponse(describe::error(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_needs_a_member_or_a_running_operator() {
        let (served, failed) = (Some(Read::Served { revision: None }), Some(Read::Failed(String::new())));
        let silent = Some(Read::NoResponse(String::new()));
        for (reports_quorum, read, operator_runs, expected) in [
            (true, &served, false, None),
            (true, &failed, true, Some("Unavailable")),
            (true, &silent, true, None),
            (true, &silent, false, Some("Unknown")),
            (true, &None, false, Some("Unknown")),
            (false, &served, false, Some("Available")),
            (false, &silent, false, None),
        ] {
            let evidence = Evidence {
                operator_runs,
                read: read.clone(),
                reports_quorum,
            };
            assert_eq!(evidence.doubt().map(|doubt| doubt.phase), expected, "{read:?}");
        }
    }
}

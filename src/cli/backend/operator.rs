//! Whether an operator keeps the status of clusters up to date, and so how old it is.

use super::KnownCluster;
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::planner::Timestamp;
use std::time::Duration;

/// An operator renews its Lease every 2 s. Clocks of other machines may be wrong by a part of this.
const LEASE_MAX_AGE: Duration = Duration::from_secs(60);
/// An operator on Kubernetes publishes new revisions and sizes this often.
pub(super) const STATUS_INTERVAL: Duration = Duration::from_secs(30);

pub enum Operator {
    /// `quorate local up`, which writes every observation.
    Local { pid: Option<i32> },
    /// It only writes changes, so the status of a cluster holds until shortly before the last renewal of its Lease.
    Kubernetes {
        renewed: Timestamp,
        /// An operator that shuts down releases its Lease.
        is_held: bool,
    },
    /// With the reason.
    Unknown(String),
}

impl Operator {
    /// Whether it is known that no operator runs.
    pub fn is_stopped(&self, now: Timestamp) -> bool {
        match self {
            Operator::Local { pid } => pid.is_none(),
            Operator::Kubernetes { renewed, is_held } => !is_held || now.since(*renewed) >= LEASE_MAX_AGE,
            Operator::Unknown(_) => false,
        }
    }

    /// Whether it is known that an operator runs.
    pub fn is_running(&self, now: Timestamp) -> bool {
        !matches!(self, Operator::Unknown(_)) && !self.is_stopped(now)
    }

    /// The first line of `status`.
    pub fn describe(&self, now: Timestamp) -> String {
        match self {
            Operator::Local { pid: Some(pid) } => format!("operator: pid {pid}"),
            Operator::Local { pid: None } => "operator: not running; showing the last known state".to_owned(),
            Operator::Kubernetes { .. } if !self.is_stopped(now) => "operator: running".to_owned(),
            Operator::Kubernetes { renewed, .. } => format!(
                "operator: not running since {}; showing the last known state",
                rfc3339(*renewed)
            ),
            Operator::Unknown(why) => format!("operator: unknown, so the state may be stale: {why}"),
        }
    }

    /// The time of the state that a status shows.
    pub fn observed_at(&self, known: &KnownCluster) -> Option<Timestamp> {
        let written = known.observed_at().and_then(parse_rfc3339);
        match self {
            Operator::Kubernetes { renewed, .. } => {
                let lag = u64::try_from(STATUS_INTERVAL.as_millis()).unwrap_or(u64::MAX);
                written.map(|written| written.max(Timestamp(renewed.0.saturating_sub(lag))))
            }
            Operator::Local { .. } | Operator::Unknown(_) => written,
        }
    }
}

//! How far a runtime that reports changes by events may postpone the next reconciliation. Pure.

use crate::planner::state::Process;
use crate::planner::{ClusterSpec, ClusterState, Next, Plan, Reason, Timestamp};
use std::time::Duration;

/// The longest pause of a dormant cluster.
const DORMANT_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// A step was taken or is in progress.
    Active,
    /// The cluster waits for its members or for a timer. Neither causes an event.
    Waiting,
    /// The cluster is healthy, and at most waits for the turn or the window of an update.
    Routine,
    /// The cluster is paused or hibernated, or none of its members has started yet. Without an event, nothing is due
    /// for this long.
    Dormant(Duration),
}

impl Pace {
    /// The pace after a reconciliation that took no step.
    pub(super) fn of(spec: &ClusterSpec, state: &ClusterState, plan: &Plan, now: Timestamp) -> Pace {
        let is_pending = state.journal.cluster_id.is_none()
            && !state.members.is_empty()
            && (state.members.iter()).all(|member| matches!(member.process, Process::Pending { .. }));
        let dormant = renewal_interval(spec).min(DORMANT_MAX);
        match &plan.next {
            Next::Settled if spec.replicas == 0 && !spec.is_external() => Pace::Dormant(dormant),
            Next::Blocked { reason: Reason::Paused } => Pace::Dormant(dormant),
            next if next.is_idle() => Pace::Routine,
            Next::Wait {
                reason: Reason::Starting { .. },
                ..
            } if is_pending => {
                // The status reports the missed deadline on time.
                let waited = now.since(plan.status.next_since.unwrap_or(now));
                Pace::Dormant(
                    spec.progress_deadline
                        .checked_sub(waited)
                        .map_or(dormant, |left| left.min(dormant)),
                )
            }
            Next::Settled | Next::Take { .. } | Next::Wait { .. } | Next::Blocked { .. } => Pace::Waiting,
        }
    }

    /// The pause before the next reconciliation. It grows from `requeue` with the time since the last step or event
    /// (`quiet`), and `resync` is the pause of a healthy cluster.
    pub fn pause(self, requeue: Duration, quiet: Duration, resync: Duration) -> Duration {
        match self {
            Pace::Active => requeue,
            // A timer of the planner is late by an eighth at most.
            Pace::Waiting => (quiet / 8).min(resync).max(requeue),
            Pace::Routine => resync,
            Pace::Dormant(limit) => quiet.min(limit).max(resync),
        }
    }
}

/// How often certificates must be checked to renew them well before they expire.
fn renewal_interval(spec: &ClusterSpec) -> Duration {
    let sides = [&spec.tls.client, &spec.tls.peer].into_iter().flatten();
    let clients = spec.clients.iter().filter_map(|client| client.certificate_lifetimes());
    let margins = sides
        .map(|side| side.renew_before)
        .chain(clients.map(|(_, renew_before)| renew_before));
    margins.min().unwrap_or(Duration::MAX) / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_while_nothing_happens() {
        let seconds = Duration::from_secs;
        let pauses =
            |pace: Pace| [0, 40, 86_400].map(|quiet| pace.pause(seconds(1), seconds(quiet), seconds(15)).as_secs());
        assert_eq!(pauses(Pace::Active), [1, 1, 1]);
        assert_eq!(pauses(Pace::Waiting), [1, 5, 15]);
        assert_eq!(pauses(Pace::Routine), [15, 15, 15]);
        assert_eq!(pauses(Pace::Dormant(DORMANT_MAX)), [15, 40, 600]);
    }

    #[test]
    fn a_paused_cluster_wakes_in_time_to_renew_short_lived_certificates() {
        let mut spec = ClusterSpec::new("db", "uid", 3);
        spec.paused = true;
        let pace = |spec: &ClusterSpec| {
            let (state, now) = (ClusterState::default(), Timestamp::default());
            Pace::of(spec, &state, &crate::planner::plan(spec, &state, now), now)
        };
        assert_eq!(pace(&spec), Pace::Dormant(DORMANT_MAX));
        spec.tls.peer = Some(crate::planner::spec::TlsSide {
            issuer: crate::planner::spec::Issuer::SelfSigned,
            validity: Duration::from_secs(600),
            renew_before: Duration::from_secs(200),
            ca_validity: Duration::from_secs(86_400),
            ca_renew_before: Duration::from_secs(3600),
            first_ca: None,
            rotates_first_ca: false,
        });
        assert_eq!(pace(&spec), Pace::Dormant(Duration::from_secs(50)));
    }
}

//! Gives the limits of clients to the members, and learns how much of them is used.
//!
//! Besides the limits in the spec, members derive a history limit from their free space. It applies to a client's
//! replaced and deleted values that are not compacted yet.
//!
//! Invariants:
//! 1. Limits are not replicated. While the spec has any, every member that responds gets them with every
//!    reconciliation.
//! 2. Without limits, each member gets an empty list once, because it may have stored earlier ones.
//! 3. A member that does not enforce the limits is reported as a problem.

use super::runtime::{Event, Observer};
use crate::api::events::EventReason;
use crate::etcd_client::clients::is_unsupported;
use crate::planner::limits::{HISTORY, LimitUsage, Limits, NEARLY_USED_PERCENT};
use crate::planner::{ClusterSpec, ClusterState};
use futures_util::future::join_all;
use proto::quoratepb as pb;
use std::collections::BTreeSet;

/// A limit is reported again once its use has fallen by this many percentage points.
const HYSTERESIS_PERCENT: u32 = 10;

#[derive(Debug, Default)]
pub struct LimitSync {
    /// Members that are known to have no limits.
    cleared: BTreeSet<String>,
    /// Clients and limits for which an event was emitted.
    reported: BTreeSet<(String, &'static str)>,
}

fn limits_of(spec: &ClusterSpec) -> impl Iterator<Item = (&String, &Limits)> {
    spec.clients
        .iter()
        .filter_map(|client| Some((&client.name, client.limits.as_ref()?)))
}

impl LimitSync {
    /// Sends the spec's limits to the members, and adds the usage that they report to `state`. Returns the events that
    /// are due.
    pub async fn sync(&mut self, observer: &impl Observer, state: &mut ClusterState) -> Vec<Event> {
        let spec = observer.desired();
        if spec.paused || spec.is_external() {
            return Vec::new();
        }

        let message = |(name, limits): (&String, &Limits)| pb::ClientLimits {
            name: name.clone(),
            storage_bytes: limits.storage_bytes.unwrap_or(0),
            writes_per_second: limits.writes_per_second.unwrap_or(0),
            read_bytes_per_second: limits.read_bytes_per_second.unwrap_or(0),
            prefixes: limits.prefixes.iter().map(|prefix| prefix.clone().into()).collect(),
        };
        let limits = &pb::Limits {
            clients: limits_of(&spec).map(message).collect(),
        };
        let has_limits = !limits.clients.is_empty();

        // `cleared` names the members that are known to have no limits, and so need no further empty list.
        self.cleared
            .retain(|name| !has_limits && state.members.iter().any(|member| member.name == *name));
        let (connections, endpoints) = (&observer.connections(), observer.endpoints());
        let due = state
            .members
            .iter()
            .filter(|member| member.report.is_some() && !self.cleared.contains(&member.name));
        let calls = due.filter_map(|member| Some((member.name.clone(), endpoints.get(&member.name)?.clone())));
        let calls = calls.map(|(name, endpoint)| async move {
            let result = async { connections.member(&endpoint).await?.set_limits(limits.clone()).await };
            (name, result.await)
        });

        let mut reports = Vec::new();
        for (name, result) in join_all(calls).await {
            match result {
                Ok(usage) if has_limits => reports.extend(usage),
                Err(error) if has_limits => state.problems.push(if is_unsupported(&error) {
                    format!("{name} does not enforce the limits of clients: it runs etcd")
                } else {
                    format!("{name} may not have the current limits of clients: {error}")
                }),
                // The empty list did not arrive, so the next reconciliation sends it again.
                Err(error) if !is_unsupported(&error) => {}
                // The member has received the empty list, or does not support limits at all.
                Ok(_) | Err(_) => drop(self.cleared.insert(name)),
            }
        }

        state.limits = usage(&spec, &reports);
        let events = self.events(&state.limits);
        // The history limit follows the free space, so showing it changes the status with every write. It is hidden
        // until half of it is used.
        state
            .limits
            .retain(|usage| usage.limit != HISTORY || usage.percent() >= 50);
        events
    }

    fn events(&mut self, limits: &[LimitUsage]) -> Vec<Event> {
        let mut events = Vec::new();
        for usage in limits {
            let key = (usage.client.clone(), usage.limit);
            if usage.percent() < NEARLY_USED_PERCENT - HYSTERESIS_PERCENT {
                self.reported.remove(&key);
            } else if usage.percent() >= NEARLY_USED_PERCENT && self.reported.insert(key) {
                let remedy = if usage.limit == HISTORY {
                    "let the members compact by themselves, or raise the quota"
                } else {
                    "reduce its use, or raise the limit"
                };
                let message = format!("{usage}; at 100% its requests are delayed or rejected: {remedy}");
                events.push(Event::warning(EventReason::LimitNearlyUsed, message));
            }
        }
        events
    }
}

/// The usage of each limit that is set and was reported. Every member reports the usage in the whole cluster, as far as
/// it knows it, so this takes the highest report instead of the sum.
fn usage(spec: &ClusterSpec, reports: &[pb::ClientUsage]) -> Vec<LimitUsage> {
    let mut all = Vec::new();
    for (client, limits) in limits_of(spec) {
        let most =
            |used: fn(&pb::ClientUsage) -> u64| reports.iter().filter(|report| report.name == *client).map(used).max();
        let history_limits = reports
            .iter()
            .filter(|report| report.name == *client)
            .map(|report| report.history_bytes_max);
        let kinds = [
            ("storage", limits.storage_bytes, most(|report| report.storage_bytes)),
            (
                "writesPerSecond",
                limits.writes_per_second,
                most(|report| report.writes_per_second.round() as u64),
            ),
            (
                "readBytesPerSecond",
                limits.read_bytes_per_second,
                most(|report| report.read_bytes_per_second as u64),
            ),
            (
                HISTORY,
                // Each member derives this limit from its free space, and reports 0 if it has no quota or compacts early.
                history_limits.filter(|bytes| *bytes > 0).min(),
                most(|report| report.history_bytes),
            ),
        ];

        all.extend(kinds.into_iter().filter_map(|(limit, allowed, used)| {
            Some(LimitUsage {
                client: client.clone(),
                limit,
                used: used?,
                allowed: allowed?,
            })
        }));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_compared_with_the_lowest_limit_that_a_member_reports() {
        let manifest = "metadata: {name: db}\nspec: {auth: {enabled: true}, clients: [{name: a, \
            permissions: [{prefix: /a/}], limits: {writesPerSecond: 5}}]}";
        let spec = crate::api::convert::cluster_spec(&serde_yaml::from_str(manifest).unwrap(), &[], Default::default())
            .unwrap();
        let reports = [0, 100, 400].map(|history_bytes_max| pb::ClientUsage {
            name: "a".into(),
            history_bytes: 90,
            history_bytes_max,
            ..Default::default()
        });
        let history = usage(&spec, &reports).pop().unwrap();
        assert_eq!((history.limit, history.percent()), (HISTORY, 90));
    }

    #[test]
    fn reports_a_limit_once_until_its_use_has_clearly_fallen() {
        let mut sync = LimitSync::default();
        let events = [79, 80, 99, 75, 85, 69, 80].map(|used| {
            let usage = LimitUsage {
                client: "a".into(),
                limit: "storage",
                used,
                allowed: 100,
            };
            sync.events(&[usage]).len()
        });
        assert_eq!(events, [0, 1, 0, 0, 0, 0, 1]);
    }
}

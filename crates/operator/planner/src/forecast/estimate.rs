//! Estimates how long planned steps take, and describes what clients notice of them.
//!
//! The durations are typical for a small cluster on Kubernetes whose nodes have the images. A copy of the database
//! takes longer with its size.

use core::time::Duration;

use super::ExpectedStep;
use crate::prelude::*;
use crate::vocabulary::step::{CreateMode, StartMode, Step};
use crate::{ClusterSpec, ClusterState};

/// Bytes per second of a database that is sent to another member, or rewritten.
const COPY_RATE: u64 = 50 << 20;

/// How long a step takes, until its effect is visible.
pub(crate) fn duration(step: &Step, state: &ClusterState) -> Duration {
    let copies = matches!(
        step,
        Step::StartMember {
            start: StartMode::Join { .. },
            ..
        } | Step::CreateMember {
            create: CreateMode::Restored { .. },
            ..
        } | Step::RecoverQuorum { .. }
            | Step::Defragment { .. }
    );
    let copied = if copies {
        state.largest_database() / COPY_RATE
    } else {
        0
    };

    let fixed = match step {
        Step::StartMember { .. } | Step::RestartMember { .. } | Step::FenceMember { .. } => 12,
        // etcd refuses a new member until all voters have been connected for five seconds.
        Step::AddLearner { .. } | Step::EnableDowngrade { .. } => 5,
        Step::CreateMember { .. }
        | Step::StopMember { .. }
        | Step::SuspendMember { .. }
        | Step::RecoverQuorum { .. }
        | Step::Release { .. } => 2,
        Step::Record { .. }
        | Step::Promote { .. }
        | Step::MoveLeader { .. }
        | Step::RemoveMember { .. }
        | Step::RetireMember { .. }
        | Step::InspectLog { .. }
        | Step::InspectDamage { .. }
        | Step::Compact { .. }
        | Step::Defragment { .. }
        | Step::DisarmAlarm { .. }
        | Step::CancelDowngrade { .. }
        | Step::RevokeCredentials { .. }
        | Step::PointService { .. }
        | Step::ExpandVolume { .. } => 1,
    };
    Duration::from_secs(fixed + copied)
}

/// A duration for people, rounded so that it seldom changes.
pub fn about(time: Duration) -> String {
    match time.as_secs() {
        0..=4 => "a few seconds".into(),
        seconds @ 5..=57 => format!("about {} s", (seconds + 2) / 5 * 5),
        seconds @ 58..=5399 => format!("about {} min", (seconds + 30) / 60),
        seconds => format!("about {} h", (seconds + 1800) / 3600),
    }
}

/// What clients notice of steps that keep the cluster available.
pub fn effects<'a>(steps: impl Iterator<Item = &'a ExpectedStep>) -> Vec<String> {
    let (mut moves, mut disconnects) = (false, false);
    for ExpectedStep { step, .. } in steps {
        match step {
            Step::MoveLeader { .. } => moves = true,
            Step::RestartMember { in_place: false, .. } | Step::RemoveMember { learner: false, .. } => {
                disconnects = true
            }
            // Then there is no service, which the steps themselves say.
            Step::StopMember { .. }
            | Step::SuspendMember { .. }
            | Step::FenceMember { .. }
            | Step::RecoverQuorum { .. }
            | Step::Release { .. } => return Vec::new(),
            _ => {}
        }
    }
    let moved = moves.then_some("writes pause for up to about a second during a leadership transfer");
    let disconnected = disconnects.then_some(
        "clients of a member that restarts or leaves connect to another one: a call in progress may fail once, and a \
         watch that resumes after its last revision misses nothing",
    );
    moved.into_iter().chain(disconnected).map(str::to_owned).collect()
}

/// Returns what clients and users notice of a migration, besides the effects of its steps. `replaces` is set if the
/// forecast includes the later replacement of the old, external members.
pub fn migration_notes(spec: &ClusterSpec, state: &ClusterState, replaces: bool) -> Vec<String> {
    let mib = state.largest_database() >> 20;
    let copy = format!(
        "the leader sends a copy of the database ({} MiB) to each new member",
        mib.max(1)
    );
    let endpoints =
        "clients may use the endpoints of both sides until the goal is Replace, and must use the new ones afterwards";
    let mut notes = vec![copy];
    // If the operator takes over the old cluster's Services, it redirects them, and clients keep their endpoints.
    notes.extend((replaces && state.services.is_empty()).then(|| endpoints.to_owned()));
    if !spec.adopts() {
        return notes;
    }

    if !state.services.is_empty() && spec.network_policy {
        notes.push(
            "the new members admit clients of other namespaces only through networkPolicy.clientSelectors".into(),
        );
    }
    if !spec.options.compaction_is_explicit {
        notes.push(
            "the new members do not compact the history: set options.autoCompactionRetention unless a client \
             compacts it"
                .into(),
        );
    }
    // `first_ca` names the Secret with the initial CA. Rotating that CA for either clients or peers ends the sharing.
    if let (Some(client), Some(peer)) = (&spec.tls.client, &spec.tls.peer)
        && peer.first_ca.is_some()
        && client.first_ca == peer.first_ca
        && !peer.rotates_first_ca
        && !client.rotates_first_ca
    {
        notes.push(
            "clients and peers share a CA, so client certificates are valid on the peer port until the operator \
             replaces the peer CA after the adoption"
                .into(),
        );
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_durations() {
        let texts = [3, 7, 8, 56, 58, 89, 90, 5399, 5400].map(|seconds| about(Duration::from_secs(seconds)));
        let expected = [
            "a few seconds",
            "about 5 s",
            "about 10 s",
            "about 55 s",
            "about 1 min",
            "about 1 min",
            "about 2 min",
            "about 90 min",
            "about 2 h",
        ];
        assert_eq!(texts, expected);
    }
}

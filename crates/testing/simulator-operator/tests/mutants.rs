//! Checks that the simulator detects each bug planted in the operator.
//!
//! `cargo test -p simulator-operator --features mutants --test integration mutants:: -- --nocapture`
//!
//! `QUORATE_SIM_ORDERS=5` searches in five orders and prints medians, `QUORATE_SIM_ONLY=AddMembersAsVoters` searches for one bug, and
//! `QUORATE_SIM_IN=scale QUORATE_SIM_FAULTS=drop-event` searches in another scenario, and among other kinds of faults.
#![cfg(feature = "mutants")]

use mutant::Bug;
use simulator_operator::campaign::{CampaignConfig, explore, scenarios};
use simulator_operator::parallel;
use std::time::Instant;

/// Each bug, and the scenario and kinds of faults in which it is searched for.
const MUTANTS: &[(Bug, &str, &str)] = &[
    (Bug::DeletePodByCachedName, "config-roll", ""),
    (Bug::ForgetInterruptedStep, "volume-lost", "crash after"),
    (Bug::TreatTimeoutAsNotFound, "unlistable-volumes", ""),
    (Bug::DeleteWithoutPreconditions, "config-roll", ""),
    (Bug::ReadPodFromCacheBeforeDelete, "volume-lost", "stale"),
    (Bug::ActOnUnconfirmedCache, "scale", "stale"),
    (Bug::AddMembersAsVoters, "volume-lost", ""),
    (Bug::AddMemberBeforeLastJoined, "scale", ""),
    (Bug::RollBeforeLastRecovered, "roll-waits", ""),
    (Bug::AllowOneDisruptionTooMany, "scale", ""),
    (Bug::WriteWithoutLease, "create-tls", "pause"),
    (Bug::WriteUnchangedStatus, "create", ""),
    (Bug::ReportAvailableWithoutQuorum, "quorum-partition", ""),
    (Bug::ListAllSecrets, "create-tls", ""),
    (Bug::TreatLostVolumeAsPresent, "volume-lost", ""),
    (Bug::TreatSilentMembersAsGone, "quorum-partition", ""),
    (Bug::ReuseApproval, "second-outage", ""),
    (Bug::GiveUpFencedNodes, "fenced-nodes-return", ""),
    (Bug::TrustScheduler, "move-gains-nothing", ""),
    (Bug::MoveToFlappingZone, "zone-flaps", ""),
    (Bug::EvictLastCopy, "last-copy", ""),
    (Bug::StartLostPodsWithCandidate, "edit-fails-pod-lost", ""),
    (Bug::KeepFailedCandidate, "edit-fails-single", ""),
    (Bug::UndoFinishedEdit, "edit-is-final", ""),
    (Bug::PublishSecretsOfSpec, "secret-follows-members", ""),
    (Bug::KeepDeadPodInTheWay, "no-room", ""),
    (Bug::CountRoutineWorkAsProgress, "no-progress", ""),
    (Bug::ReportReadyWithDeletedVolumes, "volumes-deleted", ""),
    (Bug::TakeDryRunErrorAsPermission, "edit-refused", ""),
    (Bug::DeleteWhileClientsWrite, "delete-and-apply", ""),
    (Bug::DeleteSurvivorPod, "drain-during-recovery", ""),
    (Bug::AbandonChangedSurvivor, "survivor-after-backup-fails", ""),
    (Bug::WaitHoldsEverything, "learner-blocks-nothing", ""),
    (Bug::KeepPendingEditInOutage, "pending-edit-in-outage", ""),
    (Bug::JudgeNodesByTemplate, "admitted-toleration", ""),
    (Bug::FenceWithoutDestination, "delete-without-destination", ""),
    (Bug::FenceWithHeldEdit, "delete-with-held-edit", ""),
    (Bug::FenceBesideLostMember, "delete-while-restarts-fail", ""),
    (Bug::KeepUnreachableFence, "delete-behind-closed-port", ""),
    (Bug::TrustCompleteFence, "delete-beside-returning-node", ""),
    (Bug::TakeBackOffForProcess, "survivor-in-back-off", ""),
    (Bug::RetryImageChangeForEver, "survivor-with-fixed-image", ""),
    (Bug::StartBesideUnsearchedStore, "store-unreadable-at-start", ""),
    (Bug::DiscardAnyData, "loss-after-empty-start", ""),
];

fn env_number<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn detects_planted_bugs() {
    // A bug may make the operator panic.
    std::panic::set_hook(Box::new(|_| {}));
    let selected = std::env::var("QUORATE_SIM_ONLY").unwrap_or_default();
    let other_scenario = std::env::var("QUORATE_SIM_IN").ok();
    let orders = env_number("QUORATE_SIM_ORDERS").unwrap_or(1);
    let mut missed = Vec::new();
    println!("# bug                             runs  seconds  searches     scenario, fault, violation");
    for &(bug, scenario, kinds) in MUTANTS {
        let bug_name = format!("{bug:?}");
        if !bug_name.contains(&selected) {
            continue;
        }
        let (mut times, mut runs) = (Vec::new(), Vec::new());
        let mut first = None;
        for order in 0..orders {
            let start = Instant::now();
            // No time limit: the search ends with the last fault.
            let config = CampaignConfig {
                every: 1,
                threads: env_number("QUORATE_SIM_JOBS").unwrap_or_else(parallel::default_threads),
                limit: None,
                filter: other_scenario.clone().or(Some(scenario.to_owned())),
                mutant: Some(bug),
                max_failures: 1,
                order,
                fault_kinds: std::env::var("QUORATE_SIM_FAULTS").unwrap_or_else(|_| kinds.to_owned()),
            };
            let report = explore(&scenarios(), &config, |_, _| {});
            let Some(failure) = report.failures.first() else {
                println!("{bug_name:<30} {:>7} NOT DETECTED", report.runs());
                missed.push((bug, order));
                continue;
            };
            times.push(start.elapsed());
            runs.push(report.runs());
            first.get_or_insert_with(|| failure.clone());
        }
        times.sort();
        runs.sort_unstable();
        let (Some(time), Some(count), Some(failure)) = (times.get(times.len() / 2), runs.get(runs.len() / 2), first)
        else {
            continue;
        };
        let searches = match times.len() {
            1 if orders == 1 => "one".to_owned(),
            found => format!("{found} of {orders}"),
        };
        let seconds = time.as_secs_f64();
        let (name, fault) = (&failure.script.name, &failure.script.fault);
        let violation = failure.violations.first().map(ToString::to_string).unwrap_or_default();
        println!("{bug_name:<30} {count:>7} {seconds:>8.2}  {searches:<12} {name}, {fault}, {violation:.200}");
    }
    // Later panics are reported again.
    drop(std::panic::take_hook());
    assert!(missed.is_empty(), "not detected (bug, order): {missed:?}");
}

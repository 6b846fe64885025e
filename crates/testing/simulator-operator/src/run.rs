//! Runs a script with the operator and one fault in a simulated Kubernetes, and checks the result.
//!
//! Invariant: a script, a seed and a fault always produce the same run.

use crate::api::object::Key;
use crate::api::store::Change;
use crate::checks::{Invariant, Violation, check_all};
use crate::convergence::{self, CONVERGENCE_TIMEOUT};
use crate::faults::Fault;
use crate::kubernetes::argument;
use crate::operators::OperatorDeployment;
use crate::script::Script;
use crate::world::World;
use crate::{kubernetes, logs, script, tls};
use quorate::operator::runtime::kubernetes::jobs::surveys::SURVEY;
use quorate::planner::survey::Intervals;
use quorate::system::clock::{self, Manual};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

/// The operator's resync interval.
const RESYNC_SECONDS: u64 = 15;
/// How often controllers, kubelets and members act.
const TICK: Duration = Duration::from_millis(200);

#[derive(Debug, Clone)]
pub struct Outcome {
    /// What happened, for people.
    pub log: Vec<String>,
    /// Hash of everything that happened.
    pub trace: u64,
    pub violations: Vec<Violation>,
    /// Descriptions of the operator's side effects.
    pub effects: Vec<String>,
    pub calls: u64,
    /// Watch events.
    pub events: u64,
    pub fault_triggered: bool,
    pub simulated: Duration,
    /// For how long the cluster had no leader, in a script with one cluster.
    pub downtime: Duration,
    /// How long the `timed` lines took.
    pub timed: Duration,
    /// The acknowledged writes that the stores lacked at the line `saved`.
    pub unsaved_writes: usize,
}

/// How long the operator must stay idle at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdleCheck {
    /// 100 resyncs.
    Long,
    /// 4 resyncs.
    Short,
    /// For scripts that may end while timers are still running.
    Skip,
}

pub fn run(script: &Script, seed: u64, fault: Fault, idle_check: IdleCheck) -> Outcome {
    run_with(seed, fault, TICK, |world, operators| {
        run_script(script.clone(), world, operators, idle_check)
    })
}

/// Runs `scenario` beside the operator and a Kubernetes that acts once in each `tick`.
pub(crate) fn run_with<F>(
    seed: u64,
    fault: Fault,
    tick: Duration,
    scenario: impl FnOnce(World, Arc<OperatorDeployment>) -> F,
) -> Outcome
where
    F: Future<Output = Result<(), Violation>> + Send + 'static,
{
    let (clock, _installed) = Manual::install();
    let (_scanning, leaks) = logs::scan();
    let world = World::new(seed, fault);
    let runtime = tokio::runtime::Builder::new_current_thread()
        // Run everything that is ready before the clock advances.
        .event_interval(u32::MAX)
        // Needed by kube's watcher, whose idle timeout uses real time.
        .enable_time()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let simulation = simulate(scenario, &world, &clock, tick);
            let result = std::panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(simulation)));
            runtime.shutdown_background();
            result.unwrap_or_else(|_| Err(Violation::new(Invariant::ScriptRuns, "panic")))
        }
        Err(error) => Err(Violation::new(Invariant::ScriptRuns, format!("no runtime: {error}"))),
    };
    let simulated = world.elapsed();
    let state = world.lock();
    let mut violations = state.checks.violations.clone();
    for target in leaks.targets() {
        let message = format!("{target} logs a private key");
        violations.push(Violation::new(Invariant::KeysSecret, message));
    }
    violations.extend(result.err());
    let effects = usize::try_from(state.faults.effects).unwrap_or(0);
    Outcome {
        log: state.log.clone(),
        trace: state.trace.finish(),
        violations,
        effects: state.faults.effect_log.get(..effects).unwrap_or_default().to_vec(),
        calls: state.faults.calls,
        events: state.faults.events,
        fault_triggered: state.faults.triggered,
        simulated,
        downtime: state.checks.updates.downtime,
        timed: state.checks.timed,
        unsaved_writes: state.checks.unsaved_writes,
    }
}

/// Advances the clock whenever no task can run, until the script ends or a check fails.
async fn simulate<F>(
    scenario: impl FnOnce(World, Arc<OperatorDeployment>) -> F,
    world: &World,
    clock: &Manual,
    tick: Duration,
) -> Result<(), Violation>
where
    F: Future<Output = Result<(), Violation>> + Send + 'static,
{
    let operators = Arc::new(OperatorDeployment::new(world.clone()));
    operators.start_process();
    if matches!(world.lock().faults.fault, Fault::Pause(_)) {
        // It takes over from the paused one.
        operators.start_process();
    }
    let background = tokio::spawn(run_kubernetes(world.clone(), Arc::clone(&operators), tick));
    let script = tokio::spawn(scenario(world.clone(), operators));
    let result = loop {
        for _ in 0..3 {
            tokio::task::yield_now().await;
        }
        if script.is_finished() {
            let panicked = |_| Err(Violation::new(Invariant::ScriptRuns, "panic"));
            break script.await.unwrap_or_else(panicked);
        }
        // After a violation, the operator may never converge.
        if !world.lock().checks.violations.is_empty() {
            break Ok(());
        }
        if background.is_finished() || !clock.advance() {
            break Err(Violation::new(
                Invariant::ScriptRuns,
                "deadlock: no task waits for the clock",
            ));
        }
    };
    background.abort();
    result
}

/// Everything but the operator and the script.
async fn run_kubernetes(world: World, operators: Arc<OperatorDeployment>, tick: Duration) {
    loop {
        clock::sleep(tick).await;
        world.update(|state| {
            kubernetes::tick(state);
            check_all(state);
        });
        operators.replace_stopped();
    }
}

async fn run_script(
    script: Script,
    world: World,
    operators: Arc<OperatorDeployment>,
    idle_check: IdleCheck,
) -> Result<(), Violation> {
    for line in &script.lines {
        world.log(&format!("> {line}"));
        script::execute(line, &world, &operators).await?;
    }
    convergence::wait(&world, CONVERGENCE_TIMEOUT).await?;
    check_idle(&world, &operators, idle_check).await
}

/// Checks that the operator writes nothing while nothing changes, even after a restart.
async fn check_idle(world: &World, operators: &OperatorDeployment, idle_check: IdleCheck) -> Result<(), Violation> {
    // Status and record follow the revision, so clients stop writing. The record is updated every five minutes.
    {
        let mut state = world.lock();
        state.kubernetes.clients_stopped = true;
        state.faults.disabled = true;
    }
    let (rest, resyncs) = match idle_check {
        IdleCheck::Long => (400, 100),
        IdleCheck::Short => (70, 4),
        IdleCheck::Skip => return Ok(()),
    };
    clock::sleep(Duration::from_secs(rest)).await;
    let (writes, revision) = {
        let state = world.lock();
        (state.writes, state.store.revision)
    };
    operators.restart(None);
    let idle = Duration::from_secs(20 + RESYNC_SECONDS * resyncs);
    clock::sleep(idle).await;
    let changes = if world.lock().writes > writes {
        unexpected_changes(world, revision, idle)
    } else {
        Vec::new()
    };
    if changes.is_empty() {
        return Ok(());
    }
    let message = format!("written although nothing changed: {}", changes.join("; "));
    Err(Violation::new(Invariant::IdleWithoutWrites, message))
}

/// Changes since a revision, except for routine surveys, the renewal of certificates and the status that reports it.
fn unexpected_changes(world: &World, revision: u64, idle: Duration) -> Vec<String> {
    let state = world.lock();
    let now = state.store.now();
    let is_renewal = |change: &Change| {
        let before = change.before.as_ref();
        change.key.plural == "secrets" && before.is_some_and(|before| tls::renewal_due(before, now))
    };
    let is_recent = |change: &&Change| change.revision > revision && !is_bookkeeping(&change.key);
    let changes: Vec<&Change> = state.store.history.iter().filter(is_recent).collect();
    let renewed = changes.iter().any(|change| is_renewal(change));
    let are_surveys_routine = are_surveys_routine(&changes, idle);
    let is_expected = |change: &Change| {
        is_renewal(change)
            || (renewed && change.key.plural == "etcdclusters")
            || (are_surveys_routine && is_survey(change))
    };
    changes
        .into_iter()
        .filter(|change| !is_expected(change))
        .map(|change| {
            let mut fields = Vec::new();
            let before = change.before.as_deref().unwrap_or(&Value::Null);
            collect_differences(before, &change.object, "", &mut fields);
            format!("{} {}: {}", change.event.as_str(), change.key, fields.join(", "))
        })
        .collect()
}

/// Whether a change concerns the pod of a survey, or records its start or its result.
fn is_survey(change: &Change) -> bool {
    let surveys = |record: &Value| {
        let journal: Value = serde_json::from_str(record["data"]["journal"].as_str()?).ok()?;
        Some(journal["resolver"]["surveys"].clone())
    };
    change.object["metadata"]["labels"][SURVEY].is_string()
        || change.before.as_deref().and_then(surveys) != surveys(&change.object)
}

/// Whether no store was surveyed more often than the routine interval allows.
fn are_surveys_routine(changes: &[&Change], idle: Duration) -> bool {
    let mut counts: BTreeMap<(String, Option<&str>), u64> = BTreeMap::new();
    for change in changes {
        if change.key.plural == "pods" && change.before.is_none() && is_survey(change) {
            let cluster = change.object["metadata"]["ownerReferences"].to_string();
            *counts
                .entry((cluster, argument(&change.object, "--location")))
                .or_default() += 1;
        }
    }
    let count_max = 1 + idle.as_secs() / Intervals::default().routine.as_secs();
    counts.values().all(|count| *count <= count_max)
}

fn is_bookkeeping(key: &Key) -> bool {
    matches!(key.plural, "leases" | "events")
}

fn collect_differences(before: &Value, after: &Value, path: &str, differences: &mut Vec<String>) {
    if before == after || path.ends_with("/resourceVersion") {
        return;
    }
    // The record of a cluster is JSON in a string.
    let parse = |value: &Value| serde_json::from_str(value.as_str()?).ok().filter(Value::is_object);
    if let Some((before, after)) = parse(before).zip(parse(after)) {
        return collect_differences(&before, &after, path, differences);
    }
    match (before, after) {
        (Value::Object(a), Value::Object(b)) => {
            let names: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
            for name in names {
                collect_differences(&before[name], &after[name], &format!("{path}/{name}"), differences);
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (index, (a, b)) in a.iter().zip(b).enumerate() {
                collect_differences(a, b, &format!("{path}/{index}"), differences);
            }
        }
        _ => {
            let difference = format!("{path} {before} -> {after}");
            differences.push(difference.chars().take(300).collect());
        }
    }
}

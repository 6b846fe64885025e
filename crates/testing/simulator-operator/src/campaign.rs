//! Runs scenarios with every fault that can occur in them, or with a sample.

use crate::checks::Violation;
use crate::faults::Fault;
use crate::parallel;
use crate::random::Random;
use crate::run::{IdleCheck, Outcome, run};
use crate::script::Script;
use mutant::Bug;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// HTTP statuses that side effects are refused with; 0: a timeout.
const REFUSALS: [u16; 4] = [409, 429, 500, 0];
/// Revisions that watches and caches lag behind.
const LAGS: [u64; 4] = [1, 3, 10, 100_000];
/// Of the calls, most of which are similar reads, about this many are refused.
const REFUSED_CALLS: u64 = 200;

#[derive(Debug, Clone)]
pub struct CampaignConfig {
    /// Run every n-th fault; 1: all, 0: none.
    pub every: u64,
    pub threads: usize,
    /// Stop after this time. Each scenario, smallest first, gets its share of what is left.
    pub limit: Option<Duration>,
    /// Only scenarios whose name contains this.
    pub filter: Option<String>,
    /// A planted bug, with the feature `mutants`.
    pub mutant: Option<Bug>,
    /// Stop after so many failures.
    pub max_failures: usize,
    /// Seed of the order of faults.
    pub order: u64,
    /// Only faults that start with one of these comma-separated words; empty: all.
    pub fault_kinds: String,
}

/// Whether a fault starts with one of these comma-separated words.
fn is_of_kind(fault: &Fault, kinds: &str) -> bool {
    let fault = fault.to_string();
    kinds.split(',').any(|kind| fault.starts_with(kind))
}

#[derive(Debug, Clone)]
pub struct FailedRun {
    /// With the seed and the fault that reproduce it.
    pub script: Script,
    pub violations: Vec<Violation>,
}

/// Statistics of one scenario.
#[derive(Debug, Clone, Default)]
pub struct ScenarioStats {
    pub name: String,
    /// Side effects of the operator, without a fault.
    pub effects: usize,
    /// Calls of the operator, without a fault.
    pub calls: u64,
    /// Watch events, without a fault.
    pub events: u64,
    /// One without a fault, and one for each fault.
    pub runs: usize,
    /// Runs in which the operator crashed before or after a side effect.
    pub crashes: usize,
    /// Runs in which watches and caches lagged.
    pub stale: usize,
    /// Runs in which the fault occurred.
    pub triggered: usize,
    /// Faults that were not run for lack of time, or because of too many failures.
    pub skipped: usize,
    pub simulated: Duration,
    pub elapsed: Duration,
    pub failed: usize,
}

#[derive(Debug, Clone, Default)]
pub struct CampaignReport {
    pub scenarios: Vec<ScenarioStats>,
    pub failures: Vec<FailedRun>,
}

impl CampaignReport {
    pub fn runs(&self) -> usize {
        self.scenarios.iter().map(|scenario| scenario.runs).sum()
    }
}

/// Scripts of a directory, in the order of their names.
pub fn load_scripts(directory: &Path) -> Vec<Script> {
    let mut files: Vec<_> = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    files
        .iter()
        .filter_map(|path| {
            let name = path.file_stem()?.to_string_lossy().into_owned();
            Some(Script::parse(&name, &std::fs::read_to_string(path).ok()?))
        })
        .collect()
}

/// The scenarios in `testdata/scenarios`.
pub fn scenarios() -> Vec<Script> {
    load_scripts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/scenarios"))
}

/// Every n-th of the faults that can occur in a run, given the one without a fault.
fn possible_faults(baseline: &Outcome, every: u64) -> Vec<Fault> {
    if every == 0 {
        return Vec::new();
    }
    let effects = u64::try_from(baseline.effects.len()).unwrap_or(0);
    let mut faults = Vec::new();
    for n in 1..=effects {
        faults.extend([
            Fault::CrashBefore(n),
            Fault::CrashAfter(n),
            Fault::LoseResponse(n),
            Fault::Pause(n),
        ]);
        faults.extend(REFUSALS.map(|code| Fault::Refuse(n, code)));
        faults.extend(LAGS.map(|lag| Fault::Stale(n, lag)));
    }
    let stride = (baseline.calls / REFUSED_CALLS).max(1);
    for n in (1..=baseline.calls).step_by(usize::try_from(stride).unwrap_or(1)) {
        let code = [500, 0, 429][usize::try_from(n % 3).unwrap_or(0)];
        faults.push(Fault::RefuseCall(n, code));
    }
    faults.extend((1..=baseline.events).map(Fault::DropEvent));
    // Counted from 1, so that a prime `every` samples all kinds.
    let sampled = |index: u64| every == 1 || index % every == 1;
    (1..)
        .zip(faults)
        .filter(|(index, _)| sampled(*index))
        .map(|(_, fault)| fault)
        .collect()
}

/// Selects a scenario and a fault for each seed.
#[derive(Debug)]
pub struct RandomRuns {
    /// The faults are those of a run with the script's own seed. They hardly depend on the seed, and finding them costs a whole run.
    scripts: Vec<(Script, OnceLock<Vec<Fault>>)>,
}

impl RandomRuns {
    pub fn new(scripts: Vec<Script>) -> RandomRuns {
        let scripts = scripts.into_iter().map(|script| (script, OnceLock::new())).collect();
        RandomRuns { scripts }
    }

    /// Selects among the faults of some kinds, as in [`CampaignConfig::fault_kinds`]. Returns `None` without scripts.
    pub fn select(&self, seed: u64, kinds: &str) -> Option<(Script, Fault)> {
        let mut random = Random::new(seed);
        let (script, faults) = self.scripts.get(random.index(self.scripts.len()))?;
        let faults =
            faults.get_or_init(|| possible_faults(&run(script, script.seed, Fault::None, IdleCheck::Short), 1));
        let faults: Vec<Fault> = faults
            .iter()
            .copied()
            .filter(|fault| is_of_kind(fault, kinds))
            .collect();
        let fault = faults.get(random.index(faults.len())).copied().unwrap_or(Fault::None);
        let script = Script {
            seed,
            fault: fault.to_string(),
            ..script.clone()
        };
        Some((script, fault))
    }
}

/// A scenario, its statistics so far, and the faults to run.
struct Scenario<'a> {
    script: &'a Script,
    stats: ScenarioStats,
    faults: Vec<Fault>,
}

/// Runs a scenario without a fault, to find out which faults are possible.
fn prepare<'a>(script: &'a Script, config: &CampaignConfig, failures: &Mutex<Vec<FailedRun>>) -> Scenario<'a> {
    let start = Instant::now();
    let idle_check = match config.every {
        1 => IdleCheck::Long,
        _ => IdleCheck::Short,
    };
    let baseline = run(script, script.seed, Fault::None, idle_check);
    let mut faults = possible_faults(&baseline, config.every);
    faults.retain(|fault| is_of_kind(fault, &config.fault_kinds));
    let stats = ScenarioStats {
        name: script.name.clone(),
        effects: baseline.effects.len(),
        calls: baseline.calls,
        events: baseline.events,
        runs: 1,
        simulated: baseline.simulated,
        elapsed: start.elapsed(),
        failed: usize::from(!baseline.violations.is_empty()),
        ..ScenarioStats::default()
    };
    if !baseline.violations.is_empty() {
        failures.lock().unwrap_or_else(PoisonError::into_inner).push(FailedRun {
            script: script.clone(),
            violations: baseline.violations,
        });
    }
    Scenario { script, stats, faults }
}

/// Runs all selected scenarios; `progress` is called after each one, with its failures.
pub fn explore(
    scripts: &[Script],
    config: &CampaignConfig,
    mut progress: impl FnMut(&ScenarioStats, &[FailedRun]),
) -> CampaignReport {
    let start = Instant::now();
    let is_selected = |script: &&Script| config.filter.as_ref().is_none_or(|filter| script.name.contains(filter));
    let selected = Vec::from_iter(scripts.iter().filter(is_selected));
    let failures = Mutex::default();
    let mut pending = parallel::map(&selected, config.threads, |script| prepare(script, config, &failures));
    let mut report = CampaignReport {
        scenarios: Vec::new(),
        failures: failures.into_inner().unwrap_or_else(PoisonError::into_inner),
    };
    pending.sort_by_key(|scenario| {
        let runs = u32::try_from(scenario.faults.len()).unwrap_or(u32::MAX);
        Duration::from_nanos(1).max(scenario.stats.elapsed) * runs
    });
    let mut left = u32::try_from(pending.len()).unwrap_or(u32::MAX);
    for mut scenario in pending {
        // If time runs out, a random part of all faults was run.
        shuffle(&mut scenario.faults, config.order);
        // The first run had no planted bug, and some bugs need no fault.
        if config.mutant.is_some() {
            scenario.faults.insert(0, Fault::None);
        }
        let deadline = config.limit.map(|limit| {
            let share = limit.saturating_sub(start.elapsed()) / left.max(1);
            Instant::now() + share
        });
        left = left.saturating_sub(1);
        let stats = run_faults(scenario, deadline, config, &mut report.failures);
        let failures = report.failures.iter();
        let failures: Vec<FailedRun> = failures
            .filter(|failure| failure.script.name == stats.name)
            .cloned()
            .collect();
        progress(&stats, &failures);
        report.scenarios.push(stats);
    }
    report
}

fn shuffle(faults: &mut [Fault], seed: u64) {
    let mut random = Random::new(seed);
    for index in (1..faults.len()).rev() {
        faults.swap(index, random.index(index + 1));
    }
}

/// Runs a scenario with each of its faults.
fn run_faults(
    scenario: Scenario<'_>,
    deadline: Option<Instant>,
    config: &CampaignConfig,
    failures: &mut Vec<FailedRun>,
) -> ScenarioStats {
    let start = Instant::now();
    let Scenario { script, stats, faults } = scenario;
    let shared = Mutex::new((stats, failures));
    let lock = || shared.lock().unwrap_or_else(PoisonError::into_inner);
    parallel::map(&faults, config.threads, |fault| {
        #[cfg(feature = "mutants")]
        mutant::plant(config.mutant);
        let expired = deadline.is_some_and(|deadline| Instant::now() > deadline);
        if expired || lock().1.len() >= config.max_failures {
            lock().0.skipped += 1;
            return;
        }
        let outcome = run(script, script.seed, *fault, IdleCheck::Short);
        let (stats, failures) = &mut *lock();
        stats.runs += 1;
        stats.triggered += usize::from(outcome.fault_triggered);
        stats.simulated += outcome.simulated;
        stats.crashes += usize::from(matches!(fault, Fault::CrashBefore(_) | Fault::CrashAfter(_)));
        stats.stale += usize::from(matches!(fault, Fault::Stale(..)));
        if !outcome.violations.is_empty() {
            stats.failed += 1;
            let mut script = script.clone();
            script.fault = fault.to_string();
            failures.push(FailedRun {
                script,
                violations: outcome.violations,
            });
        }
    });
    let (mut stats, _) = shared.into_inner().unwrap_or_else(PoisonError::into_inner);
    stats.elapsed += start.elapsed();
    stats
}

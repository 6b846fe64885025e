//! The steps of a life. They do not depend on the state, so any subset of them is a life too.

use super::clocks::Process;
use super::operator::User;
use super::restores::Manifests;
use super::store::Deletion;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const STEPS: usize = 24;

/// `pick` selects among the candidates that exist when the step is taken.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Puts two keys in one revision.
    Write {
        key: u8,
    },
    /// Deletes this key and all higher ones in one revision.
    Delete {
        from: u8,
    },
    /// Writes twice, and compacts the history. A recorder that is behind cannot continue its timeline.
    Compact,
    /// Takes a backup outside the schedule.
    Snapshot,
    Wait {
        hours: u64,
    },
    /// Restores the cluster to a point of its archive.
    RollBack {
        pick: usize,
        has_quorum: bool,
    },
    RollBackToBackup {
        pick: usize,
    },
    /// Loses the quorum. With `lag`, a member survives that lacks so many revisions.
    Recover {
        lag: Option<usize>,
        user: User,
        is_automatic: bool,
    },
    /// Loses the cluster and all its objects, and later applies its manifests.
    Rebuild {
        hours: u64,
        manifests: Manifests,
    },
    /// A recovery from a complete survivor, during which a rollback is withdrawn and the volume is missing for a moment.
    DisturbedRecovery,
    /// Deletes the cluster while a client writes, and applies its manifests.
    DeleteAndApply,
    /// Starts a second cluster from the same manifests, or ends it.
    ToggleDrill,
    /// Another environment stores a backup below the prefix.
    Neighbour {
        pick: usize,
    },
    ChangeDestination {
        copy: bool,
    },
    /// Turns encryption on, or rotates the key.
    ChangeKey,
    RenameCredentials,
    /// Adds a second policy, or deletes it with its backups.
    ToggleSecondPolicy {
        continuous: bool,
        has_own_store: bool,
    },
    /// The store of a policy is down for this many steps.
    Outage {
        pick: usize,
        steps: u8,
    },
    /// Makes a segment, a snapshot or a manifest unreadable.
    Damage {
        pick: usize,
    },
    /// The clock of a process jumps, and is then this far ahead.
    SetClock {
        process: Process,
        seconds: i64,
    },
    /// Changes what a deletion does in the first policy's bucket.
    Protect(Deletion),
    Lifecycle {
        hours: u64,
        archives: bool,
    },
    DeleteEverything,
    RestartRecorders {
        graceful: bool,
    },
}

/// What runs before the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Background {
    Nothing,
    Recorders,
    RecordersAndOperator,
}

#[derive(Clone, Copy, Debug)]
pub struct Step(pub Action, pub Background);

/// A life with right clocks and ordinary buckets.
pub fn generate_plain(seed: u64) -> Vec<Step> {
    plain_steps(&mut StdRng::seed_from_u64(seed))
}

fn plain_steps(random: &mut StdRng) -> Vec<Step> {
    // Half of all lives have two stores from the start.
    let second = Action::ToggleSecondPolicy {
        continuous: random.random(),
        has_own_store: true,
    };
    let first = random
        .random::<bool>()
        .then_some(Step(second, Background::RecordersAndOperator));
    first.into_iter().chain((0..STEPS).map(|_| step(random))).collect()
}

pub fn generate(seed: u64) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut steps = plain_steps(&mut random);
    if random.random() {
        add_wrong_clocks(&mut steps, &mut random);
    }
    if random.random() {
        add_ageing(&mut steps, &mut random);
    }
    let last = [Action::DisturbedRecovery, Action::DeleteAndApply][usize::from(random.random::<bool>())];
    steps.push(Step(last, Background::RecordersAndOperator));
    if seed % 100 == 29 {
        let year = [
            Action::Protect(Deletion::Removes),
            Action::Wait { hours: 365 * 24 },
            Action::Rebuild {
                hours: 1,
                manifests: Manifests::Latest,
            },
        ];
        steps.extend(year.map(|action| Step(action, Background::RecordersAndOperator)));
    }
    steps
}

/// Most errors are corrected some steps later.
fn add_wrong_clocks(steps: &mut Vec<Step>, random: &mut StdRng) {
    for _ in 0..3 {
        let process = match random.random_range(0..8) {
            index @ 0..3 => Process::Recorder(index / 2),
            3..6 => Process::BackupJob,
            6 => Process::Survey,
            _ => Process::Operator,
        };
        let seconds = [45, 600, 7200, 100_000][random.random_range(0..4)] * if random.random() { 1 } else { -1 };
        let set = |seconds| Step(Action::SetClock { process, seconds }, Background::Recorders);
        let start = random.random_range(0..steps.len());
        steps.insert(start, set(seconds));
        let end = start + random.random_range(1..10);
        if end < steps.len() {
            steps.insert(end, set(0));
        }
    }
}

fn add_ageing(steps: &mut Vec<Step>, random: &mut StdRng) {
    let deletion = [Deletion::Removes, Deletion::Hides, Deletion::Hides, Deletion::Keeps][random.random_range(0..4)];
    let lifecycle = Action::Lifecycle {
        hours: [40, 100][random.random_range(0..2)],
        archives: random.random(),
    };
    for action in [lifecycle, Action::DeleteEverything] {
        let at = random.random_range(STEPS / 2..steps.len());
        steps.insert(at, Step(action, Background::RecordersAndOperator));
    }
    steps.insert(0, Step(Action::Protect(deletion), Background::Nothing));
}

fn step(random: &mut StdRng) -> Step {
    let (pick, key, flag): (usize, u8, bool) =
        (random.random_range(0..1000), random.random_range(0..6), random.random());
    let hours = [0, 1, 7, 20, 30, 50, 100, 170][random.random_range(0..8)];
    let user = if random.random() {
        User::Waits
    } else {
        User::ApprovesAtOnce
    };
    let action = match random.random_range(0..50) {
        0..8 | 49 => Action::Write { key },
        8..10 => Action::Delete { from: key },
        10 => Action::Compact,
        11 => Action::Snapshot,
        12..19 => Action::Wait { hours },
        19..22 => Action::RollBack {
            pick,
            has_quorum: key > 0,
        },
        22 => Action::RollBackToBackup { pick },
        23 | 40 | 41 => Action::Recover {
            lag: Some(pick % 4),
            user,
            is_automatic: flag,
        },
        24 | 42 => Action::Recover {
            lag: None,
            user,
            is_automatic: flag,
        },
        25..28 | 43 => Action::Rebuild {
            hours: hours / 2,
            manifests: [Manifests::Latest, Manifests::Target { pick }, Manifests::Unchanged][usize::from(key) / 2],
        },
        44 | 45 => Action::ToggleDrill,
        46 => Action::Neighbour { pick },
        28 => Action::ChangeDestination { copy: flag },
        29..31 => Action::ChangeKey,
        31 => Action::RenameCredentials,
        32..34 | 47 => Action::ToggleSecondPolicy {
            continuous: flag,
            has_own_store: key > 0,
        },
        34 | 48 => Action::Outage {
            pick,
            steps: 1 + key / 2,
        },
        35..38 => Action::Damage { pick },
        _ => Action::RestartRecorders { graceful: flag },
    };
    let background = match random.random_range(0..6) {
        0 => Background::Nothing,
        1 | 2 => Background::Recorders,
        _ => Background::RecordersAndOperator,
    };
    Step(action, background)
}

//! The steps of a life. They do not depend on the state, so any subset of them is a life too.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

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
    /// Restores the running cluster to a point of its archive.
    RollBack {
        pick: usize,
    },
    RollBackToBackup {
        pick: usize,
    },
    /// Recovers from the loss of quorum with the data of a surviving member.
    RecoverFromMember,
    RecoverFromStore,
    /// Loses the cluster and all its objects, and later applies the same manifests. With `pick`, they name a target.
    Rebuild {
        hours: u64,
        pick: Option<usize>,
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
    },
    /// The store is down for this many steps.
    Outage {
        steps: u8,
    },
    /// Makes a segment, a snapshot or a manifest unreadable.
    Damage {
        pick: usize,
    },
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

pub fn generate(seed: u64) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed);
    (0..STEPS).map(|_| step(&mut random)).collect()
}

fn step(random: &mut StdRng) -> Step {
    let (pick, key, flag): (usize, u8, bool) =
        (random.random_range(0..1000), random.random_range(0..6), random.random());
    let hours = [0, 1, 7, 20, 30, 50, 100, 170][random.random_range(0..8)];
    let action = match random.random_range(0..40) {
        0..8 => Action::Write { key },
        8..10 => Action::Delete { from: key },
        10 => Action::Compact,
        11 => Action::Snapshot,
        12..19 => Action::Wait { hours },
        19..22 => Action::RollBack { pick },
        22 => Action::RollBackToBackup { pick },
        23 => Action::RecoverFromMember,
        24 => Action::RecoverFromStore,
        25..28 => Action::Rebuild {
            hours: hours / 2,
            pick: flag.then_some(pick),
        },
        28 => Action::ChangeDestination { copy: flag },
        29..31 => Action::ChangeKey,
        31 => Action::RenameCredentials,
        32..34 => Action::ToggleSecondPolicy { continuous: flag },
        34 => Action::Outage { steps: 1 + key / 2 },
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

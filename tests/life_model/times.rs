//! What a time and the latest state mean after a clock was wrong, or a cluster was restored by hand.

use super::check;
use super::clocks::Process;
use super::policy::{CLUSTER, manifest};
use super::steps::{Action, Background, Step};
use super::world::World;
use archive::Segment;
use quorate::backup::catalog::{self, Contents, Lookups, Place};
use quorate::planner::Timestamp;
use quorate::planner::continuous::Target;
use quorate::planner::resolver::{Doubt, Question};

fn live(world: &mut World, actions: &[Action]) {
    for action in actions {
        world.apply(Step(*action, Background::RecordersAndOperator)).unwrap();
    }
}

fn clock(seconds: i64) -> Action {
    Action::SetClock {
        process: Process::Recorder(0),
        seconds,
    }
}

const WRITE: Action = Action::Write { key: 0 };

#[test]
fn only_the_times_that_a_wrong_clock_has_shown_are_refused() {
    let mut world = World::new(None);
    live(&mut world, &[WRITE, clock(7200), WRITE]);
    let shown = world.now + 7_200_000;
    live(&mut world, &[WRITE, clock(0), WRITE]);
    let corrected = world.now;
    live(&mut world, &[WRITE, Action::Wait { hours: 20 }]);
    let at = |time| check::restore(&world, Target::Time(Timestamp(time))).map(|restored| restored.position.1);
    assert_eq!((at(corrected), at(corrected + 3_600_000)), (Ok(5), Ok(6)));
    let refusal = at(shown).unwrap_err();
    assert!(refusal.ends_with("Set the target to revision 3 or 6"), "{refusal}");
}

/// The end of a branch. Snapshots have a revision and a minute, and timelines two of each.
fn latest(uid: Option<&str>, snapshots: &[(i64, u64)], timelines: &[(i64, i64, u64, u64)]) -> (i64, Option<Doubt>) {
    let mut contents = Contents::default();
    for (revision, minute) in snapshots {
        let key = format!("{CLUSTER}/{minute}.db");
        let mut manifest = manifest(&key, &key, (1, *revision), minute * 60_000);
        manifest.cluster_uid = uid.map(str::to_owned);
        contents.keys.insert(key.clone());
        contents.manifests.insert(key, manifest);
    }
    for &(after, last, from, to) in timelines {
        let (from, to) = (from * 60_000, to * 60_000);
        let segment = Segment {
            after,
            last,
            from,
            to,
            ..Segment::default()
        };
        contents
            .keys
            .insert(format!("{CLUSTER}/p.archive/1-{from}/{}", segment.name()));
    }
    let question = Question {
        cluster: CLUSTER.to_owned(),
        ..Question::default()
    };
    let draft = catalog::inventory(&contents, &Place::default(), &question, &Lookups::new(), Timestamp(0));
    let branch = &draft.inventory.branches[0];
    (branch.routes[0].revision, branch.doubt)
}

#[test]
fn later_time_with_a_lower_revision_never_wins() {
    let snapshots = [(5, 60), (25, 2)];
    assert!(matches!(
        latest(Some("u"), &snapshots, &[]),
        (25, Some(Doubt::WrongClock { .. }))
    ));
    // Somebody may have restored an external cluster.
    assert!(matches!(
        latest(None, &snapshots, &[]),
        (25, Some(Doubt::WentBack { revision: 5, .. }))
    ));
}

#[test]
fn overlapping_timelines_show_a_restore_by_hand() {
    let timelines = [(5, 50, 1, 10), (5, 9, 20, 30)];
    for uid in [Some("u"), None] {
        assert_eq!(latest(uid, &[(5, 2), (40, 8), (6, 21)], &timelines), (9, None));
        assert!(matches!(
            latest(uid, &[(5, 2)], &timelines),
            (50, Some(Doubt::WentBack { revision: 9, .. }))
        ));
    }
}

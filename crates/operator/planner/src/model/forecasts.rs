//! Without faults, the model's cluster goes through exactly the steps that were forecast.

use super::{Faults, World};
use crate::Next;
use crate::forecast::{End, forecast};
use crate::prelude::*;

/// A healthy cluster.
fn cluster(replicas: u32) -> World {
    let mut world = World::new(1, replicas);
    world.no_delays = true;
    settle(&mut world);
    world
}

/// Reconciles until nothing has changed for a while. Returns the kinds of the steps.
fn settle(world: &mut World) -> Vec<&'static str> {
    let (mut steps, mut quiet) = (Vec::new(), 0);
    while quiet < 400 {
        match world.reconcile(Faults::None) {
            Next::Take { step, .. } => {
                steps.push(step.kind().name());
                quiet = 0;
            }
            Next::Settled => quiet += 100,
            Next::Wait { .. } | Next::Blocked { .. } => quiet += 1,
        }
        if steps.last() == Some(&"Release") {
            break;
        }
        world.tick();
    }
    steps
}

fn check(name: &str, world: &mut World, end: &End) {
    let state = world.observe();
    let forecast = forecast(&world.spec, &state, world.now);
    let expected: Vec<&str> = forecast
        .steps
        .iter()
        .map(|expected| expected.step.kind().name())
        .collect();
    assert_eq!(expected, settle(world), "{name}: {:?}", forecast.end);
    assert_eq!(&forecast.end, end, "{name}");
}

type Change = (&'static str, fn(&mut World));

#[test]
fn forecasts_what_happens() {
    let mut world = World::new(1, 3);
    world.no_delays = true;
    check("bootstrap", &mut world, &End::Settled);

    let changes: [Change; 10] = [
        ("no change", |_| {}),
        ("scale out", |world| world.spec.replicas = 5),
        ("scale in", |world| world.spec.replicas = 1),
        ("hibernate", |world| world.spec.replicas = 0),
        ("an option", |world| world.spec.options.snapshot_count += 1),
        ("larger volumes by replacement", |world| {
            world.members.iter_mut().for_each(|m| m.volume.size_bytes = 1 << 30);
            world.spec.storage.expands_in_place = false;
        }),
        ("killed", |world| {
            world.members[1].exited = world.members[1].running.take().map(|_| (world.now, 0));
        }),
        ("lost disk", |world| {
            world.members[1].disk = None;
            world.members[1].exited = world.members[1].running.take().map(|_| (world.now, 0));
        }),
        ("unreachable", |world| world.members[2].partitioned = true),
        ("delete", |world| world.spec.deleting = Some(world.now)),
    ];
    for (name, change) in changes {
        let mut world = cluster(3);
        change(&mut world);
        world.tick();
        check(name, &mut world, &End::Settled);
    }
}

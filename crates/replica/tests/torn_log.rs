//! Starts from logs whose last write has reached the disk only in part.

use crate::world::World;
use proto::raftpb::{Entry, HardState};
use replica::Start;
use wal::Wal;

#[test]
fn term_is_not_below_that_of_the_last_entry() {
    let mut world = World::new(3, 1, |_| {});
    let id = world.elect();
    let (term, index) = (
        world.node(id).replica.term() + 3,
        world.node(id).replica.last_index() + 1,
    );
    world.crash(id);
    // The first entry of a later leader, without the hard state that follows it.
    let (disk, config) = (world.nodes[&id].disk.clone(), world.config(id, Start::Resume));
    let (mut log, _) = Wal::open_or_repair(&disk, &config.wal_dir(), &Default::default()).unwrap();
    let entry = Entry {
        term,
        index,
        ..Entry::default()
    };
    log.save(&HardState::default(), &[entry]).unwrap();
    drop(log);

    world.start_with(id, Start::Resume);
    assert_eq!(world.node(id).replica.term(), term);
}

//! What etcd 3.5 and older leave in logs and snapshots.

use bytes::Bytes;
use proto::raftpb::MessageType;
use replica::{Input, Proposal};

use crate::world::{Transfers, World};

/// `PUT /1/key` with the value `v`, as a bare v2 request.
const V2_WRITE: &[u8] = b"\x08\x05\x12\x03PUT\x1a\x06/1/key\x22\x01v";
const V2_STORE: &str = r#"{"Root":{"Path":"/","ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{"1":{"Path":"/1",
    "ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{"key":{"Path":"/1/key","ExpireTime":"0001-01-01T00:00:00Z",
    "Value":"v","Children":null}}}}}}"#;

#[test]
fn new_member_gets_a_snapshot_instead_of_old_v2_writes() {
    let mut world = World::new(1, 71, |config| config.state.drops_v2_keys = true);
    let id = world.elect();
    world.feed(id, Input::Propose(Proposal::new(5, Bytes::from_static(V2_WRITE))));
    world.must_put(id, "k", "v");
    world.feed(id, Input::TakeSnapshot);

    world.configure = |_| {};
    world.crash(id);
    world.restart(id);
    world.elect();
    let learner = world.add_member(id, "learner", true);
    world.ticks(10);
    assert_eq!(world.node(learner).restored, 1);
    world.assert_same();
}

#[test]
fn member_with_data_accepts_a_snapshot_with_v2_keys() {
    let mut world = World::new(3, 72, |config| {
        (config.catch_up_entries, config.memory_interval) = (1, 2)
    });
    let leader = world.elect();
    let behind = world.ids().into_iter().find(|id| *id != leader).unwrap();
    world.cut.insert(behind);
    for n in 0..20 {
        world.must_put(leader, "k", &n.to_string());
    }

    world.transfers = Transfers::Hang;
    world.cut.clear();
    world.ticks(10);
    for (_, message, _) in &mut world.hung_transfers {
        assert_eq!(message.r#type(), MessageType::MsgSnap);
        message.snapshot.as_mut().unwrap().data = V2_STORE.into();
    }
    assert!(
        replica::state_machine::v2::V2Store::from_snapshot(V2_STORE.as_bytes())
            .keys()
            .is_some()
    );
    world.finish_hung_transfers();
    world.ticks(10);
    assert_eq!(world.node(behind).restored, 1);
    world.assert_same();
}

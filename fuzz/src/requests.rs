//! Client requests, and messages in log entries and from peers.

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use proto::etcdserverpb as pb;
use server::http::gateway::json as gateway;
use state_machine::txn;
use std::sync::LazyLock;

fn round_trip<M: Message + Default + PartialEq>(bytes: &Bytes) -> Option<M> {
    let message = M::decode(bytes.clone()).ok()?;
    let again = M::decode(message.encode_to_vec().as_slice()).expect("encoded messages must be readable");
    assert!(again == message);
    Some(message)
}

/// `data[0]` selects the message type. Requests are also validated.
pub fn messages(data: &[u8]) {
    let Some((which, rest)) = data.split_first() else {
        return;
    };
    let bytes = Bytes::copy_from_slice(rest);
    match which % 16 {
        0 => drop(round_trip::<proto::raftpb::Message>(&bytes)),
        1 => drop(round_trip::<proto::raftpb::Snapshot>(&bytes)),
        2 => drop(round_trip::<proto::raftpb::ConfChangeV2>(&bytes)),
        3 => drop(round_trip::<pb::InternalRaftRequest>(&bytes)),
        4 => drop(round_trip::<pb::WatchRequest>(&bytes)),
        5 => {
            if let Some(request) = round_trip::<pb::RangeRequest>(&bytes) {
                let _ = txn::check_range(&request);
                let _ = txn::check_range_stream(&request);
            }
        }
        6 => {
            if let Some(request) = round_trip::<pb::PutRequest>(&bytes) {
                let _ = txn::check_put(&request);
            }
        }
        7 => {
            if let Some(request) = round_trip::<pb::DeleteRangeRequest>(&bytes) {
                let _ = txn::check_delete_range(&request);
            }
        }
        8 => drop(round_trip::<proto::leasepb::LeaseInternalRequest>(&bytes)),
        9 => drop(round_trip::<pb::AuthRoleGrantPermissionRequest>(&bytes)),
        10 => drop(round_trip::<pb::MemberAddRequest>(&bytes)),
        11 => drop(round_trip::<pb::AlarmRequest>(&bytes)),
        12 => drop(round_trip::<proto::authpb::User>(&bytes)),
        13 => drop(round_trip::<pb::HashKvResponse>(&bytes)),
        _ => {
            if let Some(request) = round_trip::<pb::TxnRequest>(&bytes) {
                let _ = txn::check_txn(&request, 128);
                let _ = txn::is_read_only(&request);
            }
        }
    }
}

static METHODS: LazyLock<Vec<(MessageDescriptor, MessageDescriptor)>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(proto::DESCRIPTORS).expect("valid descriptors");
    let services: Vec<_> = pool.services().collect();
    let methods = services.iter().flat_map(|service| service.methods());
    methods.map(|method| (method.input(), method.output())).collect()
});

/// JSON of a request, as a whole and in chunks of a stream, and of a response. `data[0]` selects the method.
pub fn json(data: &[u8]) {
    let Some((which, rest)) = data.split_first() else {
        return;
    };
    let (input, output) = &METHODS[usize::from(*which) % METHODS.len()];
    if let Ok(framed) = gateway::read(rest, input.clone()) {
        DynamicMessage::decode(input.clone(), framed.slice(5..)).expect("valid message");
    }
    // The gateway cannot write the responses of methods that have no route.
    if let Ok(framed) = gateway::read(rest, output.clone())
        && let Ok(text) = gateway::write(&framed[5..], output)
    {
        let again = gateway::read(&text, output.clone()).expect("written messages must be readable");
        let parse = |framed: Bytes| DynamicMessage::decode(output.clone(), framed.slice(5..)).expect("valid message");
        assert!(parse(again) == parse(framed), "{}", String::from_utf8_lossy(&text));
    }
    let mut unread = BytesMut::new();
    for chunk in rest.chunks(11) {
        unread.extend_from_slice(chunk);
        while let Ok(Some(_)) = gateway::next(&mut unread, input) {}
    }
    let _ = gateway::write(rest, output);
}

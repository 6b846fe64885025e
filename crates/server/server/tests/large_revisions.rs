//! Watchers of a revision that they read while it is sent.

use prost::Message as _;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::*;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};

use crate::fixture::member::TestMember;

const KEYS: usize = 3000;
/// The default of `--max-request-bytes`, and the allowance for gRPC.
const FRAGMENT_BYTES_MAX: usize = 2 << 20;

fn key(n: usize) -> bytes::Bytes {
    format!("k{n:04}").into()
}

/// Returns the stored keys, which take more than one fragment.
async fn fill(member: &TestMember) -> Vec<KeyValue> {
    let put = |n| RequestOp {
        request: Some(Op::RequestPut(PutRequest {
            key: key(n),
            value: vec![n as u8; 1000].into(),
            ..PutRequest::default()
        })),
    };
    for first in (0..KEYS).step_by(100) {
        let txn = TxnRequest {
            success: (first..first + 100).map(put).collect(),
            ..TxnRequest::default()
        };
        member.kv().txn(txn).await.unwrap();
    }

    let all = RangeRequest {
        key: key(0),
        range_end: key(KEYS),
        ..RangeRequest::default()
    };
    member.kv().range(all).await.unwrap().into_inner().kvs
}

#[tokio::test]
async fn each_watcher_gets_its_own_view_of_a_shared_revision() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let stored = fill(&member).await;
    let delete = DeleteRangeRequest {
        key: key(0),
        range_end: key(KEYS),
        prev_kv: false,
    };
    let deleted = member.kv().delete_range(delete).await.unwrap().into_inner();
    let revision = deleted.header.unwrap().revision;
    let later = PutRequest {
        key: key(1500),
        ..PutRequest::default()
    };
    member.kv().put(later).await.unwrap();

    for (keys, prev_kv, fragment, filter, responses) in [
        (0..KEYS, true, true, None, 2),
        (0..KEYS, true, false, Some(FilterType::Noput), 1),
        (7..KEYS - 7, true, true, None, 2),
        (7..KEYS - 7, false, true, None, 1),
        (0..KEYS, true, false, Some(FilterType::Nodelete), 0),
    ] {
        let create = WatchCreateRequest {
            key: key(keys.start),
            range_end: key(keys.end),
            start_revision: revision,
            prev_kv,
            fragment,
            filters: Vec::from_iter(filter.map(i32::from)),
            ..WatchCreateRequest::default()
        };
        let requests = tokio_stream::once(WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        });
        let mut watch = WatchClient::new(member.channel.clone())
            .watch(requests)
            .await
            .unwrap()
            .into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);

        let mut events = Vec::new();
        for number in 1..=responses {
            let response = watch.message().await.unwrap().unwrap();
            assert_eq!(response.fragment, number < responses);
            assert!(!fragment || response.encoded_len() < FRAGMENT_BYTES_MAX);
            events.extend(response.events);
        }
        let deletion = |previous: &KeyValue| Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue {
                key: previous.key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            }),
            prev_kv: prev_kv.then(|| previous.clone()),
        };
        let expected = stored[keys].iter().map(deletion).filter(|_| responses > 0);
        assert!(events.into_iter().eq(expected), "{prev_kv}, {fragment}, {filter:?}");

        if filter != Some(FilterType::Noput) {
            let next = watch.message().await.unwrap().unwrap().events;
            assert_eq!(next[0].kv.as_ref().unwrap().mod_revision, revision + 1);
        }
    }
    member.stop().await;
}

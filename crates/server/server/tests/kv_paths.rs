//! The direct path and the service give the same results. Two members get the same requests: one plain, the other
//! compressed, which only the service decodes.

use std::fmt::Debug;

use crate::fixture::member::TestMember;
use proto::authpb::{Permission, permission};
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::*;
use tonic::codec::CompressionEncoding;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// The lease of a key that only root may write.
const LEASE: i64 = 7;

struct Path {
    member: TestMember,
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    /// Each call with its result.
    results: Vec<String>,
}

fn put(key: &str, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    }
}

fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..RangeRequest::default()
    }
}

fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.to_owned().into(),
        prev_kv: true,
        ..DeleteRangeRequest::default()
    }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest {
        success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
        ..TxnRequest::default()
    }
}

/// Valid and invalid requests, for keys that `user` may access (`u…`) and others.
fn requests() -> (
    Vec<PutRequest>,
    Vec<RangeRequest>,
    Vec<TxnRequest>,
    Vec<DeleteRangeRequest>,
) {
    let puts = vec![
        put("u1", 1),
        put("other", 1),
        put("", 1),
        put("u1", 20_000),
        PutRequest {
            prev_kv: true,
            ..put("u1", 2)
        },
        PutRequest {
            ignore_value: true,
            ..put("u1", 1)
        },
        PutRequest {
            lease: LEASE,
            ..put("u2", 1)
        },
        PutRequest {
            lease: LEASE + 1,
            ..put("u2", 1)
        },
    ];
    let ranges = [
        range("u1", ""),
        range("other", ""),
        range("", ""),
        range("u", "v"),
        RangeRequest {
            limit: 1,
            ..range("a", "z")
        },
        RangeRequest {
            count_only: true,
            ..range("u", "v")
        },
        RangeRequest {
            revision: 1 << 40,
            ..range("u1", "")
        },
        RangeRequest {
            sort_order: 99,
            ..range("u1", "")
        },
    ];
    let ranges = ranges.into_iter().flat_map(|range| {
        [false, true].map(|serializable| RangeRequest {
            serializable,
            ..range.clone()
        })
    });
    let write = |key| Op::RequestPut(put(key, 1));
    let txns = vec![
        txn([write("u3"), Op::RequestRange(range("u", "v"))]),
        txn([write("u3"), Op::RequestRange(range("other", ""))]),
        txn([Op::RequestRange(range("u1", ""))]),
        txn([write("u3"), write("u3")]),
        txn(["u4", "u5", "u6", "u7"].map(write)),
    ];
    (puts, ranges.collect(), txns, ["u1", "other", ""].map(delete).to_vec())
}

fn metadata(fields: &[(&'static str, &[u8])]) -> MetadataMap {
    let mut map = MetadataMap::new();
    for (name, value) in fields {
        map.append(*name, MetadataValue::try_from(*value).unwrap());
    }
    map
}

impl Path {
    async fn start(dir: &std::path::Path, is_direct: bool) -> Path {
        let member = TestMember::start(dir, |config| {
            config.max_request_bytes = 10_000;
            config.max_txn_ops = 3;
        })
        .await;
        let (mut kv, mut lease) = (member.kv(), LeaseClient::new(member.channel.clone()));
        if !is_direct {
            kv = kv
                .send_compressed(CompressionEncoding::Gzip)
                .accept_compressed(CompressionEncoding::Gzip);
            lease = lease
                .send_compressed(CompressionEncoding::Gzip)
                .accept_compressed(CompressionEncoding::Gzip);
        }
        lease
            .lease_grant(LeaseGrantRequest { id: LEASE, ttl: 3600 })
            .await
            .unwrap();
        kv.put(PutRequest {
            lease: LEASE,
            ..put("leased", 1)
        })
        .await
        .unwrap();
        Path {
            member,
            kv,
            lease,
            results: Vec::new(),
        }
    }

    fn record<T: Debug>(&mut self, caller: &str, result: Result<Response<T>, Status>) {
        let result = result.map(Response::into_inner);
        let result = result.map_err(|status| (status.code(), status.message().to_owned()));
        self.results.push(format!("{caller}: {result:?}"));
    }

    async fn send_all(&mut self, caller: &str, metadata: MetadataMap) {
        fn with<T>(metadata: &MetadataMap, message: T) -> Request<T> {
            Request::from_parts(metadata.clone(), Default::default(), message)
        }
        let (puts, ranges, txns, deletes) = requests();
        macro_rules! send {
            ($method:ident, $requests:expr) => {
                for request in $requests {
                    let result = self.kv.$method(with(&metadata, request)).await;
                    self.record(caller, result);
                }
            };
        }
        send!(put, puts);
        send!(range, ranges);
        send!(txn, txns);
        send!(delete_range, deletes);
        for id in [LEASE, LEASE + 1] {
            let requests = with(&metadata, tokio_stream::once(LeaseKeepAliveRequest { id }));
            let result = match self.lease.lease_keep_alive(requests).await {
                Ok(responses) => responses.into_inner().message().await.map(Response::new),
                Err(status) => Err(status),
            };
            self.record(caller, result);
        }
    }

    /// Returns the tokens of `root` and `user`.
    async fn enable_auth(&self) -> [String; 2] {
        let mut auth = AuthClient::new(self.member.channel.clone());
        for name in ["root", "user"] {
            let user = AuthUserAddRequest {
                name: name.into(),
                password: name.into(),
                ..AuthUserAddRequest::default()
            };
            auth.user_add(user).await.unwrap();
            auth.role_add(AuthRoleAddRequest { name: name.into() }).await.unwrap();
            let (user, role) = (name.into(), name.into());
            auth.user_grant_role(AuthUserGrantRoleRequest { user, role })
                .await
                .unwrap();
        }
        let perm = Some(Permission {
            perm_type: permission::Type::Readwrite.into(),
            key: "u".into(),
            range_end: "v".into(),
        });
        let name = "user".into();
        auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
            .await
            .unwrap();
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        let mut login = async |name: &str| {
            let (name, password) = (name.into(), name.into());
            auth.authenticate(AuthenticateRequest { name, password })
                .await
                .unwrap()
                .into_inner()
                .token
        };
        [login("root").await, login("user").await]
    }
}

async fn results(is_direct: bool) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let mut path = Path::start(dir.path(), is_direct).await;
    path.send_all("no auth", metadata(&[])).await;
    path.send_all(
        "no auth, token",
        metadata(&[("token", b"ignored"), ("hasleader", b"true")]),
    )
    .await;
    path.send_all("invalid version", metadata(&[("client-api-version", b"\xff")]))
        .await;
    let [root, user] = path.enable_auth().await;
    let bearer = format!("Bearer {user}");
    let (root, user) = (root.as_bytes(), user.as_bytes());
    for (caller, fields) in [
        ("anonymous", &[][..]),
        ("root", &[("token", root)]),
        ("user", &[("token", user)]),
        ("bearer", &[("authorization", bearer.as_bytes())]),
        ("two tokens", &[("token", user), ("token", root)]),
        ("two fields", &[("authorization", root), ("token", user)]),
        ("unknown token", &[("token", b"unknown.1")]),
        ("binary token", &[("token", b"\xff")]),
    ] {
        path.send_all(caller, metadata(fields)).await;
    }
    let revoke = AuthUserRevokeRoleRequest {
        name: "user".into(),
        role: "user".into(),
    };
    let revoke = Request::from_parts(metadata(&[("token", root)]), Default::default(), revoke);
    AuthClient::new(path.member.channel.clone())
        .user_revoke_role(revoke)
        .await
        .unwrap();
    path.send_all("revoked", metadata(&[("token", user)])).await;
    let Path { member, results, .. } = path;
    member.stop().await;
    results
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_paths_give_the_same_results() {
    let (direct, service) = (results(true).await, results(false).await);
    assert_eq!(direct.len(), service.len());
    for (n, (direct, service)) in direct.iter().zip(&service).enumerate() {
        assert_eq!(direct, service, "call {n}");
    }
    let count = |caller: &str, text: &str| {
        let results = direct.iter().filter(|result| result.starts_with(&format!("{caller}:")));
        results.filter(|result| result.contains(text)).count()
    };
    assert_eq!(count("root", "permission denied"), 0);
    assert!(count("user", "permission denied") > 0 && count("user", ": Ok(") > 0);
    for caller in ["anonymous", "unknown token", "binary token", "invalid version"] {
        assert_eq!(count(caller, ": Ok("), 0, "{caller}");
    }
    assert_eq!(count("revoked", "Ok(Range") + count("revoked", "Ok(Put"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_small_reads_keep_their_order_around_a_large_one() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let value_bytes = |n: usize| if n == 20 { 100_000 } else { 1000 + n };
    for n in 0..40 {
        member.kv().put(put(&format!("k{n}"), value_bytes(n))).await.unwrap();
    }

    // The last key does not exist.
    let reads = txn((0..41).map(|n| Op::RequestRange(range(&format!("k{n}"), ""))));
    let request = txn(vec![Op::RequestTxn(reads); 80]);
    let mut kv = member.kv().max_decoding_message_size(64 << 20);
    let responses = kv.txn(request).await.unwrap().into_inner().responses;
    assert_eq!(responses.len(), 80);
    for nested in responses {
        let Some(response_op::Response::ResponseTxn(nested)) = nested.response else {
            panic!("not a transaction")
        };
        let sizes = nested.responses.into_iter().map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => range.kvs.first().map(|kv| kv.value.len()),
            other => panic!("not a range: {other:?}"),
        });
        assert!(sizes.eq((0..40).map(value_bytes).map(Some).chain([None])));
    }
    drop(kv);
    member.stop().await;
}

//! Which calls are served directly. `tests/kv_paths.rs` compares their results with those of the service.

use proto::authpb::UserAddOptions;
use proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, InternalRaftRequest,
};
use tonic::Code;

use super::*;
use crate::config::{Config, Url};
use crate::grpc::Grpc;
use crate::member::Member;

#[test]
fn rejects_bodies_that_are_not_one_message() {
    let read = |body: &[u8]| {
        read_message(body, 5)
            .map(<[u8]>::to_vec)
            .map_err(|status| status.code())
    };
    assert_eq!(read(b"\0\0\0\0\x03abc"), Ok(b"abc".to_vec()));
    assert_eq!(read(b"\0\0\0\0\x03ab"), Err(Code::Internal));
    assert_eq!(read(b"\0\0\0"), Err(Code::Internal));
    assert_eq!(read(b"\x01\0\0\0\x03abc"), Err(Code::Internal));
    assert_eq!(read(b"\0\0\0\0\x06abcdef"), Err(Code::ResourceExhausted));
    // Without waiting for the end of the body.
    assert!(check_size(b"\0\0\0\0\x03ab", 5).is_ok());
    assert!(check_size(b"\0\0\0\0\x03abcd", 5).is_err());
    assert!(check_size(b"\0\0\0\0\x06", 5).is_err());
}

async fn enable_auth(member: &Member) {
    let mut requests: [InternalRaftRequest; 4] = Default::default();
    requests[0].auth_user_add = Some(AuthUserAddRequest {
        name: "root".into(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    });
    requests[1].auth_role_add = Some(AuthRoleAddRequest { name: "root".into() });
    requests[2].auth_user_grant_role = Some(AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    });
    requests[3].auth_enable = Some(AuthEnableRequest {});
    for request in requests {
        member
            .propose("Auth", &Caller::AuthDisabled, None, request.into())
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_authenticated_calls_and_passes_on_unknown_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let urls = vec![Url::parse("http://127.0.0.1:0").unwrap()];
    let mut config = Config {
        data_dir: dir.path().to_owned(),
        listen_peer_urls: urls.clone(),
        initial_advertise_peer_urls: urls.clone(),
        listen_client_urls: urls,
        initial_cluster: "default=http://127.0.0.1:0".into(),
        ..Config::default()
    };
    config.client_tls.client_cert_auth = true;
    let mut server = crate::start::start(config).await.unwrap();
    assert!(server.ready().await);
    enable_auth(server.member()).await;
    let connection = crate::listener::Connection {
        common_name: Some("root".into()),
        ..crate::listener::Connection::default()
    };
    let grpc = Grpc::new(server.member().clone(), Arc::new(connection));
    let mut http = Connection::new(http2::Config {
        streams_max: 1,
        header_list_bytes_max: 0,
        stream_window: 0,
        resets_max: 0,
        ping_interval_min: None,
    });
    for method in [Method::Put, Method::DeleteRange, Method::Range] {
        for token in [None, Some(Bytes::from("unknown"))] {
            let is_direct = token.is_none();
            let call = Incomplete {
                method,
                metadata: Metadata {
                    token,
                    ..Metadata::default()
                },
                message: BytesMut::new(),
            };
            let mut calls = DirectCalls::new(grpc.api.clone(), grpc.message_bytes_max);
            // All three requests have their key in the first field.
            calls.run(1, &call, b"\0\0\0\0\x03\x0a\x01k", &mut http);
            calls.submit();
            let served = (calls.deadline().is_some(), calls.passed_on.is_empty());
            assert_eq!(served, (is_direct, is_direct), "{method:?}");
        }
    }
    server.stop().await;
}

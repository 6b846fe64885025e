//! Calls for which etcd's documentation and its code disagree. This server follows the documentation.

use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{
    AuthUserRevokeRoleRequest, DowngradeRequest, PutRequest, RangeRequest, downgrade_request::DowngradeAction,
};
use serde_json::Value;
use test_support::eventually;
use tonic::Code;
use tonic::transport::Channel;

use crate::fixture::cluster::Cluster;
use crate::fixture::member::{TestMember, with_token};
use crate::fixture::process::quorate;

async fn call(member: &TestMember, path: &str, body: &str) -> Value {
    let response = member.post(&format!("/v3/{path}"), "", body).await;
    serde_json::from_str(&response.body).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_replaces_the_permission_for_its_range() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    call(&member, "auth/role/add", r#"{"name":"app"}"#).await;
    for (kind, end) in [("READ", ""), ("READWRITE", "Yg=="), ("READ", "Yg==")] {
        let grant = format!(r#"{{"name":"app","perm":{{"permType":"{kind}","key":"YQ==","range_end":"{end}"}}}}"#);
        call(&member, "auth/role/grant", &grant).await;
    }

    let role = call(&member, "auth/role/get", r#"{"role":"app"}"#).await;
    assert_eq!(
        role["perm"].to_string(),
        r#"[{"key":"YQ=="},{"key":"YQ==","range_end":"Yg=="}]"#
    );
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_id_zero_disarms_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    for (id, alarm) in [(0, "NOSPACE"), (7, "NOSPACE"), (8, "NOSPACE"), (8, "CORRUPT")] {
        let activate = format!(r#"{{"action":"ACTIVATE","memberID":{id},"alarm":"{alarm}"}}"#);
        call(&member, "maintenance/alarm", &activate).await;
    }

    let cleared = call(
        &member,
        "maintenance/alarm",
        r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#,
    )
    .await;
    assert_eq!(cleared["alarms"].as_array().unwrap().len(), 3, "{cleared}");
    let left = call(&member, "maintenance/alarm", "{}").await;
    assert_eq!(
        left["alarms"],
        serde_json::json!([{"memberID": "8", "alarm": "CORRUPT"}])
    );
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_what_would_end_the_cluster_or_take_over_an_election() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.strict_reconfig_check = false).await;
    let id = member.server.member().handle.member_id();
    for (path, body, error) in [
        (
            "cluster/member/remove",
            format!(r#"{{"ID":"{id}"}}"#),
            "not enough started members",
        ),
        (
            "cluster/member/update",
            format!(r#"{{"ID":"{id}","peerURLs":["nonsense"]}}"#),
            "URLs are invalid",
        ),
        (
            "election/proclaim",
            r#"{"leader":{"name":"ZQ==","key":"ZS8x"}}"#.into(),
            "not leader",
        ),
    ] {
        let response = call(&member, path, &body).await;
        assert!(response["message"].to_string().contains(error), "{path}: {response}");
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_stream_ends_with_its_permission() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.max_request_bytes = 100_000).await;
    for n in 0..60 {
        let put = PutRequest {
            key: format!("k{n}").into(),
            value: vec![0; 50_000].into(),
            ..PutRequest::default()
        };
        member.kv().put(put).await.unwrap();
    }
    for name in ["root", "app"] {
        call(
            &member,
            "auth/user/add",
            &format!(r#"{{"name":"{name}","password":"p"}}"#),
        )
        .await;
        call(
            &member,
            "auth/user/grant",
            &format!(r#"{{"user":"{name}","role":"root"}}"#),
        )
        .await;
    }
    call(&member, "auth/enable", "{}").await;
    let login = call(&member, "auth/authenticate", r#"{"name":"app","password":"p"}"#).await;
    let token = login["token"].as_str().unwrap();

    // The small window keeps the server from sending ahead.
    let endpoint = Channel::from_shared(format!("http://127.0.0.1:{}", member.port)).unwrap();
    let channel = endpoint.initial_stream_window_size(1 << 16).connect_lazy();
    let range = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(channel);
    let mut chunks = kv.range_stream(with_token(token, range)).await.unwrap().into_inner();
    let mut keys = chunks
        .message()
        .await
        .unwrap()
        .unwrap()
        .range_response
        .unwrap()
        .kvs
        .len();

    let revoke = AuthUserRevokeRoleRequest {
        name: "app".into(),
        role: "root".into(),
    };
    let mut auth = AuthClient::new(member.channel.clone());
    auth.user_revoke_role(with_token(token, revoke)).await.unwrap();
    let error = loop {
        match chunks.message().await {
            Ok(chunk) => keys += chunk.unwrap().range_response.unwrap().kvs.len(),
            Err(error) => break error,
        }
    };
    assert!(
        error.code() == Code::PermissionDenied && keys < 30,
        "{keys} keys, {error}"
    );
    member.stop().await;
}

#[tokio::test]
async fn cancelling_a_downgrade_fails_without_a_quorum() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    (0..3).for_each(|n| cluster.start(n, &[]));
    let downgrade = async |cluster: &Cluster, action: DowngradeAction| {
        let request = DowngradeRequest {
            action: action.into(),
            version: "3.6".into(),
        };
        MaintenanceClient::new(cluster.channel(0)).downgrade(request).await
    };
    eventually("the cluster has a version", async || {
        downgrade(&cluster, DowngradeAction::Validate).await.ok()
    })
    .await;
    downgrade(&cluster, DowngradeAction::Enable).await.unwrap();

    cluster.kill(1);
    cluster.kill(2);
    let error = downgrade(&cluster, DowngradeAction::Cancel).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
}

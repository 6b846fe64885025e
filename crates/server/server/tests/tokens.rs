//! A token from one member is valid at the others at once, as clients behind a load balancer need it.

use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, RangeRequest,
};
use tonic::Code;

use crate::fixture::cluster::Cluster;
use crate::fixture::member::{assert_status, with_token};
use crate::fixture::process::quorate;

#[tokio::test]
async fn new_tokens_are_valid_at_every_member() {
    let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
    (0..3).for_each(|n| cluster.start(n, &["--bcrypt-cost=4"]));
    cluster.move_leader(0).await;

    let mut auth = AuthClient::new(cluster.channel(0));
    let user = AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    let grant = AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    auth.user_add(user).await.unwrap();
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    let read = RangeRequest {
        key: "key".into(),
        ..Default::default()
    };
    let mut followers = [1, 2].map(|n| KvClient::new(cluster.channel(n)));
    for n in 0..100 {
        let login = AuthenticateRequest {
            name: "root".into(),
            password: "secret".into(),
        };
        let token = auth.authenticate(login).await.unwrap().into_inner().token;
        followers[n % 2].range(with_token(&token, read.clone())).await.unwrap();
    }

    // A token from before a restore names an entry that never comes.
    let old = followers[0].range(with_token("abc.1000000", read)).await;
    assert_status(
        &old.unwrap_err(),
        Code::Unauthenticated,
        "etcdserver: invalid auth token",
    );
}

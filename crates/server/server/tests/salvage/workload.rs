//! Fills a member with a seeded history, and keeps a model of every revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{self as pb, request_op};
use proto::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_support::ReservedPort;
use tonic::transport::Channel;

use crate::fixture::member::with_token;

pub type Keyspace = BTreeMap<Bytes, KeyValue>;

/// What the member has acknowledged.
#[derive(Default)]
pub struct History {
    /// The changes of revisions 2, 3 and so on. A deletion has version 0.
    revisions: Vec<Vec<KeyValue>>,
    pub live: Keyspace,
    pub leases: BTreeSet<i64>,
}

impl History {
    pub fn revision(&self) -> i64 {
        self.revisions.len() as i64 + 1
    }

    pub fn at(&self, revision: i64) -> Keyspace {
        let changes = self.revisions[..revision as usize - 1].iter().flatten();
        let mut keyspace: Keyspace = changes.map(|kv| (kv.key.clone(), kv.clone())).collect();
        keyspace.retain(|_, kv| kv.version > 0);
        keyspace
    }

    /// Whether a key once had this value, lease, version and revisions.
    pub fn contains(&self, kv: &KeyValue) -> bool {
        self.revisions
            .get(kv.mod_revision as usize - 2)
            .is_some_and(|changes| changes.contains(kv))
    }

    fn put(&mut self, puts: &[pb::PutRequest]) {
        let revision = self.revision() + 1;
        let change = |put: &pb::PutRequest| {
            let previous = self.live.get(&put.key);
            KeyValue {
                key: put.key.clone(),
                create_revision: previous.map_or(revision, |kv| kv.create_revision),
                mod_revision: revision,
                version: previous.map_or(1, |kv| kv.version + 1),
                value: put.value.clone(),
                lease: put.lease,
            }
        };
        let changes: Vec<KeyValue> = puts.iter().map(change).collect();
        self.live.extend(changes.iter().map(|kv| (kv.key.clone(), kv.clone())));
        self.revisions.push(changes);
    }

    fn delete(&mut self, is_deleted: impl Fn(&KeyValue) -> bool) {
        let deletion = |kv: &KeyValue| KeyValue {
            key: kv.key.clone(),
            ..KeyValue::default()
        };
        let changes: Vec<KeyValue> = self.live.values().filter(|kv| is_deleted(kv)).map(deletion).collect();
        self.live.retain(|_, kv| !is_deleted(kv));
        self.revisions.extend((!changes.is_empty()).then_some(changes));
    }
}

/// Returns a token of the user `root`.
pub async fn log_in(channel: &Channel) -> Result<String, tonic::Status> {
    let request = pb::AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    Ok(AuthClient::new(channel.clone())
        .authenticate(request)
        .await?
        .into_inner()
        .token)
}

pub struct Workload {
    channel: Channel,
    token: Option<String>,
    rng: StdRng,
    pub history: History,
}

impl Workload {
    pub fn new(channel: Channel, history: History) -> Workload {
        Workload {
            channel,
            token: None,
            rng: StdRng::seed_from_u64(history.revision() as u64),
            history,
        }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        match &self.token {
            Some(token) => with_token(token, message),
            None => tonic::Request::new(message),
        }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    pub async fn enable_auth(&mut self) {
        let mut auth = AuthClient::new(self.channel.clone());
        let user = pb::AuthUserAddRequest {
            name: "root".into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
        let grant = pb::AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        };
        auth.user_grant_role(grant).await.unwrap();
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        self.token = Some(log_in(&self.channel).await.unwrap());
    }

    /// Fills a segment of the log with transactions that fail, so that the database stays small.
    pub async fn fill_segment(&mut self) {
        let put = pb::PutRequest {
            key: "never written".into(),
            value: vec![b'x'; 1_000_000].into(),
            ..Default::default()
        };
        for _ in 0..65 {
            self.compare_and_put(vec![put.clone()], 1).await;
        }
    }

    pub async fn put(&mut self, put: pb::PutRequest) {
        self.kv().put(self.request(put.clone())).await.unwrap();
        self.history.put(&[put]);
    }

    /// Adds a voter that never starts, and proposes a put, which therefore is never committed.
    pub async fn put_without_quorum(&mut self, put: pb::PutRequest) {
        let absent = ReservedPort::new();
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![absent.url()],
            is_learner: false,
        };
        ClusterClient::new(self.channel.clone())
            .member_add(request)
            .await
            .unwrap();
        let response = tokio::time::timeout(Duration::from_millis(500), self.kv().put(put)).await;
        assert!(!matches!(response, Ok(Ok(_))));
    }

    /// Compacts, which also commits the database.
    pub async fn compact(&mut self, revision: i64) {
        let request = pb::CompactionRequest {
            revision,
            physical: true,
        };
        self.kv().compact(self.request(request)).await.unwrap();
    }

    pub async fn run(&mut self, steps: usize) {
        for step in 0..steps {
            match self.rng.random_range(0..100) {
                _ if step % 100 == 60 => self.compact(self.history.revision() - 20).await,
                0..45 => {
                    let put = self.random_put();
                    self.put(put).await;
                }
                45..80 => {
                    let mut puts = vec![self.random_put(), self.random_put()];
                    puts.dedup_by_key(|put| put.key.clone());
                    let current = self.history.live.get(&puts[0].key).map_or(0, |kv| kv.mod_revision);
                    let expected = current + i64::from(self.rng.random_bool(0.2));
                    self.compare_and_put(puts, expected).await;
                }
                80..94 => self.delete().await,
                94..98 => self.grant().await,
                _ => self.revoke().await,
            }
        }
    }

    fn random_key(&mut self) -> String {
        format!("/registry/{:03}", self.rng.random_range(0..400))
    }

    fn random_put(&mut self) -> pb::PutRequest {
        let len = if self.rng.random_bool(0.05) {
            5_000..40_000
        } else {
            10..900
        };
        let len = self.rng.random_range(len);
        let mut value = vec![0; len];
        self.rng.fill(&mut value[..]);
        // A last zero can be alone in its sector, and is then suspect.
        value[len - 1] |= 1;
        let lease = self.history.leases.last().filter(|_| self.rng.random_bool(0.15));
        pb::PutRequest {
            lease: lease.copied().unwrap_or(0),
            key: self.random_key().into(),
            value: value.into(),
            ..Default::default()
        }
    }

    async fn compare_and_put(&mut self, puts: Vec<pb::PutRequest>, mod_revision: i64) {
        let operation = |put: &pb::PutRequest| pb::RequestOp {
            request: Some(request_op::Request::RequestPut(put.clone())),
        };
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare {
                key: puts[0].key.clone(),
                target: CompareTarget::Mod as i32,
                target_union: Some(TargetUnion::ModRevision(mod_revision)),
                ..Default::default()
            }],
            success: puts.iter().map(operation).collect(),
            failure: Vec::new(),
        };
        if self.kv().txn(self.request(txn)).await.unwrap().into_inner().succeeded {
            self.history.put(&puts);
        }
    }

    async fn delete(&mut self) {
        let mut key = self.random_key();
        if self.rng.random_bool(0.1) {
            key.pop();
        }
        let request = pb::DeleteRangeRequest {
            key: key.clone().into(),
            range_end: format!("{key}~").into(),
            prev_kv: false,
        };
        self.kv().delete_range(self.request(request)).await.unwrap();
        self.history.delete(|kv| kv.key.starts_with(key.as_bytes()));
    }

    async fn grant(&mut self) {
        let id = self.rng.random_range(1..i64::MAX);
        let request = self.request(pb::LeaseGrantRequest { ttl: 9000, id });
        LeaseClient::new(self.channel.clone())
            .lease_grant(request)
            .await
            .unwrap();
        self.history.leases.insert(id);
    }

    async fn revoke(&mut self) {
        let Some(id) = self.history.leases.pop_last() else {
            return;
        };
        let request = self.request(pb::LeaseRevokeRequest { id });
        LeaseClient::new(self.channel.clone())
            .lease_revoke(request)
            .await
            .unwrap();
        self.history.delete(|kv| kv.lease == id);
    }
}

//! Three members, of which one can be kept behind, and calls in protobuf's text format.

use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage};
use server::method::Method;
use test_support::eventually;
use tonic::Status;
use tonic::transport::Channel;

use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use crate::fixture::raw_client::RawCodec;
use crate::fixture::relay::{Relays, Starved};

pub const LEADER: usize = 0;
pub const BEHIND: usize = 2;

/// How the member gets what it has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CatchUp {
    Log,
    Snapshot,
}

pub struct World {
    pub cluster: Cluster,
    relays: Relays,
    catch_up: CatchUp,
    channels: [Channel; 3],
    pool: DescriptorPool,
    behind_id: u64,
    /// The token of root at the leader, once authentication is enabled.
    pub root: Option<String>,
}

impl World {
    /// `election_timeout_ms` is that of the member that is kept behind. Its request timeout is 5 s and twice that.
    pub async fn start(catch_up: CatchUp, election_timeout_ms: u64) -> World {
        let mut cluster = Cluster::new([quorate(), quorate(), quorate()]);
        let relays = Relays::start(cluster.members.iter().map(|member| member.peer.address())).await;
        let members = cluster.members.iter().zip(&relays.urls);
        let members: Vec<String> = members.map(|(member, url)| format!("{}={url}", member.name)).collect();

        for (n, url) in relays.urls.iter().enumerate() {
            let mut flags = vec![
                format!("--initial-cluster={}", members.join(",")),
                format!("--initial-advertise-peer-urls={url}"),
                "--bcrypt-cost=4".into(),
                "--strict-reconfig-check=false".into(),
            ];
            if catch_up == CatchUp::Snapshot {
                flags.extend(["--snapshot-count=10".into(), "--snapshot-catchup-entries=5".into()]);
            }
            if n == BEHIND {
                flags.push(format!("--election-timeout={election_timeout_ms}"));
            }
            cluster.start(n, &flags.iter().map(String::as_str).collect::<Vec<_>>());
        }
        cluster.move_leader(LEADER).await;

        World {
            channels: [0, 1, 2].map(|n| cluster.channel(n)),
            behind_id: cluster.status(BEHIND).await.header.unwrap().member_id,
            pool: DescriptorPool::decode(proto::DESCRIPTORS).unwrap(),
            root: None,
            cluster,
            relays,
            catch_up,
        }
    }

    /// Returns the first response as text. A stream that ends without one is `Unavailable`.
    pub async fn call(&self, n: usize, token: Option<&str>, method: Method, request: &str) -> Result<String, Status> {
        let service = self.pool.get_service_by_name(method.service()).unwrap();
        let descriptor = service.methods().find(|known| known.name() == method.name()).unwrap();
        let message = DynamicMessage::parse_text_format(descriptor.input(), request).unwrap();
        let mut request = tonic::Request::new(Bytes::from(message.encode_to_vec()));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }

        // On the wire, every call with one request looks like this.
        let path = format!("/{}/{}", method.service(), method.name()).try_into().unwrap();
        let mut grpc = tonic::client::Grpc::new(self.channels[n].clone());
        grpc.ready().await.unwrap();
        let mut responses = grpc.server_streaming(request, path, RawCodec).await?.into_inner();
        let first = responses.message().await?;
        let first = first.ok_or_else(|| Status::unavailable("no response"))?;
        Ok(DynamicMessage::decode(descriptor.output(), first)
            .unwrap()
            .to_text_format())
    }

    /// Makes a call as root that must succeed.
    pub async fn change(&self, method: Method, request: &str) -> String {
        let result = self.call(LEADER, self.root.as_deref(), method, request).await;
        result.unwrap_or_else(|status| panic!("{method:?} {request}: {status}"))
    }

    /// Returns a token that the member knows before it falls behind.
    pub async fn log_in(&self, name: &str, password: &str) -> String {
        let request = format!("name: '{name}' password: '{password}'");
        let response = self.call(LEADER, None, Method::Authenticate, &request).await.unwrap();
        response.split('"').nth(1).unwrap().to_owned()
    }

    pub async fn wait_until_caught_up(&self) {
        self.call(BEHIND, None, Method::AuthStatus, "").await.unwrap();
    }

    pub async fn starve(&self) {
        self.wait_until_caught_up().await;
        self.relays.starve(Some(Starved {
            n: BEHIND,
            id: self.behind_id,
        }));
    }

    /// Makes the leader drop the log that the member needs, if it is to get a snapshot.
    pub async fn write_beyond_the_log(&self) {
        if self.catch_up == CatchUp::Snapshot {
            for _ in 0..40 {
                self.change(Method::Put, "key: 'filler'").await;
            }
        }
    }

    pub async fn heal(&self) {
        let snapshots = || self.cluster.log(BEHIND).matches("applied snapshot from leader").count();
        let before = snapshots();
        self.relays.starve(None);
        if self.catch_up == CatchUp::Snapshot {
            eventually("the member gets a snapshot", async || {
                (snapshots() > before).then_some(())
            })
            .await;
        }
        self.wait_until_caught_up().await;
    }
}

//! The operator's connections to simulated members.

use crate::checks;
use crate::etcd::data::{DataDir, EntryKind, Member, hash_id};
use crate::etcd::{Leader, Process};
use crate::faults::{Call, CallAction, Caller};
use crate::world::{State, World};
use etcd_client::SnapshotStreaming;
use quorate::clock;
use quorate::etcd_client::api::{CallError, Dialer, Dialing, EtcdApi, Opening, ResponseFuture};
use quorate::etcd_client::token::Authenticator;
use quorate::etcd_client::{Access, Alarm, Error, HashKv, Listed, Status};
use quorate::planner::spec::MinorVersion;
use std::sync::Arc;
use std::time::Duration;

/// The network between one process of the operator and all members.
#[derive(Debug, Clone)]
pub struct SimNetwork {
    pub world: World,
    pub caller: Caller,
}

fn unavailable(message: &str) -> CallError {
    let status = tonic::Status::unavailable(message.to_owned());
    CallError::from(etcd_client::Error::GRpcStatus(status))
}

fn host(endpoint: &str) -> &str {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    authority.rsplit_once(':').map_or(authority, |(host, _)| host)
}

impl Dialer for SimNetwork {
    fn dial<'a>(
        &'a self,
        endpoint: &'a str,
        _: Option<&'a str>,
        access: Option<&'a Access>,
        _: Option<&'a Authenticator>,
    ) -> Dialing<'a> {
        Box::pin(async move {
            clock::sleep(Duration::from_millis(1)).await;
            let connection = SimConnection {
                network: self.clone(),
                address: host(endpoint).to_owned(),
                access: access.filter(|_| endpoint.starts_with("https://")).cloned(),
            };
            Ok::<_, Error>(Arc::new(connection) as Arc<dyn EtcdApi>)
        })
    }

    fn open<'a>(&'a self, address: &'a str, port: i32) -> Opening<'a> {
        Box::pin(async move {
            clock::sleep(Duration::from_millis(1)).await;
            let refused = || std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
            let (tls, partitioned) = {
                let state = self.world.lock();
                if port == i32::from(quorate::backup::pod::REPORT_PORT) {
                    return crate::kubernetes::recorder::connect(&state, address).ok_or_else(refused);
                }
                let process = state.etcd.process_at(address).ok_or_else(refused)?;
                let partitioned = state.etcd.is_silent(process);
                (process.tls.clone(), partitioned)
            };
            if partitioned {
                std::future::pending::<()>().await;
            }
            let now = self.world.now();
            tls.and_then(|tls| tls.connect(port == 2380, now)).ok_or_else(refused)
        })
    }
}

/// A connection to one member.
struct SimConnection {
    network: SimNetwork,
    address: String,
    access: Option<Access>,
}

impl SimConnection {
    /// Calls the member at this address; `handle` computes the response from its data.
    fn call<'a, T: Send + 'a>(
        &'a self,
        method: &'static str,
        side_effect: bool,
        handle: impl FnOnce(&mut State, &Process, &DataDir) -> Result<T, CallError> + Send + 'a,
    ) -> ResponseFuture<'a, T> {
        Box::pin(async move {
            let world = &self.network.world;
            clock::sleep(world.latency()).await;
            let action = world.intercept(&Call {
                caller: self.network.caller,
                description: format!("calls {}: {method}", self.address),
                side_effect,
                lease: false,
            });
            match action {
                CallAction::Hang => std::future::pending().await,
                CallAction::Fail(_) => return Err(unavailable("etcdserver: request timed out")),
                CallAction::TimeOut => {
                    clock::sleep(Duration::from_secs(60)).await;
                    return Err(unavailable("etcdserver: request timed out"));
                }
                CallAction::Delay(delay) => clock::sleep(delay).await,
                CallAction::Deliver | CallAction::LoseResponse | CallAction::DeliverThenHang => {}
            }
            let response = world.update(|state| self.respond(state, handle));
            match (response, action) {
                (None, _) | (_, CallAction::DeliverThenHang) => std::future::pending().await,
                (_, CallAction::LoseResponse) => Err(unavailable("connection reset before the response arrived")),
                (Some(response), _) => response,
            }
        })
    }

    /// The member's response; `None` if its node is partitioned.
    fn respond<T>(
        &self,
        state: &mut State,
        handle: impl FnOnce(&mut State, &Process, &DataDir) -> Result<T, CallError>,
    ) -> Option<Result<T, CallError>> {
        let Some(process) = state.etcd.process_at(&self.address).cloned() else {
            return Some(Err(unavailable("connection refused")));
        };
        if state.etcd.is_silent(&process) {
            return None;
        }
        let accepted = match &process.tls {
            Some(tls) => tls.accepts_client(self.access.as_ref(), state.store.now()),
            None => self.access.is_none(),
        };
        if !accepted {
            return Some(Err(unavailable("transport: authentication handshake failed")));
        }
        Some(match state.etcd.data(&process).cloned() {
            Some(data) => handle(state, &process, &data),
            None => Err(unavailable("etcdserver: server stopped")),
        })
    }
}

fn listed(member: &Member) -> Listed {
    Listed {
        id: member.id,
        name: member.name.clone(),
        peer_urls: vec![member.peer_url.clone()],
        client_urls: Vec::new(),
        is_learner: member.learner,
    }
}

fn alarm_name(alarm: Alarm) -> &'static str {
    match alarm {
        Alarm::NoSpace => "nospace",
        Alarm::Corrupt => "corrupt",
    }
}

/// The leader, as a member that is connected to it sees it.
fn known_leader(state: &State, data: &DataDir) -> Option<Leader> {
    let healthy = state.etcd.healthy_members(data.cluster_id);
    let leader = state.etcd.leaders.get(&data.cluster_id);
    leader.copied().filter(|_| healthy.contains(&data.member_id))
}

impl EtcdApi for SimConnection {
    fn status(&self) -> ResponseFuture<'_, Status> {
        self.call("status", false, |state, process, data| {
            let (term, length) = data.last_position();
            let index = u64::try_from(length).unwrap_or(0);
            let size = |bytes: u64| if bytes == 0 { 20_480 } else { bytes };
            let own = |member: &Member| member.id == data.member_id;
            Ok(Status {
                member_id: data.member_id,
                cluster_id: data.cluster_id,
                revision: data.revision(),
                term,
                leader: known_leader(state, data).map_or(0, |leader| leader.member_id),
                raft_index: index,
                applied_index: index,
                is_learner: data.members.iter().any(|member| own(member) && member.learner),
                version: process.version.clone(),
                db_size: size(data.database.total),
                db_size_in_use: size(data.database.in_use),
                db_size_quota: 8 << 30,
                storage_version: data.version.map_or_else(String::new, |version| format!("{version}.0")),
                downgrade: state.etcd.downgrade(data.cluster_id).map(|to| format!("{to}.0")),
                errors: data.alarms.iter().map(|(_, alarm)| format!("alarm:{alarm}")).collect(),
            })
        })
    }

    fn members(&self) -> ResponseFuture<'_, Vec<Listed>> {
        self.call("member list", false, |_, _, data| {
            Ok(data.members.iter().map(listed).collect())
        })
    }

    fn linearizable(&self) -> ResponseFuture<'_, ()> {
        self.call("linearizable read", false, |state, _, data| {
            match known_leader(state, data) {
                Some(_) => Ok(()),
                None => Err(unavailable("etcdserver: request timed out")),
            }
        })
    }

    fn add(&self, peer_urls: Vec<String>, learner: bool) -> ResponseFuture<'_, Listed> {
        self.call("member add", true, move |state, _, data| {
            let peer_url = peer_urls.into_iter().next().unwrap_or_default();
            let added = Member {
                id: hash_id(&[&peer_url, &state.random.next_u64().to_string()]),
                name: String::new(),
                peer_url,
                learner,
            };
            checks::check_member_add(state, data, &added);
            checks::check_membership_change(state, data, "a member is added");
            let response = listed(&added);
            let change = |members: &mut Vec<Member>| {
                if members.iter().any(|member| member.peer_url == added.peer_url) {
                    return Err("etcdserver: Peer URLs already exists");
                }
                if added.learner && members.iter().any(|member| member.learner) {
                    return Err("etcdserver: too many learner members in cluster");
                }
                members.push(added);
                Ok(())
            };
            let changed = state.etcd.change_members(data.cluster_id, change);
            changed.map(|()| response).map_err(unavailable)
        })
    }

    fn promote(&self, id: u64) -> ResponseFuture<'_, ()> {
        self.call("member promote", true, move |state, _, data| {
            checks::check_membership_change(state, data, "a member is promoted");
            let latest = state.etcd.latest_data(data.cluster_id);
            let length = latest.map_or(0, |latest| latest.log.len());
            let in_sync = state.etcd.processes.values().any(|process| {
                let learner = state.etcd.data(process).filter(|data| data.member_id == id);
                learner.is_some_and(|learner| learner.log.len() * 10 >= length * 9)
            });
            let change = |members: &mut Vec<Member>| match members.iter_mut().find(|member| member.id == id) {
                None => Err("etcdserver: member not found"),
                Some(member) if !member.learner => Err("etcdserver: can only promote a learner member"),
                Some(_) if !in_sync => {
                    Err("etcdserver: can only promote a learner member which is in sync with leader")
                }
                Some(member) => {
                    member.learner = false;
                    Ok(())
                }
            };
            state.etcd.change_members(data.cluster_id, change).map_err(unavailable)
        })
    }

    fn remove(&self, id: u64) -> ResponseFuture<'_, ()> {
        self.call("member remove", true, move |state, _, data| {
            checks::check_member_remove(state, data, id);
            checks::check_membership_change(state, data, "a member is removed");
            let change = |members: &mut Vec<Member>| match members.iter().position(|member| member.id == id) {
                Some(index) => {
                    members.remove(index);
                    Ok(())
                }
                None => Err("etcdserver: member not found"),
            };
            state
                .etcd
                .change_members(data.cluster_id, change)
                .map_err(unavailable)?;
            state.etcd.tick();
            Ok(())
        })
    }

    fn update(&self, id: u64, peer_urls: Vec<String>) -> ResponseFuture<'_, ()> {
        self.call("member update", true, move |state, _, data| {
            let change = |members: &mut Vec<Member>| match members.iter_mut().find(|member| member.id == id) {
                Some(member) => {
                    member.peer_url = peer_urls.into_iter().next().unwrap_or_default();
                    Ok(())
                }
                None => Err("etcdserver: member not found"),
            };
            state.etcd.change_members(data.cluster_id, change).map_err(unavailable)
        })
    }

    fn move_leader(&self, target: u64) -> ResponseFuture<'_, ()> {
        self.call("move leader", true, move |state, _, data| {
            let cluster = data.cluster_id;
            let leader = state.etcd.leaders.get(&cluster).copied();
            let Some(leader) = leader.filter(|leader| leader.member_id == data.member_id) else {
                return Err(unavailable("etcdserver: not leader"));
            };
            if !state.etcd.healthy_members(cluster).contains(&target) || leader.member_id == target {
                return Err(unavailable("etcdserver: leader transferee is not ready"));
            }
            let next = Leader {
                member_id: target,
                term: leader.term + 1,
            };
            state.etcd.leaders.insert(cluster, next);
            state.etcd.append(cluster, EntryKind::Noop);
            Ok(())
        })
    }

    fn defragment(&self) -> ResponseFuture<'_, ()> {
        self.call("defragment", true, move |state, process, data| {
            checks::check_disruption(state, data, "is defragmented");
            if let Some(data) = state.etcd.volume_data_mut(&process.volume) {
                data.database.total = data.database.in_use;
            }
            Ok(())
        })
    }

    fn compact(&self, revision: i64, _: bool) -> ResponseFuture<'_, ()> {
        self.call("compact", true, move |state, _, data| {
            if revision > data.revision() {
                return Err(unavailable("etcdserver: mvcc: required revision is a future revision"));
            }
            for data in state.etcd.cluster_data_mut(data.cluster_id) {
                data.database.in_use = data.database.compacted;
            }
            Ok(())
        })
    }

    fn alarms(&self) -> ResponseFuture<'_, Vec<(u64, Alarm)>> {
        self.call("alarm list", false, |_, _, data| {
            let alarm = |name: &str| match name {
                "corrupt" => Alarm::Corrupt,
                _ => Alarm::NoSpace,
            };
            Ok(data.alarms.iter().map(|(id, name)| (*id, alarm(name))).collect())
        })
    }

    fn disarm(&self, id: u64, alarm: Alarm) -> ResponseFuture<'_, ()> {
        self.call("alarm disarm", true, move |state, _, data| {
            for data in state.etcd.cluster_data_mut(data.cluster_id) {
                data.alarms.remove(&(id, alarm_name(alarm)));
            }
            Ok(())
        })
    }

    fn downgrade(&self, to: Option<String>) -> ResponseFuture<'_, ()> {
        self.call("downgrade", true, move |state, _, data| {
            let to = to.as_deref().and_then(MinorVersion::parse);
            state.etcd.set_downgrade(data.cluster_id, to).map_err(unavailable)
        })
    }

    fn hash_kv(&self, revision: i64) -> ResponseFuture<'_, HashKv> {
        self.call("hashkv", false, move |_, _, data| {
            let writes: Vec<String> = data.writes().map(|id| id.to_string()).collect();
            let hash = hash_id(&writes.iter().map(String::as_str).collect::<Vec<_>>());
            Ok(HashKv {
                hash: u32::try_from(hash & 0xffff_ffff).unwrap_or(0),
                revision: if revision == 0 { data.revision() } else { revision },
                compact_revision: 0,
            })
        })
    }

    fn count_keys(&self, _: i64) -> ResponseFuture<'_, u64> {
        self.call("count", false, |_, _, data| {
            Ok(u64::try_from(data.writes().count()).unwrap_or(0))
        })
    }

    fn snapshot(&self) -> ResponseFuture<'_, SnapshotStreaming> {
        Box::pin(async { Err(unavailable("the simulator takes snapshots in pods only")) })
    }
}

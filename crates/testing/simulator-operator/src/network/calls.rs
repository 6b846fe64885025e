//! The calls of a simulated member for membership, maintenance and limits. Members have no keys, and only pods take snapshots.

use super::auth::Rule;
use crate::checks;
use crate::etcd::data::{DataDir, EntryKind, Member, hash_id};
use crate::etcd::{Leader, Process};
use crate::world::State;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::quoratepb::Limits;
use quorate::planner::spec::MinorVersion;
use tonic::Status;

/// The member that handles a call.
pub struct Context<'a> {
    pub state: &'a mut State,
    pub process: Process,
    /// A copy of its data before the call.
    pub data: DataDir,
}

/// Determines which faults are injected into a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The call neither changes nor returns anything, so faults would only add equivalent runs.
    Nothing,
    Read,
    /// The call is a crash point.
    Write,
}

type Handler = dyn Fn(&mut Context<'_>, &[u8]) -> Result<Vec<u8>, Status> + Send;

pub struct Method {
    pub rule: Rule,
    /// Takes the member's address and the encoded request.
    pub effect: fn(&State, &str, &[u8]) -> Effect,
    pub handle: Box<Handler>,
}

impl Method {
    pub fn read<Q: Message + Default, R: Message>(
        handle: impl Fn(&mut Context<'_>, Q) -> Result<R, Status> + Send + 'static,
    ) -> Method {
        Method {
            rule: Rule::Root,
            effect: |_, _, _| Effect::Read,
            handle: Box::new(move |context, message| {
                let request = Q::decode(message).map_err(|error| Status::internal(error.to_string()))?;
                Ok(handle(context, request)?.encode_to_vec())
            }),
        }
    }

    pub fn write<Q: Message + Default, R: Message>(
        handle: impl Fn(&mut Context<'_>, Q) -> Result<R, Status> + Send + 'static,
    ) -> Method {
        Method {
            effect: |_, _, _| Effect::Write,
            ..Method::read(handle)
        }
    }
}

pub fn find(name: &str) -> Option<Method> {
    Some(match name {
        "Status" => Method::read(status),
        "MemberList" => Method::read(list_members),
        "HashKV" => Method::read(hash_kv),
        "Range" => Method {
            rule: Rule::Keys,
            effect: range_effect,
            ..Method::read(count_keys)
        },
        "Alarm" => Method {
            effect: alarm_effect,
            ..Method::read(alarm)
        },
        "SetLimits" => Method {
            effect: limits_effect,
            ..Method::read(set_limits)
        },
        "MemberAdd" => Method::write(add),
        "MemberPromote" => Method::write(promote),
        "MemberRemove" => Method::write(remove),
        "MemberUpdate" => Method::write(update),
        "MoveLeader" => Method::write(move_leader),
        "Defragment" => Method::write(defragment),
        "Compact" => Method::write(compact),
        "Downgrade" => Method::write(downgrade),
        _ => return None,
    })
}

pub fn timed_out() -> Status {
    Status::unavailable("etcdserver: request timed out")
}

impl Context<'_> {
    /// The leader, if this member is connected to it.
    pub fn leader(&self) -> Option<Leader> {
        let healthy = self.state.etcd.healthy_members(self.data.cluster_id);
        let leader = self.state.etcd.leaders.get(&self.data.cluster_id);
        leader.copied().filter(|_| healthy.contains(&self.data.member_id))
    }

    pub fn is_learner(&self) -> bool {
        self.data
            .members
            .iter()
            .any(|member| member.id == self.data.member_id && member.learner)
    }

    fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.data.cluster_id,
            member_id: self.data.member_id,
            revision: self.data.revision(),
            raft_term: self.data.last_position().0,
        }
    }
}

fn listed(member: &Member) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: vec![member.peer_url.clone()],
        client_ur_ls: Vec::new(),
        is_learner: member.learner,
    }
}

fn status(context: &mut Context<'_>, _: pb::StatusRequest) -> Result<pb::StatusResponse, Status> {
    let data = &context.data;
    let (raft_term, length) = data.last_position();
    let index = u64::try_from(length).unwrap_or(0);
    let size = |bytes: u64| if bytes == 0 { 20_480 } else { bytes.cast_signed() };
    let downgrade = context.state.etcd.downgrade(data.cluster_id);
    Ok(pb::StatusResponse {
        header: Some(context.header()),
        raft_term,
        leader: context.leader().map_or(0, |leader| leader.member_id),
        raft_index: index,
        raft_applied_index: index,
        is_learner: context.is_learner(),
        version: context.process.version.clone(),
        db_size: size(data.database.total),
        db_size_in_use: size(data.database.in_use),
        db_size_quota: 8 << 30,
        storage_version: data.version.map_or_else(String::new, |version| format!("{version}.0")),
        downgrade_info: downgrade.map(|to| pb::DowngradeInfo {
            enabled: true,
            target_version: format!("{to}.0"),
        }),
        errors: data.alarms.iter().map(|(_, alarm)| format!("alarm:{alarm}")).collect(),
    })
}

fn list_members(context: &mut Context<'_>, _: pb::MemberListRequest) -> Result<pb::MemberListResponse, Status> {
    Ok(pb::MemberListResponse {
        header: None,
        members: context.data.members.iter().map(listed).collect(),
    })
}

fn range_effect(_: &State, _: &str, message: &[u8]) -> Effect {
    match pb::RangeRequest::decode(message) {
        Ok(request) if request.count_only => Effect::Read,
        _ => Effect::Nothing,
    }
}

fn count_keys(context: &mut Context<'_>, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
    if !request.count_only {
        return Err(Status::unimplemented("keys are not simulated"));
    }
    if !request.serializable {
        context.leader().ok_or_else(timed_out)?;
    }
    Ok(pb::RangeResponse {
        header: Some(context.header()),
        count: i64::try_from(context.data.writes().count()).unwrap_or(0),
        ..Default::default()
    })
}

fn hash_kv(context: &mut Context<'_>, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Status> {
    let latest = context.data.revision();
    let revision = if request.revision == 0 {
        latest
    } else {
        request.revision
    };
    if revision > latest {
        return Err(Status::out_of_range(
            "etcdserver: mvcc: required revision is a future revision",
        ));
    }
    let mut writes: Vec<String> = context.data.writes().map(|id| id.to_string()).collect();
    writes.truncate(
        writes
            .len()
            .saturating_sub(usize::try_from(latest - revision).unwrap_or(0)),
    );
    let hash = hash_id(&writes.iter().map(String::as_str).collect::<Vec<_>>());
    Ok(pb::HashKvResponse {
        header: Some(context.header()),
        hash: u32::try_from(hash & 0xffff_ffff).unwrap_or(0),
        hash_revision: revision,
        compact_revision: 0,
    })
}

fn add(
    Context { state, data, .. }: &mut Context<'_>,
    request: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse, Status> {
    let peer_url = request.peer_ur_ls.into_iter().next().unwrap_or_default();
    let added = Member {
        id: hash_id(&[&peer_url, &state.random.next_u64().to_string()]),
        name: String::new(),
        peer_url,
        learner: request.is_learner,
    };
    checks::check_member_add(state, data, &added);
    checks::check_membership_change(state, data, "a member is added");
    let response = pb::MemberAddResponse {
        member: Some(listed(&added)),
        ..Default::default()
    };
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
    changed.map(|()| response).map_err(Status::unavailable)
}

fn promote(Context { state, data, .. }: &mut Context<'_>, request: pb::MemberPromoteRequest) -> Result<(), Status> {
    checks::check_membership_change(state, data, "a member is promoted");
    let latest = state.etcd.latest_data(data.cluster_id);
    let length = latest.map_or(0, |latest| latest.log.len());
    let in_sync = state.etcd.processes.values().any(|process| {
        let learner = state.etcd.data(process).filter(|data| data.member_id == request.id);
        learner.is_some_and(|learner| learner.log.len() * 10 >= length * 9)
    });
    let change = |members: &mut Vec<Member>| match members.iter_mut().find(|member| member.id == request.id) {
        None => Err("etcdserver: member not found"),
        Some(member) if !member.learner => Err("etcdserver: can only promote a learner member"),
        Some(_) if !in_sync => Err("etcdserver: can only promote a learner member which is in sync with leader"),
        Some(member) => {
            member.learner = false;
            Ok(())
        }
    };
    state
        .etcd
        .change_members(data.cluster_id, change)
        .map_err(Status::unavailable)
}

fn remove(Context { state, data, .. }: &mut Context<'_>, request: pb::MemberRemoveRequest) -> Result<(), Status> {
    checks::check_member_remove(state, data, request.id);
    checks::check_membership_change(state, data, "a member is removed");
    let change = |members: &mut Vec<Member>| match members.iter().position(|member| member.id == request.id) {
        Some(index) => {
            members.remove(index);
            Ok(())
        }
        None => Err("etcdserver: member not found"),
    };
    state
        .etcd
        .change_members(data.cluster_id, change)
        .map_err(Status::unavailable)?;
    state.etcd.tick();
    Ok(())
}

fn update(Context { state, data, .. }: &mut Context<'_>, request: pb::MemberUpdateRequest) -> Result<(), Status> {
    let change = |members: &mut Vec<Member>| match members.iter_mut().find(|member| member.id == request.id) {
        Some(member) => {
            member.peer_url = request.peer_ur_ls.into_iter().next().unwrap_or_default();
            Ok(())
        }
        None => Err("etcdserver: member not found"),
    };
    state
        .etcd
        .change_members(data.cluster_id, change)
        .map_err(Status::unavailable)
}

fn move_leader(Context { state, data, .. }: &mut Context<'_>, request: pb::MoveLeaderRequest) -> Result<(), Status> {
    let cluster = data.cluster_id;
    let leader = state.etcd.leaders.get(&cluster).copied();
    let Some(leader) = leader.filter(|leader| leader.member_id == data.member_id) else {
        return Err(Status::unavailable("etcdserver: not leader"));
    };
    if !state.etcd.healthy_members(cluster).contains(&request.target_id) || leader.member_id == request.target_id {
        return Err(Status::unavailable("etcdserver: leader transferee is not ready"));
    }
    let next = Leader {
        member_id: request.target_id,
        term: leader.term + 1,
    };
    state.etcd.leaders.insert(cluster, next);
    state.etcd.append(cluster, EntryKind::Noop);
    Ok(())
}

fn defragment(Context { state, data, process }: &mut Context<'_>, _: pb::DefragmentRequest) -> Result<(), Status> {
    checks::check_defragmentation(state, data);
    if let Some(data) = state.etcd.volume_data_mut(&process.volume) {
        data.database.total = data.database.in_use;
    }
    Ok(())
}

fn compact(Context { state, data, .. }: &mut Context<'_>, request: pb::CompactionRequest) -> Result<(), Status> {
    if request.revision > data.revision() {
        return Err(Status::unavailable(
            "etcdserver: mvcc: required revision is a future revision",
        ));
    }
    for data in state.etcd.cluster_data_mut(data.cluster_id) {
        data.database.in_use = data.database.compacted;
    }
    Ok(())
}

fn downgrade(Context { state, data, .. }: &mut Context<'_>, request: pb::DowngradeRequest) -> Result<(), Status> {
    // A cancellation has no version.
    let to = MinorVersion::parse(&request.version);
    state
        .etcd
        .set_downgrade(data.cluster_id, to)
        .map_err(Status::unavailable)
}

fn alarm_effect(_: &State, _: &str, message: &[u8]) -> Effect {
    match pb::AlarmRequest::decode(message) {
        Ok(request) if request.action() == AlarmAction::Get => Effect::Nothing,
        _ => Effect::Write,
    }
}

fn alarm(
    Context { state, data, .. }: &mut Context<'_>,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Status> {
    let kind = |name: &str| match name {
        "corrupt" => pb::AlarmType::Corrupt,
        _ => pb::AlarmType::Nospace,
    };
    if request.action() == AlarmAction::Deactivate {
        for data in state.etcd.cluster_data_mut(data.cluster_id) {
            data.alarms
                .retain(|(id, name)| *id != request.member_id || kind(name) != request.alarm());
        }
    }
    let alarms = data.alarms.iter().map(|(id, name)| pb::AlarmMember {
        member_id: *id,
        alarm: kind(name).into(),
    });
    Ok(pb::AlarmResponse {
        header: None,
        alarms: alarms.collect(),
    })
}

/// The operator sends the limits again with every reconciliation. Only a change is a crash point.
fn limits_effect(state: &State, address: &str, message: &[u8]) -> Effect {
    let volume = state
        .etcd
        .process_at(address)
        .and_then(|process| state.etcd.volumes.get(&process.volume));
    match Limits::decode(message) {
        Ok(limits) if volume.is_some_and(|volume| volume.limits != limits) => Effect::Write,
        Ok(limits) if limits.clients.is_empty() => Effect::Nothing,
        _ => Effect::Read,
    }
}

fn set_limits(Context { state, process, .. }: &mut Context<'_>, limits: Limits) -> Result<(), Status> {
    state.etcd.volumes.entry(process.volume.clone()).or_default().limits = limits;
    Ok(())
}

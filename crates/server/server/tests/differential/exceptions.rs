//! Where this server deliberately differs from etcd. COMPAT.md and docs/server-internals.md list each case.
//!
//! Where etcd's documented result can be had with other requests, etcd gets those, so the responses are still compared.

use prost::Message;
use proto::authpb::permission::Type;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, HashKvRequest, HashKvResponse, RangeRequest, RangeResponse, RangeStreamResponse,
    TxnRequest,
};
use tonic::Code;

use crate::fixture::raw_client::{Client, Response};

/// Calls etcd so that it does what its documentation says.
pub async fn call_etcd(etcd: &mut Client, method: &str, request: &[u8], token: Option<&str>) -> Response {
    match method {
        "KV/Range" => etcd.call(method, &rewrite(request, sort_before_limit), token).await,
        "KV/Txn" => {
            etcd.call(method, &rewrite(request, sort_ranges_before_limit), token)
                .await
        }
        "KV/RangeStream" => stream_sorted_range(etcd, request, token).await,
        "Maintenance/HashKV" => etcd.call(method, &rewrite(request, hash_latest_revision), token).await,
        "Maintenance/Alarm" => disarm_all_members(etcd, request, token).await,
        "Auth/RoleGrantPermission" => replace_wider_permission(etcd, request, token).await,
        _ => etcd.call(method, request, token).await,
    }
}

/// Keeps the bytes of a request that needs no change, with its unknown fields.
fn rewrite<M: Message + Default + Clone + PartialEq>(request: &[u8], change: fn(&mut M)) -> Vec<u8> {
    let Ok(original) = M::decode(request) else {
        return request.to_vec();
    };
    let mut changed = original.clone();
    change(&mut changed);
    if changed == original {
        return request.to_vec();
    }
    changed.encode_to_vec()
}

fn first<M: Message + Default>(response: &Response) -> Option<M> {
    M::decode(response.messages.first()?.clone()).ok()
}

/// With a sort target and no order, etcd applies the limit in key order, and sorts only what is left.
fn sort_before_limit(range: &mut RangeRequest) {
    if range.sort_order == SortOrder::None as i32 && range.sort_target != SortTarget::Key as i32 {
        range.sort_order = SortOrder::Ascend.into();
    }
}

fn sort_ranges_before_limit(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestRange(range)) => sort_before_limit(range),
            Some(Op::RequestTxn(nested)) => sort_ranges_before_limit(nested),
            _ => {}
        }
    }
}

/// etcd sorts each chunk of such a stream, and repeats or skips keys.
async fn stream_sorted_range(etcd: &mut Client, request: &[u8], token: Option<&str>) -> Response {
    let streamed = etcd.call("KV/RangeStream", request, token).await;
    let sorted = rewrite(request, sort_before_limit);
    if sorted == request || streamed.error.is_some() {
        return streamed;
    }
    let mut response = etcd.call("KV/Range", &sorted, token).await;
    let range_response = first::<RangeResponse>(&response);
    response.messages = vec![RangeStreamResponse { range_response }.encode_to_vec().into()];
    response
}

/// At a negative revision, etcd returns the same hash for any data.
fn hash_latest_revision(request: &mut HashKvRequest) {
    request.revision = request.revision.max(0);
}

/// The member ID 0 means all members, and etcd disarms only an alarm that was raised with that ID.
async fn disarm_all_members(etcd: &mut Client, request: &[u8], token: Option<&str>) -> Response {
    let method = "Maintenance/Alarm";
    let mut response = etcd.call(method, request, token).await;
    let (Ok(disarm), Some(mut cleared)) = (AlarmRequest::decode(request), first::<AlarmResponse>(&response)) else {
        return response;
    };
    if disarm.action() != AlarmAction::Deactivate || disarm.member_id != 0 {
        return response;
    }

    let active: AlarmResponse = first(&etcd.call(method, &[], token).await).unwrap();
    for alarm in active.alarms.into_iter().filter(|alarm| alarm.alarm == disarm.alarm) {
        let member_id = alarm.member_id;
        etcd.call(method, &AlarmRequest { member_id, ..disarm }.encode_to_vec(), token)
            .await;
        cleared.alarms.push(alarm);
    }
    response.messages = vec![cleared.encode_to_vec().into()];
    response
}

/// etcd keeps a role's previous permission for a range if another one starts at the same key.
async fn replace_wider_permission(etcd: &mut Client, request: &[u8], token: Option<&str>) -> Response {
    let method = "Auth/RoleGrantPermission";
    let response = etcd.call(method, request, token).await;
    if response.error.is_some() {
        return response;
    }
    let AuthRoleGrantPermissionRequest { name: role, perm } = Message::decode(request).unwrap();
    let granted = perm.unwrap();

    let get = AuthRoleGetRequest { role: role.clone() }.encode_to_vec();
    let stored: AuthRoleGetResponse = first(&etcd.call("Auth/RoleGet", &get, token).await).unwrap();
    let mut same_range = stored
        .perm
        .iter()
        .filter(|have| (&have.key, &have.range_end) == (&granted.key, &granted.range_end));
    if granted.perm_type == Type::Readwrite as i32 || same_range.all(|have| have.perm_type == granted.perm_type) {
        return response;
    }

    let revoke = AuthRoleRevokePermissionRequest {
        role,
        key: granted.key,
        range_end: granted.range_end,
    };
    etcd.call("Auth/RoleRevokePermission", &revoke.encode_to_vec(), token)
        .await;
    etcd.call(method, request, token).await
}

/// After a compaction at revision 0, etcd returns its hash for revision 0, until ten more compactions. Here 0 is always
/// the current revision.
pub fn is_hash_of_compaction_at_zero(request: &[u8], theirs: &Response) -> bool {
    HashKvRequest::decode(request).is_ok_and(|request| request.revision <= 0)
        && first::<HashKvResponse>(theirs).is_some_and(|response| response.hash_revision == 0)
}

/// The name of a difference that remains between the two responses, if it is deliberate.
pub fn name_of_difference(method: &str, request: &[u8], ours: &Response, theirs: &Response) -> Option<&'static str> {
    let (code, text) = ours.error.as_ref().map_or((Code::Ok, ""), |(code, text)| (*code, text));
    let is_denied =
        matches!(code, Code::Unauthenticated | Code::PermissionDenied) || text == "etcdserver: user name is empty";
    match method {
        "Maintenance/HashKV" if is_hash_of_compaction_at_zero(request, theirs) => Some("hash after a compaction at 0"),
        "Cluster/MemberAdd" | "Cluster/MemberUpdate" if is_denied && theirs.error.is_some() => {
            Some("permissions are checked first")
        }
        "Cluster/MemberUpdate" if text == "etcdserver: given member URLs are invalid" => Some("invalid peer URLs"),
        _ => None,
    }
}

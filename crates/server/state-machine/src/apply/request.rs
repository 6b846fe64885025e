//! Decodes the data of a log entry into a request.
//!
//! Invariants:
//! - If a broken proposer set several requests, the first in etcd's order is used (etcd
//!   server/etcdserver/apply/uber_applier.go).
//! - An entry is decoded if etcd decodes it, and to the same request. An unknown kind of request is an error.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use proto::etcdserverpb as pb;
use proto::membershippb;

use super::{EntryError, nested, v2};
use crate::lease::LeaseEffect;
use crate::wire;

/// `lease_grant`, `lease_revoke` and `lease_checkpoint` of `InternalRaftRequest`.
const LEASE_FIELDS: [u64; 3] = [8, 9, 11];
/// `auth_user_add` of `InternalRaftRequest`, and its `options`.
const USER_ADD_FIELD: u64 = 1100;
const USER_OPTIONS_FIELD: u64 = 3;

macro_rules! requests {
    ($($name:ident = $field:ident: $message:ty;)*) => {
        /// A request in the log. The variants are the fields of etcd's `InternalRaftRequest`.
        #[derive(Debug, Clone, PartialEq)]
        pub enum Request {
            $($name($message),)*
        }

        impl Request {
            /// Returns the first request that is set, in etcd's order.
            fn pick(request: pb::InternalRaftRequest) -> Option<Request> {
                $(if let Some(message) = request.$field {
                    return Some(Request::$name(message));
                })*
                None
            }

            /// The request type, as named in etcd's metrics.
            pub fn kind(&self) -> &'static str {
                match self {
                    $(Request::$name(_) => stringify!($name),)*
                }
            }
        }
    };
}

requests! {
    ClusterVersionSet = cluster_version_set: membershippb::ClusterVersionSetRequest;
    ClusterMemberAttrSet = cluster_member_attr_set: membershippb::ClusterMemberAttrSetRequest;
    DowngradeInfoSet = downgrade_info_set: membershippb::DowngradeInfoSetRequest;
    DowngradeVersionTest = downgrade_version_test: pb::DowngradeVersionTestRequest;
    Range = range: pb::RangeRequest;
    Put = put: pb::PutRequest;
    DeleteRange = delete_range: pb::DeleteRangeRequest;
    Txn = txn: pb::TxnRequest;
    Compaction = compaction: pb::CompactionRequest;
    LeaseGrant = lease_grant: pb::LeaseGrantRequest;
    LeaseRevoke = lease_revoke: pb::LeaseRevokeRequest;
    LeaseCheckpoint = lease_checkpoint: pb::LeaseCheckpointRequest;
    Alarm = alarm: pb::AlarmRequest;
    Authenticate = authenticate: pb::InternalAuthenticateRequest;
    AuthEnable = auth_enable: pb::AuthEnableRequest;
    AuthDisable = auth_disable: pb::AuthDisableRequest;
    AuthStatus = auth_status: pb::AuthStatusRequest;
    AuthUserAdd = auth_user_add: pb::AuthUserAddRequest;
    AuthUserDelete = auth_user_delete: pb::AuthUserDeleteRequest;
    AuthUserChangePassword = auth_user_change_password: pb::AuthUserChangePasswordRequest;
    AuthUserGrantRole = auth_user_grant_role: pb::AuthUserGrantRoleRequest;
    AuthUserGet = auth_user_get: pb::AuthUserGetRequest;
    AuthUserRevokeRole = auth_user_revoke_role: pb::AuthUserRevokeRoleRequest;
    AuthRoleAdd = auth_role_add: pb::AuthRoleAddRequest;
    AuthRoleGrantPermission = auth_role_grant_permission: pb::AuthRoleGrantPermissionRequest;
    AuthRoleGet = auth_role_get: pb::AuthRoleGetRequest;
    AuthRoleRevokePermission = auth_role_revoke_permission: pb::AuthRoleRevokePermissionRequest;
    AuthRoleDelete = auth_role_delete: pb::AuthRoleDeleteRequest;
    AuthUserList = auth_user_list: pb::AuthUserListRequest;
    AuthRoleList = auth_role_list: pb::AuthRoleListRequest;
}

/// A decoded log entry: a request and its header.
#[derive(Debug, Clone, PartialEq)]
pub struct DecodedRequest {
    /// The id of the proposal.
    pub id: u64,
    /// The user who made the request; empty if authentication is disabled.
    pub username: String,
    /// The auth revision at which the user was authenticated.
    pub auth_revision: u64,
    pub request: Request,
}

impl DecodedRequest {
    /// Decodes the data of a normal entry, which must not be empty.
    ///
    /// # Errors
    /// If the data is malformed; every etcd member would panic on it.
    pub fn read(data: &Bytes) -> Result<DecodedRequest, EntryError> {
        match read_frequent(data) {
            Some(request) => Ok(request),
            None => DecodedRequest::read_any(data),
        }
    }

    fn read_any(data: &Bytes) -> Result<DecodedRequest, EntryError> {
        let message = match pb::InternalRaftRequest::decode(data.clone()) {
            Ok(message) => message,
            // Up to etcd 3.5, members published their attributes in a bare v2 request.
            Err(error) => match read_bare(data) {
                Some(request) => return request,
                // Unlike our decoder, etcd accepts mistyped fields and deeply nested messages.
                None => read_leniently(data).ok_or(EntryError::Undecodable(error))?,
            },
        };

        let header = message.header.clone();
        let id = match (message.id, &header) {
            (0, None) => return Err(EntryError::NoId),
            (0, Some(header)) => header.id,
            (id, _) => id,
        };
        let header = header.unwrap_or_default();

        let request = match Request::pick(message) {
            Some(request) => request,
            // Decoding skips field 2, which holds an embedded v2 request or the method of a bare one. Either kind can
            // therefore look like a message without a request.
            None => match v2::embedded(data).or_else(|| v2::bare(data).map(|(_, request)| request)) {
                Some(request) => request?,
                None => return Err(EntryError::UnknownRequest),
            },
        };
        Ok(DecodedRequest {
            id,
            username: header.username,
            auth_revision: header.auth_revision,
            request,
        })
    }
}

/// Decodes the frequent requests, which are a message and a header. `InternalRaftRequest` has so many fields that
/// filling, moving and dropping it takes longer than decoding the request. `None` leaves everything else, and all
/// errors, to it.
fn read_frequent(data: &Bytes) -> Option<DecodedRequest> {
    let mut rest = data.clone();
    let (mut header, mut request) = (None, None);
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(&mut rest).ok()?;
        let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        if wire_type != WireType::LengthDelimited || len > rest.len() {
            return None;
        }
        let message = rest.split_to(len);
        match field {
            4 if request.is_none() => request = Some(Request::Put(Message::decode(message).ok()?)),
            5 if request.is_none() => request = Some(Request::DeleteRange(Message::decode(message).ok()?)),
            6 if request.is_none() => request = Some(Request::Txn(Message::decode(message).ok()?)),
            100 if header.is_none() => header = Some(pb::RequestHeader::decode(message).ok()?),
            _ => return None,
        }
    }
    let (header, request) = (header?, request?);
    Some(DecodedRequest {
        id: header.id,
        username: header.username,
        auth_revision: header.auth_revision,
        request,
    })
}

/// The leases that the data of a normal entry concerns. Other requests are not decoded.
pub fn lease_effects(data: &Bytes) -> Vec<(i64, LeaseEffect)> {
    if !wire::has_any(data, &LEASE_FIELDS) {
        return Vec::new();
    }
    match DecodedRequest::read(data).map(|decoded| decoded.request) {
        Ok(Request::LeaseGrant(grant)) => vec![(grant.id, LeaseEffect::Grant)],
        Ok(Request::LeaseRevoke(revoke)) => vec![(revoke.id, LeaseEffect::Change)],
        Ok(Request::LeaseCheckpoint(request)) => {
            let checkpoints = request.checkpoints.iter();
            checkpoints
                .map(|checkpoint| (checkpoint.id, LeaseEffect::Change))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// The encoded options of the `AuthUserAddRequest` in the data of an entry, with their unknown fields.
pub(super) fn encoded_user_options(data: &[u8]) -> Option<&[u8]> {
    wire::find(wire::find(data, USER_ADD_FIELD)?, USER_OPTIONS_FIELD)
}

/// Decodes what only etcd accepts from its clients: mistyped fields, and deeply nested messages.
fn read_leniently(data: &[u8]) -> Option<pb::InternalRaftRequest> {
    let data = Bytes::from(wire::without_unknown_fields(".etcdserverpb.InternalRaftRequest", data)?);
    pb::InternalRaftRequest::decode(data.clone())
        .ok()
        .or_else(|| nested::read(&data))
}

fn read_bare(data: &[u8]) -> Option<Result<DecodedRequest, EntryError>> {
    let (id, request) = v2::bare(data)?;
    Some(request.map(|request| DecodedRequest {
        id,
        username: String::new(),
        auth_revision: 0,
        request,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(message: &pb::InternalRaftRequest) -> Result<DecodedRequest, EntryError> {
        DecodedRequest::read(&message.encode_to_vec().into())
    }

    #[test]
    fn id_comes_from_request_or_header() {
        let put = Some(pb::PutRequest::default());
        let header = Some(pb::RequestHeader {
            id: 7,
            username: "u".into(),
            auth_revision: 3,
        });
        let own = read(&pb::InternalRaftRequest {
            id: 5,
            put: put.clone(),
            ..Default::default()
        })
        .unwrap();
        assert_eq!((own.id, own.request.kind()), (5, "Put"));
        let theirs = read(&pb::InternalRaftRequest {
            header,
            put: put.clone(),
            ..Default::default()
        })
        .unwrap();
        assert_eq!((theirs.id, theirs.username.as_str(), theirs.auth_revision), (7, "u", 3));
        assert_eq!(
            read(&pb::InternalRaftRequest {
                put,
                ..Default::default()
            }),
            Err(EntryError::NoId)
        );
    }

    #[test]
    fn frequent_requests_are_read_like_all_others() {
        let header = pb::RequestHeader {
            id: 7,
            username: "u".into(),
            auth_revision: 3,
        };
        let put = pb::PutRequest {
            key: "k".into(),
            value: "v".into(),
            lease: 9,
            ..Default::default()
        };
        let delete = pb::DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        let requests = [
            pb::InternalRaftRequest {
                put: Some(put),
                ..Default::default()
            },
            pb::InternalRaftRequest {
                delete_range: Some(delete),
                ..Default::default()
            },
            pb::InternalRaftRequest {
                txn: Some(pb::TxnRequest::default()),
                ..Default::default()
            },
        ];
        for request in &requests {
            let message = pb::InternalRaftRequest {
                header: Some(header.clone()),
                ..request.clone()
            };
            let data = Bytes::from(message.encode_to_vec());
            assert_eq!(read_frequent(&data), DecodedRequest::read_any(&data).ok());
            for len in 0..data.len() {
                let part = data.slice(..len);
                assert!(read_frequent(&part).is_none_or(|read| DecodedRequest::read_any(&part) == Ok(read)));
            }
        }
        // In a log of a broken proposer, the first request in etcd's order is used.
        let [put, delete, _] = &requests;
        let both = pb::InternalRaftRequest {
            header: Some(header),
            delete_range: delete.delete_range.clone(),
            ..put.clone()
        };
        assert_eq!(read_frequent(&both.encode_to_vec().into()), None);
    }

    #[test]
    fn ignores_mistyped_fields() {
        // A put whose lease is a string, and a header with the id 7.
        let decoded =
            DecodedRequest::read(&Bytes::from_static(b"\x22\x06\x0a\x01k\x1a\x010\xa2\x06\x02\x08\x07")).unwrap();
        let put = pb::PutRequest {
            key: "k".into(),
            ..Default::default()
        };
        assert_eq!((decoded.id, decoded.request), (7, Request::Put(put)));
        // A revocation of lease 5, which has that field as a string too.
        let revocation = Bytes::from_static(b"\x4a\x05\x08\x05\x0a\x010\xa2\x06\x02\x08\x07");
        assert_eq!(lease_effects(&revocation), [(5, LeaseEffect::Change)]);
    }

    #[test]
    fn rejects_unknown_requests() {
        let empty = read(&pb::InternalRaftRequest {
            id: 5,
            ..Default::default()
        });
        assert_eq!(empty, Err(EntryError::UnknownRequest));
        // A request type of a future version: field 2000.
        let future = DecodedRequest::read(&Bytes::from_static(&[0x08, 5, 0x82, 0x7d, 0]));
        assert_eq!(future, Err(EntryError::UnknownRequest));
        assert!(matches!(
            DecodedRequest::read(&Bytes::from_static(b"\xff\xff")),
            Err(EntryError::Undecodable(_))
        ));
    }
}

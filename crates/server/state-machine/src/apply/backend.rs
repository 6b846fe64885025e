//! The backend layer: executes requests.
//!
//! Invariant: a method checks everything before its first write, and takes time proportional to the size of the
//! request. Changes of keys are only started here.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{AlarmRequest, AlarmType};
use proto::membershippb;
use proto::raftpb::Entry;

use super::keys::KeyChange;
use super::steps::Started;
use super::{Action, ApplyError, EntryError, Request, Response, auth, capped, corrupt};
use crate::alarm::alarm_key;
use crate::auth::AuthInfo;
use crate::error::Error;
use crate::lease::{Uptime, encode_lease, lease_key};
use crate::machine::StateMachine;
use crate::membership::{member_key, to_go_json};
use crate::quota::{LEASE_COST, put_cost, txn_cost};
use crate::schema::{self, Bucket};
use crate::version::{DowngradeInfo, Version};

type ApplyResult = Result<Response, Error>;

impl<D: Disk> StateMachine<D> {
    /// Checks that alarms and permissions allow a request.
    pub(super) fn check(&self, caller: &AuthInfo, request: &Request) -> Result<(), Error> {
        if self.alarms.is_active(AlarmType::Corrupt) {
            corrupt::check(request)?;
        }
        if self.alarms.is_active(AlarmType::Nospace) {
            capped::check(request)?;
        }
        auth::check(&self.auth, caller, request)
    }

    /// The cost of a request, if it does not fit between the end of the file and the quota.
    pub(super) fn excess_bytes(&self, request: &Request) -> Option<u64> {
        let cost = match request {
            Request::Put(put) => put_cost(put),
            Request::Txn(txn) => txn_cost(txn),
            Request::LeaseGrant(_) => LEASE_COST,
            _ => 0,
        };
        (!self.config.quota.fits(self.backend.size(), cost)).then_some(cost)
    }

    /// Executes a request that has passed the checks.
    pub(super) fn execute(
        &mut self,
        request: Request,
        caller: &AuthInfo,
        responds: bool,
        entry: &Entry,
        now: Uptime,
        actions: &mut Vec<Action>,
    ) -> Result<Started, ApplyError> {
        if let Some(result) = self.execute_auth(&request, entry, now, actions) {
            return Ok(Started::Done(result));
        }

        let bad = |reason: EntryError| ApplyError::Entry {
            index: entry.index,
            reason,
        };
        let term = entry.term;
        let change = |request| Ok(Started::Changing(KeyChange::new(request, responds)));

        Ok(Started::Done(match request {
            Request::Range(range) => self.store.reader().range(&range).map(Response::Range),
            Request::Put(put) => return change(Op::RequestPut(put)),
            Request::DeleteRange(delete) => return change(Op::RequestDeleteRange(delete)),
            Request::Txn(txn) => return change(Op::RequestTxn(txn)),
            Request::Compaction(compaction) => self.compaction(&compaction, actions),
            Request::LeaseGrant(grant) => self.lease_grant(&grant, &caller.username, term, now),
            Request::LeaseRevoke(revoke) => return Ok(Started::Changing(KeyChange::revoke(revoke.id))),
            Request::LeaseCheckpoint(checkpoint) => Ok(self.lease_checkpoint(&checkpoint, term, now)),
            Request::Alarm(alarm) => Ok(self.alarm(&alarm, actions)),
            Request::ClusterVersionSet(set) => self
                .cluster_version_set(&set, actions)
                .map_err(bad)?
                .map(|()| Response::Empty),
            Request::ClusterMemberAttrSet(set) => {
                self.member_attributes_set(set, actions).map_err(bad)?;
                Ok(Response::Empty)
            }
            Request::DowngradeInfoSet(set) => {
                self.downgrade_set(&set, actions);
                Ok(Response::Empty)
            }
            // etcd's tests use this request to simulate a log of a future version.
            Request::DowngradeVersionTest(_) => Ok(Response::Empty),
            // `execute_auth` has handled these.
            Request::Authenticate(_)
            | Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::AuthStatus(_)
            | Request::AuthUserAdd(_)
            | Request::AuthUserDelete(_)
            | Request::AuthUserChangePassword(_)
            | Request::AuthUserGrantRole(_)
            | Request::AuthUserGet(_)
            | Request::AuthUserRevokeRole(_)
            | Request::AuthRoleAdd(_)
            | Request::AuthRoleGrantPermission(_)
            | Request::AuthRoleGet(_)
            | Request::AuthRoleRevokePermission(_)
            | Request::AuthRoleDelete(_)
            | Request::AuthUserList(_)
            | Request::AuthRoleList(_) => return Err(bad(EntryError::UnknownRequest)),
        }))
    }

    fn compaction(&mut self, request: &pb::CompactionRequest, actions: &mut Vec<Action>) -> ApplyResult {
        let further =
            mutant::planted(Bug::CompactOneRevisionTooFar) && request.revision < self.store.current_revision();
        self.store
            .compact(&mut self.backend, request.revision + i64::from(further))?;
        actions.push(Action::CompactionScheduled {
            is_physical: request.physical,
            revision: request.revision,
        });
        let header = pb::ResponseHeader {
            revision: self.store.current_revision(),
            ..Default::default()
        };
        Ok(Response::Compaction(pb::CompactionResponse { header: Some(header) }))
    }

    fn lease_grant(&mut self, request: &pb::LeaseGrantRequest, owner: &str, term: u64, now: Uptime) -> ApplyResult {
        let mut wanted = request.ttl;
        if mutant::planted(Bug::ApplyByLocalClock) {
            wanted += i64::from(now.subsec_millis() > 500);
        }
        let record = self.leases.write().grant(request.id, wanted, owner, now)?;
        if !mutant::planted(Bug::SkipStoringLease) {
            self.backend
                .put(Bucket::Lease, lease_key(record.id), encode_lease(&record));
        }
        let header = Some(self.header(term));
        Ok(Response::LeaseGrant(pb::LeaseGrantResponse {
            header,
            id: record.id,
            ttl: record.ttl,
            error: String::new(),
        }))
    }

    fn lease_checkpoint(&mut self, request: &pb::LeaseCheckpointRequest, term: u64, now: Uptime) -> Response {
        // Older members do not store checkpoints, and all members must do the same.
        let store = self
            .cluster
            .version()
            .is_some_and(|version| *version >= Version::new(3, 6, 0));
        for checkpoint in &request.checkpoints {
            let record = self
                .leases
                .write()
                .checkpoint(checkpoint.id, checkpoint.remaining_ttl, now);
            if let Some(record) = record.filter(|_| store) {
                self.backend
                    .put(Bucket::Lease, lease_key(record.id), encode_lease(&record));
            }
        }
        Response::LeaseCheckpoint(pb::LeaseCheckpointResponse {
            header: Some(self.header(term)),
        })
    }

    fn alarm(&mut self, request: &AlarmRequest, actions: &mut Vec<Action>) -> Response {
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => self.alarms.list(request.alarm),
            Ok(AlarmAction::Activate) if request.alarm == AlarmType::None as i32 => Vec::new(),
            Ok(AlarmAction::Activate) => {
                let (alarm, new) = self.alarms.activate(request.member_id, request.alarm);
                if new {
                    self.backend.put(Bucket::Alarm, alarm_key(&alarm), Bytes::new());
                    actions.push(Action::AlarmsChanged);
                }
                vec![alarm]
            }
            Ok(AlarmAction::Deactivate) => {
                let cleared = self.alarms.deactivate(request.member_id, request.alarm);
                if let Some(alarm) = &cleared {
                    self.backend.delete(Bucket::Alarm, alarm_key(alarm));
                    actions.push(Action::AlarmsChanged);
                }
                cleared.into_iter().collect()
            }
            // etcd returns no alarms for an unknown action.
            Err(_) => Vec::new(),
        };
        Response::Alarm(pb::AlarmResponse { header: None, alarms })
    }

    fn cluster_version_set(
        &mut self,
        request: &membershippb::ClusterVersionSetRequest,
        actions: &mut Vec<Action>,
    ) -> Result<Result<(), Error>, EntryError> {
        let to: Version = request.ver.parse()?;
        let server = self.config.server_version.minor_only();
        if to > server {
            return Err(EntryError::ServerTooOld { cluster: to, server });
        }
        let text = Bytes::from(to.to_string());
        self.backend
            .put(Bucket::Cluster, Bytes::from_static(schema::CLUSTER_VERSION), text);
        let from = self.cluster.set_version(to.clone());
        actions.push(Action::ClusterVersionChanged { from, to });
        Ok(self.align_storage_version())
    }

    fn member_attributes_set(
        &mut self,
        request: membershippb::ClusterMemberAttrSetRequest,
        actions: &mut Vec<Action>,
    ) -> Result<(), EntryError> {
        let attributes = request.member_attributes.unwrap_or_default();
        let member = self
            .cluster
            .set_attributes(request.member_id, attributes.name, attributes.client_urls)?;
        if let Some(member) = member {
            self.backend
                .put(Bucket::Members, member_key(member.id), member.to_json().into());
            actions.push(Action::MembersChanged);
        }
        Ok(())
    }

    fn downgrade_set(&mut self, request: &membershippb::DowngradeInfoSetRequest, actions: &mut Vec<Action>) {
        let info = if request.enabled {
            DowngradeInfo {
                target_version: request.ver.clone(),
                enabled: true,
            }
        } else {
            DowngradeInfo::default()
        };
        let json = to_go_json(&info).expect("strings and booleans always serialize");
        self.backend
            .put(Bucket::Cluster, Bytes::from_static(schema::DOWNGRADE), json.into());
        self.cluster.set_downgrade(info);
        actions.push(Action::DowngradeChanged);
    }
}

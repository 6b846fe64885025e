//! Maintenance service (etcd server/etcdserver/api/v3rpc/maintenance.go).
//!
//! Invariant: Defragment and MoveLeader return no header, as in etcd.

use std::time::Instant;

use prost::Message;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::maintenance_server::Maintenance;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use proto::quoratepb::SpaceReport;
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::KeyRange;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::barrier::Precondition;
use super::encoded::NoMessages;
use super::propose::propose;
use super::{Api, snapshot};
use crate::config::{DEFAULT_QUOTA_BYTES, VERSION};
use crate::error::Error;
use crate::member::Member;
use crate::method::Method;

/// In the errors of the status, where the operator looks for it.
const DISK_FULL: &str = "the disk is full: writes wait until there is space";
/// The response metadata of Status with the Unix time at which a scrub last found the database intact.
const SCRUBBED_KEY: &str = "quorate-scrubbed";
/// The response metadata of Status by which the operator knows that it need not free this member's space.
const FREES_SPACE_KEY: &str = "quorate-frees-space";
/// Why the member is sick. It is not among the errors of the response, which Cluster API takes for a failure.
const SICK_KEY: &str = "quorate-sick";
/// The response metadata of Status with a [`SpaceReport`].
const SPACE_KEY: &str = "quorate-space-bin";
/// Clients limit the size of metadata, some to 8 KiB.
const REPORTED_FLOODS_MAX: usize = 8;

impl Api {
    fn space_report(&self, in_use_bytes: i64) -> SpaceReport {
        let records = self.member.kv.totals(KeyRange::From(b""));
        let live_share = records.live_stored_bytes() as f64 / records.stored_bytes.max(1) as f64;
        let floods = self.member.handle.floods().unwrap_or_default();
        let refused = floods.iter().take(REPORTED_FLOODS_MAX);
        SpaceReport {
            live_bytes: (in_use_bytes as f64 * live_share.min(1.0)) as u64,
            cut: self.member.handle.recent_cut(),
            refused: Vec::from_iter(
                refused.map(|prefix| prefix.slice(..prefix.len().min(load_tables::NAME_BYTES_MAX))),
            ),
        }
    }
}

#[tonic::async_trait]
impl Maintenance for Api {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = match request.action() {
            AlarmAction::Get => Precondition::None,
            AlarmAction::Activate | AlarmAction::Deactivate => Precondition::ChangeAlarm,
        };
        self.unary_if(precondition, Method::Alarm, &metadata, |caller| async move {
            if request.action() != AlarmAction::Get {
                self.member.auth.table.check_admin(&caller.info()?)?;
            }
            let mut response = propose!(self, &caller, Alarm, alarm: request)?;

            // The ID 0 means all members, but its entry clears only an alarm that was raised with that ID.
            if request.action() == AlarmAction::Deactivate && request.member_id == 0 {
                for AlarmMember { member_id, alarm } in self.member.alarms() {
                    if alarm == request.alarm && member_id != 0 {
                        let cleared = propose!(self, &caller, Alarm, alarm: AlarmRequest { member_id, ..request })?;
                        response.alarms.extend(cleared.alarms);
                    }
                }
            }
            Ok(response)
        })
        .await
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let status = |caller| async move { Ok((self.member.status(), self.check_admin(&caller).is_ok())) };
        let (status, is_admin) = self
            .unary(Method::Status, request.metadata(), status)
            .await?
            .into_inner();
        // Every user may call Status, but the report names keys.
        let space = is_admin.then(|| self.space_report(status.db_size_in_use));
        let mut response = Response::new(status);
        if let Some(space) = space {
            let value = MetadataValue::from_bytes(&space.encode_to_vec());
            response.metadata_mut().insert_bin(SPACE_KEY, value);
        }
        let scrubbed = self.member.metrics.database_verified.get();
        if scrubbed > 0 {
            response.metadata_mut().insert(SCRUBBED_KEY, scrubbed.into());
        }
        let sickness = self.member.handle.status().sickness;
        if let Some(Ok(sentence)) = sickness.map(|sickness| sickness.to_string().parse()) {
            response.metadata_mut().insert(SICK_KEY, sentence);
        }
        if self.member.metrics.frees_space.get() > 0 {
            response.metadata_mut().insert(FREES_SPACE_KEY, 1.into());
        }
        Ok(response)
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        self.unary(Method::Defragment, request.metadata(), |_| async move {
            // Runs in a task of its own: as in etcd, it continues if the client disconnects.
            let member = self.member.clone();
            let result = tokio::spawn(async move { member.defragment().await }).await;
            result.map_err(|error| Error::Internal(format!("defragmentation aborted: {error}")))??;
            Ok(DefragmentResponse { header: None })
        })
        .await
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.unary(Method::Hash, request.metadata(), |_| async move {
            let kv = self.member.kv.clone();
            let started = Instant::now();
            let (hash, revision) = self.member.read_threads.hash(move || kv.hash_all()).await??;
            self.member.metrics.hash.observe_duration(started.elapsed());
            let mut header = self.member.header_without_revision();
            header.revision = revision;
            Ok(HashResponse {
                header: Some(header),
                hash,
            })
        })
        .await
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.unary(Method::HashKv, &metadata, |_| {
            // The caller may discard other copies of the data because of this hash, so cached pages must not hide
            // damage.
            self.member.kv.file().clear_cache();
            self.member.hash_kv(request.revision)
        })
        .await
    }

    type SnapshotStream = NoMessages<SnapshotResponse>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        snapshot::serve(self, request.metadata().into()).await
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = Precondition::MoveLeader(request.target_id);
        self.unary_if(precondition, Method::MoveLeader, &metadata, |_| async move {
            self.member.handle.transfer_leader(request.target_id).await?;
            Ok(MoveLeaderResponse { header: None })
        })
        .await
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = Precondition::Downgrade(request.clone());
        self.unary_if(precondition, Method::Downgrade, &metadata, |caller| async move {
            // Protobuf accepts unknown enum values.
            let action =
                DowngradeAction::try_from(request.action).map_err(|_| Error::Refused(Refusal::UnknownMethod))?;
            let version = match action {
                DowngradeAction::Validate => self.member.validate_downgrade(&request.version)?,
                DowngradeAction::Enable => {
                    self.member
                        .enable_downgrade(&caller, self.origin(&caller), &request.version)
                        .await?
                }
                DowngradeAction::Cancel => self.member.cancel_downgrade(&caller, self.origin(&caller)).await?,
            };
            Ok(DowngradeResponse {
                header: Some(self.member.header()),
                version,
            })
        })
        .await
    }
}

/// Formats an alarm as protobuf's text format does, with one space between fields (Go randomises it). Zeros are
/// omitted, and an unknown type is printed as a number.
fn alarm_text(alarm: &AlarmMember) -> String {
    let member = (alarm.member_id != 0).then(|| format!("memberID:{}", alarm.member_id));
    let kind = (alarm.alarm != 0).then(|| match AlarmType::try_from(alarm.alarm) {
        Ok(kind) => format!("alarm:{}", kind.as_str_name()),
        Err(_) => format!("alarm:{}", alarm.alarm),
    });
    member.into_iter().chain(kind).collect::<Vec<_>>().join(" ")
}

impl Member {
    async fn defragment(&self) -> Result<(), Error> {
        tracing::info!("starting defragment");
        let started = Instant::now();
        let _inflight = self.metrics.defrag_inflight.track();
        let result = self.handle.defragment().await;
        result.inspect_err(|error| tracing::warn!(%error, "failed to defragment"))?;
        self.metrics.backend_defrag.observe_duration(started.elapsed());
        tracing::info!(took = ?started.elapsed(), "finished defragment");
        Ok(())
    }

    fn status(&self) -> StatusResponse {
        let status = self.handle.status();
        let version = self.cluster_version();

        let mut errors = Vec::new();
        if status.leader == 0 {
            errors.push(Error::NoLeader.to_string());
        }
        for alarm in self.alarms() {
            errors.push(alarm_text(&alarm));
        }
        if status.is_disk_full {
            errors.push(DISK_FULL.into());
        }
        errors.extend(status.stall_error().map(String::from));

        StatusResponse {
            header: Some(self.header()),
            version: VERSION.into(),
            db_size: self.kv.size() as i64,
            leader: status.leader,
            raft_index: status.commit,
            raft_term: status.term,
            raft_applied_index: status.applied,
            errors,
            db_size_in_use: self.kv.size_in_use() as i64,
            is_learner: status.is_learner,
            storage_version: version.unwrap_or_default(),
            db_size_quota: match self.config.quota_backend_bytes {
                0 => DEFAULT_QUOTA_BYTES,
                quota => quota,
            },
            downgrade_info: Some(self.downgrade_info()),
        }
    }
}

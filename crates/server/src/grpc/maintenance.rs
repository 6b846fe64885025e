//! Maintenance service (etcd server/etcdserver/api/v3rpc/maintenance.go).
//!
//! Invariants: Defragment and MoveLeader return no header, as in etcd. A snapshot stream ends with the SHA-256 of the
//! database, which `etcdutl snapshot restore` checks.

use std::time::Instant;

use bytes::Bytes;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::maintenance_server::Maintenance;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use replica::state_machine::Error as Refusal;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::Api;
use super::method::Method;
use super::propose::propose;
use crate::config::{DEFAULT_QUOTA_BYTES, VERSION};
use crate::handle::Error;
use crate::member::Member;

/// The size of a snapshot chunk in one message.
const CHUNK_BYTES: usize = 32 * 1024;
/// The size of a read from the database.
const READ_BYTES: usize = 1024 * 1024;
/// The most chunks that are buffered for a slow client.
const CHUNKS_BUFFERED: usize = 32;

/// In the errors of the status, where the operator looks for it.
const DISK_FULL: &str = "the disk is full: writes wait until there is space";
/// The response metadata of Status with the Unix time at which a scrub last found the database intact.
const SCRUBBED_KEY: &str = "quorate-scrubbed";

#[tonic::async_trait]
impl Maintenance for Api {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.unary(Method::Alarm, &metadata, |caller| async move {
            if request.action() != AlarmAction::Get {
                self.member.auth.table.check_admin(&caller.info()?)?;
            }
            propose!(self, &caller, Alarm, alarm: request)
        })
        .await
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let status = |_| async move { Ok(self.member.status()) };
        let mut response = self.unary(Method::Status, request.metadata(), status).await?;
        let scrubbed = self.member.metrics.database_verified.get();
        if scrubbed > 0 {
            response.metadata_mut().insert(SCRUBBED_KEY, scrubbed.into());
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
            let result = tokio::task::spawn_blocking(move || kv.hash_all()).await;
            let (hash, revision) = result.map_err(|error| Error::Internal(error.to_string()))??;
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
            // The caller may discard other copies of the data because of this hash, so cached pages must not hide damage.
            self.member.kv.file().clear_cache();
            self.member.hash_kv(request.revision)
        })
        .await
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let (call, _) = self.stream(Method::Snapshot, request.metadata()).await?;
        call.received();
        let snapshot = match self.member.handle.snapshot().await {
            Ok(snapshot) => snapshot,
            Err(error) => return Err(call.fail(error)),
        };
        let (responses, stream) = mpsc::channel(CHUNKS_BUFFERED);
        let member = self.member.clone();
        let version = member.cluster_version().unwrap_or_default();
        tokio::task::spawn_blocking(move || {
            let started = Instant::now();
            let total = snapshot.size();
            tracing::info!(
                total_bytes = total,
                storage_version = version,
                "sending database snapshot to client"
            );
            let send = |remaining_bytes: u64, blob: Bytes| {
                let response = SnapshotResponse {
                    header: None,
                    remaining_bytes,
                    blob,
                    version: version.clone(),
                };
                let sent = responses.blocking_send(Ok(response)).is_ok();
                call.sent();
                sent
            };
            let code = match send_snapshot(snapshot.stream(READ_BYTES), total, send) {
                Ok(true) => {
                    member.metrics.backend_snapshot.observe_duration(started.elapsed());
                    tracing::info!(total_bytes = total, took = ?started.elapsed(), "successfully sent database snapshot to client");
                    Code::Ok
                }
                Ok(false) => Code::Cancelled,
                Err(error) => {
                    tracing::warn!(error, "failed to send database snapshot to client");
                    // Another member can serve the snapshot if this one is damaged.
                    let is_damaged = member.kv.file().damage().is_some();
                    let code = if is_damaged { Code::Unavailable } else { Code::Unknown };
                    responses.blocking_send(Err(Status::new(code, error))).ok();
                    code
                }
            };
            call.finish(code);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.unary(Method::MoveLeader, &metadata, |_| async move {
            self.member.handle.transfer_leader(request.target_id).await?;
            Ok(MoveLeaderResponse { header: None })
        })
        .await
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.unary(Method::Downgrade, &metadata, |caller| async move {
            // Protobuf accepts unknown enum values.
            let action =
                DowngradeAction::try_from(request.action).map_err(|_| Error::Refused(Refusal::UnknownMethod))?;
            let version = match action {
                DowngradeAction::Validate => self.member.validate_downgrade(&request.version).await?,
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

/// Sends a snapshot in chunks, followed by its digest. Returns `false` if the client has disconnected.
fn send_snapshot<E: std::fmt::Display>(
    chunks: impl Iterator<Item = Result<Bytes, E>>,
    total: u64,
    send: impl Fn(u64, Bytes) -> bool,
) -> Result<bool, String> {
    let mut digest = Sha256::new();
    let mut sent = 0u64;
    for chunk in chunks {
        let mut chunk = chunk.map_err(|error| error.to_string())?;
        while !chunk.is_empty() {
            let part = chunk.split_to(chunk.len().min(CHUNK_BYTES));
            digest.update(&part);
            sent += part.len() as u64;
            if !send(total.saturating_sub(sent), part) {
                return Ok(false);
            }
        }
    }
    if sent != total {
        return Err(format!("unexpected end of the snapshot after {sent} of {total} bytes"));
    }
    Ok(send(0, Bytes::copy_from_slice(&digest.finalize())))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn snapshots_are_chunked_and_end_with_a_digest() {
        let database: Vec<u8> = (0..100_000u32).map(|i| i as u8).collect();
        let chunks = database
            .chunks(70_000)
            .map(|chunk| Ok::<_, String>(Bytes::copy_from_slice(chunk)));
        let sent = RefCell::new(Vec::new());
        let send = |remaining, blob| {
            sent.borrow_mut().push((remaining, blob));
            true
        };
        assert_eq!(send_snapshot(chunks, 100_000, send), Ok(true));
        let sent = sent.into_inner();
        let (_, digest) = sent.last().unwrap();
        assert_eq!(digest.as_ref(), Sha256::digest(&database).as_slice());
        let data: Vec<u8> = sent[..sent.len() - 1]
            .iter()
            .flat_map(|(_, blob)| blob.to_vec())
            .collect();
        assert_eq!(data, database);
        assert_eq!(sent[0].0, 100_000 - CHUNK_BYTES as u64);
        assert_eq!(sent[sent.len() - 2].0, 0);
        let short = [Ok::<_, String>(Bytes::from_static(b"ab"))];
        assert!(
            send_snapshot(short.into_iter(), 3, |_, _| true)
                .unwrap_err()
                .contains("2 of 3")
        );
    }
}

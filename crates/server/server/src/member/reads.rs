//! Reads of the key space: ranges, read-only transactions and hashes.
//!
//! Invariant: reads that may take long, or that need the disk, run on threads of their own, never on the async threads.

use std::sync::Arc;
use std::time::Instant;

use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{
    AlarmMember, AlarmType, HashKvResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
};
use replica::state_machine::Error as Refusal;
use replica::state_machine::{mvcc, txn};

use super::read_threads::Route;
use super::{Member, Order, Reply, Stage};
use crate::admission::Permit;
use crate::auth::Caller;
use crate::auth::knowledge::Form as _;
use crate::error::Error;
use crate::listener::Connection;

/// A read whose permissions were checked.
struct AuthorizedRead {
    /// `None` for a health check, which needs no permission.
    auth_revision: Option<u64>,
    started: Instant,
}

impl Member {
    /// Serves a range on behalf of a caller.
    pub(crate) async fn range(
        &self,
        client: &Connection,
        caller: &Caller,
        request: &RangeRequest,
        permit: Option<Permit>,
    ) -> Result<Reply, Error> {
        let started = Instant::now();
        let result = self.confirm_and_read(client, Some(caller), request, permit).await;
        self.finish_range(started, request, result)
    }

    /// As [`Member::range`], for a short range that is serializable or already confirmed. Returns `None` if it needs
    /// the disk, or has large values.
    pub(crate) fn range_now(
        &self,
        started: Instant,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, Error>> {
        let result = self.read_short(Some(caller), request).transpose()?;
        match self
            .finish_range(started, request, result)
            .map(|reply| reply.listing.response)
        {
            Ok(Response::ResponseRange(response)) => Some(Ok(response)),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// Serves a range that [`Member::range_now`] could not.
    pub(crate) async fn range_later(
        &self,
        started: Instant,
        client: &Connection,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<Reply, Error> {
        let result = self.read_long(client, Some(caller), request).await;
        self.finish_range(started, request, result)
    }

    /// Records a range in the log and the metrics, and completes the header of its response.
    fn finish_range(
        &self,
        started: Instant,
        request: &RangeRequest,
        result: Result<Reply, Error>,
    ) -> Result<Reply, Error> {
        let took = started.elapsed();
        self.warn_if_range_slow(took, request, &result);
        self.observe_request("Range", took, result.is_ok());
        let mut reply = result?;
        self.fill_header(reply.listing.header_mut());
        Ok(reply)
    }

    /// For health checks: reads one key without a permission check and discards it.
    pub async fn check_readable(&self, serializable: bool) -> Result<(), Error> {
        let request = RangeRequest {
            key: b"\0".as_slice().into(),
            keys_only: true,
            limit: 1,
            serializable,
            ..RangeRequest::default()
        };
        let client = Connection::default();
        tokio::select! {
            biased;
            result = self.confirm_and_read(&client, None, &request, None) => result.map(drop),
            () = self.busy_with_long_entry() => self.read_short(None, &request).map(drop),
        }
    }

    /// Resolves while this member has a leader and applies a long entry. That delays linearizable reads on all members
    /// at once, and is no reason to take them out of service.
    async fn busy_with_long_entry(&self) {
        loop {
            tokio::time::sleep(self.handle.limits().tick).await;
            if self.kv.is_applying_long_entry() && self.leader() != 0 {
                return;
            }
        }
    }

    async fn confirm_and_read(
        &self,
        client: &Connection,
        caller: Option<&Caller>,
        request: &RangeRequest,
        permit: Option<Permit>,
    ) -> Result<Reply, Error> {
        if !request.is_local() {
            self.handle.read_barrier().await?;
        }
        if is_short(request)
            && let Some(reply) = self.read_short(caller, request)?
        {
            return Ok(self.immediate(reply.listing));
        }

        // Writes need the permit, and must not wait while this read does.
        drop(permit);
        self.read_long(client, caller, request).await
    }

    async fn read_long(
        &self,
        client: &Connection,
        caller: Option<&Caller>,
        request: &RangeRequest,
    ) -> Result<Reply, Error> {
        let read = self.authorize_range(caller, request)?;
        let order = Order {
            client,
            cost: self.kv.view().range_cost(request),
            stage: Stage::NewRead,
        };
        let (kv, request) = (self.kv.clone(), request.clone());
        let result = self
            .list(order, move || Ok((kv.view().list(&request)?.into(), ())))
            .await;
        self.check_read(read, result.map(|(reply, ())| reply))
    }

    /// Returns `None` if the read needs the disk, or meets large values.
    fn read_short(&self, caller: Option<&Caller>, request: &RangeRequest) -> Result<Option<Reply>, Error> {
        let read = self.authorize_range(caller, request)?;
        let result = disk::briefly(|| {
            self.kv
                .view()
                .range_within(request, self.memory.immediate_bytes())
                .transpose()
        });
        let result = result
            .flatten()
            .map(|result| Ok(Response::ResponseRange(result?).into()));
        result.map(|result| self.check_read(read, result)).transpose()
    }

    /// Without a caller, permissions are not checked.
    fn authorize_range(&self, caller: Option<&Caller>, request: &RangeRequest) -> Result<AuthorizedRead, Error> {
        let auth_info = caller.map(Caller::info).transpose()?;
        if let Some(info) = &auth_info {
            self.auth.table.check_range(info, request)?;
            // Probes count keys to find out whether the cluster has a quorum.
            if !request.count_only {
                self.check_not_corrupt()?;
            }
        }
        Ok(AuthorizedRead {
            auth_revision: auth_info.map(|info| info.revision),
            started: Instant::now(),
        })
    }

    /// Returns the result of a read unless permissions have changed during it.
    fn check_read(&self, read: AuthorizedRead, result: Result<Reply, Error>) -> Result<Reply, Error> {
        let success = if result.is_ok() { "true" } else { "false" };
        let took = read.started.elapsed();
        self.metrics.range_duration.with(&[success]).observe_duration(took);
        self.kv.counts().read(1);
        if let Some(revision) = read.auth_revision {
            self.check_auth_revision(revision)?;
        }
        result
    }

    /// Serves a transaction without writes.
    pub(crate) async fn txn_read_only(
        &self,
        client: &Connection,
        caller: &Caller,
        request: TxnRequest,
    ) -> Result<Reply, Error> {
        let started = Instant::now();
        if !request.is_local() {
            self.handle.read_barrier().await?;
        }
        let auth_info = caller.info()?;
        self.auth.table.check_txn(&auth_info, &request)?;
        self.check_not_corrupt()?;

        let order = Order {
            client,
            cost: txn::read_cost(&self.kv.view(), &request),
            stage: Stage::NewRead,
        };
        let request = Arc::new(request);
        let (kv, txn) = (self.kv.clone(), request.clone());
        let result = self.list(order, move || Ok((txn::list(&kv.view(), &txn)?, ()))).await;
        let result = result.map(|(reply, ())| reply);

        let took = started.elapsed();
        self.warn_if_txn_slow(took, &request, &result);
        self.observe_request("ReadonlyTxn", took, result.is_ok());
        // The permissions that were checked above may have been revoked during the read.
        self.check_auth_revision(auth_info.revision)?;

        let mut reply = result?;
        if let Response::ResponseTxn(txn) = &reply.listing.response {
            self.kv.counts().read_only_txn(txn.responses.len());
        }
        self.fill_header(reply.listing.header_mut());
        Ok(reply)
    }

    /// A member for which the CORRUPT alarm is raised has data that differs from the others', so it must not serve it.
    pub(crate) fn check_not_corrupt(&self) -> Result<(), Error> {
        let is_own =
            |alarm: &AlarmMember| alarm.alarm() == AlarmType::Corrupt && alarm.member_id == self.handle.member_id();
        if self.handle.membership().alarms.iter().any(is_own) {
            Err(Error::Refused(Refusal::Corrupt))
        } else {
            Ok(())
        }
    }

    /// Fails if permissions have changed since a read was authorized at `auth_revision`; 0 means that authentication was
    /// disabled.
    ///
    /// # Errors
    /// `revision of auth store is old`, `user name is empty`.
    pub fn check_auth_revision(&self, auth_revision: u64) -> Result<(), Error> {
        match self.auth.table.enforced_revision() {
            Some(_) if auth_revision == 0 => Err(Error::Refused(Refusal::UserEmpty)),
            Some(revision) if revision != auth_revision => Err(Error::Refused(Refusal::AuthOldRevision)),
            _ => Ok(()),
        }
    }

    /// Hashes the key space at a revision; 0 is the current one.
    ///
    /// # Errors
    /// The revision is compacted or in the future.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        let started = Instant::now();
        let kv = self.kv.clone();
        let (hash, current_revision) = self.read_threads.hash(move || kv.hash_kv(revision)).await??;
        self.metrics.hash_rev.observe_duration(started.elapsed());
        Ok(HashKvResponse {
            header: Some(ResponseHeader {
                revision: current_revision,
                ..self.header_without_revision()
            }),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        })
    }
}

/// Whether a range reads few keys. A limit guarantees that only without sorting and filtering, and counting only at the
/// current revision, where it does not visit each key.
pub(crate) fn is_short(request: &RangeRequest) -> bool {
    let has_low_limit = request.limit > 0 && Route::of(request.limit as usize, 0) == Route::Inline;
    let is_limited = has_low_limit && mvcc::stops_at_limit(request);
    request.range_end.is_empty() || (request.revision <= 0 && (request.count_only || is_limited))
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::range_request::{SortOrder, SortTarget};

    use super::*;

    #[test]
    fn sorted_and_filtered_ranges_are_not_short() {
        let all = || RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..RangeRequest::default()
        };
        let first = || RangeRequest { limit: 1, ..all() };
        let short = [
            RangeRequest {
                key: "a".into(),
                ..RangeRequest::default()
            },
            first(),
            RangeRequest {
                count_only: true,
                ..all()
            },
        ];
        let long = [
            all(),
            RangeRequest {
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Mod.into(),
                ..first()
            },
            RangeRequest {
                max_create_revision: 7,
                ..first()
            },
            RangeRequest { revision: 7, ..first() },
        ];
        assert!(short.iter().all(is_short) && !long.iter().any(is_short));
    }
}

//! Reads of the key space: ranges, read-only transactions and hashes.
//!
//! Invariant: reads that may take long, or that need the disk, run on threads of their own, never on the async threads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disk::RealDisk;
use parking_lot::Mutex;
use proto::etcdserverpb::{
    AlarmMember, AlarmType, HashKvResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::Listing;
use replica::state_machine::txn;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Member;
use crate::admission::wait_limit;
use crate::auth::Caller;
use crate::handle::{Error, Response};

/// Ranges over more keys than this may take long.
const SHORT_RANGE_KEYS_MAX: i64 = 64;
/// Maximum number of concurrent long reads: enough that a few slow ones do not block the others, and few enough to leave
/// processor time for short requests.
const LONG_READS_MAX: usize = 16;
/// Maximum number of large responses that are encoded at a time. Encoding never waits for a disk.
const ENCODERS_MAX: usize = 2;

/// A read whose permissions were checked.
struct AuthorizedRead {
    auth_revision: u64,
    started: Instant,
}

impl Member {
    /// Serves a range on behalf of a caller.
    pub async fn range(&self, caller: &Caller, request: &RangeRequest) -> Result<Listing<RealDisk>, Error> {
        let started = Instant::now();
        let result = self.confirm_and_read(Some(caller), request).await;
        self.finish_range(started, request, result)
    }

    /// As [`Member::range`], for a short range that is serializable or already confirmed. `None` if it needs the disk.
    pub fn range_now(
        &self,
        started: Instant,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, Error>> {
        let result = self.read_short(Some(caller), request).transpose()?;
        Some(
            self.finish_range(started, request, result)
                .map(|listing| listing.response),
        )
    }

    /// Serves a range that [`Member::range_now`] could not.
    pub async fn range_later(
        &self,
        started: Instant,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let result = self.read_long(Some(caller), request).await;
        self.read_all(self.finish_range(started, request, result)?).await
    }

    /// The whole response, in memory.
    pub async fn read_all(&self, listing: Listing<RealDisk>) -> Result<RangeResponse, Error> {
        let Listing { mut response, records } = listing;
        if let Some(records) = records {
            response.kvs = self.long_reads.resume(move || records.decode()).await??;
        }
        Ok(response)
    }

    /// Records a range in the log and the metrics, and completes the header of its response.
    fn finish_range(
        &self,
        started: Instant,
        request: &RangeRequest,
        result: Result<Listing<RealDisk>, Error>,
    ) -> Result<Listing<RealDisk>, Error> {
        let took = started.elapsed();
        self.warn_if_range_slow(took, request, &result);
        self.observe_request("Range", took, result.is_ok());
        let mut listing = result?;
        self.fill_header(&mut listing.response.header);
        Ok(listing)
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
        tokio::select! {
            biased;
            result = self.confirm_and_read(None, &request) => result.map(drop),
            () = self.busy_with_long_entry() => self.read_short(None, &request).map(drop),
        }
    }

    /// Resolves while this member has a leader and applies a long entry. That delays linearizable reads on all members at
    /// once, and is no reason to take them out of service.
    async fn busy_with_long_entry(&self) {
        loop {
            tokio::time::sleep(self.handle.limits().tick).await;
            if self.kv.is_applying_long_entry() && self.leader() != 0 {
                return;
            }
        }
    }

    /// Executes the reads that the state machine has deferred.
    pub async fn complete(&self, response: Response) -> Result<Response, Error> {
        match response {
            Response::Deferred(deferred) => Ok(self.long_reads.resume(move || deferred.complete()).await??),
            complete => Ok(complete),
        }
    }

    async fn confirm_and_read(
        &self,
        caller: Option<&Caller>,
        request: &RangeRequest,
    ) -> Result<Listing<RealDisk>, Error> {
        if !request.serializable {
            self.handle.read_barrier().await?;
        }
        if is_short(request)
            && let Some(listing) = self.read_short(caller, request)?
        {
            return Ok(listing);
        }
        self.read_long(caller, request).await
    }

    async fn read_long(&self, caller: Option<&Caller>, request: &RangeRequest) -> Result<Listing<RealDisk>, Error> {
        let read = self.authorize_range(caller, request)?;
        let (kv, request) = (self.kv.clone(), request.clone());
        self.check_read(read, self.long_reads.run(move || kv.list(&request)).await?)
    }

    /// `None` if the read needs the disk.
    fn read_short(&self, caller: Option<&Caller>, request: &RangeRequest) -> Result<Option<Listing<RealDisk>>, Error> {
        let read = self.authorize_range(caller, request)?;
        let result = disk::without_waiting(|| self.kv.range(request));
        result
            .map(|result| self.check_read(read, result.map(Listing::from)))
            .transpose()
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
            auth_revision: auth_info.map_or(0, |info| info.revision),
            started: Instant::now(),
        })
    }

    /// Returns the result of a read unless permissions have changed during it.
    fn check_read(
        &self,
        read: AuthorizedRead,
        result: Result<Listing<RealDisk>, Refusal>,
    ) -> Result<Listing<RealDisk>, Error> {
        let success = if result.is_ok() { "true" } else { "false" };
        let took = read.started.elapsed();
        self.metrics.range_duration.with(&[success]).observe_duration(took);
        self.check_auth_revision(read.auth_revision)?;
        Ok(result?)
    }

    /// Serves a transaction without writes.
    pub async fn txn_read_only(&self, caller: &Caller, request: TxnRequest) -> Result<TxnResponse, Error> {
        let started = Instant::now();
        if !txn::is_serializable(&request) {
            self.handle.read_barrier().await?;
        }
        let auth_info = caller.info()?;
        self.auth.table.check_txn(&auth_info, &request)?;
        self.check_not_corrupt()?;
        let request = Arc::new(request);
        let (kv, txn) = (self.kv.clone(), request.clone());
        let result = self.long_reads.run(move || kv.txn_read_only(&txn)).await?;
        let took = started.elapsed();
        self.warn_if_txn_slow(took, &request, &result);
        self.observe_request("ReadonlyTxn", took, result.is_ok());
        self.check_auth_revision(auth_info.revision)?;
        Ok(result?)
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

    /// Fails if permissions have changed since a read was authorized at `auth_revision`; 0 means that it was not
    /// authorized.
    ///
    /// # Errors
    /// `revision of auth store is old`.
    pub fn check_auth_revision(&self, auth_revision: u64) -> Result<(), Error> {
        if auth_revision != 0 && auth_revision != self.auth.table.revision() {
            return Err(Error::Refused(Refusal::AuthOldRevision));
        }
        Ok(())
    }

    /// Hashes the key space at a revision; 0 is the current one.
    ///
    /// # Errors
    /// The revision is compacted or in the future.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        let started = Instant::now();
        let kv = self.kv.clone();
        let (hash, current_revision) = self.long_reads.run(move || kv.hash_kv(revision)).await??;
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
    let is_limited = (1..=SHORT_RANGE_KEYS_MAX).contains(&request.limit) && txn::check_range_stream(request).is_ok();
    request.range_end.is_empty() || (request.revision <= 0 && (request.count_only || is_limited))
}

/// Runs long reads on blocking threads, up to [`LONG_READS_MAX`] at a time.
#[derive(Debug)]
pub(crate) struct LongReads {
    threads: Arc<Semaphore>,
    encoders: Arc<Semaphore>,
    /// When a read last found a free thread.
    busy_since: Mutex<Instant>,
}

impl Default for LongReads {
    fn default() -> LongReads {
        LongReads {
            threads: Arc::new(Semaphore::new(LONG_READS_MAX)),
            encoders: Arc::new(Semaphore::new(ENCODERS_MAX)),
            busy_since: Mutex::new(Instant::now()),
        }
    }
}

impl LongReads {
    /// Waits for a thread, by the rules of admission control for bursts and sustained overload.
    async fn acquire(&self, now: Instant) -> Result<OwnedSemaphorePermit, Error> {
        let limit = {
            let mut busy_since = self.busy_since.lock();
            if let Ok(permit) = self.threads.clone().try_acquire_owned() {
                *busy_since = now;
                return Ok(permit);
            }
            wait_limit(*busy_since, now)
        };
        tokio::time::timeout(limit.unwrap_or(Duration::MAX), self.threads.clone().acquire_owned())
            .await
            .map_err(|_| Error::TooManyRequests)?
            .map_err(|_| Error::Stopped)
    }

    async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        LongReads::spawn(self.acquire(Instant::now()).await?, read).await
    }

    /// Continues a read that was admitted already, however long it has to wait.
    pub async fn resume<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = self.threads.clone().acquire_owned().await;
        LongReads::spawn(permit.map_err(|_| Error::Stopped)?, read).await
    }

    /// Encodes a large response. Many watchers may need that at once, so they do not share the queue of the reads.
    pub async fn encode<T: Send + 'static>(&self, encode: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = self.encoders.clone().acquire_owned().await;
        LongReads::spawn(permit.map_err(|_| Error::Stopped)?, encode).await
    }

    async fn spawn<T: Send + 'static>(
        permit: OwnedSemaphorePermit,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        // The thread holds the permit, because the read continues if the client disconnects.
        let read = move || {
            let _permit = permit;
            read()
        };
        tokio::task::spawn_blocking(read)
            .await
            .map_err(|error| Error::Internal(format!("read aborted: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::range_request::{SortOrder, SortTarget};

    use super::*;

    #[tokio::test]
    async fn a_burst_of_long_reads_outwaits_sustained_overload() {
        let (reads, start) = (LongReads::default(), Instant::now());
        let mut running = Vec::new();
        for _ in 0..LONG_READS_MAX {
            running.push(reads.acquire(start).await.expect("a thread is free"));
        }
        let (burst, sustained) = tokio::join!(reads.acquire(start), async {
            let result = reads.acquire(start + Duration::from_secs(60)).await;
            tokio::task::yield_now().await;
            drop(running);
            result
        });
        assert_eq!((burst.err(), sustained.err()), (None, Some(Error::TooManyRequests)));
    }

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

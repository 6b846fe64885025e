//! Removes the key of a cancelled call from the queue of a lock or election.
//!
//! Invariants:
//! - A deletion that is retried, and may thus be late, never removes the key of the owner. The client may have called
//!   again with the same lease, which continues with the same key.
//! - The key is deleted as root, because the call may have ended with the caller's token or permission, and the key
//!   would block the queue. The caller was allowed to write this key when it was queued, and no later one is deleted.

use std::pin::pin;

use bytes::Bytes;
use proto::etcdserverpb::compare::CompareResult;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, InternalRaftRequest, TxnRequest};
use proto::range::prefix_end;
use replica::state_machine::auth::{AuthInfo, ROOT};

use super::Api;
use super::concurrency::{op, was_created_at};
use crate::auth::Caller;
use crate::error::Error;
use crate::handle::unattended;

/// Deletes the caller's key if the request is cancelled before the lock or election is won.
pub(super) struct KeyGuard(Option<QueuedKey>);

struct QueuedKey {
    api: Api,
    /// For the audit log.
    caller: Caller,
    prefix: Bytes,
    key: Bytes,
    create_revision: i64,
}

impl KeyGuard {
    pub fn new(api: &Api, caller: Caller, prefix: &Bytes, key: &Bytes, create_revision: i64) -> KeyGuard {
        KeyGuard(Some(QueuedKey {
            api: api.clone(),
            caller,
            prefix: prefix.clone(),
            key: key.clone(),
            create_revision,
        }))
    }

    /// Keeps the key.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        if let Some(key) = self.0.take() {
            tokio::spawn(key.delete());
        }
    }
}

impl QueuedKey {
    async fn delete(self) {
        let mut first_attempt = pin!(unattended(self.propose(self.deletion())));
        let patience = self.api.member.handle.limits().election_timeout;
        if let Ok(Ok(())) = tokio::time::timeout(patience, &mut first_attempt).await {
            return;
        }
        if let Err(error) = self.propose(self.deletion_unless_owner()).await {
            tracing::debug!(%error, "failed to delete the key of a cancelled request; it expires with its lease");
        }
    }

    async fn propose(&self, txn: TxnRequest) -> Result<(), Error> {
        // With this revision, no change of users or roles makes the entry outdated.
        let root = Caller::User(AuthInfo {
            username: ROOT.to_owned(),
            revision: u64::MAX,
        });
        let request = Box::new(InternalRaftRequest {
            txn: Some(txn),
            ..InternalRaftRequest::default()
        });
        let origin = self.api.origin(&self.caller);
        self.api.member.propose("Txn", &root, origin, request).await.map(drop)
    }

    fn deletion(&self) -> TxnRequest {
        let delete = DeleteRangeRequest {
            key: self.key.clone(),
            ..DeleteRangeRequest::default()
        };
        TxnRequest {
            compare: vec![was_created_at(&self.key, self.create_revision)],
            success: vec![op(Op::RequestDeleteRange(delete))],
            ..TxnRequest::default()
        }
    }

    fn deletion_unless_owner(&self) -> TxnRequest {
        let no_key_is_older = Compare {
            result: CompareResult::Greater.into(),
            range_end: prefix_end(&self.prefix).into(),
            ..was_created_at(&self.prefix, self.create_revision - 1)
        };
        TxnRequest {
            compare: vec![no_key_is_older],
            failure: vec![op(Op::RequestTxn(self.deletion()))],
            ..TxnRequest::default()
        }
    }
}

//! Passes calls through the limits of their clients.

use std::time::{Duration, Instant};

use prost::Message as _;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{
    DeleteRangeResponse, LeaseGrantResponse, LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse,
    PutResponse, RangeResponse, TxnResponse,
};
use proto::quoratepb::Counts;

use super::Api;
use crate::auth::Caller;
use crate::clients::ClientName;
use crate::clients::account::{Charge, Receipt};
use crate::clients::demand::Demand;
use crate::clients::operations::Operation;
use crate::error::Error;
use crate::member::Reply;
use crate::metadata::Metadata;

/// The longest delay of a call without a deadline. Its client may have a timeout that it does not send.
const PATIENCE_DEFAULT: Duration = Duration::from_secs(3);
const PATIENCE_MAX: Duration = Duration::from_secs(30);

/// How long a call may be delayed: half of its time, so that a write does not time out with an unknown result.
pub(super) fn patience(metadata: &Metadata) -> Duration {
    metadata
        .timeout
        .map_or(PATIENCE_DEFAULT, |timeout| PATIENCE_MAX.min(timeout / 2))
}

impl Api {
    /// Runs `handler` within the limits of the caller, and charges its response.
    pub(super) async fn charged<T: Billable>(
        &self,
        caller: &Caller,
        metadata: &Metadata,
        demand: Demand<'_>,
        handler: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let charge = self.admit(caller, demand, patience(metadata)).await?;
        settle(charge, handler.await)
    }

    /// Waits until the limits of the caller admit a request. Returns `None` if it has no limits.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        demand: Demand<'_>,
        patience: Duration,
    ) -> Result<Option<Charge>, Error> {
        let (member, client) = (&self.member, self.client(caller));
        let Some(account) = member.clients.limits.of(client.as_str()) else {
            return Ok(None);
        };
        if let Some(charge) = account.try_admit(member.store(), demand) {
            return Ok(Some(charge));
        }

        // Otherwise the error would reveal the size of keys that the caller may not read.
        if let Demand::Kv(request) = demand {
            self.check_permissions(caller, request)?;
        }
        // The future is boxed, so that the rare wait does not enlarge the future of every call.
        let charge = Box::pin(account.admit(member.store(), demand, patience))
            .await
            .map_err(Error::Limited)?;

        if let Some(limit) = charge.delayed_by {
            member.metrics.delayed_requests.with(&[limit.name()]).inc();
            if let Some(statistics) = &member.clients.statistics {
                statistics.count(
                    Instant::now(),
                    &client,
                    b"",
                    &Counts {
                        limited: 1,
                        ..Counts::default()
                    },
                );
            }
        }
        Ok(Some(charge))
    }

    /// As [`Api::admit`], but fails instead of waiting.
    pub(super) fn admit_now(&self, client: &ClientName, request: Operation<'_>) -> Result<Option<Charge>, Error> {
        let account = self.member.clients.limits.of(client.as_str());
        account
            .map(|account| {
                account
                    .try_admit(self.member.store(), Demand::Kv(request))
                    .ok_or(Error::TooManyRequests)
            })
            .transpose()
    }

    fn check_permissions(&self, caller: &Caller, request: Operation<'_>) -> Result<(), Error> {
        let (table, info) = (&self.member.auth.table, caller.info()?);
        Ok(match request {
            Operation::Range(range) => table.check_range(&info, range),
            Operation::Put(put) => table.check_put(&info, put),
            Operation::Delete(delete) => table.check_delete(&info, delete),
            Operation::Txn(txn) => table.check_txn(&info, txn),
        }?)
    }
}

/// Charges the result of a request, and returns it.
pub(super) fn settle<T: Billable>(charge: Option<Charge>, result: Result<T, Error>) -> Result<T, Error> {
    if let Some(charge) = charge {
        charge.settle(result.as_ref().ok().map(T::receipt));
    }
    result
}

/// A response that counts against limits.
pub(super) trait Billable: Send {
    fn receipt(&self) -> Receipt;
}

macro_rules! billable {
    ($($response:ty: $has_deleted:expr;)*) => {
        $(impl Billable for $response {
            fn receipt(&self) -> Receipt {
                let has_deleted: fn(&Self) -> bool = $has_deleted;
                Receipt { response_bytes: self.encoded_len(), has_deleted: has_deleted(self) }
            }
        })*
    };
}

billable! {
    RangeResponse: |_| false;
    PutResponse: |_| false;
    DeleteRangeResponse: |response| response.deleted > 0;
    TxnResponse: txn_has_deleted;
    LeaseGrantResponse: |_| false;
    LeaseRevokeResponse: |_| true;
    LeaseTimeToLiveResponse: |_| false;
    LeaseLeasesResponse: |_| false;
}

impl Billable for Reply {
    fn receipt(&self) -> Receipt {
        Receipt {
            response_bytes: self.listing.encoded_len(),
            has_deleted: has_deleted(&self.listing.response),
        }
    }
}

fn has_deleted(response: &OpResponse) -> bool {
    match response {
        OpResponse::ResponseDeleteRange(delete) => delete.deleted > 0,
        OpResponse::ResponseTxn(nested) => txn_has_deleted(nested),
        OpResponse::ResponseRange(_) | OpResponse::ResponsePut(_) => false,
    }
}

fn txn_has_deleted(txn: &TxnResponse) -> bool {
    txn.responses.iter().flat_map(|op| &op.response).any(has_deleted)
}

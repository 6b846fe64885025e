//! The layer for active NOSPACE alarms: rejects requests that need space and accepts those that free it (etcd
//! server/etcdserver/apply/capped.go). The alarm went through the log, so all members reject the same requests,
//! whatever their file sizes.

use super::Request;
use crate::error::Error;
use crate::quota::txn_cost;

pub(super) fn check(request: &Request) -> Result<(), Error> {
    let rejected = match request {
        Request::Put(_) | Request::LeaseGrant(_) => true,
        Request::Txn(txn) => txn_cost(txn) > 0,
        _ => false,
    };
    if rejected { Err(Error::NoSpace) } else { Ok(()) }
}

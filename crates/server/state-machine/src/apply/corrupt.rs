//! The layer for active CORRUPT alarms: nobody knows which member is right, so no data is written (etcd
//! server/etcdserver/apply/corrupt.go). Membership, alarm, authentication and lease checkpoint requests are still
//! accepted.

use super::Request;
use crate::error::Error;

pub(super) fn check(request: &Request) -> Result<(), Error> {
    let rejected = matches!(
        request,
        Request::Put(_)
            | Request::Range(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compaction(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
    );
    if rejected { Err(Error::Corrupt) } else { Ok(()) }
}

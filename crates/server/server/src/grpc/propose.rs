//! Proposing a request whose response comes from the state machine.

use crate::error::Error;
use crate::handle::Response;

/// Proposes `$request` as `$field` of `InternalRaftRequest` and returns the response variant `$kind`, with a complete
/// header.
macro_rules! propose {
    ($api:expr, $caller:expr, $kind:ident, $field:ident: $request:expr) => {{
        let request = Box::new(proto::etcdserverpb::InternalRaftRequest {
            $field: Some($request),
            ..proto::etcdserverpb::InternalRaftRequest::default()
        });
        match $api
            .member
            .propose(stringify!($kind), $caller, $api.origin($caller), request)
            .await
        {
            Ok(crate::handle::Response::$kind(mut response)) => {
                $api.member.fill_header(&mut response.header);
                Ok(response)
            }
            Ok(other) => Err($crate::grpc::propose::unexpected(&other)),
            Err(error) => Err(error),
        }
    }};
}

pub(super) use propose;

/// The error for a response of the wrong type, which is a bug in this server.
pub(super) fn unexpected(response: &Response) -> Error {
    Error::Internal(format!(
        "unexpected response type {}",
        format!("{response:?}").split('(').next().unwrap_or_default()
    ))
}

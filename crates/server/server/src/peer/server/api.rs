//! Requests besides raft: members, versions, hashes, leases and promotions.

use std::sync::Arc;

use http::{HeaderMap, Request, StatusCode};
use hyper::body::Incoming;
use prost::Message as _;
use proto::etcdserverpb::LeaseKeepAliveRequest;
use proto::leasepb::LeaseInternalRequest;

use super::response::{
    HttpError, Response, bad_request, empty, internal, json, not_started, protobuf, read_body, text,
};
use crate::error::Error;
use crate::peer::handler::RequestHandler;
use crate::peer::members;
use crate::peer::protocol::{
    CLUSTER_ID_HEADER, FROM_HEADER, LEASE_RENEWALS_PATH, Numbers, RenewalBatch, TO_HEADER, header, id_header,
};
use crate::peer::transport::Transport;

/// etcd's maxLeaseHTTPRequestSize.
const REQUEST_BYTES_MAX: usize = 64 * 1024;

impl Transport {
    fn started_handler(&self) -> Result<&Arc<dyn RequestHandler>, HttpError> {
        self.handler().ok_or_else(not_started)
    }

    pub(super) fn list_members(&self) -> Result<Response, HttpError> {
        let handle = self.handle().ok_or_else(not_started)?;
        Ok(json(members::to_json(&handle.members())))
    }

    pub(super) fn version(&self) -> Result<Response, HttpError> {
        Ok(json(self.started_handler()?.version()))
    }

    pub(super) async fn downgrade_enabled(&self) -> Result<Response, HttpError> {
        let enabled = self.started_handler()?.downgrade_enabled().await;
        let enabled = enabled.map_err(|error| internal(&error))?;
        Ok(text(StatusCode::OK, if enabled { "true" } else { "false" }))
    }

    pub(super) async fn drain(&self, headers: &HeaderMap) -> Result<Response, HttpError> {
        let handle = self.handle().ok_or_else(not_started)?;
        let is_from_member = id_header(headers, FROM_HEADER).is_some_and(|from| self.link(from).is_some());
        // The member that is being removed may have had this address before.
        if !is_from_member || id_header(headers, TO_HEADER) != Some(handle.member_id()) {
            return Err(HttpError(StatusCode::PRECONDITION_FAILED, "member ID mismatch".into()));
        }
        handle.drain().await.map_err(|error| internal(&error))?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    pub(super) async fn promote(&self, id: &str, headers: &HeaderMap) -> Result<Response, HttpError> {
        let token = header(headers, "authorization").filter(|token| !token.is_empty());
        let id: u64 = id
            .parse()
            .map_err(|_| HttpError(StatusCode::NOT_FOUND, format!("member {id} not found in cluster")))?;
        match self.started_handler()?.promote(id, token).await {
            Ok(members) => Ok(json(members::to_json(&members))),
            Err(Error::MemberNotFound) => Err(HttpError(StatusCode::NOT_FOUND, "membership: ID not found".into())),
            Err(Error::MemberNotLearner) => Err(HttpError(
                StatusCode::PRECONDITION_FAILED,
                "membership: can only promote a learner member".into(),
            )),
            Err(error @ Error::LearnerNotReady) => Err(HttpError(StatusCode::PRECONDITION_FAILED, error.to_string())),
            Err(error @ Error::Timeout) => Err(HttpError(StatusCode::REQUEST_TIMEOUT, error.to_string())),
            Err(error) => Err(internal(&error)),
        }
    }

    pub(super) async fn lease(&self, path: &str, request: Request<Incoming>) -> Result<Response, HttpError> {
        let body = read_body(request, REQUEST_BYTES_MAX).await?;
        let malformed = |_| bad_request("error unmarshalling request");
        let handler = self.started_handler()?;

        let response = if path == "/leases" {
            let request = LeaseKeepAliveRequest::decode(body).map_err(malformed)?;
            let response = handler.lease_renew(request).await;
            response.map(|response| response.encode_to_vec())
        } else if path == LEASE_RENEWALS_PATH {
            let batch = RenewalBatch::decode(body).map_err(malformed)?;
            let renewals = handler.renew_leases(&batch).await;
            renewals.map(|renewals| {
                let numbers = renewals.into_iter().map(i64::from).collect();
                Numbers { numbers }.encode_to_vec()
            })
        } else {
            // The remaining path is `/leases/internal`.
            let request = LeaseInternalRequest::decode(body).map_err(malformed)?;
            let response = handler.lease_time_to_live(request).await;
            response.map(|response| response.encode_to_vec())
        };

        response.map(protobuf).map_err(|error| match &error {
            Error::Refused(replica::state_machine::Error::LeaseNotFound) => {
                HttpError(StatusCode::NOT_FOUND, "lease not found".into())
            }
            Error::Timeout => HttpError(
                StatusCode::REQUEST_TIMEOUT,
                "waiting for node to catch up its applied index has timed out".into(),
            ),
            _ => bad_request(&error.to_string()),
        })
    }

    pub(super) async fn consumption(&self, request: Request<Incoming>) -> Result<Response, HttpError> {
        let body = read_body(request, REQUEST_BYTES_MAX).await?;
        let consumption =
            proto::quoratepb::Consumption::decode(body).map_err(|_| bad_request("error unmarshalling request"))?;
        self.started_handler()?.count_consumption(&consumption);
        Ok(super::response::empty(StatusCode::NO_CONTENT))
    }

    pub(super) async fn hash_kv(&self, request: Request<Incoming>) -> Result<Response, HttpError> {
        let cluster_id = header(request.headers(), CLUSTER_ID_HEADER).unwrap_or_default();
        if !cluster_id.is_empty() && cluster_id != self.cluster_id() {
            return Err(HttpError(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch".into()));
        }
        let body = read_body(request, REQUEST_BYTES_MAX).await?;
        let request: serde_json::Value =
            serde_json::from_slice(&body).map_err(|_| bad_request("error unmarshalling request"))?;
        let revision = request["revision"].as_i64().unwrap_or(0);
        let hash = self
            .started_handler()?
            .hash_kv(revision)
            .await
            .map_err(|error| bad_request(&error.to_string()))?;
        let revision = hash.header.map_or(0, |header| header.revision);
        let mut response = serde_json::json!({ "header": { "revision": revision }, "hash": hash.hash });
        // Go omits fields that are zero.
        for (name, value) in [
            ("compact_revision", hash.compact_revision),
            ("hash_revision", hash.hash_revision),
        ] {
            if value != 0 {
                response[name] = value.into();
            }
        }
        Ok(json(response.to_string()))
    }
}

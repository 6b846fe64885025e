//! Requests to other members besides raft messages: joining a cluster, versions, hashes, and what only the leader can
//! answer.
//!
//! Invariants: each URL of the other member is tried once, and the last error is returned.

use std::io;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use prost::Message as _;
use proto::etcdserverpb::{HashKvResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, Member, ResponseHeader};
use proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use serde_json::Value;

use super::client::PeerClient;
use super::protocol::{
    BatchedRenewal, CLUSTER_ID_HEADER, COMPRESSED_SNAPSHOT_PATH, CONSUMPTION_PATH, DRAIN_PATH, LEASE_RENEWALS_PATH,
    Numbers, RenewalBatch, TO_HEADER, id_header,
};
use super::{incarnations, members};
use crate::error::Error;
use proto::quoratepb::Consumption;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versions {
    /// The member's server version, e.g. `3.7.3`.
    pub server: String,
    /// The cluster version, or `not_decided`.
    pub cluster: String,
}

impl PeerClient {
    /// Fetches the cluster ID and the members from another member.
    pub async fn fetch_members(&self, urls: &[String]) -> io::Result<(u64, Vec<Member>)> {
        self.failures.try_each(urls, |url| self.fetch_members_from(url)).await
    }

    async fn fetch_members_from(&self, url: &str) -> io::Result<(u64, Vec<Member>)> {
        let response = self.call(Method::GET, url, "/members", &[], Bytes::new()).await?;
        if response.status() != StatusCode::OK {
            return Err(io::Error::other(format!(
                "{url}/members returned {}",
                response.status()
            )));
        }
        let cluster_id = id_header(response.headers(), CLUSTER_ID_HEADER)
            .ok_or_else(|| io::Error::other(format!("{url}/members did not return a cluster ID")))?;
        Ok((cluster_id, members::from_json(response.body())?))
    }

    /// Returns the error of a member that rejects this one because it has another data directory than before. `None` if
    /// the member accepts this one or does not respond.
    pub async fn fetch_incarnation_error(&self, urls: &[String]) -> Option<String> {
        let response = self.call_any(urls, Method::GET, "/members", &[], Bytes::new()).await;
        let response = response.ok()?;
        let text = body_text(&response);
        (response.status() == StatusCode::PRECONDITION_FAILED && incarnations::is_mismatch(&text)).then_some(text)
    }

    pub async fn fetch_versions(&self, urls: &[String]) -> io::Result<Versions> {
        let call = |url| self.call_pooled(Method::GET, url, "/version", &[], Bytes::new());
        let response = self.failures.try_each(urls, call).await?;
        let json: Value = serde_json::from_slice(response.body()).map_err(io::Error::other)?;
        let text = |name: &str| json[name].as_str().unwrap_or_default().to_owned();
        Ok(Versions {
            server: text("etcdserver"),
            cluster: text("etcdcluster"),
        })
    }

    /// Asks the leader to promote a learner, with the token of the user who requested it.
    pub async fn forward_promote(&self, urls: &[String], id: u64, token: Option<&str>) -> Result<Vec<Member>, Error> {
        let path = format!("/members/promote/{id}");
        let headers: Vec<_> = token.map(|token| ("authorization", token)).into_iter().collect();
        let response = self
            .call_any(urls, Method::POST, &path, &headers, Bytes::new())
            .await
            .map_err(internal)?;
        let text = body_text(&response);
        match response.status() {
            StatusCode::OK => members::from_json(response.body()).map_err(internal),
            StatusCode::NOT_FOUND => Err(Error::MemberNotFound),
            StatusCode::PRECONDITION_FAILED if text.contains("in sync with leader") => Err(Error::LearnerNotReady),
            StatusCode::PRECONDITION_FAILED => Err(Error::MemberNotLearner),
            StatusCode::REQUEST_TIMEOUT => Err(Error::Timeout),
            status => Err(Error::Internal(format!(
                "promote: the leader returned {status}: {text}"
            ))),
        }
    }

    /// Asks the leader to renew a lease. Errors other than `requested lease not found` are worth a retry.
    pub async fn forward_lease_renew(
        &self,
        urls: &[String],
        request: &LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, Error> {
        let body = self.call_lease(urls, "/leases", request.encode_to_vec()).await?;
        LeaseKeepAliveResponse::decode(body).map_err(|error| Error::Internal(error.to_string()))
    }

    /// Asks the leader to renew the leases that need not wait for entries. Returns `None` if it does not know such
    /// requests.
    pub async fn forward_lease_renewals(
        &self,
        urls: &[String],
        batch: &RenewalBatch,
    ) -> Result<Option<Vec<BatchedRenewal>>, Error> {
        let body = batch.encode_to_vec();
        let body = match self.call_lease(urls, LEASE_RENEWALS_PATH, body).await {
            // Here it is the path that was not found.
            Err(Error::Refused(replica::state_machine::Error::LeaseNotFound)) => return Ok(None),
            body => body?,
        };
        let ttls = Numbers::decode(body).map_err(|error| Error::Internal(error.to_string()))?;
        Ok(Some(ttls.numbers.into_iter().map(BatchedRenewal::from).collect()))
    }

    /// Asks the leader for a lease's remaining time. Errors are those of [`PeerClient::forward_lease_renew`].
    pub async fn forward_lease_time_to_live(
        &self,
        urls: &[String],
        request: &LeaseInternalRequest,
    ) -> Result<LeaseInternalResponse, Error> {
        let body = self
            .call_lease(urls, "/leases/internal", request.encode_to_vec())
            .await?;
        LeaseInternalResponse::decode(body).map_err(|error| Error::Internal(error.to_string()))
    }

    /// Fetches the hash of another member's key space at a revision.
    pub async fn fetch_hash_kv(&self, urls: &[String], revision: i64) -> io::Result<HashKvResponse> {
        let body = format!("{{\"revision\":{revision}}}");
        let headers = [("content-type", "application/json")];
        let response = self
            .call_any(urls, Method::GET, "/members/hashkv", &headers, body.into())
            .await?;
        if response.status() != StatusCode::OK {
            return Err(io::Error::other(body_text(&response)));
        }
        let json: Value = serde_json::from_slice(response.body()).map_err(io::Error::other)?;
        let number = |value: &Value| value.as_i64().unwrap_or(0);
        Ok(HashKvResponse {
            header: Some(ResponseHeader {
                revision: number(&json["header"]["revision"]),
                ..ResponseHeader::default()
            }),
            hash: number(&json["hash"]) as u32,
            compact_revision: number(&json["compact_revision"]),
            hash_revision: number(&json["hash_revision"]),
        })
    }

    /// Reports what limited clients have used at this member.
    pub async fn share_consumption(&self, urls: &[String], consumption: &Consumption) {
        if let Err(error) = self.post(urls, CONSUMPTION_PATH, consumption.encode_to_vec()).await {
            tracing::debug!(%error, "cannot report client usage to a peer");
        }
    }

    /// Makes a member drain its clients, and waits until it has.
    pub async fn drain(&self, urls: &[String], id: u64) -> Result<(), Error> {
        let to = format!("{id:x}");
        let response = self
            .call_any(urls, Method::POST, DRAIN_PATH, &[(TO_HEADER, &to)], Bytes::new())
            .await;
        match response.map_err(internal)?.status() {
            StatusCode::NO_CONTENT => Ok(()),
            status => Err(Error::Internal(format!("drain: the member returned {status}"))),
        }
    }

    /// Whether a member accepts compressed snapshots.
    pub async fn accepts_compression(&self, url: &str) -> bool {
        let response = self
            .call(Method::GET, url, COMPRESSED_SNAPSHOT_PATH, &[], Bytes::new())
            .await;
        response.is_ok_and(|response| response.status() == StatusCode::NO_CONTENT)
    }

    async fn call_lease(&self, urls: &[String], path: &str, body: Vec<u8>) -> Result<Bytes, Error> {
        let response = self.post(urls, path, body).await.map_err(internal)?;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            StatusCode::NOT_FOUND => Err(Error::Refused(replica::state_machine::Error::LeaseNotFound)),
            StatusCode::REQUEST_TIMEOUT => Err(Error::Timeout),
            status => Err(Error::Internal(format!(
                "lease: unknown error({status} {})",
                body_text(&response)
            ))),
        }
    }

    async fn post(&self, urls: &[String], path: &str, body: Vec<u8>) -> io::Result<Response<Bytes>> {
        let headers = [("content-type", "application/protobuf")];
        let body = Bytes::from(body);
        let call = |url| self.call_pooled(Method::POST, url, path, &headers, body.clone());
        self.failures.try_each(urls, call).await
    }

    /// Returns the response of the first URL that responds.
    async fn call_any(
        &self,
        urls: &[String],
        method: Method,
        path: &str,
        headers: &[(&'static str, &str)],
        body: Bytes,
    ) -> io::Result<Response<Bytes>> {
        let call = |url| self.call(method.clone(), url, path, headers, body.clone());
        self.failures.try_each(urls, call).await
    }
}

fn body_text(response: &Response<Bytes>) -> String {
    String::from_utf8_lossy(response.body()).trim().to_owned()
}

fn internal(error: io::Error) -> Error {
    Error::Internal(error.to_string())
}

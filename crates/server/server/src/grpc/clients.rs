//! Clients service, which etcd does not have, and the identity of callers for statistics, limits and the audit log.

use std::time::Instant;

use proto::quoratepb::clients_server::Clients;
use proto::quoratepb::{Limits, LimitsResponse, StatisticsRequest, StatisticsResponse};
use tonic::{Request, Response, Status};

use super::Api;
use super::call::current_record;
use crate::auth::Caller;
use crate::clients::ClientName;
use crate::clients::audit::{Line, Origin};
use crate::error::Error;
use crate::metadata::Metadata;
use crate::method::Method;

#[tonic::async_trait]
impl Clients for Api {
    async fn statistics(&self, request: Request<StatisticsRequest>) -> Result<Response<StatisticsResponse>, Status> {
        self.unary(Method::Statistics, request.metadata(), |_| async move {
            let disabled = || Error::Internal("this member runs with --client-statistics=false".into());
            let statistics = self.member.clients.statistics.as_ref().ok_or_else(disabled)?;
            Ok(statistics.report(Instant::now()))
        })
        .await
    }

    async fn set_limits(&self, request: Request<Limits>) -> Result<Response<LimitsResponse>, Status> {
        let (metadata, _, limits) = request.into_parts();
        let member = self.member.clone();
        let set = move |origin: Option<Origin>| {
            let result = member.clients.limits.set(limits);
            let has_changed = result.map_err(|error| {
                Error::Internal(format!(
                    "the limits apply until a restart, but cannot be stored: {error}"
                ))
            })?;
            if let Some(origin) = origin.filter(|_| has_changed) {
                origin.add(&Line::new("SetLimits"));
            }
            let clients = member.clients.limits.usage(member.store());
            Ok(LimitsResponse { clients })
        };
        self.unary(Method::SetLimits, &metadata, |caller| async move {
            let origin = self.origin(&caller);
            tokio::task::spawn_blocking(move || set(origin))
                .await
                .map_err(|_| Error::Stopped)?
        })
        .await
    }
}

impl Api {
    pub(super) fn client(&self, caller: &Caller) -> ClientName {
        self.client.of_caller(caller)
    }

    /// The client as all members know it. `None` on this machine, and for a token that this member does not know. Only a
    /// token names a user here, because the certificate is part of the origin already.
    pub(super) fn identity(&self, metadata: &Metadata) -> Option<u64> {
        self.connection.origin?;
        match metadata.token.as_ref().map(|_| self.caller_now(metadata)) {
            Some(Some(Caller::User(user))) => self.connection.client(&user.username),
            Some(None) => None,
            Some(Some(_)) | None => self.connection.client(""),
        }
    }

    /// `None` without an audit log.
    pub(super) fn origin(&self, caller: &Caller) -> Option<Origin> {
        Some(Origin {
            log: self.member.clients.audit.clone()?,
            client: self.client(caller),
            address: self.connection.remote,
            record: current_record(),
        })
    }

    /// Makes a change of the membership, and logs it.
    pub(super) async fn audited<T>(
        &self,
        caller: &Caller,
        line: Line<'_>,
        change: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.origin(caller) {
            Some(origin) => origin.change(line, change).await,
            None => change.await,
        }
    }
}

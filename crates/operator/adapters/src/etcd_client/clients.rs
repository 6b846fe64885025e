//! The calls that only our own server has: statistics and limits of clients.

use super::{Error, Member, STATUS_TIMEOUT};
use proto::quoratepb::clients_client::ClientsClient;
use proto::quoratepb::{ClientUsage, Limits, StatisticsRequest, StatisticsResponse};
use tonic::{Code, Response, Status};

/// Whether the member is upstream etcd, or a release of our server without these calls.
pub fn is_unsupported(error: &Error) -> bool {
    match error {
        Error::Refused { source, .. } => {
            matches!(&**source, etcd_client::Error::GRpcStatus(status) if status.code() == Code::Unimplemented)
        }
        Error::Incomplete { .. } | Error::Timeout { .. } => false,
    }
}

impl Member {
    async fn clients<T, F>(
        &self,
        what: &'static str,
        call: impl FnOnce(ClientsClient<etcd_client::Channel>) -> F + Send,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let channel = self.calls.channel();
        let response = async move {
            let client = ClientsClient::new(channel);
            Ok(call(client).await.map_err(etcd_client::Error::GRpcStatus)?.into_inner())
        };
        self.call(what, STATUS_TIMEOUT * 2, Box::pin(response)).await
    }

    /// The recent load on this member.
    pub async fn statistics(&self) -> Result<StatisticsResponse, Error> {
        self.clients("statistics", |mut client| async move {
            client.statistics(StatisticsRequest {}).await
        })
        .await
    }

    /// Replaces the limits of this member, and returns their use.
    pub async fn set_limits(&self, limits: Limits) -> Result<Vec<ClientUsage>, Error> {
        let response = self.clients(
            "set limits",
            |mut client| async move { client.set_limits(limits).await },
        );
        Ok(response.await?.clients)
    }
}

//! The standard gRPC health service (etcd server/etcdserver/api/v3rpc/health.go). Its only service name is the empty
//! one: the whole server.

use std::pin::Pin;
use std::time::Duration;

use proto::health::health_check_response::ServingStatus;
use proto::health::health_server::Health;
use proto::health::{HealthCheckRequest, HealthCheckResponse};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::Api;
use crate::listener::stopped;
use crate::method::Method;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Api {
    fn serving_status(&self) -> ServingStatus {
        let defragmenting = self.member.metrics.defrag_inflight.get() > 0;
        if self.member.config.features.stop_grpc_on_defrag && defragmenting {
            ServingStatus::NotServing
        } else {
            ServingStatus::Serving
        }
    }
}

#[tonic::async_trait]
impl Health for Api {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        self.unary(Method::HealthCheck, request.metadata(), |_| async move {
            Ok(HealthCheckResponse {
                status: self.serving_status().into(),
            })
        })
        .await
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (call, _) = self.stream(Method::HealthWatch, request.metadata()).await?;
        call.received();

        let is_known = request.get_ref().service.is_empty();
        let (responses, stream) = mpsc::channel(1);
        let api = self.clone();
        tokio::spawn(async move {
            let send = async |status: ServingStatus| {
                let sent = responses.send(Ok(HealthCheckResponse { status: status.into() })).await;
                if sent.is_ok() {
                    call.sent();
                }
            };

            let mut stop = api.member.stop.clone();
            let mut last = None;
            let code = loop {
                let status = if is_known {
                    api.serving_status()
                } else {
                    ServingStatus::ServiceUnknown
                };
                if last.replace(status) != Some(status) {
                    send(status).await;
                }
                tokio::select! {
                    () = responses.closed() => break Code::Cancelled,
                    () = stopped(&mut stop) => {
                        send(ServingStatus::NotServing).await;
                        break Code::Ok;
                    }
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
            };
            call.finish(code);
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

//! Lets the clients of the AWS SDK use the transport.
//!
//! Invariant: a listing that ends early never reaches the SDK, which would take it for a whole page.

use super::Transport;
use crate::storage::error::{ErrorCause, IncompleteListing, cause_of};
use crate::storage::xml;
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::interceptors::context::InterceptorContext;
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_runtime_api::client::retries::classifiers::{ClassifyRetry, RetryAction};
use aws_smithy_types::body::SdkBody;
use http_body_util::BodyExt;

impl Transport {
    pub fn into_sdk_client(self) -> SharedHttpClient {
        let connector = SharedHttpConnector::new(self);
        http_client_fn(move |_, _| connector.clone())
    }
}

impl HttpConnector for Transport {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let transport = self.clone();
        HttpConnectorFuture::new(async move {
            let request = request.try_into_http1x();
            let request = request.map_err(|error| ConnectorError::user(error.into()))?;
            let mut parameters = request.uri().query().unwrap_or_default().split('&');
            let is_listing = parameters.any(|parameter| matches!(parameter, "list-type=2" | "versions"));

            let response = transport.send(request.map(BodyExt::boxed)).await;
            let response = response.map_err(|failure| match failure.cause {
                // The SDK retries errors of this kind.
                ErrorCause::Unreachable => ConnectorError::io(failure.into()),
                _ => ConnectorError::other(failure.into(), None),
            })?;

            let (head, body) = response.into_parts();
            let mut body = SdkBody::from_body_1_x(body);
            // The SDK would take a truncated listing for a whole page.
            if is_listing && head.status.is_success() {
                let page = body
                    .collect()
                    .await
                    .map_err(|error| ConnectorError::other(error, None))?
                    .to_bytes();
                if xml::is_cut(&page) {
                    return Err(ConnectorError::other(IncompleteListing::Cut.into(), None));
                }
                body = page.into();
            }

            HttpResponse::try_from(http::Response::from_parts(head, body))
                .map_err(|error| ConnectorError::other(error.into(), None))
        })
    }
}

/// Without it, the SDK retries a request whose response body stalls.
#[derive(Debug)]
pub struct NoRetryAfterStall;

impl ClassifyRetry for NoRetryAfterStall {
    fn classify_retry(&self, context: &InterceptorContext) -> RetryAction {
        match context.output_or_error() {
            Some(Err(error)) if cause_of(error) == Some(ErrorCause::Stalled) => RetryAction::RetryForbidden,
            _ => RetryAction::NoActionIndicated,
        }
    }

    fn name(&self) -> &'static str {
        "no retry after a stall"
    }
}

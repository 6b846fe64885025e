//! HTTP for `object_store`, with the TLS settings and address checks of the S3 client.

use async_trait::async_trait;
use aws_smithy_runtime_api::client::http::HttpConnector as _;
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use std::sync::Arc;

use crate::backup::connector::StoreConnector;
use crate::backup::store::Error;
use crate::system::proxy::Proxies;

#[derive(Debug, Clone)]
pub(super) struct Transport(Arc<StoreConnector>);

impl Transport {
    /// Trusts the given CAs, or those of the system.
    pub fn new(
        ca_field: &'static str,
        ca_pem: Option<&str>,
        refuse_node_addresses: bool,
        proxies: Proxies,
    ) -> Result<Transport, Error> {
        let connector = StoreConnector::new(ca_field, ca_pem, refuse_node_addresses, proxies)?;
        Ok(Transport(Arc::new(connector)))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = request.map(SdkBody::from_body_1_x);
        let request = request
            .try_into()
            .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let response = self.0.call(request).await.map_err(failed)?;
        let response = response
            .try_into_http1x()
            .map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        Ok(response.map(|body| {
            HttpResponseBody::new(body.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error)))
        }))
    }
}

fn failed(error: ConnectorError) -> HttpError {
    let kind = if error.is_timeout() {
        HttpErrorKind::Timeout
    } else if error.is_io() {
        HttpErrorKind::Connect
    } else {
        HttpErrorKind::Unknown
    };
    HttpError::new(kind, error)
}

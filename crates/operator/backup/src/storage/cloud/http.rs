//! Lets `object_store` use the transport.
//!
//! Invariant: a response that is not a whole page of a listing never reaches the library,
//! which would take it for the last page.

use async_trait::async_trait;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};

use crate::storage::error::{ErrorCause, IncompleteListing};
use crate::storage::transport::Transport;
use crate::storage::xml;

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let conditioned = super::exclusive::add_condition(&mut request).await;
        conditioned.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        let is_listing = parameters.any(|parameter| matches!(parameter, "list-type=2" | "comp=list"));
        let response = self.send(request.map(|body| body.map_err(Into::into).boxed())).await;
        let response = response.map_err(|failure| match failure.cause {
            // The library retries errors of this kind.
            ErrorCause::Unreachable => HttpError::new(HttpErrorKind::Connect, failure),
            _ => HttpError::new(HttpErrorKind::Unknown, failure),
        })?;
        let (head, body) = response.into_parts();
        let body = HttpResponseBody::new(body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error)));
        if !is_listing || !head.status.is_success() {
            return Ok(HttpResponse::from_parts(head, body));
        }
        let page = body.bytes().await?;
        check_page(&String::from_utf8_lossy(&page)).map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        Ok(HttpResponse::from_parts(head, page.into()))
    }
}

fn check_page(page: &str) -> Result<(), IncompleteListing> {
    let element = |name| xml::element(page, name);
    if !page.contains("ListBucketResult") && !page.contains("EnumerationResults") {
        return Err(IncompleteListing::NotAListing);
    }
    if xml::is_cut(page.as_bytes()) {
        return Err(IncompleteListing::Cut);
    }
    let is_truncated = element("IsTruncated").is_some_and(|value| value == "true");
    if is_truncated && element("NextContinuationToken").is_none_or(|token| token.is_empty()) {
        Err(IncompleteListing::NoToken)
    } else {
        Ok(())
    }
}

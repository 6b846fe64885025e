//! Requests for the services.

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, Method, Request, Uri, Version};
use http2::RequestHead;

/// `None` if the head has text that its field cannot have.
pub(super) fn build<B>(head: &RequestHead, body: B) -> Option<Request<B>> {
    let mut uri = http::uri::Parts::default();
    uri.path_and_query = Some(PathAndQuery::from_maybe_shared(head.path.clone()).ok()?);
    if !head.authority.is_empty() {
        uri.authority = Some(Authority::from_maybe_shared(head.authority.clone()).ok()?);
        uri.scheme = Some(Scheme::try_from(head.scheme.as_ref()).ok()?);
    }
    let mut request = Request::new(body);
    *request.method_mut() = Method::from_bytes(&head.method).ok()?;
    *request.uri_mut() = Uri::from_parts(uri).ok()?;
    *request.version_mut() = Version::HTTP_2;
    let headers = request.headers_mut();
    for field in head.fields() {
        let name = HeaderName::from_lowercase(&field.name).ok()?;
        headers.append(name, HeaderValue::from_maybe_shared(field.value.clone()).ok()?);
    }
    Some(request)
}

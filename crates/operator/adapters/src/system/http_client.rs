//! One HTTP/1 request on a stream that the caller has opened, and for which it sets the timeout.

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Fails if the response body exceeds `bytes_max`.
pub async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut request: Request<Bytes>,
    bytes_max: usize,
) -> anyhow::Result<Response<Bytes>> {
    request
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let response = async move {
        let (head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
        let body = Limited::new(body, bytes_max)
            .collect()
            .await
            .map_err(anyhow::Error::from_boxed)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    };
    futures_util::future::join(response, connection).await.0
}

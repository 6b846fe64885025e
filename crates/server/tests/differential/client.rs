//! A client that sends encoded requests, and keeps the tokens of its users.

use std::collections::HashMap;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use test_support::TIMEOUT;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Sends and receives encoded messages, because some requests are malformed.
#[derive(Clone, Copy, Default)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let len = from.remaining();
        Ok(Some(from.copy_to_bytes(len)))
    }
}

/// The response to a call.
pub struct Response {
    pub messages: Vec<Bytes>,
    pub error: Option<(Code, String)>,
}

pub struct Client {
    pub channel: Channel,
    tokens: HashMap<String, String>,
}

impl Client {
    pub fn new(channel: Channel) -> Client {
        Client {
            channel,
            tokens: HashMap::new(),
        }
    }

    pub fn request<T>(&self, message: T, token: Option<&str>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(user) = token {
            let token = self.tokens.get(user).map_or("not.a.token", String::as_str);
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    pub fn grpc(&self) -> tonic::client::Grpc<Channel> {
        tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Makes one request. Reads a stream to its end.
    pub async fn call(&mut self, method: &str, request: &[u8], token: Option<&str>) -> Response {
        let path = http::uri::PathAndQuery::try_from(format!("/etcdserverpb.{method}")).unwrap();
        let mut grpc = self.grpc();
        let bytes = Bytes::copy_from_slice(request);
        let result = tokio::time::timeout(TIMEOUT, async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            let mut messages = Vec::new();
            match method {
                "KV/RangeStream" | "Lease/LeaseKeepAlive" => {
                    let mut stream = if method == "KV/RangeStream" {
                        grpc.server_streaming(self.request(bytes, token), path, RawCodec)
                            .await?
                            .into_inner()
                    } else {
                        let requests = self.request(tokio_stream::once(bytes), token);
                        grpc.streaming(requests, path, RawCodec).await?.into_inner()
                    };
                    while let Some(message) = stream.message().await? {
                        messages.push(message);
                    }
                }
                _ => messages.push(
                    grpc.unary(self.request(bytes, token), path, RawCodec)
                        .await?
                        .into_inner(),
                ),
            }
            Ok::<_, Status>(messages)
        });
        match result.await {
            Ok(Ok(messages)) => {
                self.save_token(method, request, &messages);
                Response { messages, error: None }
            }
            Ok(Err(status)) => Response {
                messages: Vec::new(),
                error: Some((status.code(), status.message().to_owned())),
            },
            Err(_) => Response {
                messages: Vec::new(),
                error: Some((Code::DeadlineExceeded, "no response".into())),
            },
        }
    }

    fn save_token(&mut self, method: &str, request: &[u8], messages: &[Bytes]) {
        // Only etcd accepts a request with mistyped fields.
        if method == "Auth/Authenticate"
            && let Ok(AuthenticateRequest { name, .. }) = AuthenticateRequest::decode(request)
        {
            let token = AuthenticateResponse::decode(messages[0].clone()).unwrap().token;
            self.tokens.insert(name, token);
        }
    }
}

//! Encodes the responses of calls that have a task of their own, and passes them to the task of the connection.
//!
//! Invariants:
//! - The data of a response, in order, is the encoding of the whole message.
//! - Large values are read as fast as the client takes them, so a list needs little memory. That pins pages of the database, which a client
//!   must not do for long: after [`STREAMING_TIME_MAX`] the rest is read into memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disk::RealDisk;
use prost::Message;
use proto::etcdserverpb::RangeResponse;
use replica::state_machine::mvcc::{Listing, Records};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::handle::Error;
use crate::inbox::Inbox;
use crate::member::LongReads;

const PART_BYTES: usize = 64 * 1024;
/// Records are read in parts of this size, at most [`PARTS_AHEAD`] ahead of the socket.
const READ_BYTES: usize = 256 * 1024;
const PARTS_AHEAD: usize = 4;
/// The request timeout of Kubernetes.
const STREAMING_TIME_MAX: Duration = Duration::from_secs(60);
/// The field of `RangeResponse` for the keys.
const KVS_FIELD: u32 = 2;

pub(super) enum Part {
    /// A message of this size follows.
    Start {
        len: usize,
    },
    Data(Bytes),
    End(Result<(), Error>),
    /// Instead of all others.
    Rejected(Status),
}

/// Returns its permit when the connection has sent and dropped it.
struct CountedData {
    data: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for CountedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

pub(super) struct Sender {
    pub stream: u32,
    pub inbox: Arc<Inbox<(u32, Part)>>,
}

impl Sender {
    pub fn send(&self, part: Part) {
        self.inbox.send((self.stream, part));
    }

    fn data(&self, data: impl Into<Bytes>) {
        let data = data.into();
        if !data.is_empty() {
            self.send(Part::Data(data));
        }
    }

    pub async fn whole(&self, message: impl Message + 'static, reads: &LongReads) -> Result<(), Error> {
        let len = message.encoded_len();
        self.send(Part::Start { len });
        self.data(match len {
            ..READ_BYTES => message.encode_to_vec(),
            _ => reads.encode(move || message.encode_to_vec()).await?,
        });
        Ok(())
    }

    /// A list can have hundreds of megabytes. Keys are freed as they are encoded, and other requests are served between the parts.
    pub async fn listing(&self, listing: Listing<RealDisk>, reads: &LongReads) -> Result<(), Error> {
        self.send(Part::Start {
            len: listing.encoded_len(),
        });
        let Listing { mut response, records } = listing;
        let head = RangeResponse {
            header: response.header.take(),
            ..RangeResponse::default()
        };
        let mut part = head.encode_to_vec();
        for kv in std::mem::take(&mut response.kvs) {
            prost::encoding::message::encode(KVS_FIELD, &kv, &mut part);
            if part.len() >= PART_BYTES {
                // The copy has no spare capacity.
                self.data(Bytes::copy_from_slice(&part));
                part.clear();
                tokio::task::coop::consume_budget().await;
            }
        }
        if let Some(records) = records {
            self.data(std::mem::take(&mut part));
            let result = self.records(records, reads).await;
            result.inspect_err(|error| tracing::warn!(%error, "cannot complete the response to a range request"))?;
        }
        response.encode_raw(&mut part);
        self.data(part);
        Ok(())
    }

    async fn records(&self, mut records: Records<RealDisk>, reads: &LongReads) -> Result<(), Error> {
        let room = Arc::new(Semaphore::new(PARTS_AHEAD));
        let deadline = tokio::time::Instant::now() + STREAMING_TIME_MAX;
        loop {
            let permit = tokio::time::timeout_at(deadline, room.clone().acquire_owned()).await;
            let (data, rest) = reads.resume(move || (records.encode_next(READ_BYTES), records)).await?;
            let data = data?;
            if data.is_empty() {
                return Ok(());
            }
            records = rest;
            let _permit = permit.ok().and_then(Result::ok);
            self.data(Bytes::from_owner(CountedData { data, _permit }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use proto::etcdserverpb::ResponseHeader;
    use proto::mvccpb::KeyValue;

    use super::*;

    #[tokio::test]
    async fn parts_of_a_range_are_its_message() {
        for (keys, value_bytes, expected_parts) in [(0, 0, 1), (3, 10, 1), (100, 1000, 2), (3, PART_BYTES, 4)] {
            let kv = |n: i64| KeyValue {
                key: n.to_string().into(),
                value: vec![7; value_bytes].into(),
                ..KeyValue::default()
            };
            let response = RangeResponse {
                header: Some(ResponseHeader::default()),
                kvs: (0..keys).map(kv).collect(),
                more: true,
                count: keys,
            };
            let sender = Sender {
                stream: 1,
                inbox: Arc::default(),
            };
            sender
                .listing(response.clone().into(), &LongReads::default())
                .await
                .unwrap();
            let mut parts = Vec::new();
            sender.inbox.poll(&Context::from_waker(Waker::noop()), &mut parts);
            assert!(matches!(parts[0].1, Part::Start { len } if len == response.encoded_len()));
            let data = parts.into_iter().filter_map(|(_, part)| match part {
                Part::Data(data) => Some(data),
                _ => None,
            });
            let data: Vec<Bytes> = data.collect();
            assert_eq!(data.len(), expected_parts);
            assert!(data.concat() == response.encode_to_vec());
        }
    }
}

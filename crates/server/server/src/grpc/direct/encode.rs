//! Passes the responses of calls that have a task of their own to the task of the connection.

use std::sync::Arc;

use bytes::Bytes;
use replica::state_machine::mvcc::listing;
use tonic::Status;

use crate::error::Error;
use crate::grpc::{encoded, streaming};
use crate::inbox::Inbox;
use crate::member::{Member, Reply};

pub(super) enum Part {
    Start,
    Data(Bytes),
    End(Result<(), Error>),
    /// Instead of all others.
    Rejected(Status),
}

pub(super) struct Sender {
    pub stream: u32,
    pub inbox: Arc<Inbox<(u32, Part)>>,
}

impl Sender {
    fn send(&self, part: Part) {
        self.inbox.send((self.stream, part));
    }

    pub async fn respond(&self, member: &Member, reply: Result<Reply, Status>) {
        let encoded = reply.and_then(|Reply { listing, flow }| Ok((encoded::parts(listing)?, flow)));
        let (parts, flow) = match encoded {
            Ok(encoded) => encoded,
            Err(status) => return self.send(Part::Rejected(status)),
        };

        self.send(Part::Start);
        let Some(flow) = flow else {
            for part in parts {
                if let listing::Part::Encoded(data) = part {
                    self.send(Part::Data(data.into()));
                }
            }
            return self.send(Part::End(Ok(())));
        };
        let result = streaming::send(member, &flow, parts, |frame| self.send(Part::Data(frame))).await;
        self.send(Part::End(result));
    }
}

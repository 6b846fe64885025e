//! Reads waiting for a quorum to confirm that the leader still leads.
//!
//! Each read gets a position from a counter that is local to this leader and term. Heartbeats carry the newest
//! position, and the positions that a quorum has acknowledged are confirmed in order. The caller's context is only used
//! to route the response. (etcd used it as the key and served stale reads for years, etcd issue 20418: a late
//! acknowledgement of a reused context confirmed a later read.)
//!
//! Invariants:
//! - An acknowledgement counts only if it has exactly 8 bytes and is not above the newest position. Anything else was
//!   not sent by this leader in this term.
//! - All state is discarded when the role or term changes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mutant::Bug;
use proto::raftpb::Message;

use crate::config::ReadOnlyOption;
use crate::quorum::JointConfig;

/// The response to a read, which may be served once the application has applied `index`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadState {
    /// The commit index when the request arrived.
    pub index: u64,
    /// The context of the request.
    pub request_ctx: Bytes,
}

/// A read and the commit index when it arrived.
#[derive(Debug)]
pub(crate) struct ReadRequest {
    pub(crate) message: Message,
    pub(crate) index: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ReadOnly {
    pub(crate) option: ReadOnlyOption,
    /// The highest position that each voter has acknowledged.
    acks: BTreeMap<u64, u64>,
    unconfirmed: VecDeque<ReadRequest>,
    /// Number of reads confirmed before the first one in `unconfirmed`.
    confirmed: u64,
}

impl ReadOnly {
    pub(crate) fn new(option: ReadOnlyOption) -> ReadOnly {
        ReadOnly {
            option,
            ..ReadOnly::default()
        }
    }

    pub(crate) fn add_request(&mut self, index: u64, message: Message) {
        self.unconfirmed.push_back(ReadRequest { message, index });
    }

    /// The position of the newest read.
    fn newest_position(&self) -> u64 {
        self.confirmed + self.unconfirmed.len() as u64
    }

    /// The context of the next heartbeats: the newest position as 8 little-endian bytes, or empty.
    pub(crate) fn heartbeat_context(&self) -> Bytes {
        if self.unconfirmed.is_empty() {
            return Bytes::new();
        }
        if mutant::planted(Bug::ConfirmReadsByCallerContext) {
            let last = self.unconfirmed.back().and_then(|read| read.message.entries.first());
            return last.map(|entry| entry.data.clone()).unwrap_or_default();
        }
        Bytes::copy_from_slice(&self.newest_position().to_le_bytes())
    }

    /// The leader itself acknowledges all reads so far.
    pub(crate) fn acknowledge_self(&mut self, id: u64) {
        self.acks.insert(id, self.newest_position());
    }

    /// Records the context of a heartbeat response from `from`. Returns whether it is a valid acknowledgement.
    pub(crate) fn acknowledge(&mut self, from: u64, context: &[u8]) -> bool {
        if mutant::planted(Bug::ConfirmReadsByCallerContext) {
            let of = |read: &ReadRequest| read.message.entries.first().is_some_and(|entry| entry.data == context);
            let Some(at) = self.unconfirmed.iter().rposition(of) else {
                return false;
            };
            let position = self.confirmed + at as u64 + 1;
            let ack = self.acks.entry(from).or_insert(0);
            *ack = position.max(*ack);
            return true;
        }
        let Ok(bytes) = <[u8; 8]>::try_from(context) else {
            return false;
        };
        let position = u64::from_le_bytes(bytes);
        if position > self.newest_position() {
            return false;
        }
        let ack = self.acks.entry(from).or_insert(0);
        *ack = position.max(*ack);
        true
    }

    /// Removes and returns the reads that a quorum of `voters` has confirmed.
    pub(crate) fn advance(&mut self, voters: &JointConfig) -> Vec<ReadRequest> {
        let confirmed = voters
            .committed_index(|id| self.acks.get(&id).copied())
            .0
            .min(self.newest_position());
        let count = confirmed.saturating_sub(self.confirmed);
        self.confirmed += count;
        self.unconfirmed.drain(..count as usize).collect()
    }

    #[cfg(test)]
    pub(crate) fn unconfirmed_len(&self) -> usize {
        self.unconfirmed.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_two_reads() -> ReadOnly {
        let mut reads = ReadOnly::new(ReadOnlyOption::Safe);
        for index in [5, 6] {
            reads.add_request(index, Message::default());
            reads.acknowledge_self(1);
        }
        reads
    }

    fn three() -> JointConfig {
        JointConfig {
            incoming: [1, 2, 3].into_iter().collect(),
            ..JointConfig::default()
        }
    }

    #[test]
    fn heartbeat_context_is_newest_position_in_little_endian() {
        let mut reads = with_two_reads();
        assert_eq!(&reads.heartbeat_context()[..], [2, 0, 0, 0, 0, 0, 0, 0]);
        assert!(reads.acknowledge(2, &2u64.to_le_bytes()));
        assert_eq!(reads.advance(&three()).len(), 2);
        assert!(reads.heartbeat_context().is_empty());
    }

    #[test]
    fn ignores_malformed_acknowledgements() {
        let mut reads = with_two_reads();
        for length in (0..=7).chain([9, 16]) {
            assert!(!reads.acknowledge(2, &vec![1; length]), "{length} bytes");
        }
        assert!(
            !reads.acknowledge(2, &3u64.to_le_bytes()),
            "a position that was never sent"
        );
        assert!(
            !reads.acknowledge(3, &2u64.to_be_bytes()),
            "a position with its bytes swapped"
        );
        assert!(reads.advance(&three()).is_empty());
    }

    #[test]
    fn confirms_reads_in_order_by_quorum() {
        let mut reads = with_two_reads();
        reads.acknowledge(2, &1u64.to_le_bytes());
        let confirmed: Vec<u64> = reads.advance(&three()).iter().map(|read| read.index).collect();
        assert_eq!(confirmed, [5]);
        reads.acknowledge(3, &1u64.to_le_bytes());
        assert!(
            reads.advance(&three()).is_empty(),
            "an old acknowledgement confirms nothing new"
        );
        reads.acknowledge(3, &2u64.to_le_bytes());
        assert_eq!(reads.advance(&three()).len(), 1);
        assert_eq!(reads.unconfirmed_len(), 0);
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        let mut reads = with_two_reads();
        let voters = JointConfig {
            outgoing: [1, 4, 5].into_iter().collect(),
            ..three()
        };
        reads.acknowledge(2, &2u64.to_le_bytes());
        assert!(reads.advance(&voters).is_empty());
        reads.acknowledge(4, &2u64.to_le_bytes());
        assert_eq!(reads.advance(&voters).len(), 2);
    }
}

//! Linearizable reads, confirmed in batches (etcd server/etcdserver/read, the loop of 3.7).
//!
//! Invariants:
//! - A read is confirmed by a read index request that was sent after it arrived: reads that arrive while a request is
//!   in progress wait for the next one.
//! - Every request has an id of its own, retries too. A response counts if it belongs to any request of the current
//!   batch.
//! - A confirmed read is ready once everything that was committed at its confirmation is applied.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use mutant::Bug;
use state_machine::Uptime;

/// Time without a response after which a request is repeated.
const RETRY: Duration = Duration::from_millis(500);
/// Limits the retries and the confirmed batches that are remembered while a fault lasts.
const REMEMBERED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// The newest read.
    last: u64,
    /// The newest read in a batch.
    last_requested: u64,
    batch: Option<Batch>,
    /// (index, newest read): ready once the index is applied.
    confirmed: VecDeque<(u64, u64)>,
}

/// Reads that wait for a confirmation.
#[derive(Debug)]
struct Batch {
    last: u64,
    ids: Vec<u64>,
    requested_at: Uptime,
    retry: bool,
}

impl Reads {
    pub fn add(&mut self, number: u64) {
        self.last = self.last.max(number);
        if mutant::planted(Bug::BatchReadWithEarlierReadIndex)
            && let Some(batch) = &mut self.batch
        {
            batch.last = self.last;
            self.last_requested = self.last;
        }
    }

    /// Whether [`Reads::next_request`] returns one.
    pub fn has_request(&self) -> bool {
        match &self.batch {
            Some(batch) => batch.retry,
            None => self.last > self.last_requested,
        }
    }

    /// The context of the read index request that is due, if any.
    pub fn next_request(&mut self, now: Uptime, new_id: impl FnOnce() -> u64) -> Option<Bytes> {
        if !self.has_request() {
            return None;
        }
        let id = new_id();
        match &mut self.batch {
            Some(batch) => {
                if batch.ids.len() == REMEMBERED_MAX {
                    batch.ids.remove(0);
                }
                batch.ids.push(id);
                (batch.requested_at, batch.retry) = (now, false);
            }
            None => {
                self.last_requested = self.last;
                self.batch = Some(Batch {
                    last: self.last,
                    ids: vec![id],
                    requested_at: now,
                    retry: false,
                });
            }
        }
        Some(Bytes::copy_from_slice(&id.to_be_bytes()))
    }

    /// Repeats the request in progress: a new leader, or one that had no committed entry yet, may have dropped it.
    pub fn retry(&mut self) {
        if let Some(batch) = &mut self.batch {
            batch.retry = true;
        }
    }

    pub fn tick(&mut self, now: Uptime) {
        if let Some(batch) = &mut self.batch
            && now.saturating_sub(batch.requested_at) >= RETRY
        {
            batch.retry = true;
        }
    }

    /// Handles a response of raft. Those to earlier batches are ignored.
    pub fn confirm(&mut self, context: &[u8], index: u64) {
        let Ok(id) = context.try_into().map(u64::from_be_bytes) else {
            return;
        };
        if self.batch.as_ref().is_some_and(|batch| batch.ids.contains(&id))
            && let Some(batch) = self.batch.take()
        {
            // The reads of a dropped batch become ready with the next one.
            self.confirmed.truncate(REMEMBERED_MAX);
            self.confirmed.push_back((index, batch.last));
        }
    }

    /// The newest read that has become ready since the last call.
    pub fn ready(&mut self, applied: u64) -> Option<u64> {
        let mut last = None;
        while let Some(&(index, number)) = self.confirmed.front()
            && (index <= applied || mutant::planted(Bug::ServeReadBeforeApplied))
        {
            last = Some(number);
            self.confirmed.pop_front();
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn reads_wait_for_a_request_sent_after_them() {
        let mut reads = Reads::default();
        reads.add(1);
        let first = reads.next_request(MS, || 100).unwrap();
        reads.add(2);
        assert_eq!(reads.next_request(MS, || 101), None, "one batch at a time");
        reads.confirm(&first, 7);
        assert_eq!(reads.ready(6), None);
        assert_eq!(reads.ready(7), Some(1));
        let second = reads.next_request(MS, || 102).unwrap();
        reads.confirm(&first, 9);
        assert_eq!(reads.ready(9), None, "a response to the previous batch is ignored");
        reads.confirm(&second, 9);
        assert_eq!(reads.ready(9), Some(2));
    }

    #[test]
    fn retries_use_new_ids_and_any_response_confirms() {
        let mut reads = Reads::default();
        reads.add(5);
        let first = reads.next_request(MS, || 100).unwrap();
        reads.tick(499 * MS);
        assert!(!reads.has_request());
        reads.tick(501 * MS);
        let again = reads.next_request(501 * MS, || 101).unwrap();
        assert_ne!(first, again);
        reads.retry();
        assert!(reads.next_request(502 * MS, || 102).is_some());
        reads.confirm(&first, 3);
        assert_eq!(reads.ready(3), Some(5));
        reads.confirm(&again, 3);
        assert_eq!(reads.ready(3), None, "a batch is confirmed once");
        reads.confirm(&[1, 2], 3);
    }
}

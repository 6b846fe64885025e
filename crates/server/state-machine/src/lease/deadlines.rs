//! The remaining times of the leases, which a leader passes to its successor.

use std::time::Duration;

/// Only times are passed, so no clocks of different machines are compared.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Deadlines {
    /// The term in which the sender led, and its last applied entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub applied: u64,
    /// In ascending order.
    #[prost(sfixed64, repeated, tag = "3")]
    ids: Vec<i64>,
    /// Rounded up.
    #[prost(uint64, repeated, tag = "4")]
    millis: Vec<u64>,
}

impl Deadlines {
    pub(super) fn push(&mut self, id: i64, remaining: Duration) {
        self.ids.push(id);
        self.millis.push(remaining.as_millis() as u64 + 1);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (i64, Duration)> {
        let times = self.millis.iter().map(|millis| Duration::from_millis(*millis));
        self.ids.iter().copied().zip(times)
    }

    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}

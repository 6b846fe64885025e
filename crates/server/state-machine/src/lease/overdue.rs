//! Expired leases that wait for their revocation, a batch at a time.
//!
//! Invariant: classes of leases take turns, so a mass expiry delays only the leases of its own class.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Leases of one owner with similar TTLs. The TTL separates the clients that have no user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    owner: Arc<str>,
    ttl_magnitude: u32,
}

impl Class {
    pub fn new(owner: Arc<str>, ttl: i64) -> Class {
        Class {
            owner,
            ttl_magnitude: ttl.max(1).ilog2(),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Overdue {
    /// No queue is empty.
    queues: BTreeMap<Class, VecDeque<i64>>,
    turns: VecDeque<Class>,
}

impl Overdue {
    pub fn push(&mut self, class: Class, id: i64) {
        let queue = self.queues.entry(class);
        if let Entry::Vacant(new) = &queue {
            self.turns.push_back(new.key().clone());
        }
        queue.or_default().push_back(id);
    }

    pub fn pop(&mut self) -> Option<i64> {
        let class = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&class)?;
        let id = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&class);
        } else {
            self.turns.push_back(class);
        }
        id
    }
}

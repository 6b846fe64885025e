//! Large work that waits for memory, in the order of its arrival.
//!
//! Invariant: the first in the queue checks the account at intervals. Memory is released in many places, and none of
//! them has to know of the queue.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::{Account, Charge, Flow, Fraction, Memory};

const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// Work may pass the queue if it leaves this share of the account free.
const PASSING_MARGIN: Fraction = Fraction(1, 8);
/// Work runs alone if the other work from its queue has at most this share of the account.
const ALONE_SHARE: Fraction = Fraction(1, 8);
/// Work that no longer fits below the ceiling waits until the account is used up to this share.
const OUTGROWN_SHARE: Fraction = Fraction(1, 2);

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The first in the queue holds this lock, which is fair.
    first: tokio::sync::Mutex<()>,
    /// The part of the account that this queue has given out.
    granted: Arc<Account>,
}

/// Memory that counts as used until it is dropped.
#[derive(Debug)]
pub struct Grant {
    account: Arc<Account>,
    charges: [Charge; 2],
}

impl Grant {
    /// Replaces the estimate with the memory that the response keeps until it is sent. A sort needs most of its memory
    /// only until here, so a slow client does not delay the next one.
    pub fn settle(mut self, bytes: u64) -> Flow {
        self.charges.iter_mut().for_each(|charge| charge.resize(bytes));
        Flow::new(self.account, Some(self.charges))
    }
}

impl Queue {
    /// Gives out no more than `granted_max`, unless one piece of work needs more.
    pub async fn wait(&self, memory: &Memory, bytes: u64, granted_max: u64) -> Grant {
        let account = &memory.account;
        let has_room = |margin| account.has_room(bytes + margin) && self.granted.used() + bytes <= granted_max;

        // The first in the queue may wait for more than is free. That must not hold up work for which there is plenty.
        if !has_room(PASSING_MARGIN.of(account.size())) {
            let mut waiting = None;
            let _first = match self.first.try_lock() {
                Ok(first) => first,
                Err(_) => {
                    waiting = Some(account.wait());
                    self.first.lock().await
                }
            };
            while !has_room(0) && !self.may_run_alone(memory, bytes) {
                waiting.get_or_insert_with(|| account.wait());
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            return self.grant(account, bytes);
        }
        self.grant(account, bytes)
    }

    /// Work may overdraw the account if little else from this queue runs. Otherwise it would wait forever if it is
    /// larger than the account, or if other users fill that.
    fn may_run_alone(&self, memory: &Memory, bytes: u64) -> bool {
        let (size, used) = (memory.account.size(), memory.account.used());
        // Work that was accepted must run at some point, even if the data has grown since.
        let fits = used + bytes <= memory.ceiling.load(Relaxed)
            || (self.granted.used() == 0 && used <= OUTGROWN_SHARE.of(size));
        self.granted.used() <= ALONE_SHARE.of(size) && fits
    }

    fn grant(&self, account: &Arc<Account>, bytes: u64) -> Grant {
        Grant {
            account: account.clone(),
            charges: [account.charge(bytes), self.granted.charge(bytes)],
        }
    }
}

//! The memory that grows with what clients and peers do. Whoever holds such memory charges it here, and decides from
//! the balance whether to take more. The account knows none of them.
//!
//! ```text
//! 0              size / 2              size          size + size / 4
//! |---- spare -----|------- room -------|--- reserve ---|--- exhausted
//! ```
//!
//! - *Spare* memory only makes work faster, so it leaves half of the account to work that has not arrived yet.
//! - While there is *room*, nobody waits.
//! - The *reserve* is for small work.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Spare memory ends at this share of the size.
const SPARE: Fraction = Fraction(1, 2);
/// The reserve, which comes on top of the size.
const RESERVE: Fraction = Fraction(1, 4);

/// A numerator and a denominator.
#[derive(Debug, Clone, Copy)]
pub struct Fraction(pub u64, pub u64);

impl Fraction {
    /// Rounds down, and cannot overflow if the fraction is at most 1.
    #[inline]
    pub const fn of(self, whole: u64) -> u64 {
        whole / self.1 * self.0
    }
}

#[derive(Debug)]
pub struct Account {
    size: AtomicU64,
    used: AtomicU64,
    waiting: AtomicU64,
}

impl Default for Account {
    /// An account that always has room.
    fn default() -> Account {
        Account::new(u64::MAX / 2)
    }
}

impl Account {
    pub fn new(size: u64) -> Account {
        Account {
            size: size.into(),
            used: 0.into(),
            waiting: 0.into(),
        }
    }

    pub fn resize(&self, size: u64) {
        self.size.store(size, Relaxed);
    }

    pub fn size(&self) -> u64 {
        self.size.load(Relaxed)
    }

    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    pub fn spare(&self) -> u64 {
        SPARE.of(self.size()).saturating_sub(self.used())
    }

    pub fn has_room(&self, bytes: u64) -> bool {
        self.used() + bytes <= self.size()
    }

    pub fn is_exhausted(&self) -> bool {
        self.used() > self.size() + RESERVE.of(self.size())
    }

    /// The number of [`Waiting`] marks.
    pub fn waiting(&self) -> u64 {
        self.waiting.load(Relaxed)
    }

    /// Whether memory that is not needed right now should be given back.
    pub fn is_short(&self) -> bool {
        self.waiting() > 0 || self.is_exhausted()
    }

    /// Never fails: check the balance first, unless the memory is in use already.
    pub fn charge(self: &Arc<Self>, bytes: u64) -> Charge {
        self.used.fetch_add(bytes, Relaxed);
        Charge {
            account: self.clone(),
            bytes,
        }
    }

    pub fn charge_spare(self: &Arc<Self>, bytes: u64) -> Option<Charge> {
        (bytes <= self.spare()).then(|| self.charge(bytes))
    }

    pub fn wait(self: &Arc<Self>) -> Waiting {
        self.waiting.fetch_add(1, Relaxed);
        Waiting(self.clone())
    }
}

/// Counts as used until it is dropped.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    bytes: u64,
}

impl Charge {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn resize(&mut self, bytes: u64) {
        if bytes != self.bytes {
            // The sum wraps around, so this also subtracts.
            self.account.used.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl PartialEq for Charge {
    fn eq(&self, other: &Charge) -> bool {
        self.bytes == other.bytes
    }
}

/// Shows that some work waits for memory, until it is dropped.
#[derive(Debug)]
pub struct Waiting(Arc<Account>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_balance_follows_charges() {
        let account = Arc::new(Account::new(100));
        let mut charge = account.charge(0);
        for (bytes, expected) in [
            (20, (30, true, false)),
            (100, (0, true, false)),
            (126, (0, false, true)),
            (125, (0, false, false)),
        ] {
            charge.resize(bytes);
            assert_eq!((account.spare(), account.has_room(0), account.is_short()), expected);
        }

        drop(charge);
        let waiting = account.wait();
        assert!(account.used() == 0 && account.is_short());
        drop(waiting);
        assert!(!account.is_short());
    }
}

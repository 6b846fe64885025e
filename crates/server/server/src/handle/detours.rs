//! Which clients are known to have another way than this member (docs/decisions/0037).
//!
//! Invariant: the only evidence is a gRPC connection to a peer from the same address, with the same certificate and user.
//! Without it a client is served, because refusing one that knows only this member would fail all its calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// Further clients are not reported, so they are served by a sick member. A report has eight bytes for each.
const CLIENTS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Detours {
    /// The connections of each client of this member.
    own: Mutex<BTreeMap<u64, usize>>,
    has_changed: AtomicBool,
    /// Whether there are any clients to send away.
    is_active: AtomicBool,
    away: Mutex<Away>,
}

#[derive(Debug, Default)]
struct Away {
    clients: BTreeSet<u64>,
    /// The [origins](crate::listener::Connection::origin) of those that were sent away.
    origins: BTreeSet<u64>,
}

/// A client has a connection to this member until this is dropped.
#[derive(Debug)]
pub(crate) struct Presence {
    detours: Arc<Detours>,
    pub client: u64,
}

impl Detours {
    pub fn enter(self: &Arc<Self>, client: u64) -> Presence {
        let mut own = self.own.lock();
        let connections = own.entry(client).or_default();
        *connections += 1;
        self.has_changed.fetch_or(*connections == 1, Ordering::Relaxed);
        Presence {
            detours: self.clone(),
            client,
        }
    }

    /// The clients of this member, if they have changed since the last call.
    pub fn take_changed(&self) -> Option<Vec<u64>> {
        let has_changed = self.has_changed.swap(false, Ordering::Relaxed);
        has_changed.then(|| self.own.lock().keys().copied().take(CLIENTS_MAX).collect())
    }

    /// Sets the clients to send away. Returns whether they have changed.
    pub fn set_away(&self, clients: &BTreeSet<u64>) -> bool {
        let mut away = self.away.lock();
        let has_changed = away.clients != *clients;
        if has_changed {
            away.clients.clone_from(clients);
            away.origins.retain(|_| !clients.is_empty());
            self.is_active.store(!clients.is_empty(), Ordering::Relaxed);
        }
        has_changed
    }

    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Whether a call of this client is sent away.
    pub fn sends_away(&self, origin: u64, client: u64) -> bool {
        let mut away = self.away.lock();
        let has_other_way = away.clients.contains(&client);
        if has_other_way {
            away.origins.insert(origin);
        }
        has_other_way
    }

    /// Whether any client with this address and certificate has been sent away.
    pub fn has_sent_away(&self, origin: u64) -> bool {
        self.away.lock().origins.contains(&origin)
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let mut own = self.detours.own.lock();
        match own.get_mut(&self.client) {
            Some(connections) if *connections > 1 => *connections -= 1,
            _ => {
                own.remove(&self.client);
                self.detours.has_changed.store(true, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_reported_until_its_last_connection_ends() {
        let detours = Arc::<Detours>::default();
        let (first, second) = (detours.enter(7), detours.enter(7));
        assert_eq!(detours.take_changed(), Some(vec![7]));
        drop(first);
        assert_eq!(detours.take_changed(), None);
        drop(second);
        assert_eq!(detours.take_changed(), Some(vec![]));
    }
}

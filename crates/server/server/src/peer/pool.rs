//! Idle connections to other members, so that forwarded renewals, probes and version checks do not pay for a new
//! connection and TLS handshake.
//!
//! Invariants:
//! - The pool holds a connection only between requests: it is returned after the response has been read to the end.
//! - Connections that were idle for longer than [`IDLE_MAX`] are not reused: a Go member closes them after 5 s.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;

use super::protocol::PeerBody;

/// Less than etcd's ConnReadTimeout of 5 s, and more than the interval of probes and version checks.
const IDLE_MAX: Duration = Duration::from_millis(4500);
const CONNECTIONS_PER_URL_MAX: usize = 128;

#[derive(Debug)]
struct IdleConnection {
    connection: SendRequest<PeerBody>,
    since: Instant,
}

/// Clones share the connections.
#[derive(Debug, Clone, Default)]
pub struct ConnectionPool {
    idle: Arc<Mutex<HashMap<String, Vec<IdleConnection>>>>,
}

impl ConnectionPool {
    /// Returns the open connection to this URL that was used last.
    pub fn take(&self, url: &str) -> Option<SendRequest<PeerBody>> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(url)?;
        while let Some(IdleConnection { connection, since }) = connections.pop() {
            if since.elapsed() > IDLE_MAX {
                // The others have been idle for even longer.
                connections.clear();
                return None;
            }
            if connection.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    pub fn put(&self, url: &str, connection: SendRequest<PeerBody>) {
        if connection.is_closed() {
            return;
        }
        let mut idle = self.idle.lock();
        let connections = match idle.get_mut(url) {
            Some(connections) => connections,
            None => idle.entry(url.to_owned()).or_default(),
        };
        let expired = connections
            .iter()
            .take_while(|idle| idle.since.elapsed() > IDLE_MAX)
            .count();
        connections.drain(..expired);
        if connections.len() < CONNECTIONS_PER_URL_MAX {
            connections.push(IdleConnection {
                connection,
                since: Instant::now(),
            });
        }
    }
}

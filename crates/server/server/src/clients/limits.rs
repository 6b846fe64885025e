//! The limits of all clients, each with its [`ClientAccount`].
//!
//! Invariants:
//! - Limits are checked before a request is proposed, and raise no alarm.
//! - Read and write rates apply to the cluster: members tell each other what was used. Without those
//!   messages, each enforces them alone.
//! - The limits are stored in the data directory. A file that cannot be read does not prevent a start.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use disk::{Disk, RealDisk};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use proto::quoratepb as pb;
use tokio::sync::Notify;

use super::Store;
use super::account::ClientAccount;

/// The start of the file, which names its format. An encoded [`pb::Limits`] follows.
const FILE_HEADER: &[u8] = b"quorate client limits 1\n";

#[derive(Debug)]
pub struct Limits {
    path: PathBuf,
    /// What the file contains. Held while it is written.
    stored: Mutex<Option<pb::Limits>>,
    clients: RwLock<HashMap<String, Arc<ClientAccount>>>,
    generation: AtomicU64,
    /// There is consumption to share.
    used: Arc<Notify>,
}

impl Limits {
    pub fn open(path: PathBuf) -> Limits {
        let read = std::fs::read(&path).and_then(|content| {
            let message = content.strip_prefix(FILE_HEADER).ok_or(io::ErrorKind::InvalidData)?;
            Ok(pb::Limits::decode(message)?)
        });
        let stored = match read {
            Ok(limits) => Some(limits),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(pb::Limits::default()),
            Err(error) => {
                tracing::warn!(
                    ?path,
                    %error,
                    "cannot read the client limits: no limits apply until they are set again"
                );
                None
            }
        };
        let limits = Limits {
            path,
            stored: Mutex::new(stored.clone()),
            clients: RwLock::default(),
            generation: AtomicU64::default(),
            used: Arc::default(),
        };
        limits.enforce(&stored.unwrap_or_default());
        limits
    }

    /// Replaces all limits, and returns whether they have changed. Blocks while they are written.
    ///
    /// # Errors
    /// They cannot be stored. They apply nevertheless, until the member restarts.
    pub fn set(&self, limits: pb::Limits) -> io::Result<bool> {
        let mut stored = self.stored.lock();
        if stored.as_ref() == Some(&limits) {
            return Ok(false);
        }
        self.enforce(&limits);
        *stored = None;
        RealDisk.replace_file(&self.path, &[FILE_HEADER, &limits.encode_to_vec()].concat())?;
        tracing::info!(clients = limits.clients.len(), "changed the client limits");
        *stored = Some(limits);
        Ok(true)
    }

    fn enforce(&self, limits: &pb::Limits) {
        let mut clients = self.clients.write();
        let mut before = std::mem::take(&mut *clients);
        for client in &limits.clients {
            let account = before
                .remove(&client.name)
                .unwrap_or_else(|| Arc::new(ClientAccount::new(self.used.clone())));
            account.configure(client);
            clients.insert(client.name.clone(), account);
        }
        // Release the requests that wait for removed limits.
        for account in before.values() {
            account.configure(&pb::ClientLimits::default());
        }
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Changes whenever the limits do. A result of [`Limits::of`] is valid until then.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// `None` if the client has no limits.
    pub fn of(&self, name: &str) -> Option<Arc<ClientAccount>> {
        self.clients.read().get(name).cloned()
    }

    fn all(&self) -> Vec<(String, Arc<ClientAccount>)> {
        let clients = self.clients.read();
        clients.clone().into_iter().collect()
    }

    /// Counts what was used at a peer.
    pub fn count_shared(&self, consumption: &pb::Consumption) {
        let now = Instant::now();
        for used in &consumption.clients {
            if let Some(account) = self.of(&used.name) {
                account
                    .writes
                    .with_bucket(|bucket| bucket.take_shared(now, used.writes));
                account
                    .reads
                    .with_bucket(|bucket| bucket.take_shared(now, used.read_bytes));
            }
        }
    }

    /// Waits until there is consumption to share.
    pub async fn used(&self) {
        self.used.notified().await;
    }

    pub fn take_unshared(&self) -> pb::Consumption {
        let clients = self.all().into_iter().map(|(name, account)| pb::ClientConsumption {
            name,
            writes: account
                .writes
                .with_bucket(|bucket| std::mem::take(&mut bucket.unshared)),
            read_bytes: account.reads.with_bucket(|bucket| std::mem::take(&mut bucket.unshared)),
        });
        pb::Consumption {
            clients: clients.filter(|used| used.writes > 0 || used.read_bytes > 0).collect(),
        }
    }

    pub fn usage(&self, store: Store<'_>) -> Vec<pb::ClientUsage> {
        let now = Instant::now();
        let usage = self.all().into_iter().map(|(name, account)| {
            let storage = account.storage().usage(store);
            pb::ClientUsage {
                name,
                storage_bytes: storage.live_bytes,
                writes_per_second: account.writes.with_bucket(|bucket| bucket.average(now)),
                read_bytes_per_second: account.reads.with_bucket(|bucket| bucket.average(now)),
                history_bytes: storage.history_bytes,
                history_bytes_max: storage.history_bytes_max.unwrap_or(0),
            }
        });
        usage.collect()
    }
}

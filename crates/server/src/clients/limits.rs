//! Limits of single clients for storage, writes and reads.
//!
//! Invariants:
//! - Limits are checked before a request is proposed, and raise no alarm.
//! - Deletions, and renewals and revocations of leases, are never rejected.
//! - Rates apply to the cluster: members tell each other what was used ([`share`]). Without those messages, each enforces them alone.
//! - The limits are stored in the data directory. A file that cannot be read does not prevent a start.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use disk::RealDisk;
use prost::Message as _;
use proto::quoratepb as pb;
use proto::range::prefix_end;
use replica::state_machine::mvcc::{KeyRange, KvReader};
use tokio::sync::Notify;

use super::ClientName;
use super::bucket::Bucket;
use super::operations::Operation;
use crate::files::replace_file;
use crate::handle::{Error, Limit};
use crate::member::Member;

/// The start of the file, which names its format. An encoded [`pb::Limits`] follows.
const FILE_HEADER: &[u8] = b"quorate client limits 1\n";
const SHARE_INTERVAL: Duration = Duration::from_millis(200);
/// Existing keys may grow until the limit is exceeded by this part: Kubernetes updates many objects before it deletes them.
const UPDATE_RESERVE_DIVISOR: u64 = 10;

#[derive(Debug)]
pub struct Limits {
    path: PathBuf,
    /// What the file contains. Held while it is written.
    stored: Mutex<Option<pb::Limits>>,
    clients: RwLock<HashMap<String, Arc<Limited>>>,
    /// There is consumption to share.
    used: Notify,
}

#[derive(Debug)]
struct Limited {
    storage_bytes: u64,
    /// Keys and range ends, without overlaps.
    ranges: Vec<(Bytes, Bytes)>,
    /// Kept when the limits change.
    rates: Arc<Mutex<Rates>>,
}

#[derive(Debug)]
struct Rates {
    writes: Bucket,
    reads: Bucket,
}

impl Limited {
    fn rates(&self) -> MutexGuard<'_, Rates> {
        self.rates.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stored_bytes(&self, kv: &KvReader<RealDisk>) -> u64 {
        let ranges = self.ranges.iter().map(|(key, end)| KeyRange::new(key, end));
        ranges.map(|range| kv.live_bytes(range)).sum()
    }

    fn has_space(&self, kv: &KvReader<RealDisk>, request: Operation<'_>) -> bool {
        let (mut growth, mut creates) = (0, false);
        request.for_each(&mut |op| {
            if let Operation::Put(put) = op {
                let old = kv.live_bytes(KeyRange::Key(&put.key));
                growth += ((put.key.len() + put.value.len()) as u64).saturating_sub(old);
                creates |= old == 0;
            }
        });
        let reserve = if creates {
            0
        } else {
            self.storage_bytes / UPDATE_RESERVE_DIVISOR
        };
        growth == 0 || self.stored_bytes(kv) + growth <= self.storage_bytes.saturating_add(reserve)
    }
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
                tracing::warn!(?path, %error, "cannot read the client limits: no limits apply until they are set again");
                None
            }
        };
        let limits = Limits {
            path,
            stored: Mutex::new(stored.clone()),
            clients: RwLock::default(),
            used: Notify::new(),
        };
        limits.enforce(&stored.unwrap_or_default());
        limits
    }

    /// Replaces all limits. Blocks while they are written.
    ///
    /// # Errors
    /// They cannot be stored. They apply nevertheless, until the member restarts.
    pub fn set(&self, limits: pb::Limits) -> io::Result<()> {
        let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        if stored.as_ref() == Some(&limits) {
            return Ok(());
        }
        self.enforce(&limits);
        *stored = None;
        replace_file(&self.path, &[FILE_HEADER, &limits.encode_to_vec()].concat())?;
        tracing::info!(clients = limits.clients.len(), "changed the client limits");
        *stored = Some(limits);
        Ok(())
    }

    fn enforce(&self, limits: &pb::Limits) {
        let now = Instant::now();
        let mut clients = self.clients.write().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *clients);
        for client in &limits.clients {
            let mut prefixes = client.prefixes.clone();
            prefixes.sort();
            prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
            let new_rates = || {
                Arc::new(Mutex::new(Rates {
                    writes: Bucket::new(now),
                    reads: Bucket::new(now),
                }))
            };
            let limited = Limited {
                storage_bytes: client.storage_bytes,
                ranges: prefixes
                    .iter()
                    .map(|prefix| (prefix.clone(), prefix_end(prefix).into()))
                    .collect(),
                rates: before
                    .get(&client.name)
                    .map_or_else(new_rates, |known| known.rates.clone()),
            };
            limited.rates().writes.rate = client.writes_per_second;
            limited.rates().reads.rate = client.read_bytes_per_second;
            clients.insert(client.name.clone(), Arc::new(limited));
        }
    }

    fn of(&self, name: &str) -> Option<Arc<Limited>> {
        self.clients
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(name)
            .cloned()
    }

    fn all(&self) -> Vec<(String, Arc<Limited>)> {
        let clients = self.clients.read().unwrap_or_else(PoisonError::into_inner);
        clients.clone().into_iter().collect()
    }

    /// Checks a KV request, and counts its puts if it is admitted.
    ///
    /// # Errors
    /// [`Error::Limited`].
    pub fn admit(&self, client: &ClientName, kv: &KvReader<RealDisk>, request: Operation<'_>) -> Result<(), Error> {
        let Some(limited) = self.of(client.as_str()) else {
            return Ok(());
        };
        let (mut writes, mut lists) = (false, false);
        request.for_each(&mut |op| match op {
            Operation::Range(range) => lists |= !range.range_end.is_empty(),
            _ => writes = true,
        });
        // Kubernetes deletes with a transaction that reads the key if it has changed.
        if (lists || !writes) && limited.rates().reads.is_empty(Instant::now()) {
            return Err(Error::Limited(Limit::Reads));
        }
        match request.puts() {
            0 => Ok(()),
            _ if limited.storage_bytes > 0 && !limited.has_space(kv, request) => Err(Error::Limited(Limit::Storage)),
            puts => self.take_writes(&limited, puts),
        }
    }

    /// Checks and counts the creation of a lease.
    ///
    /// # Errors
    /// [`Error::Limited`].
    pub fn admit_lease(&self, client: &ClientName) -> Result<(), Error> {
        self.of(client.as_str())
            .map_or(Ok(()), |limited| self.take_writes(&limited, 1))
    }

    fn take_writes(&self, limited: &Limited, writes: u64) -> Result<(), Error> {
        let (now, mut rates) = (Instant::now(), limited.rates());
        if rates.writes.is_empty(now) {
            return Err(Error::Limited(Limit::Writes));
        }
        rates.writes.take(now, writes);
        self.used.notify_one();
        Ok(())
    }

    /// Counts the size of a response.
    pub fn count_read(&self, client: &ClientName, bytes: u64) {
        if let Some(limited) = self.of(client.as_str()) {
            limited.rates().reads.take(Instant::now(), bytes);
            self.used.notify_one();
        }
    }

    /// Counts what was used at a peer.
    pub fn count_shared(&self, consumption: &pb::Consumption) {
        let now = Instant::now();
        for used in &consumption.clients {
            if let Some(limited) = self.of(&used.name) {
                let mut rates = limited.rates();
                rates.writes.take_shared(now, used.writes);
                rates.reads.take_shared(now, used.read_bytes);
            }
        }
    }

    fn take_unshared(&self) -> pb::Consumption {
        let clients = self.all().into_iter().map(|(name, limited)| {
            let mut rates = limited.rates();
            pb::ClientConsumption {
                name,
                writes: std::mem::take(&mut rates.writes.unshared),
                read_bytes: std::mem::take(&mut rates.reads.unshared),
            }
        });
        pb::Consumption {
            clients: clients.filter(|used| used.writes > 0 || used.read_bytes > 0).collect(),
        }
    }

    pub fn usage(&self, kv: &KvReader<RealDisk>) -> Vec<pb::ClientUsage> {
        let now = Instant::now();
        let usage = self.all().into_iter().map(|(name, limited)| {
            let storage_bytes = limited.stored_bytes(kv);
            let mut rates = limited.rates();
            pb::ClientUsage {
                name,
                storage_bytes,
                writes_per_second: rates.writes.average(now),
                read_bytes_per_second: rates.reads.average(now),
            }
        });
        usage.collect()
    }
}

/// Tells the peers what limited clients have used here. A message that is lost is not repeated.
pub async fn share(member: Arc<Member>) {
    let client = member.transport.client().with_timeout(5 * SHARE_INTERVAL);
    loop {
        member.clients.limits.used.notified().await;
        tokio::time::sleep(SHARE_INTERVAL).await;
        let consumption = member.clients.limits.take_unshared();
        if consumption.clients.is_empty() {
            continue;
        }
        let peers = member.handle.members().into_iter();
        for peer in peers.filter(|peer| peer.id != member.handle.member_id()) {
            let (client, consumption) = (client.clone(), consumption.clone());
            // A peer that hangs must not delay the others.
            tokio::spawn(async move { client.share_consumption(&peer.peer_ur_ls, &consumption).await });
        }
    }
}
